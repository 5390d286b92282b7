//! Benchmarks the route update for one changed task of a large service, both on the leader that
//! computes it and on each node that applies it.

#[path = "common/clock.rs"]
mod clock;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::clock::timed;
use shoal_agent::dns::NameTable;
use shoal_agent::mesh::{DirtyRoutes, Route, RouteOwner, RouteTable, Routes};
use shoal_agent::overlay::OverlayTable;
use shoal_model::{
    EndpointSpec, Network, NetworkId, NetworkSpec, Node, NodeDescription, NodeId, NodeState, NodeStatus,
    Pool, PortConfig, Service, ServiceId, ServiceMode, ServiceNetwork, ServiceSpec, Slot, Task, TaskId,
    TaskNetwork, TaskSpec, TaskState, TaskStatus,
};
use shoal_state::store::{Command, State, Write};

const NODES: u32 = 20;
/// Number of rounds. The fastest is reported, because other load on the machine only adds time.
const ROUNDS: u32 = 15;

/// Builds a cluster with one service that has a published port, a network and `tasks` running
/// tasks.
fn cluster(tasks: u32) -> State {
    let subnet = "10.0.0.0/16".parse().expect("the subnet should be valid");
    let pool = Pool { subnet, gateway: [10, 0, 0, 1].into(), range: None };
    let spec = NetworkSpec { name: "net".into(), pools: vec![pool], ..NetworkSpec::default() };
    let network = Network { id: NetworkId::from_u128(1), spec, ..Network::default() };
    let network_info = Arc::new(network.info());
    let address = |number: u32| (0x0a00_0000 + number).to_be_bytes().into();

    let spec = ServiceSpec {
        name: "web".into(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas: tasks.into() },
        task: Arc::default(),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    let mut service = Service::new(ServiceId::from_u128(1), spec);
    let port = PortConfig { target_port: 80, published_port: 80, ..PortConfig::default() };
    service.spec.endpoint.ports.push(port);
    service.networks = vec![ServiceNetwork { network: network.id, addresses: vec![address(2)] }];

    let nodes = (1..=NODES).map(|number| {
        let addr = format!("192.0.2.{number}:2377");
        Write::NodeCreate(Box::new(Node {
            id: NodeId::from_u128(number.into()),
            description: Some(NodeDescription { addr, ..NodeDescription::default() }),
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            ..Node::default()
        }))
    });
    let spec = Arc::new(TaskSpec::default());
    let tasks = (1..=tasks).map(|number| {
        let network = Arc::clone(&network_info);
        Write::TaskCreate(
            Task {
                node_id: Some(NodeId::from_u128((number % NODES + 1).into())),
                networks: vec![TaskNetwork {
                    network,
                    aliases: Vec::new(),
                    addresses: vec![address(number + 2)],
                }],
                status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
                ..Task::new(
                    TaskId::from_u128(number.into()),
                    ServiceId::from_u128(1),
                    "web",
                    Slot::Replica(number.into()),
                    Arc::clone(&spec),
                )
            }
            .into(),
        )
    });
    let first = [Write::NetworkCreate(Box::new(network)), Write::ServiceCreate(Box::new(service))];
    let mut state = State::default();
    apply(&mut state, nodes.chain(first).collect(), &mut |_, _, _| ());
    apply(&mut state, tasks.collect(), &mut |_, _, _| ());
    state
}

type Touch<'a> = &'a mut dyn FnMut(&State, shoal_model::ObjectId, shoal_state::store::EventKind);

fn apply(state: &mut State, writes: Vec<Write>, touch: Touch<'_>) {
    let applied = state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() });
    for event in &applied.expect("the command should be valid").events {
        touch(state, event.object, event.kind);
    }
}

/// The routing state held by each node.
#[derive(Default)]
struct Tables {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    names: NameTable,
    overlay: OverlayTable,
}

impl Tables {
    fn take(&mut self, routes: Routes) {
        let changes = routes.apply_to(&mut self.routes);
        let (names, overlay) = (self.names.clone(), self.overlay.clone());
        for change in &changes {
            self.names.apply(change);
            self.overlay.follow(change);
        }
        // The clones stand in for readers that still hold the previous tables.
        drop((names, overlay));
    }
}

fn main() {
    println!("time to apply one task change, best of {ROUNDS} rounds");
    println!("{:>8} {:>12} {:>12}", "tasks", "leader", "each node");
    for tasks in [100, 1_000, 10_000] {
        let mut state = cluster(tasks);
        let (mut table, mut node) = (RouteTable::new(&state), Tables::default());
        table.complete().into_iter().for_each(|routes| node.take(routes));
        let (mut leader, mut each) = (Duration::MAX, Duration::MAX);
        for round in 1..=ROUNDS {
            let id = TaskId::from_u128((tasks / 2 + round).into());
            let writes = vec![Write::TaskDesired(id, TaskState::Shutdown)];
            let mut touched = DirtyRoutes::new();
            apply(&mut state, writes, &mut |state, object, kind| {
                table.touch(state, object, kind, &mut touched);
            });
            let (changes, time) = timed(|| table.renew(&state, &touched));
            leader = leader.min(time);
            assert!(!changes.is_empty(), "expected the change to affect the routes");
            let ((), time) = timed(|| changes.into_iter().for_each(|routes| node.take(routes)));
            each = each.min(time);
        }
        println!("{tasks:>8} {:>9.3} ms {:>9.3} ms", leader.as_secs_f64() * 1e3, each.as_secs_f64() * 1e3);
    }
}
