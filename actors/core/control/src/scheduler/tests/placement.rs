//! Tests of the placement rules, and comparison with an exhaustive search.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::{NodeId, Preference, Slot, Task, TaskId, TaskSpec, TaskState, TaskStatus, Timestamp};
use shoal_state::plan::Plan;
use shoal_state::store::{State, Write};

use super::cluster::{CPU, NOW, any_cluster, apply, node, placed, service, task};
use super::reference::{Reference, TaskRequirements};
use crate::scheduler::Scheduler;
use crate::scheduler::filter::Filter;

fn assignments(plan: &Plan) -> Vec<(TaskId, NodeId)> {
    let writes = plan.steps.iter().flat_map(|step| &step.writes);
    writes
        .filter_map(|write| match write {
            Write::TaskAssign { id, node, .. } => Some((*id, *node)),
            _ => None,
        })
        .collect()
}

fn after(state: &State, plan: &Plan) -> State {
    let mut state = state.clone();
    for step in &plan.steps {
        apply(&mut state, step.writes.clone());
    }
    state
}

fn assigned(state: &State, id: TaskId, node: NodeId) -> Task {
    let mut task = Task::clone(state.task(id).expect("the task should exist"));
    task.node_id = Some(node);
    task.ports =
        state.service(task.service_id).expect("the task's service should exist").spec.endpoint.ports.clone();
    task.status = TaskStatus { state: TaskState::Assigned, ..TaskStatus::default() };
    task
}

/// Returns the placements that an exhaustive search makes, one group and one task at a time.
fn exhaustive(state: &State) -> BTreeMap<TaskId, NodeId> {
    let mut reference = Reference::new(state.nodes(), state.tasks(), NOW);
    let mut waiting: Vec<&Arc<Task>> = state
        .tasks()
        .filter(|task| task.status.state <= TaskState::Pending && task.desired <= TaskState::Running)
        .collect();
    waiting.sort_by_key(|task| (Reverse((task.service_id, task.spec_version)), task.id));
    let mut choice = BTreeMap::new();
    for task in waiting {
        let service = state.service(task.service_id).expect("the task's service should exist");
        let wanted = TaskRequirements { service, version: task.spec_version, spec: &task.spec };
        if let Some(node) = reference.choose(&wanted) {
            reference.add(assigned(state, task.id, node));
            choice.insert(task.id, node);
        }
    }
    choice
}

proptest! {
    #[test]
    fn tasks_are_placed_only_on_nodes_that_meet_their_requirements(state in any_cluster()) {
        let plan = Scheduler::new(&state).decide(&state, NOW);
        let mut reference = Reference::new(state.nodes(), state.tasks(), NOW);
        for (id, node) in assignments(&plan) {
            let task = assigned(&state, id, node);
            let service = state.service(task.service_id).expect("the task's service should exist");
            let wanted = TaskRequirements { service, version: task.spec_version, spec: &task.spec };
            let found = reference.nodes.iter().find(|found| found.id == node).expect("the node should exist");
            prop_assert!(
                reference.fits(found, &wanted),
                "task {id} was assigned to node {}, where it does not fit",
                found.name()
            );
            reference.add(task);
        }
    }

    #[test]
    fn placement_matches_brute_force_reference_scheduler(state in any_cluster()) {
        let plan = Scheduler::new(&state).decide(&state, NOW);
        let ours: BTreeMap<TaskId, NodeId> = assignments(&plan).into_iter().collect();
        // Tasks in a group are interchangeable, but their order is deterministic, so compare
        // exactly.
        prop_assert_eq!(ours, exhaustive(&state));
    }

    #[test]
    fn applied_plan_leaves_nothing_to_schedule(state in any_cluster()) {
        let mut scheduler = Scheduler::new(&state);
        let plan = scheduler.decide(&state, NOW);
        let next = after(&state, &plan);
        for (id, node) in assignments(&plan) {
            let task = next.task(id).expect("the task should exist");
            prop_assert_eq!((task.node_id, task.status.state), (Some(node), TaskState::Assigned));
        }
        prop_assert!(plan.steps.iter().all(|step| step.writes.len() <= 256));
        // Later placements can change the counts in an earlier pending reason. It is rewritten once
        // after a delay, and then no writes remain.
        prop_assert!(scheduler.decide(&next, NOW).is_empty());
        prop_assert!(Scheduler::new(&next).decide(&next, NOW).is_empty());
        let later = NOW.plus(Duration::from_secs(5));
        let corrections = scheduler.decide(&next, later);
        prop_assert!(assignments(&corrections).is_empty());
        prop_assert!(scheduler.decide(&next, later.plus(Duration::from_secs(5))).is_empty());
    }

    #[test]
    fn scheduler_filters_reject_the_same_nodes_that_explain_reports(state in any_cluster()) {
        let mut scheduler = Scheduler::new(&state);
        for service in state.services() {
            let verdicts = scheduler.explain(&state, service, NOW);
            let demand = crate::scheduler::Demand::new(
                service.id, 1, &service.spec.task, &service.spec.endpoint.ports,
            );
            let kept = scheduler.kept_reservations(&state);
            let (fitting, rejections) =
                scheduler.respecting(&kept, (Some(service.id), 0), |it| it.table.pipeline(&demand));
            let firsts: Vec<Filter> =
                verdicts.iter().filter_map(|v| v.rejections.first().map(|r| r.filter)).collect();
            for filter in Filter::ALL {
                let count = firsts.iter().filter(|first| **first == filter).count();
                prop_assert_eq!(rejections.count(filter) as usize, count, "{:?}", filter);
            }
            for verdict in verdicts {
                let slot = scheduler.table.slot(verdict.node).expect("the node should exist");
                prop_assert_eq!(fitting.get(slot), verdict.fits());
            }
        }
    }
}

proptest! {
    #[test]
    fn task_is_placed_on_node_that_explain_ranks_first(state in any_cluster()) {
        for service in state.services() {
            let waiting = task(1_000, service);
            let mut next = state.clone();
            for task in state.tasks().filter(|task| task.status.state <= TaskState::Pending) {
                apply(&mut next, vec![Write::TaskRemove(task.id)]);
            }
            let waiting = Task { spec_version: service.meta.spec_version, ..waiting };
            apply(&mut next, vec![Write::TaskCreate(waiting.into())]);
            let explained = Scheduler::new(&next).explain_waiting(&next, service, NOW);
            let first = explained[0].nodes.iter().find(|node| node.score.as_ref().is_some_and(|score| score.rank == 1));
            let plan = Scheduler::new(&next).decide(&next, NOW);
            prop_assert_eq!(assignments(&plan).first().map(|(_, node)| *node), first.map(|node| node.node));
            prop_assert!(explained[0].nodes.iter().all(|node| node.fits() == node.score.is_some()));
        }
    }
}

fn spread_over(labels: &[&str]) -> TaskSpec {
    let mut spec = TaskSpec::default();
    spec.placement.preferences =
        labels.iter().map(|label| Preference { spread: format!("node.labels.{label}") }).collect();
    spec
}

fn state_of(nodes: Vec<shoal_model::Node>, services: &[shoal_model::Service], tasks: Vec<Task>) -> State {
    let mut state = State::default();
    let mut writes: Vec<Write> = nodes.into_iter().map(|node| Write::NodeCreate(Box::new(node))).collect();
    writes.extend(services.iter().map(|service| Write::ServiceCreate(Box::new(service.clone()))));
    writes.extend(tasks.into_iter().map(|task| Write::TaskCreate(task.into())));
    apply(&mut state, writes);
    state
}

fn per_node(plan: &Plan) -> BTreeMap<u128, usize> {
    let mut counts = BTreeMap::new();
    for (_, node) in assignments(plan) {
        *counts.entry(node.as_u128()).or_default() += 1;
    }
    counts
}

#[test]
fn spread_preference_gives_equal_task_counts_to_zones_of_unequal_size() {
    let zone = |number: u128, zone: &str| {
        let mut node = node(number);
        node.spec.labels.insert("zone".into(), zone.into());
        node
    };
    let nodes = vec![zone(1, "a"), zone(2, "a"), zone(3, "a"), zone(4, "b"), node(5)];
    let web = service(1, spread_over(&["zone"]), None);
    let tasks = (1..=9).map(|number| task(number, &web)).collect();
    let state = state_of(nodes, std::slice::from_ref(&web), tasks);
    let plan = Scheduler::new(&state).decide(&state, NOW);
    assert_eq!(per_node(&plan), BTreeMap::from([(1, 1), (2, 1), (3, 1), (4, 3), (5, 3)]));
}

#[test]
fn node_with_repeated_failures_is_chosen_last() {
    let web = service(1, TaskSpec::default(), None);
    let mut tasks: Vec<Task> =
        (1..=5).map(|number| placed(task(number, &web), &web, 1, TaskState::Failed)).collect();
    tasks.extend((6..=8).map(|number| placed(task(number, &web), &web, 2, TaskState::Running)));
    tasks.push(task(9, &web));
    let state = state_of(vec![node(1), node(2)], std::slice::from_ref(&web), tasks);
    let choice = |now| per_node(&Scheduler::new(&state).decide(&state, now));
    assert_eq!(choice(NOW), BTreeMap::from([(2, 1)]));
    assert_eq!(choice(Timestamp(NOW.0 + 300_000)), BTreeMap::from([(1, 1)]));
}

#[test]
fn nodes_are_ranked_by_spread_preference_failures_and_task_count() {
    let zoned = |number: u128, zone: &str| {
        let mut node = node(number);
        node.spec.labels.insert("zone".into(), zone.into());
        node
    };
    let nodes = vec![zoned(1, "a"), zoned(2, "a"), zoned(3, "b"), zoned(4, "b")];
    let (web, other) = (service(1, spread_over(&["zone"]), None), service(2, TaskSpec::default(), None));
    let mut tasks = vec![placed(task(1, &web), &web, 1, TaskState::Running)];
    tasks.push(placed(task(2, &other), &other, 3, TaskState::Running));
    tasks.extend((3..=7).map(|number| placed(task(number, &web), &web, 2, TaskState::Failed)));
    let state = state_of(nodes, &[web, other], tasks);
    let web = state.service_named("s1").expect("the service should exist");
    let verdicts = Scheduler::new(&state).explain(&state, web, NOW);
    let scores: Vec<_> = verdicts.into_iter().filter_map(|verdict| verdict.score).collect();
    // The emptier zone ranks first, and within it the node with fewer tasks. The failing node is
    // last.
    let numbers = |score: &crate::scheduler::Score| {
        (score.rank, score.branches[0].tasks, score.is_failing, score.service_tasks, score.tasks)
    };
    let expected = [(3, 1, false, 1, 1), (4, 1, true, 0, 0), (2, 0, false, 0, 1), (1, 0, false, 0, 0)];
    assert_eq!(scores.iter().map(numbers).collect::<Vec<_>>(), expected);
    assert_eq!(scores[0].branches[0].value.as_deref(), Some("a"));
}

#[test]
fn global_task_is_assigned_or_reports_why_it_is_pending() {
    let mut spec = TaskSpec::default();
    spec.resources.reservations.nano_cpus = 2 * CPU;
    let mut web = service(1, spec, None);
    web.spec.mode = shoal_model::ServiceMode::Global;
    let mut tasks = vec![placed(task(1, &web), &web, 1, TaskState::Running)];
    tasks.push(placed(task(2, &web), &web, 1, TaskState::Running));
    for (number, on) in [(3, 1), (4, 2)] {
        let mut task = task(number, &web);
        task.node_id = Some(NodeId::from_u128(on));
        task.slot = Slot::Node(NodeId::from_u128(on));
        tasks.push(task);
    }
    let state = state_of(vec![node(1), node(2)], std::slice::from_ref(&web), tasks);
    let plan = Scheduler::new(&state).decide(&state, NOW);
    assert_eq!(per_node(&plan), BTreeMap::from([(2, 1)]));
    let next = after(&state, &plan);
    let waiting = next.task(TaskId::from_u128(3)).expect("the task should exist");
    assert_eq!(waiting.status.state, TaskState::Pending);
    assert_eq!(
        waiting.status.message,
        "no suitable node (insufficient resources on 1 node): h1 needs 2 CPUs, 0 free"
    );
}

#[test]
fn task_of_removed_service_is_not_scheduled() {
    let web = service(1, TaskSpec::default(), None);
    let mut state = state_of(vec![node(1)], std::slice::from_ref(&web), vec![task(1, &web)]);
    apply(&mut state, vec![Write::ServiceRemove(web.id)]);
    assert!(Scheduler::new(&state).decide(&state, NOW).is_empty());
}

#[test]
fn host_port_stays_reserved_until_task_stops() {
    let web = service(1, TaskSpec::default(), Some(80));
    let mut old = placed(task(1, &web), &web, 1, TaskState::Running);
    old.desired = TaskState::Shutdown;
    let mut state = state_of(vec![node(1)], std::slice::from_ref(&web), vec![old, task(2, &web)]);
    let mut scheduler = Scheduler::new(&state);
    let plan = scheduler.decide(&state, NOW);
    assert!(assignments(&plan).is_empty());
    assert!(plan.explain().contains("host-mode port already in use on 1 node"), "{}", plan.explain());
    let gone = TaskStatus { state: TaskState::Shutdown, ..TaskStatus::default() };
    let applied = apply(&mut state, vec![Write::TaskStatus(TaskId::from_u128(1), gone)]);
    applied.events.iter().for_each(|event| scheduler.observe(&state, event));
    assert_eq!(per_node(&scheduler.decide(&state, NOW)), BTreeMap::from([(1, 1)]));
}

#[test]
fn uncommitted_placement_keeps_resources_reserved_when_task_status_changes() {
    let mut spec = TaskSpec::default();
    spec.resources.reservations.nano_cpus = 3 * CPU;
    let web = service(1, spec, None);
    let mut state = state_of(vec![node(1)], std::slice::from_ref(&web), vec![task(1, &web), task(2, &web)]);
    let mut scheduler = Scheduler::new(&state);
    let plan = scheduler.decide(&state, NOW);
    assert_eq!(assignments(&plan).len(), 1);
    // A status change to both tasks is committed and observed before the plan.
    let waits = TaskStatus { state: TaskState::Pending, ..TaskStatus::default() };
    let writes = [1, 2].map(|id| Write::TaskStatus(TaskId::from_u128(id), waits.clone()));
    let applied = apply(&mut state, writes.to_vec());
    applied.events.iter().for_each(|event| scheduler.observe(&state, event));
    // The plan is committed but not yet observed.
    let state = after(&state, &plan);
    assert_eq!(assignments(&scheduler.decide(&state, NOW)), []);
}
