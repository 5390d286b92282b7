//! The dispatcher actor. While this manager is the leader, it passes messages between core's
//! [`Dispatcher`] and the nodes' streams, and proposes its commands to Raft.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use shoal_agent::mesh::{Perimeter, Routes};
use shoal_control::dispatcher::{
    Change, Dispatcher, Hello, Message as ToSend, Output, ReportsOverflow, SessionError, SessionId,
};
use shoal_control::liveness::{RESTART_MAX, replacement_turn};
use shoal_model::limits::{HOST_NAME_BYTES_MAX, LABELS_BYTES_MAX};
use shoal_model::time_scale::TimeScale;
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeDescription, NodeId, Timestamp};
use shoal_net::limits::LogLimit;
use shoal_net::pki::life_proof;
use shoal_net::runtime::timer_slots;
use shoal_net::{Endpoint, PacketWatch};
use shoal_state::store::State;
use shoal_wire::codec;
use shoal_wire::v1::{FromNode, ManagerAddr, NodeSignature, SessionReply, SessionRequest, ToNode, storable};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::leader::{Committed, SetLeading, StopActor};
use crate::metrics::definitions::DispatcherMetrics;
use crate::peer_addresses::PeerAddresses;
use shoal_raft::RaftHandle;

use super::checkpoints::Checkpoints;
use super::convert::{self, Outgoing, SharedRoutes};
use super::ingress::IngressFeed;
use super::probe::Challenges;

pub struct DispatcherParts {
    pub raft: RaftHandle,
    /// The leader's clock.
    pub clock: Clock,
    pub addresses: PeerAddresses,
    pub node_id: NodeId,
    /// Provides the credentials used to verify other nodes' certificates.
    pub endpoint: Endpoint,
    /// Key for generating liveness challenges.
    pub secret: [u8; 32],
    pub metrics: DispatcherMetrics,
    pub time_scale: TimeScale,
    /// Whether this process has seen a leader, including itself. If it has not, this manager's
    /// first term as leader is treated as a cold start of the cluster.
    pub has_known_leader: Arc<AtomicBool>,
    /// Receives the log index as of which all live ingress nodes have their routes and challenges.
    pub ingress_index: watch::Sender<u64>,
}

/// Maximum number of trusted roots that a node may report.
const ROOTS_MAX: usize = 4;
/// Maximum total of a node's engine labels, plugins and generic resources. The number is limited
/// because even an empty item uses memory.
const DESCRIPTION_ITEMS_MAX: usize = 512;

/// The stream of an open session.
struct Stream {
    session: SessionId,
    outbox: mpsc::Sender<Outgoing>,
    /// The version of the stream's format.
    version: ShoalVersion,
    /// Whether the node has been sent the current perimeter.
    has_perimeter: bool,
}

struct Leading {
    /// Identifies this period of leadership, so that results of work started in an earlier period
    /// are ignored.
    generation: u64,
    term: u64,
    dispatcher: Dispatcher,
    streams: BTreeMap<NodeId, Stream>,
    next_tick: Instant,
    packets: PacketWatch,
    checkpoints: Checkpoints,
    /// The addresses that each node has reported for its host.
    addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    perimeter: Perimeter,
    /// Whether the state or `addresses` may have changed since `perimeter` was computed.
    is_perimeter_stale: bool,
    ingress: IngressFeed,
}

impl Leading {
    fn send(&mut self, node: NodeId, message: Outgoing) {
        let Some(stream) = self.streams.get(&node) else { return };
        if stream.outbox.try_send(message).is_err() {
            // The node is slow or gone. Its next session starts with a full assignment set.
            tracing::info!(%node, "closing session: the node is not reading messages fast enough");
            self.close(node, stream.session);
        }
    }

    /// Sends the perimeter to the nodes that lack it. Calling this only on a tick batches the
    /// changes.
    fn send_perimeter(&mut self, state: &State) {
        if state.tenants().iter().next().is_none() {
            // Nodes forget the hosts' addresses now, so the next tenant needs them again.
            self.perimeter = Perimeter::default();
            self.is_perimeter_stale = true;
            return;
        }
        let current =
            std::mem::take(&mut self.is_perimeter_stale).then(|| Perimeter::of(state, &self.addresses));
        let is_changed = current.as_ref().is_some_and(|current| *current != self.perimeter);
        current.into_iter().for_each(|current| self.perimeter = current);
        let lacks = |stream: &mut Stream| !std::mem::replace(&mut stream.has_perimeter, true) || is_changed;
        for node in
            Vec::from_iter(self.streams.iter_mut().filter_map(|(node, it)| lacks(it).then_some(*node)))
        {
            self.send(node, Outgoing::Other(ToNode::Perimeter(self.perimeter.clone())));
        }
    }

    /// Sends the perimeter to a new session, so that its ingress never serves without it.
    fn send_first_perimeter(&mut self, node: NodeId) {
        let Some(stream) = self.streams.get_mut(&node) else { return };
        if !stream.has_perimeter && !self.perimeter.hosts.is_empty() {
            stream.has_perimeter = true;
            self.send(node, Outgoing::Other(ToNode::Perimeter(self.perimeter.clone())));
        }
    }

    fn close(&mut self, node: NodeId, session: SessionId) {
        if self.dispatcher.close(node, session) {
            self.streams.remove(&node);
        }
    }
}

/// The dispatcher actor. It is idle unless this manager is the leader.
pub struct DispatcherActor {
    parts: DispatcherParts,
    leading: Option<Leading>,
    /// The last number issued as a session ID or leadership generation.
    counter: u64,
    challenges: Challenges,
    /// Nodes that recently announced a shutdown, and when. Followers track these nodes too, because
    /// the stopping node may be the leader, in which case a follower takes over.
    stopping: BTreeMap<NodeId, Instant>,
    /// Rate limit for logging rejected input.
    rejected: LogLimit,
    /// Rate limit for logging the routes that older nodes do not get.
    withheld: LogLimit,
}

impl DispatcherActor {
    #[must_use]
    pub fn new(parts: DispatcherParts) -> Self {
        let challenges = Challenges::new(&parts.secret);
        Self {
            parts,
            leading: None,
            counter: 0,
            challenges,
            stopping: BTreeMap::new(),
            rejected: LogLimit::default(),
            withheld: LogLimit::default(),
        }
    }

    fn now(&self) -> Timestamp {
        (self.parts.clock)()
    }

    fn leading(&mut self, generation: u64) -> Option<&mut Leading> {
        self.leading.as_mut().filter(|leading| leading.generation == generation)
    }

    /// Returns the current leader's address for redirecting nodes, unless this manager is the
    /// leader.
    fn hint(&self) -> Option<ManagerAddr> {
        let leader = self.parts.raft.leadership().borrow().leader?;
        let addr = self.parts.addresses.addr_of(leader)?;
        (leader != self.parts.node_id).then(|| ManagerAddr { node_id: leader, addr: addr.to_string() })
    }

    /// `confirmed` is the term whose leadership a quorum has confirmed since the request arrived.
    fn open(
        &mut self,
        request: OpenSession,
        confirmed: Option<u64>,
        ctx: &mut Context<Self>,
    ) -> SessionReply {
        let OpenSession { node, source, version, request, outbox } = request;
        let (state, now, hint) = (self.parts.raft.state(), self.now(), self.hint());
        if state.is_removed(node) {
            return SessionReply::Removed;
        }
        let Some(leading) = &mut self.leading else { return SessionReply::Elsewhere(hint) };
        if Some(leading.term) != confirmed {
            leading.dispatcher.keep_waiting_for(node, now);
            return SessionReply::Elsewhere(hint);
        }
        let Ok(SessionRequest { description, incarnation }) = storable(request, state.needs()) else {
            return SessionReply::Elsewhere(None);
        };
        self.counter += 1;
        let session = SessionId(self.counter);
        let hello = Hello { incarnation, description, source: Some(source), version };
        if let Err(error) = leading.dispatcher.open(&state, node, session, hello, now) {
            if let SessionError::Duplicate { original, .. } = error {
                if let Some(times) = self.rejected.should_log() {
                    tracing::warn!(%error, %source, times, "rejected a cloned node");
                }
                return SessionReply::Duplicate(original);
            }
            tracing::debug!(%error, "rejected session");
            return SessionReply::Elsewhere(None);
        }
        self.stopping.remove(&node);
        leading.streams.insert(node, Stream { session, outbox, version, has_perimeter: false });
        leading.checkpoints.forget(node);
        leading.ingress.start_session(node);
        let (generation, heartbeat) = (leading.generation, leading.dispatcher.heartbeat_period(&state, node));
        // Defer the initial messages so that the reply is sent first.
        ctx.run_later(Duration::ZERO, move |actor, ctx| {
            let state = actor.parts.raft.state();
            if let Some(leading) = actor.leading(generation) {
                leading.dispatcher.begin(&state, node);
                actor.flush(ctx);
            }
        });
        SessionReply::Open { session: session.0, heartbeat_ms: convert::millis(heartbeat) }
    }

    /// Forgets shutdown announcements that are older than `RESTART_MAX`.
    fn forget_stopped(&mut self) {
        let kept = self.parts.time_scale.of(RESTART_MAX);
        self.stopping.retain(|_, at| at.elapsed() < kept);
    }

    fn receive(&mut self, received: Received, ctx: &mut Context<Self>) {
        let Received { node, session, message } = received;
        let (state, now) = (self.parts.raft.state(), self.now());
        let Some(leading) = &mut self.leading else { return };
        if !leading.dispatcher.is_open(node, session) {
            return;
        }
        let Ok(message) = storable(message, state.needs()) else { return };
        let mut reports = 0;
        match &message {
            FromNode::Beat => drop(self.parts.metrics.heartbeats.inc()),
            FromNode::Reports { reports: all, .. } => reports = all.len() as u64,
            FromNode::Described(description) => {
                if let Err(why) = check_description(description) {
                    if let Some(times) = self.rejected.should_log() {
                        tracing::warn!(%node, why, times, "rejected invalid node description");
                    }
                    return;
                }
            }
            // Ignore the report, because managers never issue a certificate with this many trusted
            // roots.
            FromNode::Trust(trust) if trust.roots.len() > ROOTS_MAX => return,
            FromNode::IngressApplied(index) => {
                leading.ingress.confirm(node, *index);
                self.parts.ingress_index.send_replace(leading.ingress.served_index(&state));
            }
            FromNode::Addresses(addresses) => {
                leading
                    .addresses
                    .insert(node, addresses.iter().copied().take(Perimeter::ADDRESSES_MAX).collect());
                leading.is_perimeter_stale = true;
            }
            _ => {}
        }
        let (challenges, endpoint) = (&self.challenges, &self.parts.endpoint);
        let is_proven = |number, about, proof: &NodeSignature| {
            let challenge = challenges.challenge(leading.generation, number, about);
            let signer =
                endpoint.credentials().and_then(|own| life_proof::signer(&own, &challenge, proof, now));
            signer == Some(about)
        };
        let Some(incoming) = convert::incoming(message, is_proven) else { return };
        match leading.dispatcher.receive(&state, node, incoming, now) {
            Ok(rejected) => {
                self.parts.metrics.reports.inc_by(reports);
                for rejection in rejected {
                    tracing::debug!(%node, %rejection, "rejected task report");
                }
            }
            Err(ReportsOverflow) => drop(self.parts.metrics.reports_dropped.inc_by(reports)),
        }
        self.flush(ctx);
    }

    /// Confirms leadership with a quorum if any lease requests are waiting.
    fn check_leases(&mut self, ctx: &mut Context<Self>) {
        let now = self.now();
        let Some(leading) = &mut self.leading else { return };
        if !leading.dispatcher.begin_lease_check(now) {
            return;
        }
        let (raft, generation, term) = (self.parts.raft.clone(), leading.generation, leading.term);
        let check = async move { raft.confirm_leadership(term).await };
        ctx.spawn(check.into_actor(self).map(move |is_leader, actor, ctx| {
            let state = actor.parts.raft.state();
            let Some(leading) = actor.leading(generation) else { return };
            leading.dispatcher.end_lease_check(&state, is_leader);
            actor.flush(ctx);
        }));
    }

    /// Sends the dispatcher's pending messages and proposes its next batch of writes.
    fn flush(&mut self, ctx: &mut Context<Self>) {
        self.check_leases(ctx);
        let (state, now) = (self.parts.raft.state(), self.now());
        let Some(leading) = &mut self.leading else { return };
        for output in leading.dispatcher.outputs() {
            match output {
                Output::Send(node, message) => {
                    if let ToSend::Cluster { view, .. } = &message {
                        leading.send(node, Outgoing::Other(ToNode::ManagerKeys(view.manager_keys.clone())));
                    }
                    let (challenges, term) = (&self.challenges, leading.generation);
                    let challenge = |number, about| challenges.challenge(term, number, about);
                    for message in convert::outgoing(message, challenge) {
                        if matches!(message, Outgoing::Tasks(_)) {
                            self.parts.metrics.assignments.inc();
                        }
                        leading.send(node, message);
                    }
                }
                Output::SendRoutes(nodes, routes) => {
                    let are_changed = !matches!(routes, Routes::Complete(_));
                    let mut routes = SharedRoutes::new(&routes);
                    for node in nodes {
                        let Some(stream) = leading.streams.get(&node) else { continue };
                        let Some(message) = routes.message(stream.version, &self.withheld) else { continue };
                        self.parts.metrics.routes.inc_by(u64::from(are_changed));
                        leading.send(node, message);
                    }
                }
                Output::Close(node) => drop(leading.streams.remove(&node)),
            }
        }
        let sessions = leading.streams.keys().copied();
        for (node, update) in leading.ingress.updates(&state, leading.dispatcher.http_routes(), sessions) {
            leading.send_first_perimeter(node);
            leading.send(node, Outgoing::Other(ToNode::Ingress(update)));
        }
        self.parts.metrics.sessions.set(leading.dispatcher.sessions() as i64);
        let Some(mut batch) = leading.dispatcher.next_batch(&state, now) else { return };
        let generation = leading.generation;
        let (raft, commands) = (self.parts.raft.clone(), std::mem::take(&mut batch.commands));
        let work = async move {
            let results = futures_util::future::join_all(commands.into_iter().map(|c| raft.propose(c))).await;
            results.into_iter().find_map(Result::err)
        };
        ctx.spawn(work.into_actor(self).map(move |error, actor, ctx| {
            let state = actor.parts.raft.state();
            let Some(leading) = actor.leading(generation) else { return };
            if let Some(error) = &error {
                tracing::debug!(%error, "failed to commit task reports");
            }
            leading.dispatcher.committed(&state, &batch, error.is_none());
            actor.flush(ctx);
        }));
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let (state, now) = (self.parts.raft.state(), self.now());
        let Some(leading) = &mut self.leading else { return };
        let at = Instant::now();
        let late = at.saturating_duration_since(leading.next_tick);
        if self.parts.endpoint.keeps_alive() {
            // The leader receives no packets from itself, so each tick counts as a sign that the
            // leader's own node is alive.
            let mut heard = self.parts.endpoint.heard(&mut leading.packets);
            heard.insert(self.parts.node_id, at);
            for (node, last_packet) in heard {
                let ago = at.saturating_duration_since(last_packet);
                leading.dispatcher.record_packets(&state, node, now.minus(ago), now);
            }
        }
        let raft = &self.parts.raft;
        // A restarted leader resumes its old term before any manager has responded, so set
        // `has_known_leader` only after contact with a quorum.
        if raft.has_quorum_contact(|_| false) {
            self.parts.has_known_leader.store(true, Ordering::Relaxed);
        }
        for declared in
            leading.dispatcher.tick(&state, now, late, |is_in_contact| raft.has_quorum_contact(is_in_contact))
        {
            let name = state.node(declared.node).map(|node| node.name().to_owned()).unwrap_or_default();
            tracing::warn!(node = %declared.node, name, state = ?declared.state, reason = %declared.reason, "node is unreachable");
            self.parts.metrics.declared_down.inc();
        }
        self.parts.metrics.margin.set(leading.dispatcher.detection_margin().as_secs_f64());
        let paced = state.nodes().filter(|node| node.is_down() && replacement_turn(&node.status, now) > now);
        self.parts.metrics.paced_nodes.set(paced.count() as i64);
        for (node, checkpoint) in leading.checkpoints.due(&state, leading.streams.keys().copied()) {
            leading.send(node, Outgoing::Other(ToNode::Checkpoint(checkpoint)));
        }
        leading.send_perimeter(&state);
        // A node that is declared down no longer delays the validation of a challenge.
        let served = leading.ingress.served_index(&state);
        self.parts.ingress_index.send_if_modified(|index| std::mem::replace(index, served) != served);
        leading.next_tick = timer_slots::end_of(leading.dispatcher.next_tick(now));
        let tick = leading.next_tick.saturating_duration_since(Instant::now());
        let generation = leading.generation;
        self.flush(ctx);
        ctx.run_later(tick, move |actor, ctx| {
            if actor.leading(generation).is_some() {
                actor.tick(ctx);
            }
        });
    }
}

/// Validates a node description before it is stored. The node's address must be checked because the
/// address is sent to every node, once for each task on the described node.
pub(super) fn check_description(description: &NodeDescription) -> Result<(), &'static str> {
    if description.addr.parse::<SocketAddr>().is_err() {
        return Err("address must be IP:PORT");
    }
    if description.hostname.len() > HOST_NAME_BYTES_MAX {
        return Err("hostname is longer than 253 bytes");
    }
    let (engine, generic) = (&description.engine, &description.resources.generic);
    let items = engine.labels.len() + engine.plugins.len() + engine.named_resources.len() + generic.len();
    if items > DESCRIPTION_ITEMS_MAX {
        return Err("more than 512 engine labels, plugins and generic resources");
    }
    let is_short = codec::size(description).is_ok_and(|bytes| bytes <= LABELS_BYTES_MAX);
    if is_short { Ok(()) } else { Err("description is too large") }
}

impl Actor for DispatcherActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(4096);
    }
}

impl Handler<SetLeading> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, SetLeading(term): SetLeading, ctx: &mut Context<Self>) {
        self.parts.metrics.sessions.set(0);
        self.parts.metrics.margin.set(0.0);
        self.parts.metrics.paced_nodes.set(0);
        self.leading = None;
        let Some(term) = term else { return };
        self.counter += 1;
        let (state, now) = (self.parts.raft.state(), self.now());
        let mut dispatcher = Dispatcher::new(&state, term, now, self.parts.time_scale);
        if !self.parts.has_known_leader.load(Ordering::Relaxed) {
            dispatcher.start_cold_start_grace(&state, now);
        }
        let raft = &self.parts.raft;
        dispatcher.set_leaders(raft.leadership().borrow().leader, raft.followed_leader());
        self.forget_stopped();
        self.stopping.keys().for_each(|node| dispatcher.stops(*node));
        self.leading = Some(Leading {
            generation: self.counter,
            term,
            dispatcher,
            streams: BTreeMap::new(),
            next_tick: Instant::now(),
            packets: PacketWatch::default(),
            checkpoints: Checkpoints::default(),
            addresses: BTreeMap::new(),
            perimeter: Perimeter::default(),
            is_perimeter_stale: true,
            ingress: IngressFeed::default(),
        });
        self.tick(ctx);
    }
}

impl Handler<StopActor> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, _: StopActor, ctx: &mut Context<Self>) {
        self.parts.metrics.sessions.set(0);
        self.leading = None;
        ctx.stop();
    }
}

impl Handler<Committed> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, committed: Committed, ctx: &mut Context<Self>) {
        let (state, now) = (self.parts.raft.state(), self.now());
        let Some(leading) = &mut self.leading else { return };
        let change = match &committed {
            Committed::Missed => Change::Unknown,
            Committed::Events(events) => Change::Events(events),
        };
        leading.is_perimeter_stale = true;
        leading.dispatcher.observe(&state, change, now);
        self.flush(ctx);
    }
}

/// Announces that a node's daemon is stopping while its containers keep running.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeStopping(pub NodeId);

impl Handler<NodeStopping> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, NodeStopping(node): NodeStopping, _: &mut Context<Self>) {
        self.forget_stopped();
        self.stopping.insert(node, Instant::now());
        if let Some(leading) = &mut self.leading {
            leading.dispatcher.stops(node);
        }
    }
}

/// A node's request to open a session.
#[derive(Message)]
#[rtype(result = "SessionReply")]
pub(super) struct OpenSession {
    pub(super) node: NodeId,
    pub(super) source: SocketAddr,
    pub(super) version: ShoalVersion,
    pub(super) request: SessionRequest,
    pub(super) outbox: mpsc::Sender<Outgoing>,
}

impl Handler<OpenSession> for DispatcherActor {
    type Result = ResponseActFuture<Self, SessionReply>;

    /// A session starts with the node's complete assignment set, and the node stops all other tasks.
    /// A deposed leader's set lacks the newer ones, so a quorum must first confirm the leadership.
    fn handle(&mut self, request: OpenSession, _: &mut Context<Self>) -> Self::Result {
        let (raft, term) = (self.parts.raft.clone(), self.leading.as_ref().map(|leading| leading.term));
        let confirmed = async move { raft.confirm_leadership(term?).await.then_some(term?) };
        Box::pin(confirmed.into_actor(self).map(|term, actor, ctx| actor.open(request, term, ctx)))
    }
}

/// Reports that a node sent a malformed message.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Malformed {
    pub(super) node: NodeId,
    pub(super) error: String,
}

impl Handler<Malformed> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, Malformed { node, error }: Malformed, _: &mut Context<Self>) {
        if let Some(times) = self.rejected.should_log() {
            tracing::warn!(%node, %error, times, "received malformed session message");
        }
    }
}

/// A message received in a node's session.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Received {
    pub(super) node: NodeId,
    pub(super) session: SessionId,
    pub(super) message: FromNode,
}

impl Handler<Received> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, message: Received, ctx: &mut Context<Self>) {
        self.receive(message, ctx);
    }
}

/// A session's stream has ended.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct SessionClosed {
    pub(super) node: NodeId,
    pub(super) session: SessionId,
}

impl Handler<SessionClosed> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, SessionClosed { node, session }: SessionClosed, _: &mut Context<Self>) {
        let Some(leading) = &mut self.leading else { return };
        leading.close(node, session);
        self.parts.metrics.sessions.set(leading.dispatcher.sessions() as i64);
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::EngineInfo;

    use super::*;

    #[test]
    fn node_description_must_have_a_valid_address_and_fit_the_size_limit() {
        let check = |addr: &str, hostname: usize| {
            let (addr, hostname) = (addr.to_owned(), "a".repeat(hostname));
            check_description(&NodeDescription { addr, hostname, ..NodeDescription::default() }).is_ok()
        };
        assert!(check("10.0.0.1:2377", 10) && check("[2001:db8::1]:2377", 10));
        assert!(!check("", 10) && !check("host:2377", 10) && !check(&"1".repeat(60_000), 10));
        assert!(
            check("10.0.0.1:2377", HOST_NAME_BYTES_MAX) && !check("10.0.0.1:2377", HOST_NAME_BYTES_MAX + 1)
        );
        let labels = [("label".to_owned(), "x".repeat(LABELS_BYTES_MAX))].into();
        let engine = EngineInfo { labels, ..EngineInfo::default() };
        let addr = "10.0.0.1:2377".to_owned();
        let mut description = NodeDescription { addr, engine, ..NodeDescription::default() };
        assert!(check_description(&description).is_err());
        description.engine = Default::default();
        description.engine.plugins = vec![Default::default(); DESCRIPTION_ITEMS_MAX];
        assert!(check_description(&description).is_ok());
        description.engine.labels.insert("one".into(), "more".into());
        assert!(check_description(&description).is_err());
    }
}
