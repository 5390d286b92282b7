//! Connections to nodes.
//!
//! [`select`] decides where to connect, based on the flags, the environment and Docker's contexts.
//! The resulting [`Connection`] sends each request to one of its endpoints, and fails over between
//! them. An endpoint is one host, which is reached over a Unix socket, TCP, TLS or SSH. A
//! [`Follower`] updates the endpoints and the context when the managers change.

mod args;
pub(crate) mod context;
mod endpoint;
mod failover;
mod follow;
mod half_close;
#[cfg(unix)]
mod local;
mod managers;
mod select;
pub(crate) mod ssh;
pub(crate) mod tls;

#[cfg(test)]
mod tests;

pub(crate) use args::ConnectionArgs;
pub(crate) use endpoint::handshake;
pub(crate) use failover::{Connection, MANAGER_PROBE, RequestBody, STALE};
pub(crate) use follow::{Follower, can_fail_over};
#[cfg(unix)]
pub(crate) use local::default_socket;
pub(crate) use select::{Scope, connect, docker_config_dir};
