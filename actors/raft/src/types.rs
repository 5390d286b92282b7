//! Shoal's instances of the openraft types that do not depend on the format of the log.

use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_state::store::ApplyError;

/// A manager's entry in the Raft membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RaftNode {
    /// Network address of the manager.
    pub(super) addr: String,
}

/// Result of applying a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The entry carried no command.
    Nothing,
    /// For each proposal in the batch, the index at which it was applied and its result. A
    /// duplicate has the index of its first application.
    Proposals(Vec<(u64, Result<(), ApplyError>)>),
    /// The batch could not be decoded, so no manager applied any of it.
    Unreadable(String),
}

pub(super) type LogId = openraft::LogId<NodeId>;
pub(super) type Vote = openraft::Vote<NodeId>;
pub(super) type StorageError = openraft::StorageError<NodeId>;
pub(super) type StorageIoError = openraft::StorageIOError<NodeId>;
pub(super) type StoredMembership = openraft::StoredMembership<NodeId, RaftNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<NodeId, RaftNode>;
