//! Failure detection. When a node's session goes silent, the leader asks peers to probe it, and
//! declares it down only if none can reach it.
//!
//! The leader delays declaring nodes down when its own view is unreliable:
//!
//! - It reaches no other node or no majority of the managers, so it is probably isolated itself.
//!   The other managers, if any, then elect a new leader.
//! - It was starved of CPU time, so it could not read messages.
//! - Its timers are late, or many nodes are overdue, so healthy nodes are probably slow too.
//! - It was just elected, so nodes need time to connect.
//!
//! With only one other node, that node's failure is indistinguishable from the leader's isolation,
//! and failure is assumed.

pub(crate) mod failure_detector;
mod margin;
mod probes;
mod replacements;
#[cfg(test)]
mod tests;

pub use failure_detector::{Detector, DetectorConfig, PeerReport, RESTART_MAX, Verdict, VerdictReason};
pub use probes::{Probe, Probes};
pub use replacements::{ReplacementQueue, replacement_turn};
