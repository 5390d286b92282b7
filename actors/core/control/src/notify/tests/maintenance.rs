use shoal_model::{Maintenance, NodeState, NodeStatus};

use super::*;

fn world_with_down_node() -> World {
    let mut world = World::new();
    world.add("ops", true);
    world.write(create_node(node(1)));
    world.write(Write::NodeStatus(NODE, NodeStatus::new(NodeState::Down, "", world.now)));
    world
}

fn open_window(world: &mut World, seconds: u64) {
    let window = Maintenance { started_at: world.now, until: world.now.plus(Duration::from_secs(seconds)) };
    world.write(Write::NodeMaintenance(NODE, Some(window)));
}

/// Omits the node's history, which a target for all events also gets.
fn alerts(world: &mut World) -> Vec<Level> {
    world.deliver("ops").into_iter().filter(|level| *level != Level::Info).collect()
}

#[test]
fn maintenance_is_silent_until_it_overruns() {
    let mut world = world_with_down_node();
    open_window(&mut world, 100);

    world.pass(99);
    assert_eq!(alerts(&mut world), []);

    world.pass(10);
    assert_eq!(alerts(&mut world), [Level::Critical]);
}

#[test]
fn maintenance_does_not_resolve_an_earlier_outage() {
    let mut world = world_with_down_node();
    world.pass(10);
    assert_eq!(alerts(&mut world), [Level::Critical]);

    open_window(&mut world, 100);
    world.pass(200);
    assert_eq!(alerts(&mut world), []);
}

#[test]
fn replica_has_a_limited_time_to_catch_up_after_maintenance() {
    let mut world = World::new();
    world.add("ops", false);
    let subject = model::Subject::Volumes { names: ["data".to_owned()].into(), service: None };
    let late = Problem::new(ProblemKind::ReplicaFailing, subject, "is old").critical_if(true);

    world.others = vec![late.clone().planned()];
    world.pass(10);
    world.others = vec![late];
    world.pass(110);
    assert_eq!(alerts(&mut world), []);

    world.pass(20);
    assert_eq!(alerts(&mut world), [Level::Critical]);
}
