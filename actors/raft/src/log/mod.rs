//! Raft storage: the log, the vote, snapshots, their encryption keys, and the state machine.

pub mod backup;
pub(crate) mod dedup;
pub(crate) mod frame;
pub(crate) mod image;
pub(crate) mod index;
pub mod inspect;
pub(crate) mod key;
pub(crate) mod key_ring;
pub(crate) mod outputs;
pub(crate) mod replay;
pub(crate) mod retained_vote;
pub(crate) mod sealed;
pub(crate) mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod store;
pub(crate) mod type_config;
pub(crate) mod version_check;
mod vote;
pub(crate) mod write_gate;
