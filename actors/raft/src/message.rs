//! Wire format of openraft's messages. Each message is wrapped in a versioned enum.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;

use super::types::{LogId, SnapshotMeta, Vote};
use crate::log::type_config::TypeConfig;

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
    V1(SnapshotChunk),
}

/// A part of a snapshot's content. See [`crate::log::image`].
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// The oldest Shoal version that can read the snapshot.
    pub(super) needs: ShoalVersion,
    /// Identifies the sender's file, so that chunks of different files are never combined.
    pub(super) file_id: u64,
    pub(super) offset: u64,
    pub(super) data: Bytes,
    pub(super) is_last: bool,
}

/// The receiver's vote.
#[derive(Serialize, Deserialize)]
pub(super) enum ChunkReply {
    V1(Vote),
}
