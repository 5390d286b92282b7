//! The leader's side of all node sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::RouteTable;
use shoal_agent::task::EngineHealth;
use shoal_faults::{Bug, is_injected};
use shoal_model::cluster_size::PerNode;
use shoal_model::time_scale::TimeScale;
use shoal_model::version::ShoalVersion;
use shoal_model::{NetworkId, Node, NodeCondition, NodeId, NodeState, NodeStatus, TaskId, Timestamp};
use shoal_state::dirty_set::DirtySet;
use shoal_state::store::{Command, State};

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
    AssignmentSet, Batch, ClusterView, Hello, Incoming, Message, Output, ReportRejection, SessionError,
    SessionId, USUAL_PERIOD, message_interval,
};
use crate::liveness::{Detector, DetectorConfig, Probes};

/// Interval between calls to [`Dispatcher::tick`].
const TICK: Duration = Duration::from_millis(130);
/// Tick interval while any node is suspected of having failed.
const TICK_WHILE_SUSPECTING: Duration = Duration::from_millis(25);
/// Network packets from a node count as a sign of life only while it has missed fewer heartbeat
/// messages than this.
const MISSED_MESSAGES_MAX: u32 = 5;
/// Maximum number of task status reports waiting to be committed.
const REPORTS_WAITING_MAX: usize = 200_000;
/// Interval between batches of task reports. A batch changes routes, which every node applies.
const BATCH_INTERVAL: PerNode = PerNode { step: Duration::from_millis(3), max: Duration::from_secs(1) };

/// Error returned when the report queue is full. The node gets no acknowledgement and resends the
/// reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("report queue is full: {REPORTS_WAITING_MAX} reports are waiting to be committed")]
pub struct ReportsOverflow;

/// Manages all node sessions on the leader for one term.
///
/// Performs no I/O. Methods queue their effects, which the caller takes with
/// [`Dispatcher::outputs`].
#[derive(Debug)]
pub struct Dispatcher {
    pub(super) term: u64,
    pub(super) time_scale: TimeScale,
    /// The cluster's heartbeat period. Workers of a large cluster use a longer one.
    pub(super) heartbeat: Duration,
    pub(super) detector: Detector,
    /// Indirect probes of suspected nodes.
    pub(super) probes: Probes,
    pub(super) sessions: BTreeMap<NodeId, Session>,
    /// The node each task was sent to, needed after the task is deleted from the state.
    pub(super) holders: BTreeMap<TaskId, NodeId>,
    /// Routes as last sent to the nodes.
    pub(super) routes: RouteTable,
    /// Cluster view as last sent to the nodes.
    pub(super) cluster: Arc<ClusterView>,
    /// The cluster's minimum version as of the last observed change.
    pub(super) minimum_version: ShoalVersion,
    pub(super) descriptions: Descriptions,
    pub(super) renewals: Renewals,
    pub(super) inventories: Inventories,
    pub(super) leases: Leases,
    pub(super) cold_start: ColdStart,
    pub(super) pending: Pending,
    /// Whether a batch of writes is being committed. The next batch accumulates in the meantime.
    pub(super) committing: bool,
    /// When the last batch was proposed.
    batched_at: Timestamp,
    /// When the last routine reachability check of a large cluster started.
    pub(super) rechecked_at: Timestamp,
    /// Node statuses that are queued or being committed, tracked to avoid proposing them twice.
    pub(super) pending_states: BTreeMap<NodeId, NodeStatus>,
    pub(super) outputs: Vec<Output>,
}

pub(super) fn heartbeat(state: &State) -> Duration {
    state.cluster().map_or(USUAL_PERIOD, |cluster| cluster.spec.dispatcher.heartbeat_period)
}

pub(super) fn cluster_view(state: &State) -> ClusterView {
    let manager = |node: &Arc<Node>| Some((node.id, node.manager.as_ref()?.addr.clone()));
    let managers: Vec<_> = state.nodes().filter_map(manager).collect();
    let keys = managers.iter().filter_map(|(id, _)| Some((*id, state.node_keys(*id)?.clone())));
    ClusterView {
        manager_keys: keys.collect(),
        managers,
        removed: state.removed_nodes().map(|(id, _)| id).collect(),
    }
}

impl Dispatcher {
    /// Creates the dispatcher for a new leader. Nodes that are not down are expected to open a
    /// session.
    #[must_use]
    pub fn new(state: &State, term: u64, now: Timestamp, time_scale: TimeScale) -> Self {
        let heartbeat = heartbeat(state);
        let detector = Detector::new(DetectorConfig::for_heartbeat(heartbeat, time_scale));
        let mut dispatcher = Self {
            term,
            time_scale,
            heartbeat,
            detector,
            probes: Probes::default(),
            sessions: BTreeMap::new(),
            holders: BTreeMap::new(),
            routes: RouteTable::new(state),
            cluster: Arc::new(cluster_view(state)),
            minimum_version: state.needs(),
            descriptions: Descriptions::default(),
            renewals: Renewals::default(),
            inventories: Inventories::default(),
            leases: Leases::default(),
            cold_start: ColdStart::default(),
            pending: Pending::default(),
            committing: false,
            batched_at: Timestamp::default(),
            rechecked_at: Timestamp::default(),
            pending_states: BTreeMap::new(),
            outputs: Vec::new(),
        };
        for node in state.nodes().filter(|node| node.status.state != NodeState::Down) {
            dispatcher.detector.expect(node.id, now);
            dispatcher.renew_period(state, node.id);
        }
        dispatcher
    }

    /// Takes the outputs queued since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns the time that failure detection currently adds to its timeouts, because the leader or
    /// many nodes are slow.
    #[must_use]
    pub const fn detection_margin(&self) -> Duration {
        self.detector.margin()
    }

    /// Returns the delay until the next call to [`Dispatcher::tick`].
    #[must_use]
    pub fn next_tick(&self, now: Timestamp) -> Duration {
        let suspected = self.detector.suspected(now).next().is_some();
        self.time_scale.of(if suspected { TICK_WHILE_SUSPECTING } else { TICK })
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Returns whether `session` is the node's current session.
    #[must_use]
    pub fn is_open(&self, node: NodeId, session: SessionId) -> bool {
        self.sessions.get(&node).is_some_and(|open| open.id == session)
    }

    /// Opens a session for a node, replacing its previous one. The node's incarnation (start
    /// counter) must be at least that of the previous session.
    ///
    /// Call [`Dispatcher::begin`] after sending the response to the node.
    ///
    /// # Errors
    /// Returns an error if the node is not a member, or if another host or a newer incarnation has
    /// a session.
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
        let Hello { incarnation, description, source, version } = hello;
        let newer = self.sessions.get(&node).filter(|open| open.incarnation > incarnation);
        if let Some(newer) = newer.filter(|_| !is_injected(Bug::StaleSessionTakesOver)) {
            return Err(SessionError::Stale { node, known: newer.incarnation, offered: incarnation });
        }
        self.detector.opened(node, now);
        self.cold_start.missing.remove(&node);
        // Node conditions persist across sessions and leader changes. Only a new health report or
        // probe result clears them.
        let known = self.status(state, node).unwrap_or(&member.status);
        let conditions = known.conditions.clone();
        let has_responded = !description.engine.version.is_empty();
        let engine = recorded_health(&conditions).or_else(|| has_responded.then_some(EngineHealth::Healthy));
        let is_reachable =
            (known.state != NodeState::Unknown).then(|| !conditions.contains(&NodeCondition::Unreachable));
        let opened = Session {
            id: session,
            incarnation,
            sent: AssignmentSet::new(node),
            version,
            withheld: BTreeSet::new(),
            last_message_at: now,
            period: self.heartbeat,
            suspected_at: None,
            addr: description.addr.clone(),
            source,
            contenders: BTreeMap::new(),
            engine,
            reachability: Reachability::new(is_reachable, now),
        };
        self.sessions.insert(node, opened);
        self.renew_period(state, node);
        self.descriptions.add(node, description);
        self.update_status(state, node, now);
        if is_reachable.is_none() {
            self.check_reachability(state, now);
        }
        Ok(())
    }

    /// Sends the initial state to a node that has just opened a session.
    pub fn begin(&mut self, state: &State, node: NodeId) {
        let Some(member) = state.node(node).filter(|_| self.sessions.contains_key(&node)) else { return };
        let role = member.spec.role;
        self.send(node, Message::Cluster { view: Arc::clone(&self.cluster), role });
        let routes = self.routes.complete().into_iter();
        self.outputs.extend(routes.map(|routes| Output::SendRoutes(vec![node], routes)));
        self.assign(state, node, &DirtySet::All);
        self.request_network_cleanup(state, node);
    }

    /// Closes a session whose connection was lost or is too slow. Returns whether it was the node's
    /// current session.
    pub fn close(&mut self, node: NodeId, session: SessionId) -> bool {
        let counts = self.is_open(node, session);
        if counts {
            self.sessions.remove(&node);
        }
        counts
    }

    /// Handles a message from a node's current session. Returns the rejected task status reports.
    ///
    /// # Errors
    /// Returns an error if too many reports are waiting to be committed.
    pub fn receive(
        &mut self,
        state: &State,
        node: NodeId,
        incoming: Incoming,
        now: Timestamp,
    ) -> Result<Vec<ReportRejection>, ReportsOverflow> {
        let Some(open) = self.sessions.get_mut(&node) else { return Ok(Vec::new()) };
        open.last_message_at = now;
        let session = open.id;
        self.detector.record_message(node, now);
        match incoming {
            Incoming::Heartbeat => {
                self.update_status(state, node, now);
                self.send_period(state, node);
            }
            Incoming::Suspects(suspects) => self.check_suspects(node, &suspects, now),
            Incoming::Described(description) => {
                open.addr.clone_from(&description.addr);
                self.descriptions.add(node, *description);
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
                let rejected = reports.into_iter().filter_map(take).collect();
                if is_injected(Bug::ReportAckedEarly) {
                    self.send(node, Message::Acknowledged(number));
                } else {
                    self.pending.acknowledge(Acknowledgement { node, session, number });
                }
                return Ok(rejected);
            }
            Incoming::NetworksCleared(networks) => {
                let named: BTreeSet<NetworkId> = networks.into_iter().collect();
                let left = state.retired_on(node).map(|network| network.id);
                let cleared: BTreeSet<NetworkId> = left.filter(|network| named.contains(network)).collect();
                if !cleared.is_empty() {
                    self.pending.cleared.entry(node).or_default().extend(cleared);
                }
            }
            Incoming::Probed { number, node: about, is_reachable } => {
                self.probes.record_response(node, number, about, is_reachable);
                if let Some(probed) = self.sessions.get_mut(&about) {
                    probed.reachability.record(node, number, is_reachable);
                }
                if self.detector.is_responsive(about, now) {
                    self.update_status(state, about, now);
                }
            }
            Incoming::Trust(trust) => self.renewals.take(node, trust),
            Incoming::Volumes(volumes) => self.inventories.report(node, volumes),
            Incoming::VolumeRemoved(name, copy) => self.inventories.report_removal(state, node, name, copy),
            Incoming::RenewLease(number) => self.request_lease(node, session, number),
            Incoming::Leaving => self.end(node),
        }
        Ok(Vec::new())
    }

    /// Records that packets arrived from a node, most recently at `last`.
    ///
    /// They prove liveness only while the node also sends session messages, because its network
    /// threads may keep running when the rest of it hangs.
    pub fn record_packets(&mut self, state: &State, node: NodeId, last: Timestamp, now: Timestamp) {
        let has_recent_message = |session: &Session| {
            let timeout =
                message_interval(session.period, self.time_scale).saturating_mul(MISSED_MESSAGES_MAX);
            now.since(session.last_message_at) < timeout
        };
        if self.sessions.get(&node).is_some_and(has_recent_message) {
            self.detector.record_message(node, last);
            self.update_status(state, node, now);
        }
    }

    /// Returns the next batch to propose, if any. Only one batch is in flight until
    /// [`Dispatcher::committed`] is called. In a large cluster, batches without a node's status are
    /// paced.
    pub fn next_batch(&mut self, state: &State, now: Timestamp) -> Option<Batch> {
        let interval = BATCH_INTERVAL.at(self.sessions.len());
        let is_early = self.batched_at <= now && now.since(self.batched_at) < interval;
        if self.committing || is_early && self.pending.states.is_empty() {
            return None;
        }
        self.pending.descriptions = self.descriptions.due(state, now);
        self.pending.volumes = self.inventories.due(state, now);
        let of_root = self.renewals.writes(state);
        if self.pending.is_empty() && of_root.is_empty() {
            return None;
        }
        (self.committing, self.batched_at) = (true, now);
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

    /// Handles the outcome of a proposed batch. If it was committed, acknowledges its reports. If
    /// any part failed, closes the affected sessions so that their nodes reconnect and resend their
    /// reports.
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
                self.request_network_cleanup(state, *node);
            }
            batch.volumes.iter().for_each(|node| self.inventories.retry(*node));
            self.leases.is_status_uncertain |= batch.has_statuses;
        } else if batch.has_commands {
            self.leases.is_status_uncertain = false;
        }
        self.grant_leases(state);
    }

    pub(super) fn send(&mut self, node: NodeId, message: Message) {
        if self.sessions.contains_key(&node) {
            self.outputs.push(Output::Send(node, message));
        }
    }

    /// Closes a node's session, if it has one.
    pub(super) fn end(&mut self, node: NodeId) {
        if self.sessions.remove(&node).is_some() {
            self.outputs.push(Output::Close(node));
        }
    }
}
