//! Objects and writes with default values. Their IDs are small numbers.

use std::sync::Arc;

use shoal_model::{
    ClusterId, ClusterSpec, EndpointSpec, JoinTokens, Meta, Mount, MountKind, NextRoot, Node,
    NodeDescription, NodeId, NodeState, Platform, Resources, RootCa, Service, ServiceId, ServiceMode,
    ServiceSpec, Slot, Task, TaskId, TaskStatus, Timestamp,
};

use super::Cluster;
use crate::store::{RootChange, State, Write};

#[must_use]
pub fn node_id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

/// Returns the ready Linux node `hN`, with 4 CPUs and 8 GiB of memory.
#[must_use]
pub fn node(number: u128) -> Node {
    let mut node = Node { id: node_id(number), ..Node::default() };
    node.status.state = NodeState::Ready;
    node.description = Some(NodeDescription {
        hostname: format!("h{number}"),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: Resources { nano_cpus: 4_000_000_000, memory_bytes: 8 << 30, ..Resources::default() },
        ..NodeDescription::default()
    });
    node
}

#[must_use]
pub fn create_node(node: Node) -> Write {
    Write::NodeCreate(Box::new(node))
}

/// Returns a service with one replica.
#[must_use]
pub fn service(id: u128, name: &str) -> Service {
    let spec = ServiceSpec {
        name: name.into(),
        labels: Default::default(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::default(),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    Service::new(ServiceId::from_u128(id), spec)
}

/// Returns an unassigned task in slot 1 of a service named `web`.
#[must_use]
pub fn task(id: u128, service: u128) -> Arc<Task> {
    let (id, service) = (TaskId::from_u128(id), ServiceId::from_u128(service));
    let task = Task::new(id, service, "web", Slot::Replica(1), Arc::default());
    Arc::new(Task { status: TaskStatus::default(), ..task })
}

/// Returns a writable mount at `/data`.
#[must_use]
pub fn data_mount(kind: MountKind, source: &str) -> Mount {
    Mount { kind, source: source.into(), target: "/data".into(), ..Mount::default() }
}

/// Returns the write that assigns a task without host ports.
#[must_use]
pub fn assign(id: TaskId, node: NodeId, at: Timestamp) -> Write {
    Write::TaskAssign { id, node, ports: Vec::new(), message: String::new(), at }
}

/// Returns the record of cluster 1, with these labels.
#[must_use]
pub fn cluster_record(labels: &[(&str, &str)]) -> Box<shoal_model::Cluster> {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    Box::new(shoal_model::Cluster {
        meta: Meta::default(),
        id: ClusterId::from_u128(1),
        spec: ClusterSpec { labels, ..ClusterSpec::default() },
        root_ca: RootCa::default(),
        tokens: JoinTokens::default(),
    })
}

fn root(number: u8) -> NextRoot {
    let ca = RootCa { cert_der: vec![number], ..RootCa::default() };
    let tokens = JoinTokens { worker: number.to_string(), manager: number.to_string() };
    NextRoot { digest: [number; 32], ca, cross_signed: vec![], tokens }
}

/// Returns the state of a cluster with root CA 1, and with `nodes` nodes that have not reported
/// yet.
#[must_use]
pub fn state_with_root(nodes: u128) -> State {
    let (mut record, first) = (cluster_record(&[]), root(1));
    (record.root_ca, record.tokens) = (first.ca, first.tokens);
    let nodes = (1..=nodes).map(|number| create_node(Node { id: node_id(number), ..Node::default() }));
    let mut cluster = Cluster::at(Timestamp(0));
    for write in std::iter::once(Write::Cluster(record)).chain(nodes) {
        cluster.write(write);
    }
    cluster.state
}

/// Returns a write that starts a rotation from root CA `present` to root CA `to`, or cancels the
/// rotation if `to` is `None`.
#[must_use]
pub fn root_change(present: u8, to: Option<u8>) -> Write {
    Write::RootRotate(Box::new(RootChange { present: [present; 32], next: to.map(root), forced: 0 }))
}
