//! The manager role of a node: Raft, the leader's actors and the CA.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use parking_lot::Mutex;
use rand::{RngCore as _, SeedableRng};
use rand_chacha::ChaCha12Rng;
use shoal_core::attach::{self, AttachError};
use shoal_core::auth::Sequence;
use shoal_core::containers::{ContainerCopy, ContainerReconciler, accept_reports};
use shoal_core::injected_bugs::{Bug, is_injected};
use shoal_core::model::{Cluster, JoinTokens, Node, NodeId, ObjectId, Timestamp};
use shoal_core::store::{ApplyError, Command, Expect, Write};
use shoal_core::time_scale::TimeScale;
use shoal_core::voters::{self, VoterChange};
use shoal_core::{root_rotation, task};
use shoal_net::limits::{ConcurrencyLimit, RateLimiter};
use shoal_net::pki::ca::JoinToken;
use shoal_net::pki::next_root::next_root;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::runtime::timer_slots;
use shoal_net::{Endpoint, FrameReceiver, FrameSender};
use shoal_wire::v1::{
    AttachRequest, AttachResponse, InputRequest, InputResponse, Outcome, RecordsRequest, RecordsResponse,
};
use tokio::sync::Semaphore;

use super::peer_check::PeerCheck;
use crate::autoscaler::Waker;
use crate::clock::{Clock, LeaderClock};
use crate::discovery::agent::Feed;
use crate::discovery::sessions::Sessions;
use crate::discovery::{Server, ServerParts};
use crate::dispatcher::{DispatcherActor, DispatcherParts, NodeStopping, serve_session};
use crate::identity::CaServer;
use crate::leader::{LeaderActor, SetLeading, StopActor, feed};
use crate::metrics::definitions::ActorMetrics;
use crate::orchestrator::OrchestratorActor;
use crate::peer_addresses::PeerAddresses;
use crate::peering::Peering;
use crate::scheduler::SchedulerActor;
use shoal_raft::{ProposeError, RaftActor, RaftHandle, Stop};

/// Minimum and maximum interval between reconciliations of the Raft voters with the node roles.
const VOTER_SYNC_INTERVAL: Duration = Duration::from_millis(100);
const VOTER_SYNC_IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of cluster containers that one manager creates at once.
const CREATES_MAX: usize = 1024;
/// Maximum number of attempts to commit an attachment while deployers make concurrent changes.
const ATTACH_ATTEMPTS: u32 = 4;
/// Rate limit for container reports: each node may cause `REPORT_WRITES_MAX` writes per
/// `REPORT_WINDOW`. Each commit counts as `COMMIT_COST` additional writes.
const REPORT_WINDOW: Duration = Duration::from_secs(10);
const REPORT_WRITES_MAX: usize = 1000;
const COMMIT_COST: usize = 4;
/// Maximum number of streams with forwarded requests, as (total, per node). A node needs one, but
/// the stream of a restarted daemon stays open until it times out.
const DISCOVERY_STREAMS_MAX: (usize, usize) = (usize::MAX, 4);

/// The response to a node for which [`shoal_core::store::State::is_suspended`] is true.
pub(super) const SUSPENDED: &str =
    "this node has not recovered from a restore yet: run `shoal backup status`";

/// Dependencies for starting a manager.
pub(super) struct ManagerParts {
    pub(super) node_id: NodeId,
    pub(super) raft: RaftHandle,
    pub(super) consensus: Addr<RaftActor>,
    pub(super) endpoint: Endpoint,
    pub(super) addresses: PeerAddresses,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<ActorMetrics>,
    pub(super) seed: u64,
    pub(super) scope: Scope,
    pub(super) time_scale: TimeScale,
    pub(super) waker: Waker,
    pub(super) has_known_leader: Arc<AtomicBool>,
}

pub(super) struct Manager {
    pub(super) raft: RaftHandle,
    pub(super) ca: CaServer,
    pub(super) peers: Arc<PeerCheck>,
    /// The connections with other datacenters.
    pub(super) peering: Peering,
    /// The sessions of the key-value store.
    pub(super) sessions: Arc<Sessions>,
    /// Serves the catalog and the key-value store.
    pub(super) discovery: Arc<Server>,
    pub(super) discovery_streams: Arc<ConcurrencyLimit<NodeId>>,
    /// Streams the catalog to nodes.
    pub(super) feed: Feed,
    /// Wakes services that are scaled to zero.
    pub(super) waker: Waker,
    /// Permits for creating cluster containers.
    pub(super) creates: Arc<Semaphore>,
    report_writes: Mutex<RateLimiter<NodeId>>,
    clock: Clock,
    consensus: Addr<RaftActor>,
    dispatcher: Addr<DispatcherActor>,
    scheduler: Addr<SchedulerActor>,
    orchestrator: Addr<OrchestratorActor>,
    containers: Addr<LeaderActor<ContainerReconciler>>,
    scope: Scope,
}

impl Manager {
    /// Starts the manager's actors. The actors are idle until this manager becomes the leader.
    pub(super) fn start(parts: ManagerParts) -> Arc<Self> {
        let ManagerParts {
            node_id,
            raft,
            consensus,
            endpoint,
            addresses,
            clock,
            metrics,
            seed,
            scope,
            time_scale,
            waker,
            has_known_leader,
        } = parts;
        let rng = |purpose: u64| ChaCha12Rng::seed_from_u64(seed ^ (purpose << 56));
        let peering = Peering::start(raft.clone(), endpoint.clone(), clock.clone(), time_scale, &scope);
        let sessions = Sessions::start(raft.clone(), clock.clone(), time_scale, &scope);
        let mut secret = [0; 32];
        rng(3).fill_bytes(&mut secret);
        let leader_clock = LeaderClock::new(clock.clone());
        let scheduler =
            LeaderActor::new(raft.clone(), leader_clock.reading(), rng(1), metrics.scheduler.clone()).start();
        let orchestrator =
            LeaderActor::new(raft.clone(), leader_clock.reading(), rng(2), metrics.orchestrator.clone())
                .start();
        let containers = LeaderActor::new(
            raft.clone(),
            leader_clock.reading(),
            rng(4),
            metrics.container_reconciler.clone(),
        )
        .start();
        let dispatcher = DispatcherActor::new(DispatcherParts {
            raft: raft.clone(),
            clock: leader_clock.reading(),
            addresses: addresses.clone(),
            node_id,
            endpoint: endpoint.clone(),
            secret,
            metrics: metrics.dispatcher.clone(),
            time_scale,
            has_known_leader: Arc::clone(&has_known_leader),
        })
        .start();
        scope.spawn(feed(raft.events(), scheduler.clone()));
        scope.spawn(feed(raft.events(), orchestrator.clone()));
        scope.spawn(feed(raft.events(), containers.clone()));
        scope.spawn(feed(raft.events(), dispatcher.clone()));
        scope.spawn(reconcile_voters(raft.clone(), leader_clock.reading(), addresses.clone(), time_scale));
        scope.spawn(watch_leadership(
            raft.clone(),
            has_known_leader,
            leader_clock,
            addresses,
            [orchestrator.clone().recipient(), scheduler.clone().recipient(), containers.clone().recipient()],
            dispatcher.clone(),
        ));
        scope.spawn(watch_members(raft.clone(), endpoint));
        let peers = Arc::new(PeerCheck::new(raft.clone()));
        scope.spawn(Arc::clone(&peers).run(time_scale));
        let ca = CaServer::new(raft.clone(), clock.clone());
        let discovery = ServerParts {
            raft: raft.clone(),
            clock: clock.clone(),
            sessions: Arc::clone(&sessions),
            peering: peering.clone(),
            metrics: metrics.discovery.clone(),
            rng: Mutex::new(rng(5)),
            time_scale,
        };
        Arc::new(Self {
            discovery: Arc::new(Server::start(discovery, &scope)),
            feed: Feed::start(raft.clone(), peering.imports(), &scope),
            discovery_streams: Arc::new(ConcurrencyLimit::new(DISCOVERY_STREAMS_MAX)),
            raft,
            ca,
            peers,
            peering,
            sessions,
            waker,
            creates: Arc::new(Semaphore::new(CREATES_MAX)),
            report_writes: Mutex::new(RateLimiter::new(REPORT_WINDOW, (usize::MAX, REPORT_WRITES_MAX))),
            clock,
            consensus,
            dispatcher,
            scheduler,
            orchestrator,
            containers,
            scope,
        })
    }

    /// Spawns a task that is aborted when this node stops being a manager.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.scope.spawn(task);
    }

    pub(super) async fn serve(
        &self,
        node: NodeId,
        source: SocketAddr,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) {
        serve_session(Some(self.dispatcher.clone()), node, source, body, tx, rx).await;
    }

    pub(super) fn now(&self) -> Timestamp {
        (self.clock)()
    }

    /// Notifies the dispatcher that a node's daemon is stopping while its containers keep running.
    pub(super) fn stops(&self, node: NodeId) {
        self.dispatcher.do_send(NodeStopping(node));
    }

    /// Handles a node's attachment request for its standalone containers.
    pub(super) async fn attach(&self, node: NodeId, request: &AttachRequest) -> AttachResponse {
        for _ in 0..ATTACH_ATTEMPTS {
            match self.try_attach(node, request).await {
                Outcome::Rejected(ApplyError::ConcurrentChange) => {}
                response => return response,
            }
            let writes = vec![Write::Sequence(Sequence::Priority)];
            if let Err(error) =
                self.raft.propose(Command { at: (self.clock)(), writes, ..Command::default() }).await
            {
                return Outcome::Unavailable(error.to_string());
            }
        }
        Outcome::Conflict(ApplyError::ConcurrentChange.to_string())
    }

    async fn try_attach(&self, node: NodeId, request: &AttachRequest) -> AttachResponse {
        // Another manager may have handled the node's previous request. Catch up with the leader
        // first, so that the local state includes that request's result.
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        if self.raft.state().is_suspended(node) {
            return Outcome::Unavailable(SUSPENDED.into());
        }
        let mut plan = match attach::plan(&self.raft.state(), node, request) {
            Ok(plan) => plan,
            Err(AttachError::Rejected(rejected)) => return Outcome::Rejected(rejected),
            Err(error) => return Outcome::Conflict(error.to_string()),
        };
        if !plan.writes.is_empty() {
            let command = Command {
                at: (self.clock)(),
                writes: std::mem::take(&mut plan.writes),
                ..Command::default()
            };
            match self.raft.propose(command).await {
                Ok(_) => {}
                Err(ProposeError::Rejected(rejected)) => return Outcome::Rejected(rejected),
                Err(error) => return Outcome::Unavailable(error.to_string()),
            }
        }
        Outcome::Done(plan.response(&self.raft.state()))
    }

    /// Handles a node's request about its cluster containers.
    pub(super) async fn container_records(&self, node: NodeId, request: &RecordsRequest) -> RecordsResponse {
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        if self.raft.state().is_suspended(node) {
            return Outcome::Unavailable(SUSPENDED.into());
        }
        let RecordsRequest::Report(reports) = request else {
            return Outcome::Done(
                self.raft.state().containers_of_node(node).map(|it| ContainerCopy::from(&**it)).collect(),
            );
        };
        let writes = accept_reports(&self.raft.state(), node, reports);
        if writes.is_empty() {
            return Outcome::Done(Vec::new());
        }
        let now = tokio::time::Instant::now();
        if !(0..writes.len() + COMMIT_COST).all(|_| self.report_writes.lock().allows(node, now)) {
            return Outcome::Conflict("too many container reports: try again later".into());
        }
        match self.raft.propose(Command { at: (self.clock)(), writes, ..Command::default() }).await {
            Ok(_) => Outcome::Done(Vec::new()),
            Err(error) => Outcome::Unavailable(error.to_string()),
        }
    }

    /// Handles a node's request for a task's inputs.
    pub(super) async fn input(&self, node: NodeId, request: InputRequest) -> InputResponse {
        // Secrets and configs are immutable, so a successful lookup is valid even if the local
        // cluster state is stale. Catch up with the leader only if the lookup fails.
        if let Ok(input) = task::input(&self.raft.state(), node, request) {
            return Outcome::Done(input);
        }
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        match task::input(&self.raft.state(), node, request) {
            Ok(input) => Outcome::Done(input),
            Err(rejected) => Outcome::Conflict(rejected.to_string()),
        }
    }

    /// Stops the actors, then Raft.
    pub(super) async fn stop(&self) {
        let _ = futures_util::join!(
            self.scheduler.send(StopActor),
            self.orchestrator.send(StopActor),
            self.containers.send(StopActor),
            self.dispatcher.send(StopActor)
        );
        let _ = self.consensus.send(Stop).await;
        self.scope.abort();
    }
}

async fn watch_leadership(
    raft: RaftHandle,
    has_known_leader: Arc<AtomicBool>,
    leader_clock: LeaderClock,
    addresses: PeerAddresses,
    reconcilers: [Recipient<SetLeading>; 3],
    dispatcher: Addr<DispatcherActor>,
) {
    let (mut leadership, mut applied) = (raft.leadership(), raft.applied());
    let mut announced: Option<u64> = None;
    loop {
        let now = leadership.borrow_and_update().clone();
        addresses.set_leader(now.leader);
        has_known_leader.fetch_or(raft.has_followed_leader(), Ordering::Relaxed);
        // After a restore, the leader's actors wait until the state includes the running tasks.
        let is_waiting = now.is_me && raft.state().is_collecting_reports();
        let term = (now.is_me && !is_waiting).then_some(now.term);
        if term != announced {
            announced = term;
            tracing::info!(?term, leader = ?now.leader, "this manager's leadership changed");
            if term.is_some() {
                leader_clock.begin();
            }

            dispatcher.do_send(SetLeading(term));
            if term.is_none() && is_injected(Bug::DeposedLeaderKeepsRunning) {
                continue;
            }
            for reconciler in &reconcilers {
                reconciler.do_send(SetLeading(term));
            }
        }
        let changed = tokio::select! {
            biased;
            changed = leadership.changed() => changed,
            changed = applied.changed(), if is_waiting => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// On the leader, removes demoted and deleted nodes from the voters, records the voters in the
/// state, and starts automatic CA rotations.
async fn reconcile_voters(raft: RaftHandle, clock: Clock, addresses: PeerAddresses, time_scale: TimeScale) {
    let mut applied = raft.applied();
    loop {
        // Wake up on a timer as well as on commits, because an address change or a failed voter
        // removal produces no commit.
        let idle_deadline = timer_slots::end_of(time_scale.of(VOTER_SYNC_IDLE_INTERVAL));
        match tokio::time::timeout_at(idle_deadline, applied.changed()).await {
            Ok(Ok(())) => tokio::time::sleep(time_scale.of(VOTER_SYNC_INTERVAL)).await,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        applied.borrow_and_update();
        let leadership = raft.leadership().borrow().clone();
        if !leadership.is_me {
            continue;
        }
        let mut voters = raft.voters();
        for (id, addr) in &mut voters {
            if let Some(newer) = addresses.proven_addr(*id) {
                *addr = newer.to_string();
            } else if let Some(description) =
                raft.state().node(*id).and_then(|node| node.description.as_ref())
            {
                // Use the address in the node's description. Raft only has the address at which the
                // manager joined, which may be outdated.
                addr.clone_from(&description.addr);
            }
        }
        let now = clock();
        if root_rotation::is_due(&raft.state(), now) {
            replace_root(&raft, leadership.term, now).await;
        }
        let mut writes = Vec::new();
        for action in voters::decide(&raft.state(), &voters) {
            match action {
                VoterChange::Record(write) => writes.push(*write),
                VoterChange::Remove(node) => {
                    if let Err(error) = raft.remove_voter(node).await {
                        tracing::warn!(%node, %error, "failed to remove raft voter");
                    }
                }
            }
        }
        if !writes.is_empty() {
            // A removed voter still has the root CA key, so mark the key as exposed.
            let exposes = writes.iter().any(|write| matches!(write, Write::NodeManager(_, None)));
            writes.extend(exposes.then_some(Write::RootKeyExposed));
            let command = Command { term: Some(leadership.term), at: clock(), expects: Vec::new(), writes };
            if let Err(error) = raft.propose(command).await {
                tracing::debug!(%error, "failed to record raft voters");
            }
        }
    }
}

/// Starts an automatic CA rotation because a former manager has the root key.
async fn replace_root(raft: &RaftHandle, term: u64, now: Timestamp) {
    let state = raft.state();
    let Some(cluster) = state.cluster() else { return };
    let forced = state.root_rotation().map_or(0, |rotation| rotation.forced);
    let change = match next_root(&cluster.root_ca, cluster.id, None, now, forced) {
        Ok(change) => change,
        Err(error) => return tracing::error!(%error, "failed to rotate the root CA"),
    };
    let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
    // Replace the join tokens too. The former manager knows the current tokens, and must not use
    // them to join during the rotation.
    let token = || JoinToken::generate(&cluster.root_ca.cert_der).map(|token| token.to_string());
    let (Ok(worker), Ok(manager)) = (token(), token()) else {
        return tracing::error!("failed to generate join tokens for the CA rotation");
    };
    let cluster = Cluster { tokens: JoinTokens { worker, manager }, ..Cluster::clone(cluster) };
    let writes = vec![Write::Cluster(Box::new(cluster)), Write::RootRotate(Box::new(change))];
    match raft.propose(Command { term: Some(term), at: now, expects, writes }).await {
        Ok(_) => tracing::info!("rotating the root CA because a former manager has its key"),
        Err(error) => tracing::debug!(%error, "failed to start root CA rotation; retrying"),
    }
}

/// Keeps the endpoint's peer lists in line with the cluster state. Removed nodes are banned and
/// disconnected. Members' addresses are registered, so that members can connect even during a flood
/// of unauthenticated peers.
async fn watch_members(raft: RaftHandle, endpoint: Endpoint) {
    let mut applied = raft.applied();
    let (mut removed, mut members) = (usize::MAX, usize::MAX);
    let address = |node: &Arc<Node>| node.description.as_ref()?.addr.parse::<SocketAddr>().ok();
    loop {
        applied.borrow_and_update();
        let state = raft.state();
        if state.removed_nodes().len() != removed {
            removed = state.removed_nodes().len();
            endpoint.set_banned(state.removed_nodes().map(|(id, _)| id).collect::<BTreeSet<_>>());
        }
        if state.nodes().len() != members {
            members = state.nodes().len();
            endpoint.set_member_hosts(state.nodes().filter_map(address).map(|address| address.ip()));
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}
