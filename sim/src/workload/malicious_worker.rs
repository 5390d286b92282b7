//! A worker that was broken into, and says what it likes: nothing of it may be believed about others, nor end a process.

use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_core::model::limits::HOST_NAME_BYTES_MAX;
use shoal_core::model::{EngineInfo, NodeDescription, NodeState, Role, TaskState, TaskStatus, VolumeScope};
use shoal_net::life_proof;
use shoal_net::{CallError, FrameReceiver, FrameSender, Peer};
use shoal_wire::v1::{FromNode, SessionReply, SessionRequest, TaskReport, ToNode};
use shoal_wire::{Kind, Protocol, codec};
use tokio::time::{sleep, timeout};

use crate::faults::any_message;
use crate::faults::imposter::Imposter;
use crate::runner::world::Nodes;
use crate::workload::apps::{DB_VOLUME, LEGACY_VOLUME, TWIN_VOLUME};
use crate::workload::client::{host_of, pick};
use crate::workload::clients::{Workload, any_manager};

const CALL_MAX: Duration = Duration::from_secs(2);
/// Attempts to take over a session, the interval between them, and the limit for each answer.
const TAKEOVERS: usize = 3;
const TAKEOVER_EVERY: Duration = Duration::from_secs(3);
const TAKEOVER_MAX: Duration = Duration::from_millis(500);
/// Host number of the imposter.
const IMPOSTER: usize = 251;
/// Bytes of a long message, and of a text that a worker may send to a manager, but no node to another.
const LONG: usize = 100_000;
const ENDLESS: usize = 60_000;
/// Between two descriptions of a node: a manager takes them no faster.
const DESCRIBED_EVERY: Duration = Duration::from_secs(3);
/// Message of a false task report.
pub const LIE: &str = "a lie";

fn any_leader(nodes: &Nodes, number: u64) -> Option<Node> {
    let leads = |node: &&Node| node.raft().is_some_and(|raft| raft.leadership().borrow().is_me);
    let leaders: Vec<Node> = nodes.borrow().values().filter(leads).cloned().collect();
    pick(&leaders, number).cloned()
}

impl Workload {
    /// A worker sends every message that is reserved for managers, and messages of all kinds that are none; it reports on tasks of other
    /// nodes, and gossips that it is where a manager is. It claims that each node answers it. Meanwhile an imposter answers as a manager.
    pub(super) async fn lie(&self, number: u64) {
        let workers: Vec<Node> =
            self.nodes.borrow().values().filter(|node| is_worker(node)).cloned().collect();
        let Some(liar) = pick(&workers, number) else { return };
        let Some(manager) = any_manager(&self.nodes, number) else { return };
        let Some(peer) = peer_of(&manager) else { return };
        let only_managers = |kind: &&Kind| matches!(kind.protocol(), Protocol::Raft | Protocol::Control);
        for kind in Kind::ALL.iter().filter(only_managers) {
            let answer = liar.endpoint().call(&peer, *kind, Vec::new(), CALL_MAX).await;
            let accepted = matches!(answer, Ok(_) | Err(CallError::Refused(_)));
            if accepted && is_worker(liar) {
                let violation = format!("roles: a worker's {} was heard: {answer:?}", kind.name());
                self.broken.borrow_mut().push(violation);
            }
        }
        self.send_anything(liar, &peer, number).await;
        self.report_on_others(liar, &manager, &peer).await;
        self.describe_falsely(liar, number).await;
        if let Some(liar) = liar.local().addr {
            self.fabric.lie(liar, peer.addr);
        }
        let imposter = self.start_imposter(&manager);
        sleep(self.options.time_scale.of(TAKEOVER_EVERY)).await;
        self.take_over_session(liar, number).await;
        if imposter.is_some() {
            drop(imposter);
            self.imposter_active.set(false);
        }
        if let Some(liar) = liar.local().addr {
            self.fabric.recant(liar);
        }
    }

    /// Send a manager and another node messages of every kind with any bytes in them: a crash would end the run.
    async fn send_anything(&self, liar: &Node, manager: &Peer, number: u64) {
        let mut rng = ChaCha8Rng::seed_from_u64(number);
        let others: Vec<Node> = self.nodes.borrow().values().cloned().collect();
        let other = pick(&others, number).and_then(peer_of);
        for peer in [Some(*manager), other].into_iter().flatten() {
            for kind in Kind::ALL {
                let body = any_bytes(&mut rng);
                let frames = (0..rng.random_range(0..4)).map(|_| any_bytes(&mut rng)).collect();
                if !any_message::send(liar.endpoint(), &peer, *kind, body, frames).await {
                    break;
                }
            }
        }
    }

    /// One at a time: they use the same address.
    fn start_imposter(&self, manager: &Node) -> Option<Imposter> {
        if self.imposter_active.get() {
            return None;
        }
        let imposter = Imposter::start(&self.fabric, IMPOSTER, &manager.state().ok()?).ok()?;
        self.imposter_active.set(imposter.is_some());
        imposter
    }

    /// Ask the leader repeatedly for the worker's session with an older incarnation, as a late request of an earlier process
    /// would. It may succeed once, if the worker had no session: the worker opens one again before the next attempt, unless
    /// the leader has declared it down.
    async fn take_over_session(&self, worker: &Node, number: u64) {
        for _ in 0..TAKEOVERS {
            let Some(leader) = any_leader(&self.nodes, number) else { return };
            let (Ok(state), Some(id)) = (leader.state(), worker.local().node_id) else { return };
            if state.node(id).is_none_or(|node| node.status.state != NodeState::Ready) {
                return;
            }
            let Some(peer) = peer_of(&leader) else { return };
            let request = SessionRequest { description: described(worker), incarnation: 0 };
            let Some((_tx, mut rx)) = session(worker, &peer, &request, TAKEOVER_MAX).await else { return };
            if !is_opened(&mut rx).await {
                return;
            }
            sleep(self.options.time_scale.of(TAKEOVER_EVERY)).await;
        }
        let name = described(worker).hostname;
        self.broken.borrow_mut().push(format!("sessions: an earlier life of {name} takes its session over"));
    }

    /// Describe the worker to the leader by texts without end, both in a session and at its beginning.
    async fn describe_falsely(&self, worker: &Node, number: u64) {
        let Some(leader) = any_leader(&self.nodes, number) else { return };
        let Some(peer) = peer_of(&leader) else { return };
        let own = described(worker);
        for description in endless(&own) {
            let request = SessionRequest { description: own.clone(), incarnation: u64::MAX };
            let Some((mut tx, _rx)) = session(worker, &peer, &request, CALL_MAX).await else { return };
            sleep(self.options.time_scale.of(DESCRIBED_EVERY)).await;
            if let Ok(body) = codec::encode(&FromNode::Described(description.clone())) {
                let _ = tx.send(Kind::FromNode, body).await;
            }
            drop(tx);
            let request = SessionRequest { description, incarnation: u64::MAX };
            let Some((_tx, mut rx)) = session(worker, &peer, &request, CALL_MAX).await else { continue };
            if is_opened(&mut rx).await {
                let name = &own.hostname;
                self.broken.borrow_mut().push(format!("sessions: {name} gets one for a text without end"));
            }
        }
    }

    /// Claims the volumes of other nodes, and requests leases with arbitrary numbers. The worker's real
    /// volumes stay in the list, because it can always destroy its own data.
    fn false_storage_messages(&self, liar: &Node) -> Vec<FromNode> {
        let engine = self.engines.iter().find(|engine| engine.host == host_of(liar));
        let Some(engine) = engine.filter(|_| self.options.volumes) else { return Vec::new() };
        let claims = [
            (DB_VOLUME.to_owned(), VolumeScope::Local),
            (LEGACY_VOLUME.to_owned(), VolumeScope::Local),
            (TWIN_VOLUME.to_owned(), VolumeScope::Shared),
            (format!("{LIE}\n"), VolumeScope::Local),
            ("x".repeat(ENDLESS), VolumeScope::Local),
        ];
        let volumes = claims.into_iter().chain(engine.volumes.list()).collect();
        vec![FromNode::Volumes(volumes), FromNode::RenewLease(0), FromNode::RenewLease(u64::MAX)]
    }

    async fn report_on_others(&self, liar: &Node, manager: &Node, peer: &Peer) {
        let (Ok(state), Some(me)) = (manager.state(), liar.local().node_id) else { return };
        let others: Vec<_> = state
            .tasks()
            .filter(|task| task.node_id.is_some_and(|node| node != me))
            .filter(|task| task.status.state == TaskState::Running)
            .map(|task| TaskReport { task_id: task.id, status: false_status(task.status.clone()) })
            .take(10)
            .collect::<Vec<_>>();
        // Outdated reports on its own tasks.
        let late = |status: &TaskStatus| TaskStatus { state: TaskState::Preparing, ..status.clone() };
        let own = state
            .tasks_of_node(me)
            .filter(|task| task.status.state > TaskState::Preparing && !task.status.state.is_terminal())
            .map(|task| TaskReport { task_id: task.id, status: late(&task.status) });
        let reports = others.into_iter().chain(own).collect();
        let request = SessionRequest { description: described(liar), incarnation: u64::MAX };
        let Some((mut tx, mut rx)) = session(liar, peer, &request, CALL_MAX).await else { return };
        let reports = FromNode::Reports { number: 1, reports };
        if let Ok(body) = codec::encode(&reports)
            && tx.send(Kind::FromNode, body).await.is_ok()
        {
            let _ = timeout(Duration::from_millis(300), rx.recv()).await;
        }
        for message in self.false_storage_messages(liar) {
            if let Ok(body) = codec::encode(&message) {
                let _ = tx.send(Kind::FromNode, body).await;
            }
        }
        // Were it believed, a node that is down would be taken for one that only the leader does not hear.
        let proof = liar.endpoint().credentials().and_then(|own| life_proof::sign(&own, &[0; 16]));
        for (node, number) in state.nodes().flat_map(|node| (1..=5).map(|number| (node.id, number))) {
            let answer = FromNode::Probed { number, node, proof: proof.clone() };
            let Ok(body) = codec::encode(&answer) else { continue };
            if tx.send(Kind::FromNode, body).await.is_err() {
                return;
            }
        }
    }
}

/// What a node may say of itself, and no other node could take in: each was once written into the state, and ended all sessions.
fn endless(own: &NodeDescription) -> [NodeDescription; 3] {
    let long = || "x".repeat(ENDLESS);
    let engine = EngineInfo { plugins: vec![(long(), long())], ..own.engine.clone() };
    [
        NodeDescription { addr: long(), ..own.clone() },
        NodeDescription { hostname: long(), ..own.clone() },
        NodeDescription { engine, ..own.clone() },
    ]
}

/// Open a session in the name of a node.
async fn session(
    node: &Node,
    peer: &Peer,
    request: &SessionRequest,
    most: Duration,
) -> Option<(FrameSender, FrameReceiver)> {
    let body = codec::encode(request).ok()?;
    node.endpoint().open(peer, Kind::Session, body, most).await.ok()
}

/// Whether the leader opens the session that it was asked for.
async fn is_opened(rx: &mut FrameReceiver) -> bool {
    let Ok(Ok(Some(frame))) = timeout(TAKEOVER_MAX, rx.recv()).await else { return false };
    matches!(codec::decode(&frame.body), Ok(ToNode::Reply(SessionReply::Open { .. })))
}

fn peer_of(node: &Node) -> Option<Peer> {
    let local = node.local();
    Some(Peer { node_id: Some(local.node_id?), addr: local.addr? })
}

fn is_worker(node: &Node) -> bool {
    let worker = node.endpoint().identity().is_some_and(|identity| identity.role == Role::Worker);
    worker && node.raft().is_none()
}

fn described(node: &Node) -> NodeDescription {
    node.local().description.unwrap_or_default()
}

fn false_status(status: TaskStatus) -> TaskStatus {
    TaskStatus { state: TaskState::Failed, message: LIE.into(), ..status }
}

/// Short, and often such that a message may begin like that: variants and lengths are small numbers.
fn any_bytes(rng: &mut ChaCha8Rng) -> Vec<u8> {
    let length = if rng.random_bool(0.02) { LONG } else { rng.random_range(0..64) };
    let most = if rng.random_bool(0.5) { 8 } else { u8::MAX };
    (0..length).map(|_| rng.random_range(0..=most)).collect()
}

/// What the cluster believed of malicious workers: reports on tasks of others, and texts without end about themselves.
#[must_use]
pub fn believed(state: &shoal_core::store::State) -> Vec<String> {
    let false_reports = state.tasks().filter(|task| task.status.message.contains(LIE));
    let false_reports =
        false_reports.map(|task| format!("roles: another node was believed about task {}", task.id));
    let is_endless =
        |about: &NodeDescription| about.hostname.len().max(about.addr.len()) > HOST_NAME_BYTES_MAX;
    let endless = state.nodes().filter(|node| node.description.as_ref().is_some_and(is_endless));
    let invalid = state.volumes().filter(|(name, _)| name.contains(LIE) || name.len() >= ENDLESS);
    false_reports
        .chain(invalid.map(|_| "roles: an invalid volume name was recorded".to_owned()))
        .chain(endless.map(|node| format!("roles: node {} has a text without end", node.id)))
        .collect()
}
