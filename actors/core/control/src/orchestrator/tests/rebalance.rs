//! Tests of rebalancing after a node returns.

use shoal_model::UpdateOrder;

use super::*;
use crate::orchestrator::has_failed_move;

/// Returns the number of live tasks on each node.
fn spread(world: &World) -> Vec<usize> {
    let on = |node: &Arc<Node>| world.live().iter().filter(|task| task.node_id == Some(node.id)).count();
    world.state.nodes().map(on).collect()
}

/// Returns a cluster with six tasks on two nodes, right after the third node has returned.
fn after_node_loss(label: Option<&str>) -> World {
    let mut world = World::new(3);
    world.replicated(6, spec("a"));
    if let Some(value) = label {
        world.change(S, |spec| drop(spec.labels.insert("shoal.rebalance".into(), value.into())));
    }
    world.act();
    world.node_state(n(3), NodeState::Down);
    world.settle();
    assert_eq!(spread(&world), [3, 3, 0]);
    world.pass(Duration::from_secs(3600));
    world.node_state(n(3), NodeState::Ready);
    world
}

#[test]
fn rebalancing_moves_tasks_to_returned_node_one_at_a_time() {
    let mut world = after_node_loss(Some("on"));
    world.act();
    assert_eq!(spread(&world), [3, 3, 0], "expected no task to move during the cooldown");
    let mut seen = vec![spread(&world)];
    for _ in 0..200 {
        world.pass(Duration::from_secs(10));
        for _ in 0..20 {
            world.orchestrate();
            let running = world.live().iter().filter(|task| task.status.state == TaskState::Running).count();
            assert!(
                running >= 6 && world.live().len() <= 7,
                "expected at least 6 running tasks (got {running}) and at most 7 live tasks"
            );
            world.schedule();
            world.run_nodes();
        }
        if seen.last() != Some(&spread(&world)) {
            seen.push(spread(&world));
        }
    }
    assert_eq!(seen.last().unwrap(), &[2, 2, 2], "{seen:?}");
    assert_eq!(seen.len(), 3, "expected exactly two moves: {seen:?}");
}

#[test]
fn rebalancing_is_off_by_default() {
    let mut world = after_node_loss(None);
    world.settle();
    assert_eq!(spread(&world), [3, 3, 0]);
}

#[test]
fn rebalancing_does_not_move_tasks_to_paused_node() {
    let mut world = after_node_loss(Some("on"));
    world.availability(n(3), Availability::Pause);
    world.settle_within(Duration::from_secs(3600));
    assert_eq!(spread(&world), [3, 3, 0]);
}

#[test]
fn failed_rebalancing_move_is_not_retried_immediately() {
    let mut world = after_node_loss(Some("on"));
    world.broken.insert("a".into());
    world.pass(Duration::from_secs(3600));
    let before = world.tasks().len();
    for _ in 0..30 {
        world.act();
        world.pass(Duration::from_secs(5));
    }
    let moves = world.reasons.iter().filter(|reason| reason.contains("rebalancing: moving a task")).count();
    assert!(
        moves == 1 && world.live().len() == 6,
        "expected 1 move and 6 live tasks, got {moves} moves (tasks at the start: {before})"
    );
}

#[test]
fn service_created_while_node_is_down_is_rebalanced_when_it_returns() {
    let mut world = World::new(3);
    world.node_state(n(3), NodeState::Down);
    world.replicated(6, spec("a"));
    world.change(S, |spec| drop(spec.labels.insert("shoal.rebalance".into(), "on".into())));
    world.act();
    assert_eq!(spread(&world), [3, 3, 0]);
    world.node_state(n(3), NodeState::Ready);
    world.settle_within(Duration::from_secs(3600));
    assert_eq!(spread(&world), [2, 2, 2]);
}

#[test]
fn request_spreads_at_once_and_keeps_the_slots() {
    let mut world = after_node_loss(None);
    world.uses_scheduler = true;

    world.write(Write::ServiceSpreading(S, true));
    world.orchestrate();
    world.elect();
    world.act();

    assert_eq!(spread(&world), [2, 2, 2]);
    assert!((1..=6).all(|slot| world.live_in(slot).is_running_healthy()));
    assert!(!world.state.service(S).unwrap().is_spreading);
    assert!(!has_failed_move(&world.state, world.state.service(S).unwrap()));
}

#[test]
fn failed_move_ends_the_request_and_keeps_the_old_tasks() {
    let mut world = after_node_loss(None);
    let before = world.live();
    world.broken.insert("a".into());

    world.write(Write::ServiceSpreading(S, true));
    world.act();

    assert_eq!(world.live(), before);
    assert!(!world.state.service(S).unwrap().is_spreading);
    assert!(has_failed_move(&world.state, world.state.service(S).unwrap()));
}

#[test]
fn request_spreads_single_replicas_only_if_they_start_first() {
    for (order, expected) in [(UpdateOrder::StartFirst, [2, 2]), (UpdateOrder::StopFirst, [4, 0])] {
        let mut world = World::new(2);
        world.uses_scheduler = true;
        world.availability(n(2), Availability::Pause);
        let ids = [900, 901, 902, 903].map(ServiceId::from_u128);
        for id in ids {
            world.create(id, ServiceMode::Replicated { replicas: 1 }, spec("a"));
            world.change(id, |spec| spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() }));
        }
        world.settle();

        world.availability(n(2), Availability::Active);
        world.write_all(ids.map(|id| Write::ServiceSpreading(id, true)).into());
        world.settle();

        let live = |node| world.state.tasks_of_node(n(node)).filter(|task| task.is_live()).count();
        assert_eq!([1, 2].map(live), expected);
        assert!(world.state.services().all(|service| !service.is_spreading));
    }
}
