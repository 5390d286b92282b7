//! Node certificates: issuance by managers, and joining and renewal by nodes.

mod ca_server;
mod join;

pub use ca_server::CaServer;
pub(crate) use ca_server::sign;
pub use join::{JoinError, JoinParams, join, renew};
