//! Connections to nodes.
//!
//! [`select`] decides where to connect, based on the flags, the environment and Docker's contexts.
//! The resulting [`Connection`] sends each request to one of its endpoints, and fails over between
//! them. An endpoint is one host, which is reached over a Unix socket, TCP, TLS or SSH.

mod args;
pub(crate) mod context;
mod endpoint;
mod failover;
mod half_close;
#[cfg(unix)]
mod local;
mod select;
pub(crate) mod ssh;
pub(crate) mod tls;

#[cfg(test)]
mod tests;

pub(crate) use args::ConnectionArgs;
pub(crate) use endpoint::handshake;
pub(crate) use failover::{Connection, MANAGER_PROBE, RequestBody, STALE};
#[cfg(unix)]
pub(crate) use local::default_socket;
pub(crate) use select::{Scope, connect, docker_config_dir};
