//! Raft tests: the log against a model, and whole clusters on an in-memory network with real disks.

mod cluster;
pub(crate) mod disks;
mod failover;
mod faults;
mod locked;
mod log;
mod membership;
mod next_version;
mod releases;
mod simulated;
mod snapshots;
mod suite;
