//! A compromised worker that sends arbitrary messages. The cluster must not trust the worker's
//! claims about other nodes, and no process may crash.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::limits::HOST_NAME_BYTES_MAX;
use shoal_model::{EngineInfo, NodeDescription, NodeState, Role, TaskState, TaskStatus, VolumeScope};
use shoal_net::pki::life_proof;
use shoal_net::{CallError, FrameReceiver, FrameSender, Peer};
use shoal_wire::v1::{FromNode, SessionReply, SessionRequest, TaskReport, ToNode};
use shoal_wire::{Kind, Protocol};
use tokio::time::{sleep, timeout};

use crate::attackers::any_message;
use crate::attackers::imposter::Imposter;
use crate::workload::apps::{DB_VOLUME, LEGACY_VOLUME, TWIN_VOLUME};
use crate::workload::client::{host_of, pick};
use crate::workload::clients::{Workload, any_manager};
use crate::world::Nodes;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of attempts to take over a session.
const TAKEOVERS: usize = 3;
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(3);
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// Host number of the imposter, a fake manager that has only a worker's certificate.
const IMPOSTER: usize = 251;
/// Size in bytes of an oversized message.
const LONG: usize = 100_000;
/// Length of a string that fits in a worker's message to a manager, but is too long to be forwarded
/// to other nodes.
const OVERSIZED_LEN: usize = 60_000;
/// Delay before sending a new node description, because managers rate-limit description updates.
const DESCRIPTION_INTERVAL: Duration = Duration::from_secs(3);
/// Status message that marks a forged task report.
pub const FORGED_MARKER: &str = "a lie";

fn any_leader(nodes: &Nodes, number: u64) -> Option<Node> {
    let leads = |node: &&Node| node.raft().is_some_and(|raft| raft.leadership().borrow().is_me);
    let leaders: Vec<Node> = nodes.borrow().values().filter(leads).cloned().collect();
    pick(&leaders, number).cloned()
}

impl Workload {
    /// Makes a worker attack the cluster. It sends manager-only and malformed messages, reports on
    /// other nodes' tasks, advertises a manager's address and forges probe results. Meanwhile, an
    /// imposter responds as a manager.
    pub(super) async fn run_malicious_worker(&self, number: u64) {
        let workers: Vec<Node> =
            self.nodes.borrow().values().filter(|node| is_worker(node)).cloned().collect();
        let Some(malicious) = pick(&workers, number) else { return };
        let host = host_of(malicious);

        self.malicious_hosts.borrow_mut().push(host);
        self.attack_from(malicious, number).await;

        let mut hosts = self.malicious_hosts.borrow_mut();
        if let Some(position) = hosts.iter().position(|other| *other == host) {
            hosts.swap_remove(position);
        }
    }

    async fn attack_from(&self, malicious: &Node, number: u64) {
        let Some(manager) = any_manager(&self.nodes, number) else { return };
        let Some(peer) = peer_of(&manager) else { return };
        let only_managers = |kind: &&Kind| matches!(kind.protocol(), Protocol::Raft | Protocol::Control);
        for kind in Kind::ALL.iter().filter(only_managers) {
            let response = malicious.endpoint().call(&peer, *kind, &(), CALL_TIMEOUT).await;
            let accepted = matches!(response, Ok(_) | Err(CallError::Rejected(_)));
            if accepted && is_worker(malicious) {
                let violation = format!("roles: a worker's {} call was accepted: {response:?}", kind.name());
                self.broken.borrow_mut().push(violation);
            }
        }
        self.send_random_messages(malicious, &peer, number).await;
        self.report_on_others(malicious, &manager, &peer).await;
        self.send_oversized_descriptions(malicious, number).await;
        if let Some(malicious) = malicious.local().addr {
            self.fabric.advertise_address(malicious, peer.addr);
        }
        let imposter = self.start_imposter(&manager);
        let wait = sleep(self.options.time_scale.of(TAKEOVER_INTERVAL));
        if let Some(imposter) = &imposter {
            for kind in imposter.accepted_responses(manager.endpoint()).await {
                let violation = format!("roles: a worker's oversized response to {kind:?} was accepted");
                self.broken.borrow_mut().push(violation);
            }
        }
        wait.await;
        self.take_over_session(malicious, number).await;
        if imposter.is_some() {
            drop(imposter);
            self.imposter_active.set(false);
        }
        if let Some(malicious) = malicious.local().addr {
            self.fabric.restore_address(malicious);
        }
    }

    /// Sends messages of every kind with random bodies to a manager and another node. A crash fails
    /// the run.
    async fn send_random_messages(&self, malicious: &Node, manager: &Peer, number: u64) {
        let mut rng = ChaCha8Rng::seed_from_u64(number);
        let others: Vec<Node> = self.nodes.borrow().values().cloned().collect();
        let other = pick(&others, number).and_then(peer_of);
        for peer in [Some(*manager), other].into_iter().flatten() {
            for kind in Kind::ALL {
                let body = any_bytes(&mut rng);
                let frames = (0..rng.random_range(0..4)).map(|_| any_bytes(&mut rng)).collect();
                if !any_message::send(malicious.endpoint(), &peer, *kind, body, frames).await {
                    break;
                }
            }
        }
    }

    /// Starts an imposter unless another imposter is already running, because all imposters use the
    /// same address.
    fn start_imposter(&self, manager: &Node) -> Option<Imposter> {
        if self.imposter_active.get() {
            return None;
        }
        let imposter = Imposter::start(&self.fabric, IMPOSTER, &manager.state().ok()?).ok()?;
        self.imposter_active.set(imposter.is_some());
        imposter
    }

    /// Repeatedly requests the worker's session with an older incarnation, like a delayed request
    /// from a previous process. Records a violation only if every attempt succeeds. A single
    /// success is allowed, because the worker may have had no session at that moment. The worker
    /// reconnects before the next attempt, unless the leader has declared the worker down.
    async fn take_over_session(&self, worker: &Node, number: u64) {
        for _ in 0..TAKEOVERS {
            let Some(leader) = any_leader(&self.nodes, number) else { return };
            let (Ok(state), Some(id)) = (leader.state(), worker.local().node_id) else { return };
            if state.node(id).is_none_or(|node| node.status.state != NodeState::Ready) {
                return;
            }
            let Some(peer) = peer_of(&leader) else { return };
            let request = SessionRequest { description: described(worker), incarnation: 0 };
            let Some((_tx, mut rx)) = session(worker, &peer, &request, TAKEOVER_TIMEOUT).await else {
                return;
            };
            if !is_opened(&mut rx).await {
                return;
            }
            sleep(self.options.time_scale.of(TAKEOVER_INTERVAL)).await;
        }
        let name = described(worker).hostname;
        self.broken
            .borrow_mut()
            .push(format!("sessions: an earlier incarnation of {name} took over the current session"));
    }

    /// Sends the leader oversized node descriptions, both within a session and when opening one.
    async fn send_oversized_descriptions(&self, worker: &Node, number: u64) {
        let Some(leader) = any_leader(&self.nodes, number) else { return };
        let Some(peer) = peer_of(&leader) else { return };
        let own = described(worker);
        for description in endless(&own) {
            let request = SessionRequest { description: own.clone(), incarnation: u64::MAX };
            let Some((mut tx, _rx)) = session(worker, &peer, &request, CALL_TIMEOUT).await else { return };
            sleep(self.options.time_scale.of(DESCRIPTION_INTERVAL)).await;
            let _ =
                tx.send_message(Kind::FromNode, &FromNode::Described(Box::new(description.clone()))).await;
            drop(tx);
            let request = SessionRequest { description, incarnation: u64::MAX };
            let Some((_tx, mut rx)) = session(worker, &peer, &request, CALL_TIMEOUT).await else { continue };
            if is_opened(&mut rx).await {
                let name = &own.hostname;
                self.broken
                    .borrow_mut()
                    .push(format!("sessions: {name} opened a session with an oversized string"));
            }
        }
    }

    /// Returns messages that claim other nodes' volumes and renew leases with arbitrary numbers.
    /// The messages still list the worker's real volumes. Hiding those volumes would harm only the
    /// worker's own data, and the cluster cannot prevent such harm.
    fn false_storage_messages(&self, malicious: &Node) -> Vec<FromNode> {
        let engine = self.engines.iter().find(|engine| engine.host == host_of(malicious));
        let Some(engine) = engine.filter(|_| self.options.volumes) else { return Vec::new() };
        let claims = [
            (DB_VOLUME.to_owned(), VolumeScope::Local),
            (LEGACY_VOLUME.to_owned(), VolumeScope::Local),
            (TWIN_VOLUME.to_owned(), VolumeScope::Shared),
            (format!("{FORGED_MARKER}\n"), VolumeScope::Local),
            ("x".repeat(OVERSIZED_LEN), VolumeScope::Local),
        ];
        let volumes = claims
            .map(|(name, scope)| (name, scope.into()))
            .into_iter()
            .chain(engine.volumes.list())
            .collect();
        vec![FromNode::Volumes(volumes), FromNode::RenewLease(0), FromNode::RenewLease(u64::MAX)]
    }

    async fn report_on_others(&self, malicious: &Node, manager: &Node, peer: &Peer) {
        let (Ok(state), Some(me)) = (manager.state(), malicious.local().node_id) else { return };
        let others: Vec<_> = state
            .tasks()
            .filter(|task| task.node_id.is_some_and(|node| node != me))
            .filter(|task| task.status.state == TaskState::Running)
            .map(|task| TaskReport { task_id: task.id, status: false_status(task.status.clone()) })
            .take(10)
            .collect::<Vec<_>>();
        // Also send outdated status reports for the worker's own tasks.
        let late = |status: &TaskStatus| TaskStatus { state: TaskState::Preparing, ..status.clone() };
        let own = state
            .tasks_of_node(me)
            .filter(|task| task.status.state > TaskState::Preparing && !task.status.state.is_terminal())
            .map(|task| TaskReport { task_id: task.id, status: late(&task.status) });
        let reports = others.into_iter().chain(own).collect();
        let request = SessionRequest { description: described(malicious), incarnation: u64::MAX };
        let Some((mut tx, mut rx)) = session(malicious, peer, &request, CALL_TIMEOUT).await else { return };
        let reports = FromNode::Reports { number: 1, reports };
        if tx.send_message(Kind::FromNode, &reports).await.is_ok() {
            let _ = timeout(Duration::from_millis(300), rx.recv()).await;
        }
        for message in self.false_storage_messages(malicious) {
            let _ = tx.send_message(Kind::FromNode, &message).await;
        }
        // Forge probe results. If the leader accepted the forged results, it would treat a dead
        // node as alive but unreachable.
        let proof = malicious.endpoint().credentials().and_then(|own| life_proof::sign(&own, &[0; 16]));
        for (node, number) in state.nodes().flat_map(|node| (1..=5).map(|number| (node.id, number))) {
            let response = FromNode::Probed { number, node, proof: proof.clone() };
            if tx.send_message(Kind::FromNode, &response).await.is_err() {
                return;
            }
        }
    }
}

/// Returns node descriptions with oversized fields. Storing such a description in the cluster state
/// would break all sessions, because other nodes could not decode it.
fn endless(own: &NodeDescription) -> [NodeDescription; 3] {
    let long = || "x".repeat(OVERSIZED_LEN);
    let engine = EngineInfo { plugins: vec![(long(), long())], ..own.engine.clone() };
    [
        NodeDescription { addr: long(), ..own.clone() },
        NodeDescription { hostname: long(), ..own.clone() },
        NodeDescription { engine, ..own.clone() },
    ]
}

/// Opens a session stream with the credentials of `node`.
async fn session(
    node: &Node,
    peer: &Peer,
    request: &SessionRequest,
    most: Duration,
) -> Option<(FrameSender, FrameReceiver)> {
    node.endpoint().open(peer, Kind::Session, request, most).await.ok()
}

/// Returns whether the leader accepts the session request.
async fn is_opened(rx: &mut FrameReceiver) -> bool {
    let Ok(Ok(Some(frame))) = timeout(TAKEOVER_TIMEOUT, rx.recv()).await else { return false };
    matches!(frame.decode(), Ok(ToNode::Reply(SessionReply::Open { .. })))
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
    TaskStatus { state: TaskState::Failed, message: FORGED_MARKER.into(), ..status }
}

/// Returns random bytes, usually only a few. Half of the time the byte values are small, so that a
/// decoder can accept them as enum variants and lengths.
fn any_bytes(rng: &mut ChaCha8Rng) -> Vec<u8> {
    let length = if rng.random_bool(0.02) { LONG } else { rng.random_range(0..64) };
    let most = if rng.random_bool(0.5) { 8 } else { u8::MAX };
    (0..length).map(|_| rng.random_range(0..=most)).collect()
}

/// Returns a violation for each malicious input that reached the state: a report on another node's
/// task, an invalid volume name or an oversized description.
#[must_use]
pub fn accepted_forgeries(state: &shoal_state::store::State) -> Vec<String> {
    let false_reports = state.tasks().filter(|task| task.status.message.contains(FORGED_MARKER));
    let false_reports =
        false_reports.map(|task| format!("roles: another node's status for task {} was accepted", task.id));
    let is_oversized =
        |about: &NodeDescription| about.hostname.len().max(about.addr.len()) > HOST_NAME_BYTES_MAX;
    let endless = state.nodes().filter(|node| node.description.as_ref().is_some_and(is_oversized));
    let invalid =
        state.volumes().filter(|(name, _)| name.contains(FORGED_MARKER) || name.len() >= OVERSIZED_LEN);
    false_reports
        .chain(invalid.map(|_| "roles: an invalid volume name was recorded".to_owned()))
        .chain(endless.map(|node| format!("roles: an oversized string was stored for node {}", node.id)))
        .collect()
}
