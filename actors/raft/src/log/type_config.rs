//! Binds openraft to the types of Shoal's log entries and snapshots.

use openraft::EntryPayload;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;

use crate::batch::Batch;
use crate::log::snapshot::SnapshotData;
use crate::runtime::Runtime;
use crate::types::{RaftNode, Reply};

openraft::declare_raft_types!(
    /// Binds openraft to Shoal's types.
    pub(crate) TypeConfig:
        D = Batch,
        R = Reply,
        NodeId = NodeId,
        Node = RaftNode,
        SnapshotData = SnapshotData,
        AsyncRuntime = Runtime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;

/// Returns the minimum Shoal version that can read `entries`.
pub(crate) fn needs(entries: &[Entry]) -> ShoalVersion {
    let batches = entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.needs(),
        EntryPayload::Blank | EntryPayload::Membership(_) => ShoalVersion::EARLIEST,
    });
    batches.max().unwrap_or_default()
}
