//! Node certificates: issuance by managers, and joining and renewal by nodes.

mod ca_server;
mod join;

pub use ca_server::CaServer;
pub use join::{JoinError, JoinParams, join, renew};
