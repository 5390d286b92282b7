use proptest::prelude::*;

use super::*;

const NAMES: [&str; 4] = ["web", "Web", "db", "other"];
const NODES: [&str; 4] = ["h1", "h2", "h3", "ext"];

/// The kind of a step, and three small numbers that select its objects.
type Step = (u8, u128, u128, usize);

fn steps() -> impl Strategy<Value = Vec<Vec<Step>>> {
    let step = (0..26_u8, 1..4_u128, 1..4_u128, 0..4_usize);
    prop::collection::vec(prop::collection::vec(step, 1..3), 1..60)
}

fn spec(id: u128, variant: usize) -> ServiceSpec {
    let ports = (0..variant as u16 % 3).map(|number| port(0, 80 + number)).collect();
    let mut spec = service(id, NAMES[id as usize], ports, &[]).spec;
    spec.labels.extend((variant == 1).then(|| ("SERVICE_TAGS".into(), format!("t{id}"))));
    spec
}

fn cluster_writes((kind, a, b, c): Step) -> Vec<Write> {
    use TaskState::{Failed, Running, Shutdown, Starting};
    let (task, container, service) = (10 + a + 3 * b, 100 + a, ServiceId::from_u128(a));
    let write = match kind {
        0 => setting(c > 0),
        1 => node_status(a, if c < 2 { NodeState::Down } else { NodeState::Ready }),
        2 => Write::NodeDescription(node_id(a), description(b, NODES[c])),
        3 if c == 0 && b == 1 => Write::NodeRemove(node_id(a)),
        3 if c == 1 => Write::ServiceRemove(service),
        3 => Write::ServiceCreate(Box::new(Service::new(service, spec(a, c)))),
        4 => Write::ServiceSpec(service, spec(a, c)),
        5 | 6 => {
            return [new_task(task, a, b), vec![task_status(task, [Starting, Running][c.min(1)])]].concat();
        }
        7 => task_status(task, [Running, Running, Failed, Shutdown][c]),
        8 if c == 0 => Write::TaskRemove(TaskId::from_u128(task)),
        8 => Write::TaskDesired(TaskId::from_u128(task), Shutdown),
        9 | 10 => return new_container(container, b, NAMES[c], vec![port(0, 80)], &[]),
        11 => {
            container_state(container, if c < 2 { ContainerState::Exited } else { ContainerState::Running })
        }
        12 if c == 0 => container_write(container, ContainerChange::Reschedule(String::new())),
        12 if c == 1 => container_write(container, ContainerChange::Remove),
        12 => container_write(container, ContainerChange::Rename(format!("name{b}"))),
        _ => Write::Detach { id: AttachmentId::from_u128(container), network: None },
    };
    vec![write]
}

fn writes(cluster: &Cluster, step @ (kind, a, b, c): Step) -> Vec<Write> {
    let inside = cluster.try_inside(if kind % 2 == 0 { 10 + a + 3 * b } else { 100 + a }, "service:*:write");
    let caller = inside.filter(|_| kind < 20).unwrap_or_else(|| operator(a));
    let (address, id) = (caller.addresses[0].to_string(), b.to_string());
    let mutation = match kind {
        0..14 => return cluster_writes(step),
        14 | 15 | 20 => agent(NAMES[c], &id, &address, vec![ttl(); c % 2]),
        16 | 17 | 21 => external_service(NODES[c.max(2)], &address, NAMES[b as usize - 1], &id),
        18 | 19 | 22 => deregister(NODES[c], if b == 1 { "" } else { &id }, ""),
        23 => update(&format!("service:{id}"), if c < 2 { Health::Passing } else { Health::Warning }),
        24 => maintenance((b > 1).then_some(id.as_str()), c < 2),
        _ => Mutation::AgentDeregisterService(id),
    };
    plan(&cluster.state, &caller, &mutation).unwrap_or_default()
}

/// Applies each group of steps as one command, and calls `check` with the states around it.
fn run(commands: Vec<Vec<Step>>, mut check: impl FnMut(&State, &State)) {
    let mut cluster = Cluster::with_consul_api();
    for id in 1..=3 {
        let service = Service::new(ServiceId::from_u128(id), spec(id, 1));
        cluster.write_all(vec![Write::ServiceCreate(Box::new(service))]);
    }
    for command in commands {
        let before = cluster.state.clone();
        let all = command.into_iter().flat_map(|step| writes(&cluster, step)).collect();
        let _ = cluster.try_commit(Vec::new(), all);
        check(&before, &cluster.state);
    }
}

fn queries() -> Vec<Query> {
    let services = ["web", "db", "other", "db-80", "web-81"].map(|name| Query::Service(name.into()));
    let nodes = NODES.map(|name| Query::Node(Some(name.into())));
    let lists = [Query::Nodes, Query::Checks, Query::Services { node_meta: Vec::new() }];
    services.into_iter().chain(nodes).chain(lists).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_derivation_equals_full_derivation(commands in steps()) {
        run(commands, |_, state| {
            let mut full = derive_all(state, state.has_consul_api());
            full.stamp(state.catalog(), u64::MAX);
            assert_eq!(changes(state.catalog(), &full), []);
            if state.has_consul_api() {
                let mut restarted = Cluster::without_consul_api();
restarted.state = state.clone();
                restarted.write_all(vec![setting(false)]);
                restarted.write_all(vec![setting(true)]);
                // The ID of an instance keeps the former name of a renamed node.
                let describe = |it: ServiceEntry| {
                    let mut service = it.instance.service.clone();
                    if it.instance.is_managed() {
                        service.id = service.id.split_once(':').unwrap().1.to_owned();
                    }
                    format!("{} {service:?} {:?}", it.instance.node, it.health())
                };
                let summary = |state: &State| -> std::collections::BTreeSet<_> {
                    let entries = state.catalog().service_names().flat_map(|it| state.catalog().entries(it));
                    entries.map(describe).collect()
                };
                assert_eq!(summary(&restarted.state), summary(state));
            }
        });
    }

    #[test]
    fn index_rises_exactly_when_the_result_changes(commands in steps()) {
        run(commands, |before, after| {
            let (old, new) = (before.catalog(), after.catalog());
            assert_eq!(after.discovery_index(), before.discovery_index() + u64::from(old != new));
            if !(before.has_consul_api() && after.has_consul_api()) {
                return;
            }
            let callers = [operator(1), Caller { network: Some(NETWORK), ..operator(1) }];
            for query in queries() {
                let topic = topic(after, &callers[0], &query).unwrap();
                let results = |state| callers.each_ref().map(|caller| read(state, caller, &query).unwrap());
                let (old_results, new_results) = (results(before), results(after));
                let is_changed = (0..2).any(|caller| old_results[caller].1 != new_results[caller].1);
                let expected = if is_changed { after.discovery_index() } else { old_results[0].0 };
                assert_eq!(new_results[0].0, expected, "{query:?}");
                assert_eq!(changes(old, new).contains(&topic), is_changed, "{query:?}");
            }
        });
    }

    #[test]
    fn catalog_round_trips_through_a_snapshot(commands in steps()) {
        run(commands, |_, state| {
            let restored = State::from_records(state.records()).unwrap();
            assert_eq!(restored.catalog(), state.catalog());
            assert_eq!(restored.discovery_index(), state.discovery_index());
        });
    }
}

/// Many random steps are rejected, which could leave the properties without interesting states.
#[test]
fn generated_commands_reach_every_kind_of_instance() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..32 {
        run(steps().new_tree(&mut runner).unwrap().current(), |_, state| {
            for entry in state.catalog().service_names().flat_map(|name| state.catalog().entries(name)) {
                let kind = (entry.instance.is_managed(), entry.instance.workload().is_some());
                seen.insert((kind, entry.health() == Health::Passing));
            }
        });
    }
    // Managed, ending with a container, and permanent: each passing and not passing.
    assert_eq!(seen.len(), 6, "{seen:?}");
}
