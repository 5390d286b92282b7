//! Linearizable reads with Raft's read index: the leader confirms its leadership with a quorum.

use std::sync::Arc;
use std::time::Duration;

use shoal_wire::Kind;
use shoal_wire::v1::Outcome;
use tokio::time::{Instant, timeout_at};

use crate::consensus::Consensus;
use crate::error::ProposeError;
use crate::queues::attempt::{Attempt, Retryable};
use crate::queues::read_queue::ReadQueue;

const READ_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Consensus {
    /// Waits until the local state includes every write committed before this call, and returns the
    /// read index.
    pub(crate) async fn read_index(&self) -> Result<u64, ProposeError> {
        let deadline = Instant::now() + self.timing.time_scale.of(READ_TIMEOUT);
        let index = loop {
            let attempt = match self.leader() {
                Some(leader) if leader == self.me => self.local_read_index(deadline).await,
                Some(_) => {
                    let late = |_| Err(Ok(Retryable::no_effect("the leader did not respond")));
                    timeout_at(deadline, self.forwarded_reads.index()).await.unwrap_or_else(late)
                }
                None => Err(Ok(Retryable::no_effect(""))),
            };
            let reason = match attempt {
                Ok(index) => break index,
                Err(Err(error)) => return Err(error),
                Err(Ok(again)) => again.reason,
            };
            self.wait_for_leader(&reason, deadline).await?;
            if Instant::now() >= deadline {
                return Err(ProposeError::NoLeader(self.no_leader(&reason)));
            }
        };
        self.wait_applied(index, deadline).await
    }

    /// Serves a follower's queue of reads until Raft stops. The queue never closes by itself,
    /// because `self` owns its sender.
    pub(crate) async fn forward_reads(self: Arc<Self>, queue: ReadQueue) {
        tokio::select! {
            biased;
            () = self.health.stopped() => {}
            () = queue.run(|| self.remote_read_index()) => {}
        }
    }

    async fn remote_read_index(&self) -> Attempt<ProposeError> {
        let deadline = Instant::now() + self.timing.time_scale.of(READ_TIMEOUT);
        let Some(leader) = self.leader().filter(|leader| *leader != self.me) else {
            return Err(Ok(Retryable::no_effect("")));
        };
        match self.call_leader(leader, Kind::ReadIndex, Arc::new(()), deadline).await.map_err(Ok)? {
            Outcome::Done(index) => Ok(index),
            Outcome::NotLeader(_) => Err(Ok(Retryable::no_effect(""))),
            Outcome::Unavailable(why) | Outcome::Conflict(why) => Err(Ok(Retryable::no_effect(why))),
            Outcome::Rejected(error) => Err(Err(ProposeError::Rejected(error))),
        }
    }

    /// Like [`Self::read_index`], but succeeds only if this node is the leader of `term`.
    pub(crate) async fn confirm_leadership(&self, term: u64) -> bool {
        let deadline = Instant::now() + self.timing.time_scale.of(READ_TIMEOUT);
        let Ok(index) = self.local_read_index(deadline).await else { return false };
        self.wait_applied(index, deadline).await.is_ok() && self.raft.metrics().borrow().current_term == term
    }

    /// Returns the read index if this node is still the leader.
    pub(crate) async fn local_read_index(&self, deadline: Instant) -> Attempt<ProposeError> {
        let late = |_| Err(Err(ProposeError::Unavailable(self.no_leader(""))));
        timeout_at(deadline, self.reads.index()).await.unwrap_or_else(late)
    }
}
