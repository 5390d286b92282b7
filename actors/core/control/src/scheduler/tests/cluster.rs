//! Builders and proptest strategies for small test clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use shoal_model::labels::{PLACEMENT_OVERCOMMIT, PLACEMENT_STRATEGY};
use shoal_model::{
    Availability, ClusterContainer, ClusterContainerSpec, ContainerId, Expression, ExpressionKind, Node,
    NodeId, NodeState, Platform, PortConfig, PortMode, Preference, Resources, Service, Slot, Task, TaskId,
    TaskSpec, TaskState, TaskStatus, Timestamp,
};
use shoal_state::store::{Applied, Command, ContainerChange, State, Write};
use shoal_state::testkit;

pub(super) const NOW: Timestamp = Timestamp(1_000_000);
pub(super) const CPU: u64 = 1_000_000_000;

pub(super) fn apply(state: &mut State, writes: Vec<Write>) -> Applied {
    let index = state.applied() + 1;
    let command = Command { writes, at: NOW, ..Command::default() };
    state.apply(index, 0, command).expect("the command should be valid")
}

/// Returns a ready node with 4 CPUs and 4 GiB of memory.
pub(super) fn node(number: u128) -> Node {
    let mut node = testkit::node(number);
    node.description.as_mut().unwrap().resources.memory_bytes = 4 << 30;
    node
}

pub(super) fn host_port(number: u16) -> PortConfig {
    PortConfig { target_port: 80, published_port: number, mode: PortMode::Host, ..PortConfig::default() }
}

/// Returns the pending container `cN`.
pub(super) fn container(number: u128, spec: ClusterContainerSpec) -> ClusterContainer {
    numbered(number, ClusterContainer { spec: Arc::new(spec), ..ClusterContainer::default() })
}

pub(super) fn numbered(number: u128, container: ClusterContainer) -> ClusterContainer {
    ClusterContainer { id: ContainerId::from_u128(number), name: format!("c{number}"), ..container }
}

pub(super) fn create(container: ClusterContainer) -> Write {
    ContainerChange::Create(Box::new(container.clone())).to(&container)
}

/// Generates a pending container, which must be [`numbered`] before it is created.
pub(super) fn any_container() -> impl Strategy<Value = ClusterContainer> {
    use ExpressionKind::{Affinity, Constraint};
    let expressions = select(vec![
        (Constraint, "zone==a"),
        (Constraint, "rack!=~x"),
        (Affinity, "container!=~c1*"),
        (Affinity, "container==c2"),
        (Affinity, "service!=s1"),
    ]);
    let settings = (select(vec!["spread", "binpack", "random"]), select(vec!["-0.5", "0", "0.5"]));
    let storage = weighted(0.3, select(vec!["a", "b"]));
    (vec(expressions, 0..3), settings, 0..3u64, 0..3u64, weighted(0.3, 80..82u16), storage).prop_map(
        |(expressions, (strategy, overcommit), cpus, memory, port, volume)| {
            let labels = [(PLACEMENT_STRATEGY.key, strategy), (PLACEMENT_OVERCOMMIT.key, overcommit)];
            let parse = |(kind, text)| Expression::parse(kind, text).expect("the expression should be valid");
            let spec = ClusterContainerSpec {
                labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
                resources: Resources {
                    nano_cpus: cpus * CPU,
                    memory_bytes: memory << 30,
                    ..Resources::default()
                },
                expressions: expressions.into_iter().map(parse).collect(),
                volumes: volume.map(str::to_owned).into_iter().collect(),
                ..ClusterContainerSpec::default()
            };
            ClusterContainer { ports: port.map(host_port).into_iter().collect(), ..container(0, spec) }
        },
    )
}

pub(super) fn service(number: u128, spec: TaskSpec, port: Option<u16>) -> Service {
    let mut service = testkit::service(number, &format!("s{number}"));
    service.spec.task = Arc::new(spec);
    service.spec.endpoint.ports = port.map(host_port).into_iter().collect();
    service
}

/// Returns a new, unassigned task of the service.
pub(super) fn task(number: u128, service: &Service) -> Task {
    Task {
        status: TaskStatus::default(),
        ..Task::new(
            TaskId::from_u128(number),
            service.id,
            service.spec.name.as_str(),
            Slot::Replica(u64::try_from(number).expect("the slot number should fit in u64")),
            Arc::clone(&service.spec.task),
        )
    }
}

/// Returns `task` assigned to node `on` and in the given state.
pub(super) fn placed(mut task: Task, service: &Service, on: u128, state: TaskState) -> Task {
    task.node_id = Some(NodeId::from_u128(on));
    task.ports = service.spec.endpoint.ports.clone();
    task.status = TaskStatus { state, at: NOW, ..TaskStatus::default() };
    task
}

pub(super) fn any_node(number: u128) -> impl Strategy<Value = Node> {
    let states = select(vec![
        NodeState::Ready,
        NodeState::Ready,
        NodeState::Ready,
        NodeState::Ready,
        NodeState::Down,
        NodeState::Disconnected,
    ]);
    let availability =
        select(vec![Availability::Active, Availability::Active, Availability::Active, Availability::Pause]);
    let labels = (
        weighted(0.8, select(vec!["a", "b", "c"])),
        weighted(0.8, select(vec!["x", "y"])),
        select(vec!["linux", "linux", "windows"]),
    );
    (states, availability, labels, 0..6u64, 0..6u64, 0..3u64, weighted(0.95, Just(()))).prop_map(
        move |(state, availability, (zone, rack, os), cpus, memory, gpus, described)| {
            let mut node = node(number);
            node.status.state = state;
            node.spec.availability = availability;
            let label = |key: &str, value: Option<&str>| value.map(|v| (key.to_owned(), v.to_owned()));
            node.spec.labels = [label("zone", zone), label("rack", rack)].into_iter().flatten().collect();
            if let Some(description) = &mut node.description {
                description.platform.os = os.to_owned();
                description.resources.nano_cpus = cpus * CPU;
                description.resources.memory_bytes = memory << 30;
                description.resources.generic = BTreeMap::from([("gpu".to_owned(), gpus)]);
            }
            if described.is_none() {
                node.description = None;
            }
            node
        },
    )
}

pub(super) fn any_service(number: u128) -> impl Strategy<Value = Service> {
    let constraints = vec(
        select(vec![
            "node.labels.zone==a",
            "node.labels.zone!=b",
            "node.labels.rack==x",
            "node.platform.os==linux",
            "node.hostname!=h2",
            "node.id!=0000000000000000000000003",
        ]),
        0..3,
    );
    let preferences =
        vec(select(vec!["node.labels.zone", "node.labels.rack", "node.hostname", "nonsense"]), 0..3);
    let platforms = vec((select(vec!["", "linux"]), select(vec!["", "amd64", "arm64"])), 0..2);
    let amounts = (0..3u64, 0..3u64, select(vec![0u64, 0, 0, 1]));
    let ports = select(vec![(80, ""), (80, "127.0.0.0/8"), (80, "127.0.0.1"), (80, "10.0.0.1"), (81, "::1")]);
    (constraints, preferences, platforms, amounts, 0..4u64, weighted(0.5, ports)).prop_map(
        move |(constraints, preferences, platforms, (cpus, memory, gpus), most, port)| {
            let mut spec = TaskSpec::default();
            let placement = &mut spec.placement;
            placement.constraints = constraints
                .into_iter()
                .map(|text| text.parse().expect("the constraint should be valid"))
                .collect();
            placement.preferences =
                preferences.into_iter().map(|spread| Preference { spread: spread.to_owned() }).collect();
            placement.platforms = platforms
                .into_iter()
                .map(|(os, arch)| Platform { os: os.to_owned(), architecture: arch.to_owned() })
                .collect();
            placement.max_replicas = most;
            let reserved = &mut spec.resources.reservations;
            reserved.nano_cpus = cpus * CPU / 2;
            reserved.memory_bytes = memory << 29;
            if gpus > 0 {
                reserved.generic.insert("gpu".to_owned(), gpus);
            }
            let mut service = service(number, spec, port.map(|(number, _)| number));
            if let Some((port, (_, bind_address))) = service.spec.endpoint.ports.first_mut().zip(port) {
                port.at = shoal_model::labels::bind_address(bind_address).into_iter().collect();
            }
            service
        },
    )
}

/// Parameters of a generated task: service index, node if assigned, state, and whether it should
/// stop.
type TaskParams = (usize, Option<u128>, TaskState, bool);

pub(super) fn any_task_params() -> impl Strategy<Value = TaskParams> {
    let states = select(vec![
        TaskState::Assigned,
        TaskState::Running,
        TaskState::Running,
        TaskState::Failed,
        TaskState::Rejected,
        TaskState::Shutdown,
    ]);
    (0..3usize, weighted(0.5, 1..8u128), states, proptest::bool::weighted(0.2))
}

pub(super) fn build_task(number: u128, services: &[Service], task_params: TaskParams) -> Task {
    let (which, on, state, ending) = task_params;
    let service = &services[which % services.len()];
    let mut task = task(number, service);
    if let Some(on) = on {
        task = placed(task, service, on, state);
    }
    if ending {
        task.desired = TaskState::Shutdown;
    }
    task
}

/// Generates a cluster of up to seven nodes and three services, with assigned and pending tasks.
pub(super) fn any_cluster() -> impl Strategy<Value = State> {
    let nodes = (1..8u128).prop_flat_map(|count| (1..=count).map(any_node).collect::<Vec<_>>());
    let services = (1..4u128).prop_flat_map(|count| (1..=count).map(any_service).collect::<Vec<_>>());
    (nodes, services, vec(any_task_params(), 0..60)).prop_map(|(nodes, services, all_task_params)| {
        let mut state = State::default();
        let mut writes: Vec<Write> = Vec::new();
        writes.extend(nodes.into_iter().map(|node| Write::NodeCreate(Box::new(node))));
        writes.extend(services.iter().map(|service| Write::ServiceCreate(Box::new(service.clone()))));
        for (number, task_params) in (1..).zip(all_task_params) {
            writes.push(Write::TaskCreate(build_task(number, &services, task_params).into()));
        }
        apply(&mut state, writes);
        state
    })
}
