//! Well-formed but forged requests from a compromised worker, as listed in
//! `docs/internals/worker-input.md`.
//!
//! The intruder sends these requests just before its removal, so damage to its own node does not
//! matter. Testing forged metrics requires services that use autoscaling or self-healing, so those
//! forgeries are covered in `workload/load.rs`.

use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_agent::attach::AttachRequest;
use shoal_agent::task::{EngineHealth, InputRequest};
use shoal_model::limits::PORTS_MAX;
use shoal_model::{
    AttachmentId, ChosenPort, ContainerStatus, NetworkRequest, NodeDescription, NodeId, NodeTrust, Protocol,
    TaskStatus,
};
use shoal_net::{Kind, Peer};
use shoal_state::store::State;
use shoal_wire::Body;
use shoal_wire::v1::{
    AttachResponse, FromNode, InputResponse, Outcome, SessionRequest, TaskReport, ToNode, WakeRequest,
    WakeResponse,
};
use tokio::time::timeout;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of objects of each type that are attacked.
pub(super) const TARGETS: usize = 2;

/// A worker that attacks a manager.
pub(super) struct Forger<'a> {
    pub(super) worker: &'a Node,
    pub(super) id: NodeId,
    pub(super) manager: &'a Node,
    pub(super) peer: Peer,
}

impl Forger<'_> {
    /// Sends all forgeries, and returns a violation for each one that was accepted.
    pub(super) async fn attack(&self) -> Vec<String> {
        let Ok(state) = self.manager.state() else { return Vec::new() };
        let mut violations = self.request_for_others(&state).await;
        // If the manager is not the leader, the session fails and nothing changes.
        self.forge_session(&state).await;
        violations.extend(self.manager.state().iter().flat_map(|after| self.check_state(&state, after)));
        violations
    }

    pub(super) async fn call<T: serde::de::DeserializeOwned>(
        &self,
        kind: Kind,
        request: &dyn Body,
    ) -> Option<T> {
        self.worker.endpoint().call(&self.peer, kind, request, CALL_TIMEOUT).await.ok()?.decode().ok()
    }

    async fn request_for_others(&self, state: &State) -> Vec<String> {
        let mut violations = Vec::new();
        let is_foreign = |node: Option<NodeId>| node.is_some_and(|node| node != self.id);
        for task in state.tasks().filter(|task| task.is_live() && is_foreign(task.node_id)).take(TARGETS) {
            let grants = task.spec.container.grants.iter();
            let contents = grants.map(|grant| InputRequest::Content(task.id, grant.content));
            for request in
                contents.chain([InputRequest::ServiceLabels(task.id), InputRequest::RegistryAuth(task.id)])
            {
                if matches!(self.call::<InputResponse>(Kind::Input, &request).await, Some(Outcome::Done(_))) {
                    violations.push(format!("a worker received an input of the foreign task {}", task.id));
                }
            }
        }
        let container = || ("forged".to_owned(), "forged".to_owned());
        let foreign = state.attachments().filter(|it| it.node != self.id).take(TARGETS).map(|it| it.id);
        let takeovers = foreign.flat_map(|id| {
            [
                AttachRequest::Created { id, container: container() },
                AttachRequest::Detach { id, network: None },
            ]
        });
        for request in takeovers {
            let response = self.call::<AttachResponse>(Kind::Attach, &request).await;
            // Detaching a container that has just been removed succeeds without changing anything.
            let is_accepted = matches!(response, Some(Outcome::Done(changed)) if !changed.is_empty());
            if is_accepted {
                violations.push(format!("a worker changed a foreign attachment: {request:?}"));
            }
        }
        let networks =
            vec![NetworkRequest { network: "forged".into(), aliases: vec![String::new(); 10_000] }];
        let flood = AttachRequest::Attach {
            id: AttachmentId::from_u128(1),
            container: container(),
            networks,
            addresses: Vec::new(),
        };
        if matches!(self.call::<AttachResponse>(Kind::Attach, &flood).await, Some(Outcome::Done(_))) {
            violations.push("an attach request with 10,000 aliases was accepted".into());
        }
        // No service of this workload scales to zero.
        for service in state.services().take(TARGETS) {
            let response = self.call::<WakeResponse>(Kind::Wake, &WakeRequest { service: service.id }).await;
            if response.is_some_and(|response| response.hold_ms > 0) {
                violations.push(format!(
                    "a worker woke service {:?}, which is not scaled to zero",
                    service.spec.name
                ));
            }
        }
        violations
    }

    /// Opens a session with the manager's hostname and address, and sends forged session messages.
    async fn forge_session(&self, state: &State) -> Option<()> {
        let own = state.node(self.id)?.description.clone()?;
        let victim = state.node(self.peer.node_id?)?.description.clone()?;
        let description = NodeDescription { hostname: victim.hostname, addr: victim.addr, ..own.clone() };
        let request = SessionRequest { description, incarnation: u64::MAX };
        let endpoint = self.worker.endpoint();
        let (mut tx, mut rx) = endpoint.open(&self.peer, Kind::Session, &request, CALL_TIMEOUT).await.ok()?;

        let mut bloated = own;
        bloated.engine.plugins = vec![Default::default(); 10_000];
        let port = ChosenPort { protocol: Protocol::Tcp, target: 1, published: 1 };
        let reports = state.tasks_of_node(self.id).filter(|task| task.is_live()).take(TARGETS).map(|task| {
            let container = Some(ContainerStatus { ports: vec![port; PORTS_MAX * 2], ..Default::default() });
            TaskReport { task_id: task.id, status: TaskStatus { container, ..task.status.clone() } }
        });
        let messages = [
            FromNode::Beat,
            FromNode::Suspects(state.nodes().map(|node| node.id).collect()),
            FromNode::Described(Box::new(bloated)),
            FromNode::NetworksCleared(state.networks().map(|network| network.id).collect()),
            FromNode::Trust(NodeTrust { issuer: [0; 32], roots: vec![[0; 32]; 100] }),
            FromNode::Trust(NodeTrust::of([0; 32])),
            FromNode::Reports { number: u64::MAX, reports: reports.collect() },
            FromNode::Engine(EngineHealth::Hung),
        ];
        for message in messages {
            tx.send_message(Kind::FromNode, &message).await.ok()?;
        }
        let committed = async {
            while let Ok(Some(frame)) = rx.recv().await {
                if frame.kind == Kind::ToNode && matches!(frame.decode(), Ok(ToNode::Acknowledged(_))) {
                    break;
                }
            }
        };
        let _ = timeout(CALL_TIMEOUT, committed).await;
        tx.send_message(Kind::FromNode, &FromNode::Leaving).await.ok()
    }

    fn check_state(&self, before: &State, after: &State) -> Vec<String> {
        let mut violations = Vec::new();
        let hostname = |state: &State, id| Some(state.node(id)?.description.as_ref()?.hostname.clone());
        let had_name = hostname(before, self.id).is_some();
        let victim = self.peer.node_id.and_then(|id| hostname(after, id));
        if had_name && victim.is_some() && hostname(after, self.id) == victim {
            violations.push("a worker took the hostname of a manager".to_owned());
        }
        let description = after.node(self.id).and_then(|node| node.description.as_ref());
        if description.is_some_and(|description| description.engine.plugins.len() >= 10_000) {
            violations.push("a node description with 10,000 plugins was stored".to_owned());
        }
        let mut containers = after.tasks_of_node(self.id).filter_map(|task| task.status.container.as_ref());
        if containers.any(|container| container.ports.len() > PORTS_MAX) {
            violations.push("a task status with too many ports was stored".to_owned());
        }
        violations
    }
}
