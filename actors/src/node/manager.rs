//! What makes a node a manager: consensus, the leader's actors, the authority.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use rand::{RngCore as _, SeedableRng};
use rand_chacha::ChaCha12Rng;
use shoal_core::attach::{self, AttachError};
use shoal_core::model::{Node, NodeId, Timestamp};
use shoal_core::planted::{Bug, is_planted};
use shoal_core::root_rotation;
use shoal_core::store::{ApplyError, Command, Expect, ObjectId, Write};
use shoal_core::task;
use shoal_core::time_scale::TimeScale;
use shoal_core::voters::{self, VoterChange};
use shoal_net::next_root::next_root;
use shoal_net::task_scope::Scope;
use shoal_net::{Endpoint, FrameReceiver, FrameSender, timer_slots};
use shoal_wire::v1::{AttachRequest, AttachResponse, InputRequest, InputResponse, Outcome};

use crate::autoscaler::Waker;
use crate::clock::{Clock, LeaderClock};
use crate::dispatcher::{DispatcherActor, DispatcherParts, NodeStops, serve_session};
use crate::identity::Authority;
use crate::leader::{LeaderActor, SetLeading, StopActor, feed};
use crate::metric_definitions::Metrics;
use crate::peer_addresses::PeerAddresses;
use crate::raft::{ProposeError, RaftActor, RaftHandle, Stop};
use crate::reconcilers::{OrchestratorActor, SchedulerActor};

/// Least and most time between two comparisons of voters and managers.
const VOTERS_EVERY: Duration = Duration::from_millis(100);
const VOTERS_AT_REST: Duration = Duration::from_secs(1);

/// What a manager is made of.
pub(super) struct ManagerParts {
    pub(super) node_id: NodeId,
    pub(super) raft: RaftHandle,
    pub(super) consensus: Addr<RaftActor>,
    pub(super) endpoint: Endpoint,
    pub(super) addresses: PeerAddresses,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) seed: u64,
    pub(super) scope: Scope,
    pub(super) time_scale: TimeScale,
    pub(super) waker: Waker,
    pub(super) has_known_leader: Arc<AtomicBool>,
}

pub(super) struct Manager {
    pub(super) raft: RaftHandle,
    pub(super) authority: Authority,
    /// Starts services that sleep.
    pub(super) waker: Waker,
    clock: Clock,
    consensus: Addr<RaftActor>,
    dispatcher: Addr<DispatcherActor>,
    scheduler: Addr<SchedulerActor>,
    orchestrator: Addr<OrchestratorActor>,
    scope: Scope,
}

impl Manager {
    /// Start the actors; they idle until this manager leads.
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
        let mut secret = [0; 32];
        rng(3).fill_bytes(&mut secret);
        let leader_clock = LeaderClock::new(clock.clone());
        let scheduler =
            LeaderActor::new(raft.clone(), leader_clock.reading(), rng(1), metrics.scheduler.clone()).start();
        let orchestrator =
            LeaderActor::new(raft.clone(), leader_clock.reading(), rng(2), metrics.orchestrator.clone())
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
        scope.spawn(feed(raft.events(), dispatcher.clone()));
        scope.spawn(keep_voters(raft.clone(), leader_clock.reading(), addresses.clone(), time_scale));
        scope.spawn(follow_leadership(
            raft.clone(),
            has_known_leader,
            leader_clock,
            addresses,
            scheduler.clone(),
            orchestrator.clone(),
            dispatcher.clone(),
        ));
        scope.spawn(follow_members(raft.clone(), endpoint));
        let authority = Authority::new(raft.clone(), clock.clone());
        Arc::new(Self {
            raft,
            authority,
            waker,
            clock,
            consensus,
            dispatcher,
            scheduler,
            orchestrator,
            scope,
        })
    }

    /// Run something as long as this node is a manager.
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

    /// A node stops, and its containers run on.
    pub(super) fn stops(&self, node: NodeId) {
        self.dispatcher.do_send(NodeStops(node));
    }

    /// Answer a node's request about its standalone containers.
    pub(super) async fn attach(&self, node: NodeId, ask: &AttachRequest) -> AttachResponse {
        // Another manager may have answered the node before: this state must be no older.
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        let mut plan = match attach::plan(&self.raft.state(), node, ask) {
            Ok(plan) => plan,
            Err(AttachError::Refused(refused)) => return Outcome::Refused(refused),
            Err(error @ (AttachError::TooMuch(_) | AttachError::NameTaken(_))) => {
                return Outcome::Conflict(error.to_string());
            }
        };
        if !plan.writes.is_empty() {
            let command = Command {
                at: (self.clock)(),
                writes: std::mem::take(&mut plan.writes),
                ..Command::default()
            };
            match self.raft.propose(command).await {
                Ok(_) => {}
                Err(ProposeError::Refused(refused)) => return Outcome::Refused(refused),
                Err(error) => return Outcome::Unavailable(error.to_string()),
            }
        }
        Outcome::Done(plan.answer(&self.raft.state()))
    }

    /// Answer what a node asks for one of its tasks.
    pub(super) async fn input(&self, node: NodeId, request: InputRequest) -> InputResponse {
        // Secrets and configs never change: only a state that does not know the task yet may be too old.
        if let Ok(input) = task::input(&self.raft.state(), node, request) {
            return Outcome::Done(input);
        }
        if let Err(error) = self.raft.read_index().await {
            return Outcome::Unavailable(error.to_string());
        }
        match task::input(&self.raft.state(), node, request) {
            Ok(input) => Outcome::Done(input),
            Err(refused) => Outcome::Conflict(refused.to_string()),
        }
    }

    /// Stop the actors, then consensus.
    pub(super) async fn stop(&self) {
        let _ = futures_util::join!(
            self.scheduler.send(StopActor),
            self.orchestrator.send(StopActor),
            self.dispatcher.send(StopActor)
        );
        let _ = self.consensus.send(Stop).await;
        self.scope.abort();
    }
}

async fn follow_leadership(
    raft: RaftHandle,
    has_known_leader: Arc<AtomicBool>,
    leader_clock: LeaderClock,
    addresses: PeerAddresses,
    scheduler: Addr<SchedulerActor>,
    orchestrator: Addr<OrchestratorActor>,
    dispatcher: Addr<DispatcherActor>,
) {
    let mut leadership = raft.leadership();
    let mut announced: Option<u64> = None;
    loop {
        let now = leadership.borrow_and_update().clone();
        addresses.set_leader(now.leader);
        has_known_leader.fetch_or(raft.has_followed_leader(), Ordering::Relaxed);
        let term = now.is_me.then_some(now.term);
        if term != announced {
            announced = term;
            tracing::info!(?term, leader = ?now.leader, "leadership");
            if term.is_some() {
                leader_clock.begin();
            }

            dispatcher.do_send(SetLeading(term));
            if term.is_none() && is_planted(Bug::DeposedGoesOn) {
                continue;
            }
            orchestrator.do_send(SetLeading(term));
            scheduler.do_send(SetLeading(term));
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// While this manager leads: remove demoted and removed nodes from the voters, and record the voters in the state.
async fn keep_voters(raft: RaftHandle, clock: Clock, addresses: PeerAddresses, time_scale: TimeScale) {
    let mut applied = raft.applied();
    loop {
        // Nothing may be committed where an address changes, or where a voter could not be removed the last time.
        let at_rest = timer_slots::end_of(time_scale.of(VOTERS_AT_REST));
        match tokio::time::timeout_at(at_rest, applied.changed()).await {
            Ok(Ok(())) => tokio::time::sleep(time_scale.of(VOTERS_EVERY)).await,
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
                // Raft only knows the address at which the manager joined.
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
                        tracing::warn!(%node, %error, "the voter cannot be removed now");
                    }
                }
            }
        }
        if !writes.is_empty() {
            // Who is a voter no more knows the key of the root still.
            let exposes = writes.iter().any(|write| matches!(write, Write::NodeManager(_, None)));
            let term = Some(leadership.term);
            let command = |writes| Command { term, at: clock(), expects: Vec::new(), writes };
            let more = exposes.then(|| [&writes[..], &[Write::RootKeyExposed]].concat());
            let written = match raft.propose(command(more.unwrap_or_else(|| writes.clone()))).await {
                // Some node could not read that yet.
                Err(ProposeError::Refused(ApplyError::TooOld(_))) => raft.propose(command(writes)).await,
                written => written,
            };
            if let Err(error) = written {
                tracing::debug!(%error, "voters not written down");
            }
        }
    }
}

/// Begin a rotation of the root that nobody asked for: somebody who manages the cluster no more knows its key.
async fn replace_root(raft: &RaftHandle, term: u64, now: Timestamp) {
    let state = raft.state();
    let Some(cluster) = state.cluster() else { return };
    let forced = state.root_rotation().map_or(0, |rotation| rotation.forced);
    let change = match next_root(&cluster.root_ca, cluster.id, None, now, forced) {
        Ok(change) => change,
        Err(error) => return tracing::error!(%error, "the root cannot be replaced"),
    };
    let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
    let writes = vec![Write::RootRotate(Box::new(change))];
    match raft.propose(Command { term: Some(term), at: now, expects, writes }).await {
        Ok(_) => tracing::info!("the root is replaced: a former manager knows its key"),
        Err(error) => tracing::debug!(%error, "the root is not replaced yet"),
    }
}

/// Refuse removed nodes, closing their connections, and let members in however many strangers call.
async fn follow_members(raft: RaftHandle, endpoint: Endpoint) {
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
            endpoint.expect_from(state.nodes().filter_map(address).map(|address| address.ip()));
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}
