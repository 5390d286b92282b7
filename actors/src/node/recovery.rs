//! Brings the nodes of a lost cluster into the one that was restored from its backup.
//!
//! The restored leader calls each node. The node switches to the new managers, steps down if it was
//! a manager, and returns its checkpoint and its running tasks. See [`shoal_core::backup`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use shoal_core::backup::{self, Awaited, BackupWrite, Recovery};
use shoal_core::model::{NodeId, Role, TaskId};
use shoal_core::node_lifecycle::DesiredMembership;
use shoal_core::store::{Command, State, Write};
use shoal_core::task::RunState;
use shoal_net::{CallError, FrameReceiver, FrameSender, Identity, Peer};
use shoal_raft::backup::open_checkpoint;
use shoal_raft::{ProposeError, RaftHandle};
use shoal_wire::v1::{ManagerAddr, RestoreNotice, RestoreReply};
use shoal_wire::{Kind, codec};
use tokio::time::{Instant, sleep, timeout};

use super::files::EPOCH;
use super::{Member, Node, internal};
use crate::api::ApiError;
use crate::cache_file;

/// How long the leader waits for nodes that were up at the time of the backup before it starts to
/// manage the others.
const COLLECTION_MAX: Duration = Duration::from_secs(15);
/// Pause between two rounds of calls during that time, and afterwards.
const COLLECTION_PAUSE: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_secs(2);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent calls, each of which may buffer a checkpoint.
const CALLS_MAX: usize = 32;
/// Size of a checkpoint's parts, and the size from which a command gets no more records.
const PART_BYTES: usize = 128 << 10;
const REASON_CHARS_MAX: usize = 200;
const UNKNOWN_CA: &str = "has a certificate from an unknown CA: if the CA was rotated after the backup, run \
                          `shoal swarm leave --force` here and restore a newer backup";

type Addresses = BTreeMap<NodeId, SocketAddr>;

/// What a node has returned. All of it is untrusted.
struct Response {
    checkpoint: Vec<u8>,
    running: BTreeSet<TaskId>,
    peers: Vec<(NodeId, SocketAddr)>,
}

struct Failure {
    reason: String,
    has_responded: bool,
}

impl Member {
    /// Returns whether this node's manager certificate is from a cluster that has since been restored.
    pub(super) fn is_fenced(&self) -> bool {
        let identity = self.identity();
        identity.role == Role::Manager && identity.as_of < self.node.0.endpoint.epoch()
    }

    /// Responds to a [`RestoreNotice`].
    pub(super) async fn serve_restore(
        self: Arc<Self>,
        caller: Identity,
        has_old_root: bool,
        body: &[u8],
        mut tx: FrameSender,
    ) {
        let Ok(notice) = codec::decode(body) else { return };
        // A node trusts its own notice, but never sends it over the network.
        if caller.node_id == self.node_id() {
            return;
        }
        let replies = match self.report_to(caller, has_old_root, notice).await {
            Err(error) => vec![RestoreReply::Refused(error.to_string())],
            Ok(Response { checkpoint, running, peers }) => {
                let parts = checkpoint.chunks(PART_BYTES).map(|part| RestoreReply::Checkpoint(part.to_vec()));
                parts.chain([RestoreReply::Accepted { running, peers }]).collect()
            }
        };
        let send = async {
            for reply in replies {
                tx.send(Kind::Restore, codec::encode(&reply).ok()?).await.ok()?;
            }
            tx.finish().await.ok()
        };
        let _ = timeout(RESPONSE_TIMEOUT, send).await;
    }

    async fn report_to(
        self: &Arc<Self>,
        caller: Identity,
        has_old_root: bool,
        notice: RestoreNotice,
    ) -> Result<Response, ApiError> {
        let member = Arc::clone(self);
        let follow = async move { Box::pin(member.follow_restore(caller, has_old_root, notice)).await };
        self.node.on_actor_thread(follow).await?;
        let containers = self.controller.list().await;
        let containers =
            containers.map_err(|error| internal(format!("failed to list containers: {error}")))?;
        let running = containers.iter().filter(|it| matches!(it.state, RunState::Running { .. }));
        let running = running.map(|container| container.task_id).collect();
        // Gossip is slow to learn of a new node and to consider it alive, but routes are not.
        let mut peers = self.routing.as_ref().map(|routing| routing.backend_nodes()).unwrap_or_default();
        peers.extend(self.membership.view().iter().map(|peer| (peer.node_id, peer.addr)));
        let peers = peers.into_iter().take(RestoreReply::PEERS_MAX).collect();
        Ok(Response {
            running,
            peers,
            checkpoint: self.recovery.checkpoint(&*self.node.0.data.disk()).await.into(),
        })
    }

    /// Switches to the managers of a restored cluster for good.
    async fn follow_restore(
        &self,
        caller: Identity,
        has_old_root: bool,
        notice: RestoreNotice,
    ) -> Result<(), ApiError> {
        let RestoreNotice { epoch, managers } = notice;
        let _guard = self.node.0.lifecycle.lock().await;
        let (own, endpoint) = (self.identity(), &self.node.0.endpoint);
        let refuse = |why: &str| Err(ApiError::Conflict(why.into()));
        // The epoch of a node that has never followed a restore is 0.
        let is_known = epoch != 0 && epoch == endpoint.epoch() || caller == own;
        if self.is_stopped() {
            return refuse("the node is stopping");
        }
        if caller.as_of < epoch || !is_known && epoch <= own.as_of.max(endpoint.epoch()) {
            return refuse("the node follows a cluster that is newer than this restore");
        }
        let uptime = self.recovery.started_at.elapsed();
        let status = self.agent.status.borrow().clone();
        let leaderless = match status.leader {
            Some(_) => Duration::ZERO,
            None => status.closed_at.map_or(uptime, |at| at.elapsed()),
        };
        let state = self.manager().map(|manager| manager.raft.state());
        if (!is_known || has_old_root)
            && !backup::follows_restored_cluster(leaderless, uptime, state.as_ref(), has_old_root)
        {
            return refuse(match has_old_root {
                true => "a CA rotation began after the backup: the node follows after 60 s without a leader",
                false => "the node has a leader in the old cluster: stop the old managers",
            });
        }
        if epoch == endpoint.epoch() && status.leader.is_some() && !self.is_fenced() {
            return Ok(());
        }
        // Once the epoch is stored, the Raft log is deleted, also after a crash.
        if state.is_some() && own.as_of < epoch {
            self.take_last_backup().await?;
        }
        // The addresses come first, so that a crash cannot leave the node with only fenced managers.
        self.remember(|saved| saved.managers.clone_from(&managers)).await;
        cache_file::save(&*self.node.0.data.disk(), EPOCH, epoch).await.map_err(internal)?;
        tracing::warn!(manager = %caller.node_id, epoch, "following a cluster that was restored from a backup");
        let before = self.addresses.managers();
        endpoint.set_epoch(epoch);
        self.addresses.replace_managers(&managers);
        // End a session with an old leader that has come back.
        let old = before.iter().map(|it| it.node_id).chain(status.leader);
        old.filter(|id| *id != caller.node_id).for_each(|id| endpoint.close_peer(id));
        managers.iter().filter_map(|it| it.addr.parse().ok()).for_each(|addr| self.membership.contact(addr));
        if self.is_fenced() {
            self.node.step_down(self).await.map_err(internal)?;
        }
        Ok(())
    }

    /// On the leader of a restored cluster, collects the nodes' reports and releases held services.
    pub(super) async fn run_recovery(member: Weak<Self>, raft: RaftHandle) {
        let (mut leadership, mut hints) = (raft.leadership(), Addresses::new());
        let mut leading_since = None;
        loop {
            // A new leader may not have applied the whole log yet, but it has the restored snapshot.
            if raft.leads().is_none() || raft.state().recovery().is_none() {
                leading_since = None;
                if leadership.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let deadline = *leading_since.get_or_insert_with(Instant::now) + COLLECTION_MAX;
            let Some(this) = member.upgrade() else { return };
            if let Err(error) = Box::pin(this.recover(&raft, &mut hints, deadline)).await {
                tracing::warn!(%error, "failed to record the progress of the restore; retrying");
            }
            drop(this);
            sleep(if raft.state().is_collecting_reports() { COLLECTION_PAUSE } else { PAUSE }).await;
        }
    }

    /// Calls each node that has not reported. `hints` has the nodes that others have named.
    async fn recover(
        self: &Arc<Self>,
        raft: &RaftHandle,
        hints: &mut Addresses,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let state = raft.state();
        let Some(recovery) = state.recovery() else { return Ok(()) };
        let managers = raft.voters().into_iter().map(|(node_id, addr)| ManagerAddr { node_id, addr });
        let notice = RestoreNotice { epoch: recovery.epoch, managers: managers.collect() };
        let calls = stream::iter(self.unreported_nodes(&state, hints)).map(|(node, addr)| {
            let (member, notice) = (Arc::clone(self), notice.clone());
            async move { (node, addr, member.request_report(node, addr, notice).await) }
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
        *hints = peers;
        *self.recovery.problems.lock() = problems;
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
        targets.insert(self.node_id(), self.addr());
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
        let within = if node == self.node_id() {
            timeout(RESPONSE_TIMEOUT, async {
                self.report_to(self.identity(), false, notice).await.map_err(|it| it.to_string())
            })
            .await
        } else {
            let (peer, body) =
                (Peer { node_id: Some(node), addr }, codec::encode(&notice).unwrap_or_default());
            let opened = self.node.0.endpoint.open(&peer, Kind::Restore, body, DIAL_TIMEOUT).await;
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
        let checkpoint = state.backup_key().and_then(|key| open_checkpoint(&response.checkpoint, key).ok());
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
            let size = codec::encode(&write).map_or(PART_BYTES, |encoded| encoded.len());
            let write = Write::Backup(Box::new(write));
            bytes += size;
            match batches.last_mut() {
                Some(batch) if bytes <= PART_BYTES => batch.push(write),
                _ => {
                    bytes = size;
                    batches.push(vec![write]);
                }
            }
        }
        for writes in batches {
            match raft.propose(Command { at: (self.node.0.clock)(), writes, ..Command::default() }).await {
                // The tasks of a skipped record count as unknown, and are left alone.
                Err(error @ ProposeError::TooLarge { .. }) => tracing::warn!(%error, "skipping a record"),
                result => _ = result?,
            }
        }
        Ok(())
    }
}

impl Node {
    /// Ends the manager role of a [fenced](Member::is_fenced) node. The lifecycle loop then requests
    /// a worker certificate. The caller must hold the lifecycle lock.
    pub(super) async fn step_down(&self, member: &Member) -> io::Result<()> {
        member.lifecycle_inputs.set_keeps_log(true);
        member.lifecycle_inputs.set(DesiredMembership::Member(Role::Worker));
        if let Some(manager) = member.take_manager() {
            tracing::warn!("the cluster was restored from a backup; this node is no longer a manager");
            manager.stop().await;
        }
        self.delete_raft_log(member).await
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

async fn receive(mut rx: FrameReceiver) -> Result<Response, String> {
    rx.set_limit(RestoreReply::BYTES_MAX);
    let mut checkpoint = Vec::new();
    loop {
        let frame =
            rx.recv().await.map_err(|error| error.to_string())?.ok_or("the node closed the stream")?;
        match codec::decode(&frame.body).map_err(|error| error.to_string())? {
            RestoreReply::Checkpoint(part) => checkpoint.extend(part),
            RestoreReply::Accepted { running, peers } => return Ok(Response { checkpoint, running, peers }),
            RestoreReply::Refused(why) => {
                return Err(why.chars().filter(|it| !it.is_control()).take(REASON_CHARS_MAX).collect());
            }
        }
        if checkpoint.len() > RestoreReply::CHECKPOINT_BYTES_MAX {
            return Err("the node's checkpoint is too large".into());
        }
    }
}
