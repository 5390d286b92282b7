//! Access to the host's addresses, sockets, namespaces, routes and packet filter.

pub(crate) mod addresses;
pub(crate) mod bind;
pub(crate) mod changes;
pub(crate) mod checksum;
pub(crate) mod conntrack;
pub(crate) mod descriptors;
pub(crate) mod flows;
pub(crate) mod generation;
pub mod inspect;
pub(crate) mod links;
pub(crate) mod namespace;
pub(crate) mod netlink;
pub(crate) mod owned_table;
pub(crate) mod rtnetlink;
pub(crate) mod sockets;
pub(crate) mod tools;
