//! Confirmed reads: the leader asks a majority whether it still leads. Reads that wait together share a question.

use std::time::Duration;

use openraft::error::{CheckIsLeaderError, RaftError};
use shoal_core::planted::{Bug, is_planted};
use shoal_wire::Kind;
use shoal_wire::v1::Outcome;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::raft::client::propose::{Attempt, TryAgain};
use crate::raft::consensus::Consensus;
use crate::raft::error::ProposeError;
use crate::raft::runtime::Scope;
use crate::raft::types::Raft;

/// Reads that may wait.
const QUEUE: usize = 4096;
const READ_TIMEOUT: Duration = Duration::from_millis(1_500);

type Asker = oneshot::Sender<Attempt<ProposeError>>;

/// Confirms reads at the leader.
pub(in crate::raft) struct Reads(mpsc::Sender<Asker>);

impl Reads {
    pub(in crate::raft) fn start(raft: Raft, scope: &Scope) -> Self {
        let (tx, rx) = mpsc::channel(QUEUE);
        scope.spawn(run(raft, rx));
        Self(tx)
    }

    /// The index that a read beginning now must have applied.
    pub(in crate::raft) async fn index(&self) -> Attempt<ProposeError> {
        let (asker, rx) = oneshot::channel();
        match self.0.try_send(asker) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(Err(ProposeError::Overloaded(QUEUE))),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(stopped()),
        }
        rx.await.unwrap_or_else(|_| Err(stopped()))
    }
}

fn stopped() -> Result<TryAgain, ProposeError> {
    Err(ProposeError::Stopped("raft has stopped".into()))
}

async fn run(raft: Raft, mut rx: mpsc::Receiver<Asker>) {
    while let Some(first) = rx.recv().await {
        // Only reads that began before the majority is asked may use its answer.
        let mut askers = vec![first];
        while let Ok(asker) = rx.try_recv() {
            askers.push(asker);
        }
        let answer = match is_planted(Bug::ReadWithoutQuorum) {
            true => Ok((raft.metrics().borrow().last_applied, None)),
            false => raft.get_read_log_id().await,
        };
        for asker in askers {
            let _ = asker.send(match &answer {
                Ok((index, _)) => Ok(index.map_or(0, |id| id.index)),
                Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
                    Err(Ok(TryAgain::nothing("")))
                }
                Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                    Err(Ok(TryAgain::nothing("no majority of the managers answered")))
                }
                Err(RaftError::Fatal(fatal)) => Err(Err(ProposeError::Stopped(fatal.to_string()))),
            });
        }
    }
}

impl Consensus {
    /// An index; a state that has it applied is no older than this call. It is applied here on return.
    pub(in crate::raft) async fn read_index(&self) -> Result<u64, ProposeError> {
        let deadline = Instant::now() + self.timing.time_scale.of(READ_TIMEOUT);
        let index = loop {
            let attempt = match self.leader() {
                Some(leader) if leader == self.me => self.index_here(deadline).await,
                Some(leader) => match self.ask(leader, Kind::ReadIndex, &(), deadline).await {
                    Ok(Outcome::Done(index)) => Ok(index),
                    Ok(Outcome::NotLeader(_)) => Err(Ok(TryAgain::nothing(""))),
                    Ok(Outcome::Unavailable(why) | Outcome::Conflict(why)) => Err(Ok(TryAgain::nothing(why))),
                    Ok(Outcome::Refused(error)) => Err(Err(ProposeError::Refused(error))),
                    Err(again) => Err(Ok(again)),
                },
                None => Err(Ok(TryAgain::nothing(""))),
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

    /// Like [`Self::read_index`], but succeeds only if this node is the leader of `term`.
    pub(in crate::raft) async fn confirm_leadership(&self, term: u64) -> bool {
        let deadline = Instant::now() + self.timing.time_scale.of(READ_TIMEOUT);
        let Ok(index) = self.index_here(deadline).await else { return false };
        self.wait_applied(index, deadline).await.is_ok() && self.raft.metrics().borrow().current_term == term
    }

    /// The index that a read beginning now must have applied, if this node leads still.
    pub(in crate::raft) async fn index_here(&self, deadline: Instant) -> Attempt<ProposeError> {
        let late = |_| Err(Err(ProposeError::Unavailable(self.no_leader(""))));
        timeout_at(deadline, self.reads.index()).await.unwrap_or_else(late)
    }
}
