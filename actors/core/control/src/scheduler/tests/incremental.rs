//! Tests that an incrementally updated scheduler matches one rebuilt from the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use shoal_model::{ClusterContainer, Node, NodeId, Service, ServiceId, TaskId, TaskState, TaskStatus};
use shoal_state::store::{Command, ContainerChange, Event, State, Write};

use super::cluster::{
    NOW, any_cluster, any_container, any_node, any_task_params, apply, build_task, create, numbered,
};
use crate::scheduler::Scheduler;
use crate::scheduler::decide::REASON_INTERVAL;

/// An external state change or a scheduler action.
#[derive(Debug, Clone)]
enum Change {
    NodePut(Box<Node>),
    NodeRemove(u128),
    TaskCreate((usize, Option<u128>, TaskState, bool)),
    TaskStatus(u128, TaskState),
    TaskEnd(u128),
    TaskRemove(u128),
    ServiceRemove(u128),
    ContainerCreate(Box<ClusterContainer>),
    /// Applies the change to the container at this index. `Cleared` applies to the obsolete copy at
    /// this index instead.
    Container(usize, ContainerChange),
    /// Runs the scheduler and commits its plan, except for the step at this index, which is
    /// rejected.
    Decide(usize),
    /// Delivers all outstanding events to the scheduler.
    Observe,
}

fn any_change() -> impl Strategy<Value = Change> {
    let states =
        select(vec![TaskState::Running, TaskState::Shutdown, TaskState::Failed, TaskState::Orphaned]);
    let changes = select(vec![
        ContainerChange::Renew,
        ContainerChange::Remove,
        ContainerChange::Abandon,
        ContainerChange::Reschedule(String::new()),
        ContainerChange::Cleared,
    ]);
    prop_oneof![
        4 => any_container().prop_map(|container| Change::ContainerCreate(Box::new(container))),
        3 => (0..3usize, changes).prop_map(|(at, change)| Change::Container(at, change)),
        3 => (1..9u128).prop_flat_map(any_node).prop_map(|node| Change::NodePut(Box::new(node))),
        1 => (1..9u128).prop_map(Change::NodeRemove),
        4 => any_task_params().prop_map(Change::TaskCreate),
        4 => (1..80u128, states).prop_map(|(id, state)| Change::TaskStatus(id, state)),
        2 => (1..80u128).prop_map(Change::TaskEnd),
        2 => (1..80u128).prop_map(Change::TaskRemove),
        1 => (1..4u128).prop_map(Change::ServiceRemove),
        3 => (0..4usize).prop_map(Change::Decide),
        4 => Just(Change::Observe),
    ]
}

fn writes(state: &State, services: &[Arc<Service>], fresh: &mut u128, change: &Change) -> Vec<Write> {
    match change {
        Change::NodePut(node) if state.node(node.id).is_some() => {
            let mut writes = vec![
                Write::NodeSpec(node.id, node.spec.clone()),
                Write::NodeStatus(node.id, node.status.clone()),
            ];
            if let Some(description) = &node.description {
                writes.push(Write::NodeDescription(node.id, description.clone()));
            }
            writes
        }
        Change::NodePut(node) if state.is_removed(node.id) => Vec::new(),
        Change::NodePut(node) => vec![Write::NodeCreate(node.clone())],
        Change::NodeRemove(id) if state.node(NodeId::from_u128(*id)).is_some() => {
            vec![Write::NodeRemove(NodeId::from_u128(*id))]
        }
        Change::TaskCreate(task_params) => {
            *fresh += 1;
            let services: Vec<Service> = services.iter().map(|service| Service::clone(service)).collect();
            vec![Write::TaskCreate(build_task(*fresh, &services, *task_params).into())]
        }
        Change::TaskStatus(id, to) if !failed(state, *id) => {
            let status = TaskStatus { state: *to, at: NOW, ..TaskStatus::default() };
            vec![Write::TaskStatus(TaskId::from_u128(*id), status)]
        }
        Change::TaskEnd(id) => vec![Write::TaskDesired(TaskId::from_u128(*id), TaskState::Shutdown)],
        // Leave failed tasks unchanged: their failure records outlive them, and a rebuilt scheduler
        // would lack those records.
        Change::TaskRemove(id) if !failed(state, *id) => vec![Write::TaskRemove(TaskId::from_u128(*id))],
        Change::ServiceRemove(id) if state.service(ServiceId::from_u128(*id)).is_some() => {
            vec![Write::ServiceRemove(ServiceId::from_u128(*id))]
        }
        Change::ContainerCreate(container) => {
            *fresh += 1;
            vec![create(numbered(*fresh, ClusterContainer::clone(container)))]
        }
        Change::Container(at, change) => {
            let target = match change {
                ContainerChange::Cleared => state.obsolete_containers().nth(*at),
                _ => state.containers().nth(*at),
            };
            target.map(|container| change.clone().to(container)).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

fn failed(state: &State, id: u128) -> bool {
    let task = state.task(TaskId::from_u128(id));
    task.is_some_and(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
}

fn commit(state: &mut State, command: Command, unobserved: &mut Vec<Event>) -> bool {
    let index = state.applied() + 1;
    match state.apply(index, 0, Command { at: NOW, ..command }) {
        Ok(applied) => unobserved.extend(applied.events),
        Err(_) => return false,
    }
    true
}

fn decide(scheduler: &mut Scheduler, state: &mut State, reject: usize, unobserved: &mut Vec<Event>) {
    let plan = scheduler.decide(state, NOW);
    for (at, step) in plan.steps.iter().enumerate() {
        let command =
            Command { expects: step.expects.clone(), writes: step.writes.clone(), ..Command::default() };
        if at == reject || !commit(state, command, unobserved) {
            scheduler.rejected(state, step);
        }
    }
}

/// A node's ID, free CPU, memory and generic resources, live task count, and readiness.
type NodeRow = (NodeId, u64, u64, BTreeMap<String, u64>, u32, bool);

/// Contents of the node table, keyed by node ID instead of node index.
#[derive(Debug, PartialEq)]
struct Ledger {
    nodes: Vec<NodeRow>,
    services: BTreeMap<ServiceId, BTreeMap<NodeId, u32>>,
    ports: BTreeMap<String, BTreeMap<NodeId, u32>>,
    failures: Vec<(ServiceId, u64, NodeId, TaskId)>,
}

fn ledger(scheduler: &Scheduler) -> Ledger {
    let table = &scheduler.table;
    let id = |slot: u32| table.node(slot).expect("the counted node should exist").id;
    let by_id = |nodes: &BTreeMap<u32, u32>| -> BTreeMap<NodeId, u32> {
        nodes.iter().map(|(slot, count)| (id(*slot), *count)).collect()
    };
    let nodes = table.iter().map(|(slot, node)| {
        let at = slot as usize;
        let generic = table.generic.iter().map(|(kind, column)| (kind.clone(), column.free(at)));
        let generic = generic.filter(|(_, free)| *free > 0).collect();
        let (cpus, memory) = (table.cpus.free(at), table.memory.free(at));
        (node.id, cpus, memory, generic, table.tasks_on(slot), table.ready.get(slot))
    });
    let mut failures: Vec<_> = table
        .failures
        .entries()
        .map(|(service, version, slot, task, _)| (service, version, id(slot), task))
        .collect();
    failures.sort();
    Ledger {
        nodes: nodes.collect(),
        services: table.services.iter().map(|(service, nodes)| (*service, by_id(nodes))).collect(),
        ports: table.ports.iter().map(|(port, nodes)| (format!("{port:?}"), by_id(nodes))).collect(),
        failures,
    }
}

proptest! {
    #[test]
    fn incrementally_updated_scheduler_plans_the_same_as_rebuilt_scheduler(
        mut state in any_cluster(),
        priorities in vec(select(vec!["-5", "0", "5"]), 3),
        changes in vec(any_change(), 0..60),
    ) {
        for (service, priority) in state.clone().services().zip(priorities) {
            let mut spec = service.spec.clone();
            spec.labels.insert("shoal.priority".into(), priority.into());
            apply(&mut state, vec![Write::ServiceSpec(service.id, spec)]);
        }
        let services: Vec<Arc<Service>> = state.services().cloned().collect();
        let mut scheduler = Scheduler::new(&state);
        let mut fresh = 1000;
        let mut unobserved = Vec::new();
        for change in changes.iter().chain([&Change::Observe]) {
            match change {
                Change::Decide(reject) => decide(&mut scheduler, &mut state, *reject, &mut unobserved),
                Change::Observe => unobserved.drain(..).for_each(|event| scheduler.observe(&state, &event)),
                change => {
                    let writes = writes(&state, &services, &mut fresh, change);
                    commit(&mut state, Command { writes, ..Command::default() }, &mut unobserved);
                }
            }
        }
        let mut rebuilt = Scheduler::new(&state);
        prop_assert_eq!(ledger(&scheduler), ledger(&rebuilt));
        prop_assert_eq!(scheduler.waiting(), rebuilt.waiting());
        // A rebuilt scheduler does not know when each container's waiting reason was last written,
        // so skip past the rate limit.
        let later = NOW.plus(REASON_INTERVAL);
        // Failed creates leave no trace in the state.
        scheduler.containers.failures = Default::default();
        let (plan, wanted) = (scheduler.decide(&state, later), rebuilt.decide(&state, later));
        prop_assert_eq!(&plan, &wanted);
        let there = |write: &Write| match write {
            Write::TaskAssign { node, .. } => state.node(*node).is_some(),
            _ => true,
        };
        prop_assert!(
            plan.steps.iter().flat_map(|step| &step.writes).all(there),
            "expected no task to be assigned to a removed node"
        );
    }

    #[test]
    fn scheduling_is_deterministic(state in any_cluster()) {
        let plan = Scheduler::new(&state).decide(&state, NOW);
        prop_assert_eq!(&plan, &Scheduler::new(&state.clone()).decide(&state, NOW));
    }
}
