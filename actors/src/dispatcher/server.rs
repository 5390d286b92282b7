//! The dispatcher's actor: carries messages between core's [`Dispatcher`] and the nodes' streams, and its commands to raft,
//! while this manager leads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix::prelude::*;
use shoal_core::dispatcher::{
    Change, Dispatcher, Hello, Message as ToSend, Output, ReportsOverflow, SessionError, SessionId,
};
use shoal_core::liveness::RESTART_MAX;
use shoal_core::mesh::Routes;
use shoal_core::model::limits::{HOST_NAME_BYTES_MAX, LABELS_BYTES_MAX};
use shoal_core::model::{NodeDescription, NodeId, Timestamp};
use shoal_core::release::Feature;
use shoal_core::time_scale::TimeScale;
use shoal_net::limit::LogLimit;
use shoal_net::timer_slots;
use shoal_net::{Endpoint, PacketWatch, life_proof};
use shoal_wire::codec::{self, CodecError};
use shoal_wire::v1::{FromNode, ManagerAddr, NodeSignature, SessionReply, SessionRequest};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::clock::Clock;
use crate::leader::{Committed, SetLeading, StopActor};
use crate::metric_definitions::DispatcherMetrics;
use crate::peer_addresses::PeerAddresses;
use crate::raft::RaftHandle;

use super::convert::{self, Outgoing};
use super::probe::Questions;

pub struct DispatcherParts {
    pub raft: RaftHandle,
    /// The leader's clock.
    pub clock: Clock,
    pub addresses: PeerAddresses,
    pub node_id: NodeId,
    /// Has the certificate by which others' are verified.
    pub endpoint: Endpoint,
    /// Makes the questions that silent nodes are asked.
    pub secret: [u8; 32],
    pub metrics: DispatcherMetrics,
    pub time_scale: TimeScale,
    /// Whether this process has known a leader, including itself. If not, a term is a cold start.
    pub has_known_leader: Arc<AtomicBool>,
}

/// Roots that a node may say it trusts.
const ROOTS_MAX: usize = 4;

/// The stream of an open session.
struct Stream {
    session: SessionId,
    outbox: mpsc::Sender<Outgoing>,
}

struct Leading {
    /// Tells this leadership from earlier ones: results of work that was begun in another are ignored.
    generation: u64,
    term: u64,
    dispatcher: Dispatcher,
    streams: BTreeMap<NodeId, Stream>,
    next_tick: Instant,
    packets: PacketWatch,
}

impl Leading {
    fn send(&mut self, node: NodeId, message: Outgoing) {
        let Some(stream) = self.streams.get(&node) else { return };
        if stream.outbox.try_send(message).is_err() {
            // The node is slow or gone: its next session begins with all of its tasks.
            tracing::info!(%node, "session closed: the node does not keep up");
            self.close(node, stream.session);
        }
    }

    fn close(&mut self, node: NodeId, session: SessionId) {
        if self.dispatcher.close(node, session) {
            self.streams.remove(&node);
        }
    }
}

/// The dispatcher's actor. Idle until this manager leads.
pub struct DispatcherActor {
    parts: DispatcherParts,
    leading: Option<Leading>,
    /// The newest number of a session or a leadership.
    counter: u64,
    questions: Questions,
    /// Nodes that announced their stop lately, and when. Kept also while another manager leads, which may be the one that stops.
    stopping: BTreeMap<NodeId, Instant>,
    /// Descriptions that were not taken, as far as they are logged.
    refused: LogLimit,
}

impl DispatcherActor {
    #[must_use]
    pub fn new(parts: DispatcherParts) -> Self {
        let questions = Questions::new(&parts.secret);
        Self {
            parts,
            leading: None,
            counter: 0,
            questions,
            stopping: BTreeMap::new(),
            refused: LogLimit::default(),
        }
    }

    fn now(&self) -> Timestamp {
        (self.parts.clock)()
    }

    fn leading(&mut self, generation: u64) -> Option<&mut Leading> {
        self.leading.as_mut().filter(|leading| leading.generation == generation)
    }

    /// The leader as this manager knows it, for nodes that ask here.
    fn hint(&self) -> Option<ManagerAddr> {
        let leader = self.parts.raft.leadership().borrow().leader?;
        let addr = self.parts.addresses.addr_of(leader)?;
        (leader != self.parts.node_id).then(|| ManagerAddr { node_id: leader, addr: addr.to_string() })
    }

    fn open(&mut self, request: OpenSession, ctx: &mut Context<Self>) -> SessionReply {
        let OpenSession { node, source, request: SessionRequest { description, incarnation }, outbox } =
            request;
        let (state, now, hint) = (self.parts.raft.state(), self.now(), self.hint());
        if state.is_removed(node) {
            return SessionReply::Removed;
        }
        if let Err(why) = check_description(&description) {
            if let Some(times) = self.refused.happened() {
                tracing::warn!(%node, why, times, "the node gets no session for what it says of itself");
            }
            return SessionReply::Elsewhere(None);
        }
        let Some(leading) = &mut self.leading else { return SessionReply::Elsewhere(hint) };
        self.counter += 1;
        let session = SessionId(self.counter);
        let is_current = supports(&self.parts.endpoint, node, Feature::NodeConditions);
        let hello = Hello { incarnation, description, source: Some(source), reports_engine: is_current };
        if let Err(error) = leading.dispatcher.open(&state, node, session, hello, now) {
            if let SessionError::Duplicate { original, .. } = error {
                if let Some(times) = self.refused.happened() {
                    tracing::warn!(%error, %source, times, "rejected a cloned node");
                }
                if is_current {
                    return SessionReply::Duplicate(original);
                }
            }
            tracing::debug!(%error, "no session");
            return SessionReply::Elsewhere(None);
        }
        self.stopping.remove(&node);
        leading.streams.insert(node, Stream { session, outbox });
        let (generation, heartbeat) = (leading.generation, leading.dispatcher.heartbeat());
        // The reply goes first: what follows it is sent once this handler has returned.
        ctx.run_later(Duration::ZERO, move |actor, ctx| {
            let state = actor.parts.raft.state();
            if let Some(leading) = actor.leading(generation) {
                leading.dispatcher.begin(&state, node);
                actor.flush(ctx);
            }
        });
        let heartbeat_ms = u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX);
        SessionReply::Open { session: session.0, heartbeat_ms }
    }

    /// Forget nodes that stopped so long ago that they are missed.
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
        let mut reports = 0;
        match &message {
            FromNode::Beat(_) => drop(self.parts.metrics.heartbeats.inc()),
            FromNode::Reports { reports: all, .. } => reports = all.len() as u64,
            FromNode::Described(description) => {
                if let Err(why) = check_description(description) {
                    if let Some(times) = self.refused.happened() {
                        tracing::warn!(%node, why, times, "what the node says of itself is not taken");
                    }
                    return;
                }
            }
            // No node that takes what managers sign has more.
            FromNode::Trust(trust) if trust.roots.len() > ROOTS_MAX => return,
            _ => {}
        }
        let (questions, endpoint) = (&self.questions, &self.parts.endpoint);
        let is_proven = |number, about, proof: &NodeSignature| {
            let question = questions.question(leading.generation, number, about);
            let signer =
                endpoint.credentials().and_then(|own| life_proof::signer(&own, &question, proof, now));
            signer == Some(about)
        };
        let incoming = convert::incoming(message, is_proven);
        match leading.dispatcher.receive(&state, node, incoming, now) {
            Ok(refused) => {
                self.parts.metrics.reports.inc_by(reports);
                for refusal in refused {
                    tracing::debug!(%node, %refusal, "report not taken");
                }
            }
            Err(ReportsOverflow) => drop(self.parts.metrics.reports_dropped.inc_by(reports)),
        }
        self.flush(ctx);
    }

    /// Confirms the leadership with a quorum if lease requests wait for that.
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

    /// Send what the dispatcher wants sent, and commit what waits.
    fn flush(&mut self, ctx: &mut Context<Self>) {
        self.check_leases(ctx);
        let (state, now) = (self.parts.raft.state(), self.now());
        let Some(leading) = &mut self.leading else { return };
        for output in leading.dispatcher.outputs() {
            match output {
                // It came back after the rotation had begun.
                Output::Send(node, ToSend::Renew) if !can_rotate(&self.parts.endpoint, node) => {}
                Output::Send(node, message) => {
                    let (questions, term) = (&self.questions, leading.generation);
                    let question = |number, about| questions.question(term, number, about);
                    for message in convert::outgoing(message, question) {
                        if matches!(message, Outgoing::Tasks(_)) {
                            self.parts.metrics.assignments.inc();
                        }
                        leading.send(node, message);
                    }
                }
                Output::SendRoutes(nodes, routes) => {
                    let are_changed = !matches!(routes, Routes::Complete(_));
                    let Some(routes) = convert::routes(&routes) else { continue };
                    for node in nodes {
                        self.parts.metrics.routes.inc_by(u64::from(are_changed));
                        leading.send(node, routes.clone());
                    }
                }
                Output::Close(node) => drop(leading.streams.remove(&node)),
            }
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
                tracing::debug!(%error, "reports not committed");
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
            // Without packets of its own, it lives as long as it can look.
            let mut heard = self.parts.endpoint.heard(&mut leading.packets);
            heard.insert(self.parts.node_id, at);
            for (node, last_packet) in heard {
                let ago = at.saturating_duration_since(last_packet);
                leading.dispatcher.hears_packets(&state, node, now.minus(ago), now);
            }
        }
        let raft = &self.parts.raft;
        // A restarted leader resumes its old term before any manager has responded. That does not count.
        if raft.hears_majority(|_| false) {
            self.parts.has_known_leader.store(true, Ordering::Relaxed);
        }
        for declared in leading.dispatcher.tick(&state, now, late, |is_heard| raft.hears_majority(is_heard)) {
            let name = state.node(declared.node).map(|node| node.name().to_owned()).unwrap_or_default();
            tracing::warn!(node = %declared.node, name, state = ?declared.state, reason = %declared.reason, "node is not heard");
            self.parts.metrics.declared_down.inc();
        }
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

/// Whether a node is known to run a version that supports the feature.
pub(super) fn supports(endpoint: &Endpoint, node: NodeId, feature: Feature) -> bool {
    endpoint.release_of(node).is_some_and(|runs| runs >= feature.since())
}

/// Whether a node's program knows of rotations of the root.
fn can_rotate(endpoint: &Endpoint, node: NodeId) -> bool {
    endpoint.release_of(node).is_none_or(|runs| runs >= Feature::CaRotation.since())
}

/// Whether a description may be stored. Its address goes to every node, once for each task there.
fn check_description(description: &NodeDescription) -> Result<(), &'static str> {
    if description.addr.parse::<SocketAddr>().is_err() {
        return Err("its address is not IP:PORT");
    }
    if description.hostname.len() > HOST_NAME_BYTES_MAX {
        return Err("its host name is longer than 253 bytes");
    }
    let is_short = codec::encode(description).is_ok_and(|bytes| bytes.len() <= LABELS_BYTES_MAX);
    if is_short { Ok(()) } else { Err("it is too long") }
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
        self.leading = None;
        let Some(term) = term else { return };
        self.counter += 1;
        let (state, now) = (self.parts.raft.state(), self.now());
        let mut dispatcher = Dispatcher::new(&state, term, now, self.parts.time_scale);
        if !self.parts.has_known_leader.load(Ordering::Relaxed) {
            dispatcher.start_cold(&state, now);
        }
        self.forget_stopped();
        self.stopping.keys().for_each(|node| dispatcher.stops(*node));
        self.leading = Some(Leading {
            generation: self.counter,
            term,
            dispatcher,
            streams: BTreeMap::new(),
            next_tick: Instant::now(),
            packets: PacketWatch::default(),
        });
        self.tick(ctx);
    }
}

impl Handler<StopActor> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, _: StopActor, ctx: &mut Context<Self>) {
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
        leading.dispatcher.observe(&state, change, now);
        self.flush(ctx);
    }
}

/// A node stops, and its containers run on.
#[derive(Message)]
#[rtype(result = "()")]
pub struct NodeStops(pub NodeId);

impl Handler<NodeStops> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, NodeStops(node): NodeStops, _: &mut Context<Self>) {
        self.forget_stopped();
        self.stopping.insert(node, Instant::now());
        if let Some(leading) = &mut self.leading {
            leading.dispatcher.stops(node);
        }
    }
}

/// A node asks for a session.
#[derive(Message)]
#[rtype(result = "SessionReply")]
pub(super) struct OpenSession {
    pub(super) node: NodeId,
    pub(super) source: SocketAddr,
    pub(super) request: SessionRequest,
    pub(super) outbox: mpsc::Sender<Outgoing>,
}

impl Handler<OpenSession> for DispatcherActor {
    type Result = MessageResult<OpenSession>;

    fn handle(&mut self, request: OpenSession, ctx: &mut Context<Self>) -> Self::Result {
        MessageResult(self.open(request, ctx))
    }
}

/// What a node sent is no message.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Malformed {
    pub(super) node: NodeId,
    pub(super) error: CodecError,
}

impl Handler<Malformed> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, Malformed { node, error }: Malformed, _: &mut Context<Self>) {
        if let Some(times) = self.refused.happened() {
            tracing::warn!(%node, %error, times, "a malformed message in a session");
        }
    }
}

/// A message from a node, in its session.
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
pub(super) struct SessionGone {
    pub(super) node: NodeId,
    pub(super) session: SessionId,
}

impl Handler<SessionGone> for DispatcherActor {
    type Result = ();

    fn handle(&mut self, SessionGone { node, session }: SessionGone, _: &mut Context<Self>) {
        let Some(leading) = &mut self.leading else { return };
        leading.close(node, session);
        self.parts.metrics.sessions.set(leading.dispatcher.sessions() as i64);
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::model::EngineInfo;

    use super::*;

    #[test]
    fn what_goes_to_every_node_is_short_and_its_address_one() {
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
        assert!(check_description(&NodeDescription { addr, engine, ..NodeDescription::default() }).is_err());
    }
}
