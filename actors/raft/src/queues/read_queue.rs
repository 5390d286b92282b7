//! Queues reads, so that concurrent reads share one quorum check or one call to the leader.

use openraft::error::{CheckIsLeaderError, RaftError};
use shoal_faults::{Bug, is_injected};
use tokio::sync::{mpsc, oneshot};

use crate::error::ProposeError;
use crate::log::type_config::Raft;
use crate::queues::attempt::{Attempt, Retryable};
use crate::runtime::Scope;

/// Maximum number of queued reads.
const QUEUE: usize = 4096;

type ReadRequest = oneshot::Sender<Attempt<ProposeError>>;

/// Queues read index requests.
pub(crate) struct Reads(mpsc::Sender<ReadRequest>);

impl Reads {
    pub(crate) fn new() -> (Self, ReadQueue) {
        let (tx, rx) = mpsc::channel(QUEUE);
        (Self(tx), ReadQueue(rx))
    }

    /// Starts the leader's queue, whose reads are confirmed by a quorum.
    pub(crate) fn start(raft: Raft, scope: &Scope) -> Self {
        let (reads, queue) = Self::new();
        scope.spawn(async move { queue.run(|| check_quorum(&raft)).await });
        reads
    }

    /// Returns the index that must be applied before a read that starts now.
    pub(crate) async fn index(&self) -> Attempt<ProposeError> {
        let (responder, rx) = oneshot::channel();
        match self.0.try_send(responder) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(Err(ProposeError::Overloaded(QUEUE))),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(stopped()),
        }
        rx.await.unwrap_or_else(|_| Err(stopped()))
    }
}

fn stopped() -> Result<Retryable, ProposeError> {
    Err(ProposeError::Stopped("raft has stopped".into()))
}

/// The receiving end of [`Reads`].
pub(crate) struct ReadQueue(mpsc::Receiver<ReadRequest>);

impl ReadQueue {
    /// Responds to all queued requests with the result of one call to `read_index`, repeatedly.
    pub(crate) async fn run<F: Future<Output = Attempt<ProposeError>>>(mut self, read_index: impl Fn() -> F) {
        // Only reads that started before the call may use its result.
        let mut responders = Vec::new();
        while self.0.recv_many(&mut responders, QUEUE).await > 0 {
            let attempt = read_index().await;
            for responder in responders.drain(..) {
                let _ = responder.send(attempt.clone());
            }
        }
    }
}

async fn check_quorum(raft: &Raft) -> Attempt<ProposeError> {
    let reply = match is_injected(Bug::ReadWithoutQuorum) {
        true => Ok((raft.metrics().borrow().last_applied, None)),
        false => raft.get_read_log_id().await,
    };
    match reply {
        Ok((index, _)) => Ok(index.map_or(0, |id| id.index)),
        Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => Err(Ok(Retryable::no_effect(""))),
        Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
            Err(Ok(Retryable::no_effect("failed to reach a majority of the managers")))
        }
        Err(RaftError::Fatal(fatal)) => Err(Err(ProposeError::Stopped(fatal.to_string()))),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::{join, join_all};

    use super::*;

    #[tokio::test]
    async fn reads_share_a_call_only_if_it_starts_after_them() {
        let (reads, queue) = Reads::new();
        let (calls, started) = (Cell::new(0), tokio::sync::Notify::new());
        let run = queue.run(|| async {
            calls.set(calls.get() + 1);
            started.notify_one();
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            Ok(calls.get())
        });
        let read = || async { reads.index().await.ok() };
        let late = async {
            started.notified().await;
            read().await
        };
        tokio::select! {
            biased;
            indexes = join(join_all([read(), read()]), late) => assert_eq!(indexes, (vec![Some(1); 2], Some(2))),
            () = run => panic!("the queue should keep running"),
        }
    }
}
