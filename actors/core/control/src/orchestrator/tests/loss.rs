//! Tests of nodes that fail, return, are drained or change their labels or resources.

use super::*;

fn four_on_two() -> World {
    let mut world = World::new(2);
    world.replicated(4, spec("a"));
    world.settle();
    world
}

fn count_on(world: &World, node: NodeId) -> usize {
    world.live().iter().filter(|task| task.node_id == Some(node)).count()
}

#[test]
fn replaced_tasks_are_stopped_when_their_node_returns() {
    let mut world = four_on_two();
    world.cut_off.insert(n(1));
    world.node_state(n(1), NodeState::Down);
    world.settle();
    assert_eq!(world.containers.len(), 6, "expected the partitioned node's containers to keep running");
    world.cut_off.clear();
    world.node_state(n(1), NodeState::Ready);
    world.settle();
    assert_eq!(world.containers.len(), 4);
    world.assert_converged();
}

#[test]
fn disconnected_node_keeps_its_tasks() {
    for state in [NodeState::Disconnected, NodeState::Unknown] {
        let mut world = four_on_two();
        world.node_state(n(1), state);
        world.settle();
        assert_eq!(count_on(&world, n(1)), 2);
        world.elect();
        world.settle();
        assert_eq!(count_on(&world, n(1)), 2);
    }
}

#[test]
fn tasks_of_removed_node_are_orphaned_and_replaced() {
    let mut world = four_on_two();
    let old: Vec<TaskId> =
        world.live().iter().filter(|task| task.node_id == Some(n(1))).map(|task| task.id).collect();
    world.write(Write::NodeRemove(n(1)));
    world.settle();
    for id in old {
        assert_eq!(world.state.task(id).unwrap().status.state, TaskState::Orphaned);
    }
    assert_eq!(count_on(&world, n(2)), 4);
    world.assert_converged();
}

#[test]
fn tasks_are_orphaned_after_node_is_down_for_a_day() {
    let mut world = four_on_two();
    world.node_state(n(1), NodeState::Down);
    world.settle();
    let lost =
        |world: &World| world.tasks().iter().filter(|task| task.status.state == TaskState::Orphaned).count();
    assert_eq!(lost(&world), 0);
    world.settle_within(Duration::from_secs(25 * 3600));
    assert_eq!(lost(&world), 2);
}

#[test]
fn drain_stops_each_task_before_starting_its_replacement() {
    let mut world = four_on_two();
    world.availability(n(1), Availability::Drain);
    world.orchestrate();
    let held = world.live().iter().filter(|task| task.desired == TaskState::Ready).count();
    assert_eq!(held, 1);
    let at = world.now;
    world.act();
    assert_eq!(
        (world.now, count_on(&world, n(2))),
        (at, 4),
        "expected the drained tasks to move without a restart delay"
    );
    world.assert_converged();
}

#[test]
fn replacement_starts_after_timeout_if_old_task_does_not_stop() {
    let mut world = four_on_two();
    world.cut_off.insert(n(1));
    world.availability(n(1), Availability::Drain);
    world.act();
    assert_eq!(world.live().iter().filter(|task| task.desired == TaskState::Ready).count(), 1);
    assert_eq!(world.wake_at, Some(world.now.plus(Duration::from_secs(70))));
    world.settle();
    assert!(world.live().iter().all(|task| task.status.state == TaskState::Running));
}

#[test]
fn new_leader_waits_full_task_stop_timeout_despite_clock_skew() {
    let limit = Duration::from_secs(70);
    for clock in [Duration::ZERO, Duration::from_secs(300)] {
        for ahead in [true, false] {
            let mut world = four_on_two();
            world.pass(Duration::from_secs(1_000));
            world.cut_off.insert(n(1));
            world.availability(n(1), Availability::Drain);
            world.act();
            world.now = match ahead {
                true => world.now.plus(clock),
                false => Timestamp(world.now.0 - clock.as_secs() * 1_000),
            };
            world.elect();
            world.act();
            let held = world.live().iter().filter(|task| task.desired == TaskState::Ready).count();
            assert_eq!(
                (held, world.wake_at),
                (1, Some(world.now.plus(limit))),
                "expected one task to wait for the full stop timeout (clock skew: {clock:?}, ahead: {ahead})"
            );
            world.settle_within(limit * 8);
            assert!(world.live().iter().all(|task| task.status.state == TaskState::Running));
        }
    }
}

#[test]
fn paused_node_keeps_its_replicas_but_gets_no_new_ones() {
    let mut world = four_on_two();
    world.availability(n(1), Availability::Pause);
    world.scale(S, 8);
    world.settle();
    assert_eq!((count_on(&world, n(1)), count_on(&world, n(2))), (2, 6));
}

#[test]
fn node_label_change_evicts_tasks_whose_constraint_no_longer_matches() {
    let mut world = World::new(2);
    world.label(n(1), "disk", "ssd");
    let mut task = spec("a");
    task.placement.constraints.push("node.labels.disk==ssd".parse().unwrap());
    world.replicated(2, task);
    world.settle();
    assert_eq!(count_on(&world, n(1)), 2);
    world.label(n(2), "disk", "ssd");
    world.label(n(1), "disk", "hdd");
    world.settle();
    assert_eq!(count_on(&world, n(2)), 2);
    let old = world.tasks().into_iter().find(|task| task.node_id == Some(n(1))).unwrap();
    assert_eq!(old.desired, TaskState::Shutdown);
    assert!(
        world.reasons.iter().any(|reason| reason.contains("node.labels.disk==ssd")),
        "{:?}",
        world.reasons
    );
    world.assert_converged();
}

#[test]
fn reduced_node_resources_evict_excess_tasks() {
    let mut world = World::new(2);
    let mut task = spec("a");
    task.resources.reservations.memory_bytes = 3 << 30;
    world.replicated(3, task);
    world.settle();
    let mut description = world.state.node(n(1)).unwrap().description.clone().unwrap();
    assert_eq!(count_on(&world, n(1)), 2);
    description.resources.memory_bytes = 4 << 30;
    world.write(Write::NodeDescription(n(1), description));
    world.settle();
    assert_eq!((count_on(&world, n(1)), count_on(&world, n(2))), (1, 2));
    world.assert_converged();
}

#[test]
fn replacements_after_node_loss_do_not_count_as_restart_attempts() {
    let mut world = World::new(2);
    let mut task = spec("a");
    task.restart.max_attempts = 1;
    world.replicated(1, task);
    world.settle();
    for _ in 0..6 {
        let node = world.live_in(1).node_id.unwrap();
        world.node_state(node, NodeState::Down);
        world.settle();
        world.node_state(node, NodeState::Ready);
        world.settle();
        world.assert_converged();
    }
    let task = world.live_in(1);
    world.report(task.id, TaskState::Failed);
    world.settle();
    assert_eq!(world.live().len(), 1);
}
