//! Handles incoming Raft messages from other managers.

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_wire::v1::{Outcome, ReadIndexResponse};
use shoal_wire::{Kind, Payload, codec};

use super::error::ProposeError;
use super::message::{Append, AppendReply, Chunk, ChunkReply, VoteMessage, VoteReply};
use super::types::Vote;
use crate::consensus::Consensus;
use crate::election::pre_vote::{last_log_to_compare, would_grant_pre_vote};
use crate::log::type_config::{self, TypeConfig};

fn read<T: DeserializeOwned>(body: &Payload) -> Result<T, String> {
    body.decode().map_err(|error| error.to_string())
}

/// Encodes a reply in the format of its request.
fn write<T: Serialize>(request: &Payload, reply: &T) -> Result<Vec<u8>, String> {
    codec::encode(reply, request.version).map_err(|error| error.to_string())
}

/// Rejects a vote that names a node other than the sender.
fn own_vote(from: NodeId, vote: &Vote) -> Result<(), String> {
    if vote.leader_id.node_id == from {
        return Ok(());
    }
    Err(format!("node {from} sent a message on behalf of node {}", vote.leader_id.node_id))
}

/// Returns whether the entries directly follow `prev_log_id` and are consecutive. If the leader's
/// log is purged while it reads entries, it sends only the remaining ones. openraft would append
/// those and leave a gap in the log.
fn has_no_gap(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let first = request.prev_log_id.map_or(0, |before| before.index + 1);
    (first..).zip(&request.entries).all(|(index, entry)| entry.log_id.index == index)
}

impl Consensus {
    /// Handles a message. `from` must be an authenticated manager.
    pub(super) async fn reply(&self, from: NodeId, kind: Kind, body: Payload) -> Result<Vec<u8>, String> {
        match kind {
            Kind::RaftAppend => self.append(from, &body).await,
            Kind::RaftVote => self.handle_vote(from, &body).await,
            Kind::RaftSnapshot => self.chunk(from, &body).await,
            Kind::Propose => write(&body, &self.handle_proposal(read(&body)?).await),
            Kind::ReadIndex => write(&body, &self.handle_read_index().await),
            Kind::AddVoter | Kind::RemoveVoter => {
                write(&body, &self.handle_membership(kind, read(&body)?).await)
            }
            other => Err(format!("{other:?} is not a raft request")),
        }
    }

    async fn append(&self, from: NodeId, body: &Payload) -> Result<Vec<u8>, String> {
        let Append::V1(request) = read(body)?;
        own_vote(from, &request.vote)?;
        self.can_read(type_config::needs(&request.entries))?;
        if !request.vote.committed {
            return Err("received entries from a node that is not the leader".into());
        }
        if !has_no_gap(&request) {
            return Err("the entries are not contiguous".into());
        }
        // Bound the number of messages that queue in openraft while it is blocked on the disk.
        let Ok(_permit) = self.appends.try_acquire() else {
            self.record_leader(from, &request.vote);
            return Err("too many pending append requests".into());
        };
        if let Some(full) = self.health.full() {
            return Err(full);
        }
        // Record the leader before openraft handles the message, because it may be blocked on the
        // disk.
        self.record_leader(from, &request.vote);
        let vote = request.vote;
        let reply = self.raft.append_entries(request).await.map_err(|error| error.to_string())?;
        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) && vote.leader_id.node_id == from {
            self.reachability.record_leader_message(from);
        }
        write(body, &AppendReply::V1(reply))
    }

    /// Rejects data that this version cannot read, before any of it is stored.
    fn can_read(&self, needs: ShoalVersion) -> Result<(), String> {
        if needs <= ShoalVersion::CURRENT {
            return Ok(());
        }
        let why = format!(
            "the cluster requires {needs}, but this manager runs {}: upgrade it",
            ShoalVersion::CURRENT
        );
        if self.too_old.should_log().is_some() {
            tracing::error!(why, "this manager stopped replicating the raft log");
        }
        Err(why)
    }

    /// Records contact with the leader if `vote` is the committed vote that this node follows.
    fn record_leader(&self, from: NodeId, vote: &Vote) {
        let metrics = self.raft.metrics();
        let current = metrics.borrow().vote;
        if current.committed && current == *vote {
            self.reachability.record_leader_message(from);
        }
    }

    async fn handle_vote(&self, from: NodeId, body: &Payload) -> Result<Vec<u8>, String> {
        match read(body)? {
            VoteMessage::PreVoteV1(last) => {
                write(body, &VoteReply::PreVoteV1(would_grant_pre_vote(self, from, last).await))
            }
            VoteMessage::V1(mut request) => {
                own_vote(from, &request.vote)?;
                if let Some(full) = self.health.full() {
                    return Err(full);
                }
                if !self.may_vote_for(request.last_log_id) {
                    return Err("the candidate is missing entries that this manager previously stored".into());
                }
                request.last_log_id = last_log_to_compare(self, request.last_log_id).await;
                // Record the vote before openraft decides, so that this node does not start its own
                // election in between.
                let before = self.reachability.voted_for(from);
                let reply = self.raft.vote(request).await;
                if !reply.as_ref().is_ok_and(|reply| reply.vote_granted) {
                    self.reachability.restore_vote(before);
                }
                let reply = reply.map_err(|error| error.to_string())?;
                write(body, &VoteReply::V1(reply))
            }
        }
    }

    async fn chunk(&self, from: NodeId, body: &Payload) -> Result<Vec<u8>, String> {
        let Chunk::V1(chunk) = read(body)?;
        own_vote(from, &chunk.vote)?;
        self.can_read(chunk.needs)?;
        self.record_leader(from, &chunk.vote);
        let vote = Box::pin(self.incoming_snapshot.receive(&self.raft, self.view.state(), chunk)).await?;
        write(body, &ChunkReply::V1(vote))
    }

    async fn handle_read_index(&self) -> ReadIndexResponse {
        if self.leader() != Some(self.me) {
            return Outcome::NotLeader(self.leader());
        }
        match self.reads.index().await {
            Ok(index) => Outcome::Done(index),
            Err(Ok(again)) if again.reason.is_empty() => Outcome::NotLeader(self.leader()),
            Err(Ok(again)) => Outcome::Unavailable(again.reason),
            Err(Err(ProposeError::Rejected(error))) => Outcome::Rejected(error),
            Err(Err(error)) => Outcome::Unavailable(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, LeaderId};

    use super::*;
    use crate::log::type_config::Entry;
    use crate::types::LogId;

    #[test]
    fn append_with_index_gap_is_detected() {
        let at = |index| LogId::new(LeaderId::new(1, NodeId::from(1)), index);
        let request = |before: Option<u64>, indexes: &[u64]| AppendEntriesRequest {
            vote: Vote::new_committed(1, NodeId::from(1)),
            prev_log_id: before.map(at),
            entries: indexes
                .iter()
                .map(|index| Entry { log_id: at(*index), payload: EntryPayload::Blank })
                .collect(),
            leader_commit: None,
        };
        let whole = |before, indexes: &[u64]| has_no_gap(&request(before, indexes));
        assert!(whole(None, &[0, 1]) && whole(Some(7), &[8, 9]) && whole(Some(7), &[]));
        assert!(!whole(Some(7), &[36, 37]) && !whole(None, &[1]) && !whole(Some(7), &[8, 10]));
    }
}
