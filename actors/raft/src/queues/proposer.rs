//! Batches concurrent proposals into one log entry.
//!
//! openraft writes one append at a time and waits until it is durable. Proposals queue up here in
//! the meantime, and the next entry takes all of them. A proposal is never delayed just to fill a
//! batch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use openraft::error::{ClientWriteError, Fatal};
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_state::store::ApplyError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::batch::{BATCH_BYTES, BATCH_COMMANDS, Batch};
use crate::log::type_config::Raft;
use crate::runtime::Scope;
use crate::stats::Counters;
use crate::types::Reply;

/// Maximum number of entries in flight, so that the leader can write one while followers write the
/// previous one.
const PIPELINE: usize = 3;

/// How long a manager that has lost leadership waits for the results of its pending entries.
const DEPOSED_RESULT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason a proposal on this node failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// This node is not the leader. The proposal was not and will not be committed.
    NotLeader(Option<NodeId>),
    /// The state machine rejected the command.
    Rejected(ApplyError),
    /// The proposal may or may not be committed.
    Unknown(String),
    Overloaded,
    Stopped(String),
}

struct Item {
    id: u128,
    command: Bytes,
    /// The version in whose format the command is encoded.
    format: ShoalVersion,
    since: Instant,
    reply: oneshot::Sender<Result<u64, Failure>>,
}

/// Queues proposals on the leader.
pub(crate) struct Proposer(mpsc::Sender<Item>);

impl Proposer {
    pub(crate) fn start(raft: Raft, scope: &Scope, counters: Arc<Counters>, limit: usize) -> Self {
        let (tx, rx) = mpsc::channel(limit);
        scope.spawn(run(raft, rx, scope.clone(), counters));
        Self(tx)
    }

    /// Queues a command under `id`. It must be encoded in the format of the version `format`.
    pub(crate) fn offer(
        &self,
        id: u128,
        command: Bytes,
        format: ShoalVersion,
    ) -> oneshot::Receiver<Result<u64, Failure>> {
        let (reply, rx) = oneshot::channel();
        let item = Item { id, command, format, since: Instant::now(), reply };
        match self.0.try_send(item) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(item)) => {
                let _ = item.reply.send(Err(Failure::Overloaded));
            }
            Err(mpsc::error::TrySendError::Closed(item)) => {
                let _ = item.reply.send(Err(Failure::Stopped("raft has stopped".into())));
            }
        }
        rx
    }
}

async fn run(raft: Raft, mut rx: mpsc::Receiver<Item>, scope: Scope, counters: Arc<Counters>) {
    let pipeline = Arc::new(Semaphore::new(PIPELINE));
    let mut carried_over: Option<Item> = None;
    loop {
        let first = match carried_over.take() {
            Some(item) => item,
            None => match rx.recv().await {
                Some(item) => item,
                None => return,
            },
        };
        // More proposals queue up during this wait.
        let Ok(permit) = Arc::clone(&pipeline).acquire_owned().await else { return };
        let items = gather(first, &mut rx, &mut carried_over);
        let Some(format) = items.first().map(|item| item.format) else { continue };
        let batch = Batch::of(format, items.iter().map(|item| (item.id, &item.command[..])));
        Counters::add(&counters.proposals, items.len() as u64);
        Counters::add(&counters.batches, 1);
        let term = raft.metrics().borrow().current_term;
        let written = raft.client_write_ff(batch).await;
        let (counters, raft) = (Arc::clone(&counters), raft.clone());
        scope.spawn(async move {
            let _permit = permit;
            let outcome = match written {
                Ok(reply) => match until_deposed(&raft, term, reply).await {
                    Some(Ok(Ok(done))) => Ok((done.log_id.index, done.data)),
                    Some(Ok(Err(error))) => Err(not_written(error)),
                    Some(Err(_)) => {
                        Err(Failure::Unknown("raft stopped before the change was committed".into()))
                    }
                    None => Err(Failure::Unknown(
                        "this manager is no longer the leader; the change may still be committed".into(),
                    )),
                },
                Err(fatal) => Err(stopped(&fatal)),
            };
            distribute(items, outcome, &counters);
        });
    }
}

/// Waits for an entry's result. Returns `None` if this node stops leading `term` and no result
/// follows soon. openraft responds when an entry is applied or truncated, but never if a snapshot
/// replaces it, so without the timeout the entry would hold its `PIPELINE` permit forever.
async fn until_deposed<T>(raft: &Raft, term: u64, reply: impl Future<Output = T>) -> Option<T> {
    let mut reply = std::pin::pin!(reply);
    let mut server = raft.server_metrics();
    tokio::select! {
        biased;
        reply = &mut reply => return Some(reply),
        _ = server.wait_for(|server| {
            server.state != ServerState::Leader || server.vote.leader_id.term != term
        }) => {}
    }
    tokio::time::timeout(DEPOSED_RESULT_TIMEOUT, reply).await.ok()
}

/// Collects the queued proposals that fit into one batch and have the same format. Proposals whose
/// caller has stopped waiting are dropped.
fn gather(first: Item, rx: &mut mpsc::Receiver<Item>, carried_over: &mut Option<Item>) -> Vec<Item> {
    let mut items = Vec::<Item>::new();
    let mut bytes = 0;
    let mut next = Some(first);
    while let Some(item) = next {
        if !item.reply.is_closed() {
            let is_full = bytes + item.command.len() > BATCH_BYTES;
            if items.first().is_some_and(|first| is_full || first.format != item.format) {
                *carried_over = Some(item);
                break;
            }
            bytes += item.command.len();
            items.push(item);
        }
        if items.len() >= BATCH_COMMANDS {
            break;
        }
        next = rx.try_recv().ok();
    }
    items
}

fn not_written(error: ClientWriteError<NodeId, crate::types::RaftNode>) -> Failure {
    match error {
        ClientWriteError::ForwardToLeader(forward) => Failure::NotLeader(forward.leader_id),
        ClientWriteError::ChangeMembershipError(error) => Failure::Unknown(error.to_string()),
    }
}

pub(crate) fn stopped(fatal: &Fatal<NodeId>) -> Failure {
    Failure::Stopped(fatal.to_string())
}

fn distribute(items: Vec<Item>, outcome: Result<(u64, Reply), Failure>, counters: &Counters) {
    match outcome {
        Ok((_, Reply::Proposals(results))) if results.len() == items.len() => {
            for (item, (index, result)) in items.into_iter().zip(results) {
                counters.commit.record(item.since.elapsed());
                let _ = item.reply.send(result.map(|()| index).map_err(Failure::Rejected));
            }
        }
        Ok((_, reply)) => {
            let reason = match reply {
                Reply::Unreadable(reason) => reason,
                _ => "the results do not match the batch".to_owned(),
            };
            fail(items, &Failure::Unknown(reason), counters);
        }
        Err(failure) => fail(items, &failure, counters),
    }
}

fn fail(items: Vec<Item>, failure: &Failure, counters: &Counters) {
    Counters::add(&counters.proposals_failed, items.len() as u64);
    for item in items {
        let _ = item.reply.send(Err(failure.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_before_a_command_in_another_format() {
        let (old, new) = (ShoalVersion::EARLIEST, ShoalVersion::NEXT);
        let (queue, mut queued) = mpsc::channel(4);
        let proposer = Proposer(queue);
        let _replies = [(1, old), (2, old), (3, new), (4, new)]
            .map(|(id, format)| proposer.offer(id, Bytes::new(), format));

        let mut next = queued.try_recv().ok();
        let mut batches = Vec::new();
        while let Some(first) = next.take() {
            batches.push(Vec::from_iter(gather(first, &mut queued, &mut next).iter().map(|item| item.id)));
        }
        assert_eq!(batches, [[1, 2], [3, 4]]);
    }
}
