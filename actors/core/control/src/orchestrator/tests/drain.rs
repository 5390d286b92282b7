//! Tests of gradual drains and of task spread after start-first updates.

use shoal_model::UpdateOrder;
use shoal_model::labels::DRAIN_DEADLINE;

use super::with_scheduler::*;
use super::*;

/// Runs all replicas on node 1, with node 2 free.
fn on_first_node(replicas: u64, order: UpdateOrder, parallelism: u64) -> World {
    let mut world = World::scheduled(2);
    world.availability(n(2), Availability::Pause);
    world.replicated(replicas, spec("a"));
    world.set_order(order, parallelism);
    world.settle();
    world.availability(n(2), Availability::Active);
    world
}

/// Drains node 1 and returns the lowest and highest number of running tasks during the drain.
fn drain(world: &mut World) -> (usize, usize) {
    world.availability(n(1), Availability::Drain);
    let (mut least, mut most) = (usize::MAX, 0);
    loop {
        let mut any = world.orchestrate();
        least = least.min(world.placement(S).len());
        any |= world.schedule() | world.run_nodes();
        most = most.max(world.containers.len());
        if !any {
            return (least, most);
        }
    }
}

#[test]
fn drain_follows_update_order_and_parallelism() {
    for (replicas, order, parallelism, expected) in [
        (1, UpdateOrder::StartFirst, 1, (1, 2)),
        (4, UpdateOrder::StartFirst, 2, (4, 6)),
        (4, UpdateOrder::StopFirst, 1, (3, 4)),
        (4, UpdateOrder::StopFirst, 2, (2, 4)),
        (4, UpdateOrder::StopFirst, 0, (0, 4)),
    ] {
        let mut world = on_first_node(replicas, order, parallelism);
        let first = world.live_in(1).id;
        assert_eq!(
            drain(&mut world),
            expected,
            "wrong task counts during drain with order {order:?}, parallelism {parallelism}"
        );
        assert_eq!(world.placement(S), vec![2; replicas as usize]);
        assert_eq!(world.stop_reason(first), "its node h1 is drained");
    }
}

#[test]
fn stop_first_drain_finishes_even_without_free_capacity() {
    let mut world = on_first_node(3, UpdateOrder::StopFirst, 1);
    world.availability(n(2), Availability::Pause);
    drain(&mut world);
    assert!(world.containers.is_empty());
}

#[test]
fn failing_replacement_blocks_drain_until_its_deadline() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut world = on_first_node(3, order, 1);
        world.broken.insert("a".into());
        world.label(n(1), DRAIN_DEADLINE.key, "2m");
        drain(&mut world);
        world.wait(seconds(119));
        assert_eq!(world.containers.len(), if order == UpdateOrder::StopFirst { 2 } else { 3 });
        world.elect();
        world.wait(seconds(1));
        assert!(world.containers.is_empty());
    }
}

#[test]
fn unrelated_task_failure_does_not_block_drain() {
    let mut world = World::scheduled(3);
    world.replicated(2, spec("a"));
    world.settle();
    let elsewhere = world.live().into_iter().find(|task| task.node_id != Some(n(1))).unwrap();
    world.report(elsewhere.id, TaskState::Failed);
    drain(&mut world);
    assert_eq!(world.placement(S).len(), 1);
    assert!(!world.placement(S).contains(&1));
}

#[test]
fn cancelled_start_first_drain_keeps_original_task() {
    let mut world = on_first_node(1, UpdateOrder::StartFirst, 1);
    let before = world.live_ids();
    world.availability(n(2), Availability::Pause);
    drain(&mut world);
    assert_eq!(world.live().len(), 2);
    world.availability(n(1), Availability::Active);
    world.settle();
    assert_eq!(world.live_ids(), before);
}

#[test]
fn start_first_update_keeps_tasks_evenly_spread_over_nodes() {
    for (replicas, parallelism) in [(3, 1), (3, 2), (6, 1), (6, 4), (6, 0)] {
        let mut world = World::scheduled(3);
        world.replicated(replicas, spec("a"));
        world.set_order(UpdateOrder::StartFirst, parallelism);
        world.settle();
        for _ in 0..3 {
            world.force_update();
            world.settle();
            for node in 1..=3 {
                let count = world.placement(S).iter().filter(|on| **on == node).count();
                assert_eq!(
                    count as u64,
                    replicas / 3,
                    "expected an even spread of {replicas} replicas with parallelism {parallelism}"
                );
            }
        }
    }
}

#[test]
fn start_first_update_respects_max_replicas_per_node() {
    let mut world = World::scheduled(3);
    let mut task = spec("a");
    task.placement.max_replicas = 1;
    world.replicated(2, task);
    world.set_order(UpdateOrder::StartFirst, 1);
    world.settle();
    world.force_update();
    world.settle();
    world.assert_converged();
}
