//! Wire format of openraft's messages. Each message is wrapped in a versioned enum.

use openraft::error::InstallSnapshotError;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};
use shoal_core::model::NodeId;
use shoal_core::version::ShoalVersion;

use super::types::{LogId, TypeConfig};
use crate::log::snapshot;

#[derive(Serialize, Deserialize)]
pub(super) enum Append {
    V1(AppendEntriesRequest<TypeConfig>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum AppendReply {
    V1(AppendEntriesResponse<NodeId>),
}

/// A vote or pre-vote request.
#[derive(Serialize, Deserialize)]
pub(super) enum VoteMessage {
    V1(VoteRequest<NodeId>),
    /// Pre-vote request with the ID of the candidate's last log entry.
    PreVoteV1(Option<LogId>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum VoteReply {
    V1(VoteResponse<NodeId>),
    PreVoteV1(bool),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Chunk {
    V1(InstallSnapshotRequest<TypeConfig>),
}

/// Returns the minimum Shoal version that can read the snapshot, or `ShoalVersion::EARLIEST` if
/// this is not the first chunk.
pub(super) fn snapshot_needs(request: &InstallSnapshotRequest<TypeConfig>) -> ShoalVersion {
    if request.offset == 0 { snapshot::needs(&request.data) } else { ShoalVersion::EARLIEST }
}

#[derive(Serialize, Deserialize)]
pub(super) enum ChunkReply {
    V1(Result<InstallSnapshotResponse<NodeId>, InstallSnapshotError>),
}
