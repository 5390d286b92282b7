//! Assembles the `node` daemon from the actors, the API server and the container runtimes.
//!
//! [`daemon::run`] is the entry point. The `shoal` CLI is in the `shoal-cli` package.

mod acme;
pub mod daemon;
mod doctor;
mod engine;
mod heap;
mod http_client;
pub mod logs;
mod loki;
mod notify;
pub mod priority;
mod probes;
mod process_logs;
pub mod proxy;
mod reserve;
mod restic;
pub mod task_cache;
