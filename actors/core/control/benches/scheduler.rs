//! Benchmarks scheduler speed and placement quality, compared with Docker Swarm.
//!
//! `place` measures only the placement on the node table: filters, ordering, spread tree and
//! resource accounting. `decide` measures everything between the state snapshot and the proposal:
//! it also groups tasks, marks them as placed and builds the writes. Swarm's numbers were measured
//! separately and cover its scheduler only.

#[path = "common/clock.rs"]
mod clock;
#[path = "common/hosts.rs"]
mod hosts;

#[path = "../src/scheduler/tests/reference.rs"]
mod reference;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::clock::timed;
use self::hosts::{node, node_id, pseudo_random_id};
use self::reference::{Reference, TaskRequirements};
use shoal_control::scheduler::{Demand, NodeTable, Scheduler};
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, ContainerId, ContainerState, EndpointSpec, Expression,
    ExpressionKind, Node, NodeId, Platform, Preference, Resources, Service, ServiceId, ServiceMode,
    ServiceSpec, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus, Timestamp,
};
use shoal_state::store::{Command, ContainerChange, State, Write};

const NOW: Timestamp = Timestamp(1_000_000);
/// Number of rounds. The fastest is reported, because other load on the machine only adds time.
const ROUNDS: usize = 9;
const SWARM_UNIFORM: &str = "11,000/s";
const SWARM_MIXED: &str = "3,600/s";
const SWARM_HUGE: &str = "53.7 s";

fn cluster(nodes: u64) -> State {
    let mut state = State::default();
    let writes = (0..nodes).map(|number| Write::NodeCreate(Box::new(node(number)))).collect();
    state.apply(1, 0, Command { writes, ..Command::default() }).expect("the nodes should be valid");
    state
}

/// Returns a task spec that varies with `number`. Half of the specs have a disk or zone constraint,
/// three quarters spread over zones, and all reserve resources.
fn mixed(number: u64) -> TaskSpec {
    let mut spec = TaskSpec::default();
    let placement = &mut spec.placement;
    match number % 4 {
        0 => placement
            .constraints
            .push("node.labels.disk==ssd".parse().expect("the constraint should be valid")),
        1 => {
            placement.constraints.push(
                format!("node.labels.zone!=zone-{}", number % 5)
                    .parse()
                    .expect("the constraint should be valid"),
            );
            placement
                .constraints
                .push("node.platform.os==linux".parse().expect("the constraint should be valid"));
        }
        _ => {}
    }
    if number % 4 != 3 {
        placement.preferences.push(Preference { spread: "node.labels.zone".into() });
    }
    if number.is_multiple_of(3) {
        placement.preferences.push(Preference { spread: "node.labels.rack".into() });
    }
    if number.is_multiple_of(7) {
        placement.max_replicas = 2;
    }
    placement.platforms = vec![Platform { os: "linux".into(), architecture: "amd64".into() }];
    spec.resources.reservations.nano_cpus = [0, 100_000_000, 500_000_000][number as usize % 3];
    spec.resources.reservations.memory_bytes = [64 << 20, 256 << 20, 1 << 30][number as usize / 3 % 3];
    spec
}

fn service(number: u64, task: TaskSpec, replicas: u64) -> Service {
    Service::new(
        ServiceId::from_u128(u128::from(number) + 1),
        ServiceSpec {
            name: format!("service-{number}"),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas },
            task: Arc::new(task),
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        },
    )
}

fn new_task(number: u64, service: &Service, slot: u64) -> Task {
    Task {
        spec_version: 2,
        status: TaskStatus::default(),
        ..Task::new(
            TaskId::from_u128(pseudo_random_id(3, number)),
            service.id,
            service.spec.name.as_str(),
            Slot::Replica(slot),
            Arc::clone(&service.spec.task),
        )
    }
}

/// Adds the services and their pending tasks to `state`.
fn with_tasks(mut state: State, services: &[(Service, u64)]) -> State {
    let mut writes = Vec::new();
    let mut next = 0u64;
    for (service, replicas) in services {
        writes.push(Write::ServiceCreate(Box::new(service.clone())));
        for slot in 1..=*replicas {
            next += 1;
            writes.push(Write::TaskCreate(new_task(next, service, slot).into()));
        }
    }
    state.apply(2, 0, Command { writes, ..Command::default() }).expect("the tasks should be valid");
    state
}

struct Measurement {
    what: String,
    tasks: u64,
    place: Duration,
    decide: Duration,
    bar: &'static str,
    swarm: &'static str,
    met: bool,
}

impl Measurement {
    fn rate(&self, time: Duration) -> f64 {
        self.tasks as f64 / time.as_secs_f64()
    }

    fn print(&self) {
        println!("{}", self.what);
        println!(
            "  place : {:>10.3} ms  {:>12.0} tasks/s",
            self.place.as_secs_f64() * 1e3,
            self.rate(self.place)
        );
        println!(
            "  decide: {:>10.3} ms  {:>12.0} tasks/s",
            self.decide.as_secs_f64() * 1e3,
            self.rate(self.decide)
        );
        println!(
            "  target {} ({}); Swarm {}",
            self.bar,
            if self.met { "met by `place`" } else { "MISSED" },
            self.swarm
        );
    }
}

/// Returns the fastest times of `place` and `decide` for all tasks of `services`.
fn measure(nodes: u64, services: &[(Service, u64)]) -> (Duration, Duration) {
    let state = cluster(nodes);
    let table = NodeTable::new(&state);
    let mut place = Vec::new();
    for _ in 0..ROUNDS {
        let mut table = table.clone();
        let (placed, time) = timed(|| {
            services
                .iter()
                .map(|(service, replicas)| {
                    let demand = Demand::new(service.id, 2, &service.spec.task, &[]);
                    table.place(&demand, *replicas as usize, NOW).slots.len() as u64
                })
                .sum::<u64>()
        });
        assert_eq!(
            placed,
            services.iter().map(|(_, replicas)| replicas).sum::<u64>(),
            "expected every task to be placed"
        );
        place.push(time);
    }
    let state = with_tasks(state, services);
    let scheduler = Scheduler::new(&state);
    let mut decide = Vec::new();
    for _ in 0..ROUNDS {
        let mut scheduler = scheduler.clone();
        let (plan, time) = timed(|| scheduler.decide(&state, NOW));
        assert!(scheduler.waiting() == 0 && !plan.is_empty(), "expected every task to be placed");
        decide.push(time);
    }
    place.sort();
    decide.sort();
    (place[0], decide[0])
}

/// How evenly a placement spreads tasks over nodes and zones.
struct Spread {
    variance: f64,
    widest: u32,
    widest_zone: u32,
}

/// Computes the spread from the task counts per node and per (service, zone).
fn spread(nodes: &[Arc<Node>], placed: &[(ServiceId, NodeId)]) -> Spread {
    let mut loads: BTreeMap<NodeId, u32> = nodes.iter().map(|node| (node.id, 0)).collect();
    let mut zones: BTreeMap<ServiceId, BTreeMap<&str, u32>> = BTreeMap::new();
    let zone_of: BTreeMap<NodeId, &str> =
        nodes.iter().map(|node| (node.id, node.spec.labels["zone"].as_str())).collect();
    for (service, node) in placed {
        *loads.entry(*node).or_default() += 1;
        *zones.entry(*service).or_default().entry(zone_of[node]).or_default() += 1;
    }
    let mean = placed.len() as f64 / loads.len() as f64;
    let variance =
        loads.values().map(|load| (f64::from(*load) - mean).powi(2)).sum::<f64>() / loads.len() as f64;
    let range = |counts: Vec<u32>| counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0);
    let widest_zone = zones.values().map(|zones| range(zones.values().copied().collect())).max().unwrap_or(0);
    Spread { variance, widest: range(loads.values().copied().collect()), widest_zone }
}

/// Compares the scheduler's placement with an exhaustive search over all nodes for each task.
fn compare_with_exhaustive() {
    let services: Vec<_> = (0..40).map(|n| (service(n, mixed(n), 50), 50u64)).collect();
    let state = cluster(500);
    let nodes: Vec<Arc<Node>> = state.nodes().cloned().collect();
    let mut table = NodeTable::new(&state);
    let mut ours = Vec::new();
    let mut search = Reference::new(state.nodes(), state.tasks(), NOW);
    let mut theirs = Vec::new();
    for (service, replicas) in &services {
        let demand = Demand::new(service.id, 2, &service.spec.task, &[]);
        let placed = table.place(&demand, *replicas as usize, NOW);
        ours.extend(
            placed
                .slots
                .iter()
                .map(|slot| (service.id, table.node(*slot).expect("the chosen node should exist").id)),
        );
        let wanted = TaskRequirements { service, version: 2, spec: &service.spec.task };
        for _ in 0..*replicas {
            let Some(node) = search.choose(&wanted) else { break };
            let mut task = new_task(1, service, 1);
            task.node_id = Some(node);
            task.status.state = TaskState::Assigned;
            search.add(task);
            theirs.push((service.id, node));
        }
    }
    let (a, b) = (spread(&nodes, &ours), spread(&nodes, &theirs));
    println!("2,000 mixed tasks on 500 nodes, against an exhaustive search for every task");
    println!(
        "  ours      : {} placed, tasks per node variance {:.4}, max node skew {}, max zone skew {}",
        ours.len(),
        a.variance,
        a.widest,
        a.widest_zone
    );
    println!(
        "  exhaustive: {} placed, tasks per node variance {:.4}, max node skew {}, max zone skew {}",
        theirs.len(),
        b.variance,
        b.widest,
        b.widest_zone
    );
    let met = ours.len() == theirs.len() && a.variance <= b.variance * 1.01 && a.widest_zone <= b.widest_zone;
    println!(
        "  target: within 1% ({}); {}",
        if met { "met" } else { "MISSED" },
        if ours == theirs { "the same node for every task" } else { "different nodes for some tasks" }
    );
}

/// Returns the write that creates a pending container, or a running one on `node`.
fn container(number: u64, node: Option<NodeId>, affinity: Option<&str>) -> Write {
    let parse =
        |text| Expression::parse(ExpressionKind::Affinity, text).expect("the affinity should be valid");
    let spec = ClusterContainerSpec {
        labels: BTreeMap::from([("tier".to_owned(), format!("tier-{}", number % 700))]),
        resources: Resources { nano_cpus: 100_000_000, memory_bytes: 256 << 20, ..Resources::default() },
        expressions: affinity.map(parse).into_iter().collect(),
        ..ClusterContainerSpec::default()
    };
    let id = pseudo_random_id(4, number);
    let container = ClusterContainer {
        id: ContainerId::from_u128(id),
        name: format!("app-web-{number}"),
        spec: Arc::new(spec),
        node,
        engine_id: node.map(|_| format!("{id:032x}{id:032x}")).unwrap_or_default(),
        state: if node.is_some() { ContainerState::Running } else { ContainerState::Pending },
        ..ClusterContainer::default()
    };
    ContainerChange::Create(Box::new(container.clone())).to(&container)
}

/// Measures the time from the commit of a new container to the plan that assigns it.
fn place_one_container() {
    const TARGET: Duration = Duration::from_millis(5);
    let mut state = cluster(1000);
    let writes = (0..30_000).map(|number| container(number, Some(node_id(number % 1000)), None)).collect();
    state.apply(2, 0, Command { writes, ..Command::default() }).expect("the containers should be valid");
    let scheduler = Scheduler::indexed(&state);
    println!("one container onto 1,000 nodes with 30,000 containers");
    let affinities = [
        "container==app-web-77",
        "container==*-web-2999*",
        "tier==tier-7",
        "tier==/-7$/",
        "container==/-2999/",
    ];
    for affinity in [None].into_iter().chain(affinities.map(Some)) {
        let mut state = state.clone();
        let command = Command { writes: vec![container(30_000, None, affinity)], ..Command::default() };
        let events = state.apply(3, 0, command).expect("the container should be valid").events;
        let round = |_| {
            let mut scheduler = scheduler.clone();
            let (plan, time) = timed(|| {
                events.iter().for_each(|event| scheduler.observe(&state, event));
                scheduler.decide(&state, NOW)
            });
            assert!(plan.explain().ends_with("placed"), "expected the container to be placed");
            time
        };
        let time = (0..ROUNDS).map(round).min().unwrap_or_default();
        println!(
            "  {:<22}: {:>7.3} ms; target 5 ms ({})",
            affinity.unwrap_or("no affinity"),
            time.as_secs_f64() * 1e3,
            if time <= TARGET { "met" } else { "MISSED" }
        );
    }
}

fn main() {
    println!(
        "best of {ROUNDS} rounds; Swarm's times cover only its scheduler and were measured in a separate run"
    );
    if let Ok(load) = std::fs::read_to_string("/proc/loadavg") {
        println!("wall-clock time; load average at start: {}", load.trim());
    }
    println!(
        "place : filtering (including building the masks), ordering, spread tree and node table accounting"
    );
    println!("decide: `place`, plus grouping, marking tasks as placed and building the plan's writes");
    let uniform = [(service(0, TaskSpec::default(), 100_000), 100_000)];
    let (place, decide) = measure(10_000, &uniform);
    let mut measurement = Measurement {
        what: "100,000 tasks of one service on 10,000 nodes".into(),
        tasks: 100_000,
        place,
        decide,
        bar: "1,000,000/s",
        swarm: SWARM_UNIFORM,
        met: false,
    };
    measurement.met = measurement.rate(place) >= 1e6;
    measurement.print();

    for replicas in [10u64, 100] {
        let services: Vec<_> =
            (0..20_000 / replicas).map(|n| (service(n, mixed(n), replicas), replicas)).collect();
        let (place, decide) = measure(10_000, &services);
        let mut measurement = Measurement {
            what: format!(
                "20,000 tasks of {} services with {replicas} replicas and mixed placement on 10,000 nodes",
                services.len()
            ),
            tasks: 20_000,
            place,
            decide,
            bar: "100,000/s",
            swarm: SWARM_MIXED,
            met: false,
        };
        measurement.met = measurement.rate(place) >= 1e5;
        measurement.print();
    }

    let huge = [(service(0, TaskSpec::default(), 1000), 1000)];
    let (place, decide) = measure(100_000, &huge);
    Measurement {
        what: "1,000 tasks onto 100,000 nodes".into(),
        tasks: 1000,
        place,
        decide,
        bar: "50 ms",
        swarm: SWARM_HUGE,
        met: place <= Duration::from_millis(50),
    }
    .print();
    compare_with_exhaustive();
    place_one_container();
}
