//! Access to the host's addresses, sockets, routes and firewall tools.

pub(crate) mod addresses;
pub(crate) mod bind;
pub mod inspect;
pub(crate) mod netlink;
pub(crate) mod rtnetlink;
pub(crate) mod tools;
