//! Docker's HTTP API, served on Unix sockets and over TLS.
//!
//! The swarm endpoints (`/swarm`, `/nodes`, `/services`, `/tasks`, and the swarm fields of `/info`,
//! `/_ping`, `/version` and `/events`) are implemented on top of
//! [`NodeApi`](shoal_actors::api::NodeApi). All other requests are proxied unchanged to the local
//! Docker engine, including streams and hijacked connections. Shoal's extensions are under
//! `/shoal/v1/`.
//!
//! Unsupported fields and endpoints are never ignored. They cause an error that names them.
//!
//! [`serve`] runs the server on a set of [`ApiListener`]s, and [`serve_metrics`] serves Prometheus
//! metrics. The dashboard is a separate package that builds on [`extension`] and [`status`].

// The tests count allocations with a custom allocator.
#![cfg_attr(not(test), forbid(unsafe_code))]

// Lets the test harness refer to this crate as `shoal_api`, which it must do because the
// dashboard's tests include the same file.
#[cfg(test)]
extern crate self as shoal_api;

mod access;
mod audit;
mod body;
mod case_insensitive;
mod clock;
mod cluster;
mod context;
mod convert;
mod cross_site;
mod decode;
mod dry_run_cluster;
mod error;
mod execs;
pub mod extension;
#[cfg(any(test, fuzzing))]
pub mod fuzz_parsers;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handlers;
mod images;
mod journal;
mod listen;
mod log_frames;
mod metrics;
mod names;
mod permissions;
mod plan_file;
mod proxy;
mod query;
mod rejections;
mod remote;
mod remote_api;
mod route;
mod scheduler;
mod server;
pub mod shutdown;
mod stale;
pub mod status;
mod swarm_conflicts;
mod tls;
mod user_queues;
mod write_timeout;

#[cfg(test)]
mod tests;

pub use clock::text as time_text;
pub use listen::{ApiListener, BindError, ListenAddr, ParseListenError, inherit};
pub use metrics::serve_metrics;
pub use proxy::EngineProxy;
pub use rejections::Rejections;
pub use server::{ServeOptions, serve};
pub use tls::{TlsError, TlsFiles, server_only_acceptor};
