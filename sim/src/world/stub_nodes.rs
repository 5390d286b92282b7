//! Stub nodes: workers that implement only the dispatcher session, so thousands fit in one process.
//! They report each task as running shortly after its assignment. They do not gossip, so the
//! session is their only sign of liveness.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use shoal_model::{
    BoxFuture, ClusterId, EngineInfo, NodeDescription, NodeId, Platform, Resources, Role, Task, TaskId,
    TaskState, TaskStatus, Timestamp,
};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::pki::identity::{Credentials, NodeKey};
use shoal_net::pki::life_proof;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{
    Caller, Endpoint, EndpointConfig, FrameReceiver, FrameSender, Handler, Identity, Kind, Peer, Rejection,
    Wire,
};
use shoal_wire::v1::{FromNode, SessionReply, SessionRequest, TaskReport, TaskUpdate, ToNode, UpdateScope};
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};

use crate::address::address;
use crate::hooks::clock;
use crate::transport::links::Links;

const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(200);
/// Delay between receiving a task assignment and reporting the task's new state.
const START: Duration = Duration::from_millis(300);
const REPORTS_MAX: usize = 1_000;

/// Handler that responds to reachability probes. A node that does not respond is never marked
/// ready.
#[derive(Default)]
pub(crate) struct ProbeResponder(OnceLock<Arc<Credentials>>);

impl Handler for ProbeResponder {
    fn call(&self, from: Caller, _: Kind, body: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        let respond = || from.encode(&life_proof::sign(self.0.get()?, body.first_chunk()?)?).ok();
        Box::pin(std::future::ready(respond().ok_or_else(|| Rejection::new("expected a probe"))))
    }

    fn stream(
        &self,
        _: Caller,
        _: Kind,
        _: Vec<u8>,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

pub struct StubNode {
    pub number: usize,
    pub id: NodeId,
    scope: Scope,
}

pub struct StubConfig<'a> {
    pub links: &'a Links,
    pub cluster: ClusterId,
    pub ca: &'a CertificateAuthority,
    pub managers: &'a [(NodeId, SocketAddr)],
}

#[must_use]
pub fn description(number: usize) -> NodeDescription {
    NodeDescription {
        hostname: format!("h{number}"),
        addr: address(number).to_string(),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: Resources { nano_cpus: 64_000_000_000, memory_bytes: 256 << 30, ..Resources::default() },
        engine: EngineInfo { version: "light".into(), ..EngineInfo::default() },
    }
}

/// Creates an endpoint with a new certificate for the given role.
pub(crate) fn endpoint(
    wire: Wire,
    (cluster, ca, role): (ClusterId, &CertificateAuthority, Role),
    id: NodeId,
    scope: &Scope,
    handler: Arc<dyn Handler>,
) -> anyhow::Result<Endpoint> {
    let (now, key) = (clock()(), NodeKey::generate()?);
    let identity = Identity { node_id: id, role, cluster_id: cluster, as_of: 1 };
    let until = now.plus(Duration::from_secs(90 * 24 * 3_600));
    let certificate = ca.sign(&key.csr()?, &identity, now, until)?;
    let credentials = Credentials::new(key, certificate, ca.to_root_ca().cert_der)?;
    let config = EndpointConfig { wire, reset_key: None, scope: scope.clone(), clock: clock() };
    let endpoint = Endpoint::bind(config, handler).context("failed to bind the endpoint")?;
    endpoint.set_credentials(Some(Arc::new(credentials)));
    Ok(endpoint)
}

impl StubNode {
    /// Issues a certificate and starts the stub, which finds the leader by itself. The caller must
    /// add the node to the cluster state.
    ///
    /// # Errors
    /// Returns an error if the certificate cannot be issued.
    pub fn start(config: &StubConfig<'_>, number: usize, id: NodeId) -> anyhow::Result<Self> {
        let scope = Scope::new();
        let wire = Wire::Other(config.links.bind(address(number), clock()));
        let signed = (config.cluster, config.ca, Role::Worker);
        let responder = Arc::new(ProbeResponder::default());
        let endpoint = endpoint(wire, signed, id, &scope, responder.clone())?;
        let _ = responder.0.set(endpoint.credentials().context("the stub node has no certificate")?);
        scope.spawn(live(endpoint, number, config.managers.to_vec()));
        Ok(Self { number, id, scope })
    }

    /// Simulates the loss of the machine, without closing any connection.
    pub fn kill(self, links: &Links) {
        links.unbind(address(self.number));
        self.scope.abort();
    }
}

async fn live(endpoint: Endpoint, number: usize, managers: Vec<(NodeId, SocketAddr)>) {
    // Stagger the start of the nodes.
    sleep(Duration::from_micros(number as u64 * 137)).await;
    let mut tasks: BTreeMap<TaskId, TaskState> = BTreeMap::new();
    let (mut at, mut next) = (number, None);
    loop {
        let (id, addr) = next.take().unwrap_or_else(|| {
            at += 1;
            managers[at % managers.len()]
        });
        let peer = Peer { node_id: Some(id), addr };
        next = session(&endpoint, &peer, number, &mut tasks).await;
        if next.is_none() {
            sleep(RETRY).await;
        }
    }
}

/// Runs one session until it ends. Returns the leader's ID and address if the manager sent a
/// redirect.
async fn session(
    endpoint: &Endpoint,
    peer: &Peer,
    number: usize,
    tasks: &mut BTreeMap<TaskId, TaskState>,
) -> Option<(NodeId, SocketAddr)> {
    let request = SessionRequest { description: description(number), incarnation: 1 };
    let (mut tx, mut rx) = endpoint.open(peer, Kind::Session, &request, OPEN_TIMEOUT).await.ok()?;
    let heartbeat_interval = match timeout(OPEN_TIMEOUT, receive(&mut rx)).await.ok()?? {
        ToNode::Reply(SessionReply::Open { heartbeat_ms, .. }) => Duration::from_millis(heartbeat_ms),
        ToNode::Reply(SessionReply::Elsewhere(Some(hint))) => {
            return Some((hint.node_id, hint.addr.parse().ok()?));
        }
        _ => return None,
    };
    let mut ticker = tokio::time::interval(heartbeat_interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sent = 0;
    let mut due: Vec<(Instant, TaskReport)> = Vec::new();
    let mut partial = Vec::new();
    loop {
        let ready = due.first().map(|(at, _)| *at);
        let message = tokio::select! {
            biased;
            message = timeout(heartbeat_interval * 5, receive(&mut rx)) => match message.ok()?? {
                ToNode::Tasks(update) => {
                    take(update, tasks, &mut partial, &mut due)?;
                    continue;
                }
                ToNode::Reply(_) => return None,
                _ => continue,
            },
            () = tokio::time::sleep_until(ready.unwrap_or_else(Instant::now)), if ready.is_some() => {
                sent += 1;
                let now = Instant::now();
                let count = due.iter().take(REPORTS_MAX).take_while(|(at, _)| *at <= now).count();
                let reports = due.drain(..count).map(|(_, report)| report).collect();
                FromNode::Reports { number: sent, reports }
            }
            _ = ticker.tick() => FromNode::Beat,
        };
        tx.send_message(Kind::FromNode, &message).await.ok()?;
    }
}

/// Applies a task update and schedules the resulting status reports. Returns `None` if decoding
/// fails.
fn take(
    TaskUpdate { extent, tasks: changed, removed }: TaskUpdate,
    tasks: &mut BTreeMap<TaskId, TaskState>,
    partial: &mut Vec<Task>,
    due: &mut Vec<(Instant, TaskReport)>,
) -> Option<()> {
    let mut changed = changed.open().ok()?;
    if extent != UpdateScope::Changes {
        partial.append(&mut changed);
        if extent == UpdateScope::Part {
            return Some(());
        }
        changed = std::mem::take(partial);
        tasks.retain(|id, _| changed.iter().any(|task| task.id == *id));
    }
    tasks.retain(|id, _| !removed.contains(id));
    let at = Instant::now() + START;
    for task in changed {
        let state = match task.desired {
            TaskState::Running => TaskState::Running,
            TaskState::Shutdown | TaskState::Remove => TaskState::Shutdown,
            _ => continue,
        };
        if tasks.insert(task.id, state) != Some(state) {
            let status = TaskStatus { state, at: Timestamp(clock()().0), ..TaskStatus::default() };
            due.push((at, TaskReport { task_id: task.id, status }));
        }
    }
    Some(())
}

async fn receive(rx: &mut FrameReceiver) -> Option<ToNode> {
    loop {
        let frame = rx.recv().await.ok().flatten()?;
        // Skip frames with routes, because stub nodes carry no traffic.
        if frame.kind == Kind::ToNode {
            return frame.decode().ok();
        }
    }
}
