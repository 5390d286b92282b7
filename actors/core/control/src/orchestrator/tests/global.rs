//! Tests of global services.

use super::*;

fn global(world: &mut World) {
    world.create(S, ServiceMode::Global, spec("a"));
    world.settle();
}

fn nodes(world: &World) -> Vec<u128> {
    let mut nodes: Vec<u128> = world.live().iter().map(|task| task.node_id.unwrap().as_u128()).collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn global_service_runs_on_every_node_including_new_ones() {
    let mut world = World::new(2);
    global(&mut world);
    assert_eq!(nodes(&world), [1, 2]);
    world.add_node(3);
    world.settle();
    assert_eq!(nodes(&world), [1, 2, 3]);
    world.assert_converged();
}

#[test]
fn global_task_is_stopped_on_drained_node_and_recreated_on_reactivation() {
    let mut world = World::new(2);
    global(&mut world);
    world.availability(n(1), Availability::Drain);
    world.settle();
    assert_eq!(nodes(&world), [2]);
    world.availability(n(1), Availability::Active);
    world.settle();
    assert_eq!(nodes(&world), [1, 2]);
    world.assert_converged();
}

#[test]
fn paused_node_keeps_its_global_task_but_gets_no_new_one() {
    let mut world = World::new(2);
    world.availability(n(2), Availability::Pause);
    global(&mut world);
    assert_eq!(nodes(&world), [1]);
    world.availability(n(2), Availability::Active);
    world.settle();
    world.availability(n(2), Availability::Pause);
    world.settle();
    assert_eq!(nodes(&world), [1, 2]);
}

#[test]
fn global_service_follows_node_constraints() {
    let mut world = World::new(3);
    world.label(n(2), "zone", "b");
    let mut task = spec("a");
    task.placement.constraints.push("node.labels.zone==b".parse().unwrap());
    world.create(S, ServiceMode::Global, task);
    world.settle();
    assert_eq!(nodes(&world), [2]);
    world.label(n(3), "zone", "b");
    world.label(n(2), "zone", "c");
    world.settle();
    assert_eq!(nodes(&world), [3]);
    world.assert_converged();
}

#[test]
fn global_task_on_down_node_is_kept_until_node_returns() {
    let mut world = World::new(2);
    global(&mut world);
    let before = world.live_ids();
    world.node_state(n(1), NodeState::Down);
    world.settle();
    world.assert_converged();
    world.node_state(n(1), NodeState::Ready);
    world.settle();
    assert_eq!(world.live_ids(), before);
}

#[test]
fn global_task_of_removed_node_is_deleted() {
    let mut world = World::new(2);
    global(&mut world);
    world.write(Write::NodeRemove(n(1)));
    world.settle();
    assert_eq!(world.tasks().len(), 1);
    world.assert_converged();
}
