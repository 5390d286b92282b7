//! Queues reads on the leader, so that concurrent reads share one quorum check.

use openraft::error::{CheckIsLeaderError, RaftError};
use shoal_core::injected_bugs::{Bug, is_injected};
use tokio::sync::{mpsc, oneshot};

use crate::client::attempt::{Attempt, Retryable};
use crate::error::ProposeError;
use crate::runtime::Scope;
use crate::types::Raft;

/// Maximum number of queued reads.
const QUEUE: usize = 4096;

type ReadRequest = oneshot::Sender<Attempt<ProposeError>>;

/// Queues read index requests on the leader.
pub(crate) struct Reads(mpsc::Sender<ReadRequest>);

impl Reads {
    pub(crate) fn start(raft: Raft, scope: &Scope) -> Self {
        let (tx, rx) = mpsc::channel(QUEUE);
        scope.spawn(run(raft, rx));
        Self(tx)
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

async fn run(raft: Raft, mut rx: mpsc::Receiver<ReadRequest>) {
    while let Some(first) = rx.recv().await {
        // Only reads that started before the quorum check may use its result.
        let mut responders = vec![first];
        while let Ok(responder) = rx.try_recv() {
            responders.push(responder);
        }
        let reply = match is_injected(Bug::ReadWithoutQuorum) {
            true => Ok((raft.metrics().borrow().last_applied, None)),
            false => raft.get_read_log_id().await,
        };
        for responder in responders {
            let _ = responder.send(match &reply {
                Ok((index, _)) => Ok(index.map_or(0, |id| id.index)),
                Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
                    Err(Ok(Retryable::no_effect("")))
                }
                Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                    Err(Ok(Retryable::no_effect("failed to reach a majority of the managers")))
                }
                Err(RaftError::Fatal(fatal)) => Err(Err(ProposeError::Stopped(fatal.to_string()))),
            });
        }
    }
}
