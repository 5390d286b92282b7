//! Type configuration for openraft.

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use shoal_core::model::NodeId;
use shoal_core::store::ApplyError;
use shoal_core::version::ShoalVersion;

use super::runtime::Runtime;
use crate::batch::Batch;
use crate::log::snapshot::SnapshotData;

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

openraft::declare_raft_types!(
    /// Binds openraft to Shoal's types.
    pub(super) TypeConfig:
        D = Batch,
        R = Reply,
        NodeId = NodeId,
        Node = RaftNode,
        SnapshotData = SnapshotData,
        AsyncRuntime = Runtime,
);

pub(super) type Raft = openraft::Raft<TypeConfig>;
pub(super) type Entry = openraft::Entry<TypeConfig>;
pub(super) type LogId = openraft::LogId<NodeId>;
pub(super) type Vote = openraft::Vote<NodeId>;
pub(super) type StorageError = openraft::StorageError<NodeId>;
pub(super) type StorageIoError = openraft::StorageIOError<NodeId>;
pub(super) type StoredMembership = openraft::StoredMembership<NodeId, RaftNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<NodeId, RaftNode>;

/// Returns the minimum Shoal version that can read `entries`.
pub(super) fn needs(entries: &[Entry]) -> ShoalVersion {
    let batches = entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.needs(),
        EntryPayload::Blank | EntryPayload::Membership(_) => ShoalVersion::EARLIEST,
    });
    batches.max().unwrap_or_default()
}
