//! Start-first updates that have no room for both tasks of a slot.

use shoal_model::{PortConfig, PortMode, UpdateOrder};

use super::with_scheduler::seconds;
use super::*;

fn host_port(spec: &mut ServiceSpec) {
    let port =
        PortConfig { mode: PortMode::Host, published_port: 80, target_port: 80, ..PortConfig::default() };
    spec.endpoint.ports.push(port);
}

fn one_per_node(spec: &mut ServiceSpec) {
    Arc::make_mut(&mut spec.task).placement.max_replicas = 1;
}

/// Runs two replicas of a start-first service.
fn running(nodes: u128, limit: fn(&mut ServiceSpec)) -> World {
    let mut world = World::scheduled(nodes);
    world.replicated(2, spec("a"));
    world.change(S, limit);
    world.set_order(UpdateOrder::StartFirst, 1);
    world.wait(seconds(60));
    world
}

#[test]
fn predecessor_stops_first_only_if_no_node_has_room() {
    for limit in [host_port, one_per_node] {
        for (nodes, stops_first) in [(2, true), (3, false)] {
            let mut world = running(nodes, limit);
            let old = world.live_ids();

            world.force_update();
            world.wait(seconds(60));

            assert_eq!(world.update_state(), Some(UpdateState::Completed));
            assert_eq!(world.placement(S).len(), 2);
            for task in old {
                assert_eq!(world.stop_reason(task).contains("stopped first"), stops_first, "{nodes} nodes");
            }
        }
    }
}

#[test]
fn predecessor_keeps_running_if_its_replacement_is_also_blocked_otherwise() {
    let blocks: [fn(&mut TaskSpec); 2] = [
        |task| task.placement.constraints.push("node.labels.zone==none".parse().unwrap()),
        |task| task.resources.reservations.memory_bytes = 1 << 50,
    ];

    for block in blocks {
        let mut world = running(2, host_port);
        let old = world.live_ids();

        world.change_task(S, block);
        world.wait(seconds(60));

        assert!(world.live_ids().is_superset(&old));
    }
}
