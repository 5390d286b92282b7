//! Tests tasks that join the network namespace of another, or have a static address.

use std::net::IpAddr;

use shoal_model::labels::STACK_LABEL;
use shoal_model::{Network, NetworkAttachment, NetworkId, NetworkSpec, Pool, UpdateOrder};

use super::with_scheduler::*;
use super::*;

const ONE: ServiceMode = ServiceMode::Replicated { replicas: 1 };

/// Runs [`OTHER`] in the network of [`S`].
fn joined() -> World {
    let mut world = World::scheduled(3);
    world.create(OTHER, ONE, TaskSpec { network_owner: Some("s900".into()), ..spec("app") });
    world.wait(seconds(10));
    assert!(world.placement(OTHER).is_empty());

    world.replicated(1, spec("vpn"));
    world.wait(seconds(10));
    world
}

#[track_caller]
fn assert_joined(world: &World) {
    let live: Vec<_> = world.state.tasks_of_service(OTHER).filter(|task| task.is_live()).collect();

    assert_eq!(Vec::from_iter(live.iter().map(|it| it.joined_task)), [Some(world.live_in(1).id)]);
    assert_eq!(world.placement(OTHER), world.placement(S));
}

#[test]
fn task_follows_every_replacement_of_its_network_owner() {
    let changes: [fn(&mut World); 5] = [
        World::force_update,
        |world| {
            world.set_order(UpdateOrder::StartFirst, 1);
            world.force_update();
        },
        |world| {
            let id = world.live_in(1).id;
            world.report(id, TaskState::Failed);
        },
        |world| {
            let node = n(world.placement(S)[0]);
            world.availability(node, Availability::Drain);
        },
        |world| {
            let node = n(world.placement(S)[0]);
            world.node_state(node, NodeState::Down);
        },
    ];

    for change in changes {
        let mut world = joined();
        assert_joined(&world);
        let before = world.live_in(1).id;

        change(&mut world);
        world.wait(seconds(60));

        assert_ne!(world.live_in(1).id, before);
        assert_joined(&world);
    }
}

#[test]
fn task_does_not_join_a_service_of_another_stack() {
    let mut world = joined();
    world.change(OTHER, |spec| drop(spec.labels.insert(STACK_LABEL.into(), "other".into())));
    world.wait(seconds(60));

    assert!(world.placement(OTHER).is_empty());
}

#[test]
fn static_address_is_reserved_and_follows_its_replica() {
    let mut world = World::scheduled(3);
    let pools = vec![Pool::new("172.20.0.0/24".parse().unwrap(), None).unwrap()];
    let spec = NetworkSpec { name: "lan".into(), pools, ..NetworkSpec::default() };
    let id = NetworkId::from_u128(1);
    world.write(Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() })));

    let attached = TaskSpec { networks: vec![NetworkAttachment::new(id, Vec::new())], ..super::spec("a") };
    let address = IpAddr::from([172, 20, 0, 4]);
    world.replicated(0, TaskSpec { static_addresses: vec![address], ..attached.clone() });
    world.create(OTHER, ServiceMode::Replicated { replicas: 3 }, attached);
    world.wait(seconds(10));

    let changes: [fn(&mut World); 3] = [
        |world| world.scale(S, 1),
        World::force_update,
        |world| {
            let node = n(world.placement(S)[0]);
            world.node_state(node, NodeState::Down);
        },
    ];
    for change in changes {
        let before = world.live_ids();
        change(&mut world);
        world.wait(seconds(60));

        let task = world.live_in(1);
        assert!(task.is_running_healthy() && !before.contains(&task.id), "{task:?}");
        assert_eq!(task.networks[0].addresses, [address]);
    }
}
