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
//!
//! # Layout
//!
//! Each module imports only those in earlier rows, or in its own row.
//!
//! | Modules | Contents |
//! |---|---|
//! | `http` | Listeners, bodies, paths, queries, errors and the local engine's client |
//! | `convert`, `audit`, `status` | Conversions between the model and JSON or text |
//! | `context` | The server's state, and the identity of a request's client |
//! | `engine` | Requests to the engines of this node and of other nodes |
//! | `access`, `commit` | Route rules, redaction, and the authorization and proposal of changes |
//! | `handlers`, `cluster` | The node endpoint and the cluster endpoint |
//! | `route`, `server` | Route tables, middleware and accept loops |

// The tests count allocations with a custom allocator.
#![cfg_attr(not(test), forbid(unsafe_code))]

// Lets the test harness refer to this crate as `shoal_api`, which it must do because the
// dashboard's tests include the same file.
#[cfg(test)]
extern crate self as shoal_api;

mod access;
mod audit;
mod clock;
mod cluster;
mod commit;
mod context;
mod convert;
mod engine;
pub mod extension;
#[cfg(any(test, fuzzing))]
pub mod fuzz_parsers;
#[cfg(fuzzing)]
pub mod fuzzing;
mod handlers;
mod http;
mod journal;
mod lookup;
mod names;
mod permissions;
mod route;
mod scheduler;
mod server;
pub mod status;

#[cfg(test)]
mod tests;

pub use clock::text as time_text;
pub use context::exec_streams::{ExecStream, ExecStreams};
pub use convert::backup_key_text;
pub use convert::protection::SftpUrl;
pub use engine::images::image_lookup;
pub use http::client::EngineProxy;
pub use http::listen::{ApiListener, BindError, ListenAddr, ParseListenError, inherit};
pub use http::rejections::Rejections;
pub use http::tls::{TlsError, TlsFiles, server_only_acceptor};
pub use http::{accept, shutdown};
pub use route::is_own_path;
pub use server::metrics::serve_metrics;
pub use server::{ServeOptions, serve};
