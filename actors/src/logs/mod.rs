//! Retained logs. Each node stores the output of its own tasks, and managers search all nodes.

mod block;
mod cluster;
mod search;
mod store;
#[cfg(test)]
mod tests;

pub(crate) use cluster::ClusterLogs;
pub use cluster::{LogEvent, LogResults, last_lines};
pub use search::compile_regex;
pub use store::{LogChunk, LogStats, LogStore, Retention};
