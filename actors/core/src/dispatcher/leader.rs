//! The leader's end of all sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::cold_start::ColdStart;
use super::conditions::recorded_health;
use super::descriptions::Descriptions;
use super::leases::Leases;
use super::pending::{Acknowledgement, Pending};
use super::reachability::Reachability;
use super::renewals::Renewals;
use super::session::Session;
use super::volumes::Inventories;
use super::{
    AssignmentSet, Batch, ClusterView, Hello, Incoming, Message, Output, Refusal, SessionError, SessionId,
};
use crate::dirty_set::DirtySet;
use crate::liveness::{Detector, DetectorConfig, Probes};
use crate::mesh::RouteTable;
use crate::model::{NetworkId, Node, NodeCondition, NodeId, NodeState, NodeStatus, TaskId, Timestamp};
use crate::planted::{Bug, is_planted};
use crate::store::{Command, State};
use crate::task::EngineHealth;
use crate::time_scale::TimeScale;

/// How often [`Dispatcher::tick`] is to be called.
const TICK: Duration = Duration::from_millis(130);
/// The same while a node is in doubt.
const TICK_IN_DOUBT: Duration = Duration::from_millis(25);
/// A node must send a message in its session within this time, or else its packets prove nothing. Several times as long as the time
/// between two heartbeats of a node whose packets are heard.
const SPEAKS_WITHIN: Duration = Duration::from_secs(10);
/// Reports that may wait to be committed.
const REPORTS_WAITING_MAX: usize = 200_000;
/// Time between two heartbeats while there is no cluster yet.
const HEARTBEAT_DEFAULT: Duration = Duration::from_millis(150);

/// Too many reports wait to be committed: the node gets no acknowledgement, and sends these again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{REPORTS_WAITING_MAX} reports wait to be committed")]
pub struct ReportsOverflow;

/// The leader's end of all sessions, in one term. Calls that return nothing leave what they want done in
/// [`Dispatcher::outputs`].
#[derive(Debug)]
pub struct Dispatcher {
    pub(super) term: u64,
    pub(super) time_scale: TimeScale,
    /// Time between two heartbeats of the sessions that are open.
    pub(super) heartbeat: Duration,
    pub(super) detector: Detector,
    /// What other nodes were asked about those in doubt.
    pub(super) probes: Probes,
    pub(super) sessions: BTreeMap<NodeId, Session>,
    /// Which node holds which task, so that a removed task's node is known.
    pub(super) holders: BTreeMap<TaskId, NodeId>,
    /// Routes as every node knows them.
    pub(super) routes: RouteTable,
    /// The cluster as every node knows it.
    pub(super) cluster: Arc<ClusterView>,
    pub(super) descriptions: Descriptions,
    pub(super) renewals: Renewals,
    pub(super) inventories: Inventories,
    pub(super) leases: Leases,
    pub(super) cold_start: ColdStart,
    pub(super) pending: Pending,
    /// Whether a batch is on its way: the next one gathers meanwhile.
    pub(super) committing: bool,
    /// States of nodes that are on their way, so that they are not proposed twice.
    pub(super) pending_states: BTreeMap<NodeId, NodeStatus>,
    pub(super) outputs: Vec<Output>,
}

pub(super) fn heartbeat(state: &State) -> Duration {
    state.cluster().map_or(HEARTBEAT_DEFAULT, |cluster| cluster.spec.dispatcher.heartbeat_period)
}

pub(super) fn cluster_view(state: &State) -> ClusterView {
    let manager = |node: &Arc<Node>| Some((node.id, node.manager.as_ref()?.addr.clone()));
    ClusterView {
        managers: state.nodes().filter_map(manager).collect(),
        removed: state.removed_nodes().map(|(id, _)| id).collect(),
    }
}

impl Dispatcher {
    /// For a manager that leads from now on. Nodes that were not down are expected to open their sessions.
    #[must_use]
    pub fn new(state: &State, term: u64, now: Timestamp, time_scale: TimeScale) -> Self {
        let heartbeat = heartbeat(state);
        let mut detector = Detector::new(DetectorConfig::for_heartbeat(heartbeat, time_scale));
        for node in state.nodes().filter(|node| node.status.state != NodeState::Down) {
            detector.expect(node.id, now);
        }
        Self {
            term,
            time_scale,
            heartbeat,
            detector,
            probes: Probes::default(),
            sessions: BTreeMap::new(),
            holders: BTreeMap::new(),
            routes: RouteTable::new(state),
            cluster: Arc::new(cluster_view(state)),
            descriptions: Descriptions::default(),
            renewals: Renewals::default(),
            inventories: Inventories::default(),
            leases: Leases::default(),
            cold_start: ColdStart::default(),
            pending: Pending::default(),
            committing: false,
            pending_states: BTreeMap::new(),
            outputs: Vec::new(),
        }
    }

    /// What is to be done since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Time between two heartbeats of a session that is opened now.
    #[must_use]
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// When [`Dispatcher::tick`] is to be called again.
    #[must_use]
    pub fn next_tick(&self, now: Timestamp) -> Duration {
        let in_doubt = self.detector.in_doubt(now).next().is_some();
        self.time_scale.of(if in_doubt { TICK_IN_DOUBT } else { TICK })
    }

    /// How many nodes have a session.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Whether this is the session of the node that counts.
    #[must_use]
    pub fn is_open(&self, node: NodeId, session: SessionId) -> bool {
        self.sessions.get(&node).is_some_and(|open| open.id == session)
    }

    /// Open a session for a start of a node; it takes the place of the one before. The same start may open another: its
    /// connection was lost. Once the node has its answer, [`Dispatcher::begin`] follows.
    ///
    /// # Errors
    /// The node is not a member, or another host or a later start of the node has a session.
    pub fn open(
        &mut self,
        state: &State,
        node: NodeId,
        session: SessionId,
        hello: Hello,
        now: Timestamp,
    ) -> Result<(), SessionError> {
        if state.is_removed(node) {
            return Err(SessionError::Removed(node));
        }
        let member = state.node(node).ok_or(SessionError::Unknown(node))?;
        self.check_duplicate(node, &hello, now)?;
        let Hello { incarnation, description, source, reports_engine } = hello;
        let newer = self.sessions.get(&node).filter(|open| open.incarnation > incarnation);
        if let Some(newer) = newer.filter(|_| !is_planted(Bug::OldLifeWins)) {
            return Err(SessionError::Stale { node, known: newer.incarnation, offered: incarnation });
        }
        self.detector.opened(node, now);
        self.cold_start.missing.remove(&node);
        // Conditions outlive sessions and leaders: only a new result clears them.
        let known = self.status(state, node).unwrap_or(&member.status);
        let conditions = known.conditions();
        let has_responded = !description.engine.version.is_empty();
        let engine = if reports_engine {
            recorded_health(&conditions).or_else(|| has_responded.then_some(EngineHealth::Healthy))
        } else {
            Some(EngineHealth::Healthy)
        };
        let is_reachable =
            (known.state != NodeState::Unknown).then(|| !conditions.contains(&NodeCondition::Unreachable));
        let opened = Session {
            id: session,
            incarnation,
            sent: AssignmentSet::new(node),
            spoke_at: now,
            addr: description.addr.clone(),
            source,
            contenders: BTreeMap::new(),
            engine,
            reachability: Reachability::new(is_reachable, now),
        };
        self.sessions.insert(node, opened);
        self.descriptions.add(node, description);
        self.update_status(state, node, now);
        if is_reachable.is_none() {
            self.check_reachability(state, now);
        }
        Ok(())
    }

    /// Send a node with a new session everything.
    pub fn begin(&mut self, state: &State, node: NodeId) {
        let Some(member) = state.node(node).filter(|_| self.sessions.contains_key(&node)) else { return };
        let role = member.spec.role;
        self.send(node, Message::Cluster { view: Arc::clone(&self.cluster), role });
        let routes = self.routes.complete().into_iter();
        self.outputs.extend(routes.map(|routes| Output::SendRoutes(vec![node], routes)));
        self.assign(state, node, &DirtySet::All);
        self.ask_for_cleared(state, node);
    }

    /// A session's connection is gone, or does not keep up. Returns whether it was the one that counts.
    pub fn close(&mut self, node: NodeId, session: SessionId) -> bool {
        let counts = self.is_open(node, session);
        if counts {
            self.sessions.remove(&node);
        }
        counts
    }

    /// A message came from a node in its open session. Returns the reports that were refused.
    ///
    /// # Errors
    /// Too many reports wait to be committed.
    pub fn receive(
        &mut self,
        state: &State,
        node: NodeId,
        incoming: Incoming,
        now: Timestamp,
    ) -> Result<Vec<Refusal>, ReportsOverflow> {
        let Some(open) = self.sessions.get_mut(&node) else { return Ok(Vec::new()) };
        open.spoke_at = now;
        let session = open.id;
        self.detector.heard(node, now);
        match incoming {
            Incoming::Heartbeat(number) => {
                self.update_status(state, node, now);
                self.send(node, Message::Heartbeat(number));
            }
            Incoming::Described(description) => {
                open.addr.clone_from(&description.addr);
                self.descriptions.add(node, description);
            }
            Incoming::Engine(health) => {
                open.engine = Some(health);
                self.update_status(state, node, now);
            }
            Incoming::Reports { number, reports } => {
                if self.pending.reports.len() + reports.len() > REPORTS_WAITING_MAX {
                    return Err(ReportsOverflow);
                }
                let take = |(task, status)| self.pending.reports.take(state, node, task, status).err();
                let refused = reports.into_iter().filter_map(take).collect();
                if is_planted(Bug::ReportAckedEarly) {
                    self.send(node, Message::Acknowledged(number));
                } else {
                    self.pending.acknowledgements.push(Acknowledgement { node, session, number });
                }
                return Ok(refused);
            }
            Incoming::NetworksCleared(networks) => {
                let named: BTreeSet<NetworkId> = networks.into_iter().collect();
                let left = state.retired_on(node).map(|network| network.id);
                let cleared: BTreeSet<NetworkId> = left.filter(|network| named.contains(network)).collect();
                if !cleared.is_empty() {
                    self.pending.cleared.entry(node).or_default().extend(cleared);
                }
            }
            Incoming::Probed { number, node: about, answers } => {
                self.probes.answered(node, number, about, answers);
                if let Some(probed) = self.sessions.get_mut(&about) {
                    probed.reachability.record(node, number, answers);
                }
                if self.detector.hears(about, now) {
                    self.update_status(state, about, now);
                }
            }
            Incoming::Trust(trust) => self.renewals.take(node, trust),
            Incoming::Volumes(volumes) => self.inventories.report(node, volumes),
            Incoming::RenewLease(number) => self.request_lease(node, session, number),
            Incoming::Leaving => self.end(node),
        }
        Ok(Vec::new())
    }

    /// Packets came from a node, the last one at the time `last`. They show that it lives while it speaks in its session now and then:
    /// its threads for packets may outlive those that work.
    pub fn hears_packets(&mut self, state: &State, node: NodeId, last: Timestamp, now: Timestamp) {
        let speaks = |session: &Session| now.since(session.spoke_at) < self.time_scale.of(SPEAKS_WITHIN);
        if self.sessions.get(&node).is_some_and(speaks) {
            self.detector.heard(node, last);
            self.update_status(state, node, now);
        }
    }

    /// What is to be proposed now, if anything. One batch at a time: [`Dispatcher::committed`] ends it.
    pub fn next_batch(&mut self, state: &State, now: Timestamp) -> Option<Batch> {
        if self.committing {
            return None;
        }
        self.pending.descriptions = self.descriptions.due(state, now);
        self.pending.volumes = self.inventories.due(state, now);
        let of_root = self.renewals.writes(state);
        if self.pending.is_empty() && of_root.is_empty() {
            return None;
        }
        self.committing = true;
        let mut pending = std::mem::take(&mut self.pending);
        let volumes = pending.volumes.iter().map(|(node, _)| *node).collect();
        let has_statuses = !pending.states.is_empty();
        let mut commands = pending.commands(state, self.term, now);
        if !of_root.is_empty() {
            let (term, expects) = (Some(self.term), Vec::new());
            commands.push(Command { term, at: now, expects, writes: of_root });
        }
        let cleared = pending.cleared.into_keys().collect();
        let (acknowledgements, has_commands) = (pending.acknowledgements, !commands.is_empty());
        Some(Batch { commands, acknowledgements, cleared, volumes, has_statuses, has_commands })
    }

    /// A batch was committed, or (`is_committed` is false) a part of it was not: then the nodes send their reports again, in
    /// new sessions.
    pub fn committed(&mut self, state: &State, batch: &Batch, is_committed: bool) {
        self.committing = false;
        self.pending_states.retain(|node, _| self.pending.states.contains_key(node));
        for Acknowledgement { node, session, number } in &batch.acknowledgements {
            if !self.is_open(*node, *session) {
                continue;
            }
            if is_committed {
                self.send(*node, Message::Acknowledged(*number));
            } else {
                self.end(*node);
            }
        }
        if !is_committed {
            for node in &batch.cleared {
                self.ask_for_cleared(state, *node);
            }
            batch.volumes.iter().for_each(|node| self.inventories.retry(*node));
            self.leases.is_status_in_doubt |= batch.has_statuses;
        } else if batch.has_commands {
            self.leases.is_status_in_doubt = false;
        }
        self.grant_leases(state);
    }

    pub(super) fn send(&mut self, node: NodeId, message: Message) {
        if self.sessions.contains_key(&node) {
            self.outputs.push(Output::Send(node, message));
        }
    }

    /// End a node's session, if it has one.
    pub(super) fn end(&mut self, node: NodeId) {
        if self.sessions.remove(&node).is_some() {
            self.outputs.push(Output::Close(node));
        }
    }
}
