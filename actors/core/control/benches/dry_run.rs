//! Benchmarks dry runs on 1,000 nodes with 10,000 tasks: deploying a stack of 20 services, draining
//! a node and losing a node.

#[path = "common/hosts.rs"]
mod hosts;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use self::hosts::{node, node_id, pseudo_random_id};
use criterion::{Criterion, criterion_group, criterion_main};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use shoal_control::dry_run::{lose_nodes, prediction};
use shoal_model::{
    Availability, EndpointSpec, NodeSpec, Preference, Service, ServiceId, ServiceMode, ServiceSpec, Slot,
    Task, TaskId, TaskSpec, TaskState, TaskStatus, Timestamp,
};
use shoal_state::store::{Command, State, Write};

const NOW: Timestamp = Timestamp(1_000_000);
const NODES: u64 = 1_000;

fn service(number: u64, replicas: u64, image: &str) -> Service {
    let mut task = TaskSpec::default();
    task.container.image = image.into();
    task.resources.reservations.memory_bytes = 64 << 20;
    if number.is_multiple_of(2) {
        task.placement.preferences.push(Preference { spread: "node.labels.zone".into() });
    }
    let spec = ServiceSpec {
        name: format!("service-{number}"),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    Service::new(ServiceId::from_u128(pseudo_random_id(2, number)), spec)
}

fn apply(state: &mut State, writes: Vec<Write>) {
    let command = Command { writes, at: NOW, ..Command::default() };
    state.apply(state.applied() + 1, 0, command).expect("the command should be valid");
}

/// Builds a cluster with `services` services of `replicas` running tasks each.
fn cluster(services: u64, replicas: u64) -> State {
    let mut state = State::default();
    apply(&mut state, (0..NODES).map(|number| Write::NodeCreate(Box::new(node(number)))).collect());
    let mut writes = Vec::new();
    for number in 0..services {
        let service = service(number, replicas, "a");
        for slot in 1..=replicas {
            let position = number * replicas + slot;
            let (name, spec) = (service.spec.name.as_str(), Arc::clone(&service.spec.task));
            writes.push(Write::TaskCreate(
                Task {
                    node_id: Some(node_id(position % NODES)),
                    spec_version: 2,
                    status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
                    ..Task::new(
                        TaskId::from_u128(pseudo_random_id(3, position)),
                        service.id,
                        name,
                        Slot::Replica(slot),
                        spec,
                    )
                }
                .into(),
            ));
        }
        writes.insert(0, Write::ServiceCreate(Box::new(service)));
    }
    apply(&mut state, writes);
    state
}

/// Returns the writes that create a stack of 20 services, or update their image if they exist.
fn stack(state: &State, first: u64, replicas: u64) -> Vec<Write> {
    let write = |number| {
        let service = service(number, replicas, "b");
        match state.service(service.id) {
            Some(_) => Write::ServiceSpec(service.id, service.spec),
            None => Write::ServiceCreate(Box::new(service)),
        }
    };
    (first..first + 20).map(write).collect()
}

fn plans(criterion: &mut Criterion) {
    let busy = cluster(1_000, 10);
    let first = busy.nodes().next().expect("the cluster should have nodes").id;
    let drain = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    let empty = cluster(0, 0);
    let cases = [
        ("new_stack_of_20_services_beside_10000_tasks", &busy, stack(&busy, 5_000, 10)),
        ("changed_stack_of_20_services_among_10000_tasks", &busy, stack(&busy, 0, 10)),
        ("new_stack_of_20_services_with_10000_tasks", &empty, stack(&empty, 0, 500)),
        ("drain_of_a_node", &busy, vec![Write::NodeSpec(first, drain)]),
        ("loss_of_a_node", &busy, lose_nodes(&busy, &[first].into(), NOW)),
    ];
    for (name, state, writes) in cases {
        let plan = || {
            prediction(state, writes.clone(), NOW, &mut ChaCha8Rng::seed_from_u64(1))
                .expect("the writes should be valid")
        };
        let predicted = plan();
        assert!(
            !predicted.is_empty() && predicted.is_complete,
            "expected a complete, non-empty prediction for {name}"
        );
        criterion.bench_function(name, |bencher| bencher.iter(|| black_box(plan())));
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
    targets = plans
}
criterion_main!(benches);
