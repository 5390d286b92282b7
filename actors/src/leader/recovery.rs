//! Brings the nodes of a lost cluster into the one that was restored from its backup.
//!
//! The restored leader calls each node. The node switches to the new managers, steps down if it was
//! a manager, and returns its checkpoint and its running tasks. See [`shoal_state::backup`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use shoal_model::{BoxFuture, NodeId};
use shoal_net::gossip::Membership;
use shoal_net::{CallError, Endpoint, Peer};
use shoal_raft::backup::open_checkpoint;
use shoal_raft::{ProposeError, RaftHandle};
use shoal_state::backup::{self, Awaited, BackupWrite, Recovery};
use shoal_state::store::{Command, State, Write};
use shoal_wire::v1::{ManagerAddr, RestoreNotice, RestoreReply};
use shoal_wire::{Kind, codec};
use tokio::time::{Instant, sleep, timeout};

use super::term::while_leading;
use crate::backup::report::{RESPONSE_TIMEOUT, Response, receive};
use crate::clock::Clock;
use crate::error::ApiError;

/// How long the leader waits for nodes that were up at the time of the backup before it starts to
/// manage the others.
const COLLECTION_MAX: Duration = Duration::from_secs(15);
/// Pause between two rounds of calls during that time, and afterwards.
const COLLECTION_PAUSE: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_secs(2);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent calls, each of which may buffer a checkpoint.
const CALLS_MAX: usize = 32;
/// The size from which a command gets no more records.
const COMMAND_BYTES: usize = 128 << 10;
const UNKNOWN_CA: &str = "has a certificate from an unknown CA: if the CA was rotated after the backup, run \
                          `shoal cluster leave --force` here and restore a newer backup";

type Addresses = BTreeMap<NodeId, SocketAddr>;

struct Failure {
    reason: String,
    has_responded: bool,
}

/// Makes this node follow a notice and returns its report, as another node does when it is called.
pub(crate) type OwnReport =
    Box<dyn Fn(RestoreNotice) -> BoxFuture<'static, Result<Response, ApiError>> + Send + Sync>;

/// Collects the nodes' reports after a restore, and releases held services.
pub(crate) struct ReportCollector {
    pub(crate) node: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) endpoint: Endpoint,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) own_report: OwnReport,
    /// The nodes that others have named. They outlive a term, because each node reports only once.
    pub(crate) hints: Mutex<Addresses>,
    /// Why nodes have not reported.
    pub(crate) problems: Mutex<BTreeMap<NodeId, String>>,
}

impl ReportCollector {
    pub(crate) async fn run(self: Arc<Self>) {
        while_leading(&self.raft, |_| self.run_term()).await;
    }

    async fn run_term(self: &Arc<Self>) {
        let (raft, deadline) = (&self.raft, Instant::now() + COLLECTION_MAX);
        // A new leader may not have applied the whole log yet, but it has the restored snapshot.
        while raft.state().recovery().is_some() {
            if let Err(error) = Box::pin(self.recover(raft, deadline)).await {
                tracing::warn!(%error, "failed to record the progress of the restore; retrying");
            }
            sleep(if raft.state().is_collecting_reports() { COLLECTION_PAUSE } else { PAUSE }).await;
        }
    }

    /// Calls each node that has not reported.
    async fn recover(self: &Arc<Self>, raft: &RaftHandle, deadline: Instant) -> Result<(), ProposeError> {
        let state = raft.state();
        let Some(recovery) = state.recovery() else { return Ok(()) };
        let managers = raft.voters().into_iter().map(|(node_id, addr)| ManagerAddr { node_id, addr });
        let notice = RestoreNotice { epoch: recovery.epoch, managers: managers.collect() };
        let hints = self.hints.lock().clone();
        let calls = stream::iter(self.unreported_nodes(&state, &hints)).map(|(node, addr)| {
            let (this, notice) = (Arc::clone(self), notice.clone());
            async move { (node, addr, this.request_report(node, addr, notice).await) }
        });
        let (mut calls, mut problems, mut is_waiting) =
            (calls.buffer_unordered(CALLS_MAX), BTreeMap::new(), false);
        let mut peers = Addresses::new();
        loop {
            // Slow nodes and invented peers must not keep the leader from starting.
            let next = match recovery.is_collecting {
                true => {
                    tokio::time::timeout_at(deadline + RESPONSE_TIMEOUT, calls.next()).await.ok().flatten()
                }
                false => calls.next().await,
            };
            let Some((node, addr, result)) = next else { break };
            match result {
                Ok(mut response) => {
                    let named = std::mem::take(&mut response.peers);
                    self.merge_report(raft, node, response).await?;
                    let merged = raft.state();
                    if merged.node(node).is_some() {
                        // Each member reports once, so it cannot keep inventing peers.
                        let room = RestoreReply::PEERS_MAX.saturating_sub(peers.len());
                        peers.extend(
                            named.into_iter().filter(|(id, _)| lacks_address(&merged, *id)).take(room),
                        );
                    } else if !merged.is_removed(node) {
                        let reason = "joined after the backup and has no usable checkpoint: join it again";
                        problems.insert(node, reason.to_owned());
                    }
                }
                Err(Failure { reason, has_responded }) => {
                    is_waiting |= has_responded || is_expected(&state, recovery, node);
                    if has_responded || state.node(node).is_some() && lacks_address(&state, node) {
                        peers.entry(node).or_insert(addr);
                    }
                    if has_responded || state.node(node).is_some() {
                        problems.insert(node, reason);
                    }
                }
            }
        }
        peers.retain(|node, _| needs_call(&raft.state(), *node));
        is_waiting |= peers.keys().any(|node| !hints.contains_key(node) && !problems.contains_key(node));
        // Gossip may yet find the members that only a checkpoint has named.
        let merged = raft.state();
        is_waiting |=
            merged.awaited_nodes().any(|(id, it)| it == Awaited::Report && lacks_address(&merged, id));
        *self.hints.lock() = peers;
        *self.problems.lock() = problems;
        if recovery.is_collecting && (!is_waiting || Instant::now() >= deadline) {
            self.commit_recovery(raft, vec![BackupWrite::Collected]).await?;
        }
        self.commit_recovery(raft, backup::releases(&raft.state())).await
    }

    /// Returns the nodes to call, starting with the members.
    fn unreported_nodes(&self, state: &State, hints: &Addresses) -> Vec<(NodeId, SocketAddr)> {
        let mut targets = Addresses::new();
        for (id, _) in state.awaited_nodes() {
            let described = state.node(id).and_then(|node| node.description.as_ref()?.addr.parse().ok());
            targets.extend(described.map(|addr| (id, addr)));
        }
        targets.extend(hints.iter().filter(|(id, _)| lacks_address(state, **id)));
        let view = self.membership.view();
        let gossiped = view.iter().filter(|it| it.alive || !it.forgotten && lacks_address(state, it.node_id));
        targets.extend(gossiped.map(|peer| (peer.node_id, peer.addr)));
        targets.insert(self.node, self.addr);
        let mut targets: Vec<_> = targets.into_iter().filter(|(id, _)| needs_call(state, *id)).collect();
        targets.sort_by_key(|(id, _)| state.node(*id).is_none());
        targets
    }

    async fn request_report(
        self: Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
        notice: RestoreNotice,
    ) -> Result<Response, Failure> {
        let failed = |has_responded, reason: String| Failure { has_responded, reason };
        let within = if node == self.node {
            timeout(RESPONSE_TIMEOUT, async { (self.own_report)(notice).await.map_err(|it| it.to_string()) })
                .await
        } else {
            let peer = Peer { node_id: Some(node), addr };
            let opened = self.endpoint.open(&peer, Kind::Restore, &notice, DIAL_TIMEOUT).await;
            let (_tx, rx) = opened.map_err(|error| {
                // During a backoff, only the text of the last error is kept.
                match error.to_string().contains(&CallError::UnknownCa(addr).to_string()) {
                    true => failed(false, UNKNOWN_CA.into()),
                    false => failed(false, format!("failed to connect to {addr}: {error}")),
                }
            })?;
            timeout(RESPONSE_TIMEOUT, receive(rx)).await
        };
        within
            .unwrap_or_else(|_| Err("timed out waiting for the node's report".into()))
            .map_err(|why| failed(true, why))
    }

    async fn merge_report(
        &self,
        raft: &RaftHandle,
        node: NodeId,
        response: Response,
    ) -> Result<(), ProposeError> {
        let state = raft.state();
        // The lost cluster may have finished the CA rotation in the backup.
        let next = state.root_rotation().and_then(|it| it.next.as_ref()).map(|next| &next.ca);
        let mut roots = state.cluster().map(|cluster| &cluster.root_ca).into_iter().chain(next);
        let checkpoint = roots.find_map(|root| open_checkpoint(&response.checkpoint, root).ok());
        let is_admitted = |it: &backup::Checkpoint| {
            it.node == node && state.recovery().is_some_and(|recovery| it.index > recovery.backup_index)
        };
        if !needs_call(&state, node)
            || state.node(node).is_none() && !checkpoint.as_ref().is_some_and(is_admitted)
        {
            return Ok(());
        }
        tracing::info!(%node, has_checkpoint = checkpoint.is_some(), "node reported its tasks");
        self.commit_recovery(raft, backup::report_writes(&state, node, checkpoint, response.running)).await
    }

    /// Commits the writes in order. Each is idempotent, so a failed sequence can be repeated.
    async fn commit_recovery(&self, raft: &RaftHandle, writes: Vec<BackupWrite>) -> Result<(), ProposeError> {
        let (mut batches, mut bytes) = (Vec::<Vec<Write>>::new(), 0);
        for write in writes {
            let size = codec::size(&write).unwrap_or(COMMAND_BYTES);
            let write = Write::Backup(Box::new(write));
            bytes += size;
            match batches.last_mut() {
                Some(batch) if bytes <= COMMAND_BYTES => batch.push(write),
                _ => {
                    bytes = size;
                    batches.push(vec![write]);
                }
            }
        }
        for writes in batches {
            match raft.propose(Command { at: (self.clock)(), writes, ..Command::default() }).await {
                // The tasks of a skipped record count as unknown, and are left alone.
                Err(error @ ProposeError::TooLarge { .. }) => tracing::warn!(%error, "skipping a record"),
                result => _ = result?,
            }
        }
        Ok(())
    }
}

/// Returns whether a node is awaited or unknown.
fn needs_call(state: &State, node: NodeId) -> bool {
    let awaited = state.recovery().and_then(|recovery| recovery.awaited(node));
    !state.is_removed(node) && (state.node(node).is_none() || awaited == Some(Awaited::Report))
}

/// Returns whether a node is unknown, or known only by its ID from another node's checkpoint.
fn lacks_address(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| node.description.is_none())
}

/// Returns whether a node was a live worker at the time of the backup.
fn is_expected(state: &State, recovery: &Recovery, node: NodeId) -> bool {
    !recovery.former_managers.contains(&node) && state.node(node).is_some_and(|node| !node.is_down())
}
