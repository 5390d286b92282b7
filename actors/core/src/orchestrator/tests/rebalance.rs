//! Tasks move to nodes that came back, if that is wanted.

use super::*;

/// How many tasks run on each node.
fn spread(world: &World) -> Vec<usize> {
    let on = |node: &Arc<Node>| world.live().iter().filter(|task| task.node_id == Some(node.id)).count();
    world.state.nodes().map(on).collect()
}

/// Six tasks on three nodes, of which one is away until everything runs on the others.
fn after_a_loss(label: Option<&str>) -> World {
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
fn a_node_that_came_back_gets_its_part_one_task_at_a_time() {
    let mut world = after_a_loss(Some("on"));
    world.act();
    assert_eq!(spread(&world), [3, 3, 0], "it may go again");
    let mut seen = vec![spread(&world)];
    for _ in 0..200 {
        world.pass(Duration::from_secs(10));
        for _ in 0..20 {
            world.orchestrate();
            let running = world.live().iter().filter(|task| task.status.state == TaskState::Running).count();
            assert!(running >= 6 && world.live().len() <= 7, "{running} run");
            world.schedule();
            world.run_nodes();
        }
        if seen.last() != Some(&spread(&world)) {
            seen.push(spread(&world));
        }
    }
    assert_eq!(seen.last().unwrap(), &[2, 2, 2], "{seen:?}");
    assert_eq!(seen.len(), 3, "no step back: {seen:?}");
}

#[test]
fn without_the_label_nothing_that_runs_is_touched() {
    let mut world = after_a_loss(None);
    world.settle();
    assert_eq!(spread(&world), [3, 3, 0]);
}

#[test]
fn nothing_moves_where_no_node_would_take_it() {
    let mut world = after_a_loss(Some("on"));
    world.availability(n(3), Availability::Pause);
    world.settle_within(Duration::from_secs(3600));
    assert_eq!(spread(&world), [3, 3, 0]);
}

#[test]
fn a_move_that_fails_is_not_tried_again_at_once() {
    let mut world = after_a_loss(Some("on"));
    world.broken.insert("a".into());
    world.pass(Duration::from_secs(3600));
    let before = world.tasks().len();
    for _ in 0..30 {
        world.act();
        world.pass(Duration::from_secs(5));
    }
    let moves = world.reasons.iter().filter(|reason| reason.contains("moves to where")).count();
    assert!(moves == 1 && world.live().len() == 6, "{moves} moves, {before} tasks before");
}

#[test]
fn a_service_that_was_made_while_a_node_was_away_spreads_too() {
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
