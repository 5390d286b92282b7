//! Persists a manager's term and vote as a log record. The record is durable before the vote is
//! sent to any peer.

use shoal_faults::{Bug, is_injected};

use crate::log::frame::Kind;
use crate::log::replay::Marks;
use crate::log::store::{LogStore, WriteError};
use crate::types::Vote;

impl LogStore {
    /// Persists a vote.
    pub(super) async fn write_vote(&mut self, vote: Vote) -> Result<(), WriteError> {
        if !is_injected(Bug::VoteNotPersisted) {
            self.mark(Kind::Vote, &Marks::Vote(vote)).await?;
        }
        self.vote = Some(vote);
        Ok(())
    }

    /// Adopts the vote that this node kept when it was last demoted, if that is newer than the vote
    /// in the log.
    pub(crate) fn has_voted(&mut self, vote: Option<Vote>) {
        if vote > self.vote {
            self.vote = vote;
        }
    }
}
