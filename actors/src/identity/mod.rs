//! Node certificates: issuance by managers, and joining, storage and renewal by nodes.

mod autolock;
mod ca_server;
mod join;
mod join_queue;
mod keys;
mod peer_check;
mod renewal;
mod stored;

pub use ca_server::CaServer;
pub(crate) use ca_server::sign;
pub use join::{JoinError, JoinParams, join, renew};
pub(crate) use peer_check::PeerCheck;
pub(crate) use renewal::Renewal;
pub(crate) use stored::StoredMember;
