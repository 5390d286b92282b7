//! Peering between independent clusters, which are called datacenters.
//!
//! Each cluster keeps its own Raft log, CA and gossip. It stores a [`Profile`] of each peer, by
//! which it recognizes the peer's managers, and the grants that it exports to the peer. A peer is
//! untrusted: [`accept_response`] and [`Importer`] validate everything that it sends.

mod entries;
mod exports;
mod forwarding;
mod imports;
mod profile;
#[cfg(test)]
mod tests;

pub use exports::{ExportUpdate, Exporter, check_exports};
pub use forwarding::{RemoteError, accept_response, check_operation, export_response, printable};
pub use imports::{Import, Importer, Imports, failover};
pub use profile::MANAGERS_MAX;

pub use crate::tables::peering::*;
