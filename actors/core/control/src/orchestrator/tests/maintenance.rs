//! Tests of maintenance windows.

use shoal_agent::task::HOST_STOPPING;
use shoal_model::{Maintenance, MountKind};

use super::*;
use crate::orchestrator::{Departure, Obstacle, evacuation};
use crate::readiness::unfinished_work;
use crate::scheduler::Scheduler;

const WINDOW: Duration = Duration::from_secs(900);

/// Returns a cluster of two nodes that runs the service, and the node of its first slot.
fn running(replicas: u64, task: TaskSpec) -> (World, NodeId) {
    let mut world = World::new(2);
    world.uses_scheduler = true;
    world.replicated(replicas, task);
    world.settle();
    world.pass(Duration::from_secs(1));

    let node = world.live_in(1).node_id.unwrap();
    (world, node)
}

fn begin(world: &mut World, node: NodeId) {
    let window = Maintenance { started_at: world.now, until: world.now.plus(WINDOW) };
    world.write(Write::NodeMaintenance(node, Some(window)));
}

fn departures(world: &World, node: NodeId) -> Vec<Result<Departure, Obstacle>> {
    let evacuees = evacuation(&world.state, &mut Scheduler::new(&world.state), node, world.now);
    evacuees.into_iter().map(|evacuee| evacuee.departure).collect()
}

fn exit(world: &mut World, state: TaskState) {
    let id = world.live_in(1).id;
    world.report(id, state);
}

fn writer() -> TaskSpec {
    let mut task = spec("a");
    task.container.mounts.push(data_mount(MountKind::Bind, "/srv/data"));
    task
}

#[test]
fn evacuation_keeps_all_replicas_running_across_elections() {
    let (mut world, node) = running(4, spec("a"));
    assert_eq!(departures(&world, node), [Ok(Departure::StartFirst), Ok(Departure::StartFirst)]);

    begin(&mut world, node);
    for _ in 0..30 {
        world.elect();
        world.orchestrate();
        world.schedule();
        world.run_nodes();
        assert!(world.containers.len() >= 4 && world.live().len() <= 5);
    }

    assert!(departures(&world, node).is_empty());
    world.assert_converged();
}

#[test]
fn single_worker_stops_before_it_moves() {
    let (mut world, node) = running(1, spec("a"));
    assert_eq!(departures(&world, node), [Ok(Departure::StopFirst)]);

    begin(&mut world, node);
    world.orchestrate();
    assert_eq!(world.live_in(1).desired, TaskState::Ready);

    world.act();
    assert!(world.live_in(1).is_running_healthy());
    assert!(departures(&world, node).is_empty());
}

#[test]
fn failed_evacuation_keeps_the_task_and_is_retried() {
    let (mut world, node) = running(2, spec("a"));
    let before = world.live();
    world.broken.insert("a".into());

    begin(&mut world, node);
    world.act();
    assert_eq!(world.live(), before);

    world.broken.clear();
    world.settle_within(WINDOW / 2);
    assert!(departures(&world, node).is_empty());
}

#[test]
fn task_without_another_node_restarts_without_using_an_attempt() {
    let mut task = spec("a");
    task.placement.max_replicas = 1;
    task.restart.condition = RestartCondition::OnFailure;
    task.restart.max_attempts = 1;
    let (mut world, node) = running(2, task);

    begin(&mut world, node);
    world.act();
    assert!(matches!(departures(&world, node)[..], [Err(Obstacle::NoNode(_))]));

    for (state, attempts) in [(TaskState::Complete, 0), (TaskState::Failed, 1)] {
        exit(&mut world, state);
        world.settle_within(WINDOW / 10);

        let task = world.live_in(1);
        assert!(task.is_running_healthy());
        assert_eq!((task.node_id, task.attempts), (Some(node), attempts));
    }
}

#[test]
fn abandoned_window_leaves_the_availability_that_the_operator_chose() {
    for availability in [Availability::Active, Availability::Pause, Availability::Drain] {
        let (mut world, node) = running(2, spec("a"));
        world.availability(node, availability);

        begin(&mut world, node);
        world.act();
        world.elect();
        world.settle();

        let node = world.state.node(node).unwrap();
        assert!(!node.in_maintenance());
        assert_eq!(node.spec.availability, availability);
        assert_eq!(node.is_schedulable(), availability == Availability::Active);
    }
}

#[test]
fn stopped_writer_waits_for_its_node() {
    let (mut world, node) = running(1, writer());
    begin(&mut world, node);

    exit(&mut world, TaskState::Failed);
    world.node_state(node, NodeState::Down);
    world.settle_within(WINDOW / 2);
    assert_eq!(world.live_in(1).node_id, None);

    world.node_state(node, NodeState::Ready);
    world.act();
    assert_eq!(world.live_in(1).node_id, Some(node));
}

#[test]
fn writer_is_replaced_only_after_the_window_expires() {
    let (mut world, node) = running(1, writer());
    begin(&mut world, node);

    world.node_state(node, NodeState::Down);
    world.settle_within(WINDOW / 2);
    assert_eq!(world.live_in(1).node_id, Some(node));

    world.settle();
    assert!(!world.state.node(node).unwrap().in_maintenance());
    assert_ne!(world.live_in(1).node_id, Some(node));
}

#[test]
fn task_without_restarts_survives_an_engine_restart_and_the_reboot() {
    let mut task = writer();
    task.restart.condition = RestartCondition::None;
    let (mut world, node) = running(1, task);
    begin(&mut world, node);

    for (error, live) in [("engine restart", 1), (HOST_STOPPING, 1), ("own failure", 0)] {
        world.pass(Duration::from_secs(5));
        let task = world.live_in(1);
        let status = TaskStatus { state: TaskState::Failed, error: error.into(), ..task.status.clone() };
        world.write(Write::TaskStatus(task.id, status));
        world.act();

        assert_eq!(world.live().len(), live, "{error}");
    }
}

#[test]
fn failure_during_another_stop_still_uses_an_attempt() {
    let mut task = spec("a");
    task.restart.max_attempts = 1;
    let (mut world, node) = running(1, task);
    let first = world.live_in(1).id;

    world.availability(node, Availability::Drain);
    world.orchestrate();
    world.report(first, TaskState::Failed);
    world.settle();
    exit(&mut world, TaskState::Failed);
    world.settle();

    assert!(world.live().is_empty());
}

#[test]
fn job_is_awaited_on_its_node_until_it_ends() {
    let mut world = World::new(1);
    world.create(S, ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 }, spec("a"));
    world.settle();

    let task = world.live()[0].id;
    let expected = format!("task {task} of job s900 (`shoal service rm s900` deletes the job)");
    assert_eq!(unfinished_work(&world.state, n(1), world.now), [expected]);
    assert!(unfinished_work(&world.state, n(2), world.now).is_empty());

    world.report(task, TaskState::Complete);
    assert!(unfinished_work(&world.state, n(1), world.now).is_empty());
}
