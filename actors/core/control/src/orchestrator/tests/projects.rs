//! Tests which services of a Compose project stay together, and which spread.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use shoal_model::labels::{MIN_VERSION, STACK_LABEL, VOLUME_SINGLE_HOST};
use shoal_model::{EngineNetwork, MountKind};
use shoal_state::storage::{PinRequest, pin};
use shoal_state::testkit::{cluster_record, service};

use super::with_scheduler::*;
use super::*;
use crate::volume_moves::{MoveRequest, plan_moves};

const SOCKET: &str = "/var/run/docker.sock";

fn on(node: u128, mut task: TaskSpec) -> TaskSpec {
    task.placement.constraints.push(format!("node.id=={}", n(node)).parse().unwrap());
    task
}

/// Runs a project whose services have these replicas and tasks. Their IDs count from 1.
fn run(services: Vec<(u64, TaskSpec)>) -> World {
    let mut world = World::scheduled(3);
    world.write(Write::Cluster(cluster_record(&[(MIN_VERSION.key, "0.4")])));

    for (id, (replicas, task)) in (1..).zip(services) {
        let mut service = service(id, &format!("shop_s{id}"));
        service.spec.mode = ServiceMode::Replicated { replicas };
        service.spec.task = Arc::new(task);
        service.spec.labels.insert(STACK_LABEL.into(), "shop".into());
        service.spec.labels.insert(VOLUME_SINGLE_HOST.key.into(), "true".into());
        world.write(Write::ServiceCreate(Box::new(service)));
    }
    world.wait(seconds(10));
    world
}

/// Returns the nodes of the services with these IDs, all of which must run.
#[track_caller]
fn nodes(world: &World, ids: impl IntoIterator<Item = u128>) -> Vec<u128> {
    let placements = Vec::from_iter(ids.into_iter().map(|id| world.placement(ServiceId::from_u128(id))));
    assert!(placements.iter().all(|it| !it.is_empty()), "{placements:?}");

    Vec::from_iter(BTreeSet::from_iter(placements.concat()))
}

#[test]
fn services_that_may_have_data_share_a_node_and_replicas_spread() {
    let directory = with_mount(MountKind::Bind, "/srv/media");
    let world = run(vec![(1, spec("redis")), (1, with_volume("db")), (1, directory), (3, spec("web"))]);

    assert_eq!(nodes(&world, 1..=3).len(), 1);
    assert_eq!(nodes(&world, [4]), [1, 2, 3]);
}

#[test]
fn project_without_data_and_volumes_of_single_slots_spread() {
    assert_eq!(nodes(&run(vec![(1, spec("a")), (1, spec("b")), (1, spec("c"))]), 1..=3), [1, 2, 3]);

    let world = run(vec![(1, with_volume("db")), (3, with_volume("etcd-{{.Task.Slot}}"))]);
    assert_eq!(nodes(&world, [2]), [1, 2, 3]);
}

#[test]
fn constraints_choose_the_node_and_win_over_it() {
    let world = run(vec![(1, with_volume("a")), (1, on(3, with_volume("b"))), (1, on(2, with_volume("c")))]);

    assert_eq!(nodes(&world, [1, 2]), [3]);
    assert_eq!(nodes(&world, [3]), [2]);
}

#[test]
fn data_goes_to_another_node_if_its_sharers_would_not_fit() {
    let capacity = shoal_state::testkit::node(1).description.unwrap().resources.memory_bytes;
    let reserving = |volume: &str| {
        let mut task = with_volume(volume);
        task.resources.reservations.memory_bytes = capacity / 5 * 2;
        (1, task)
    };
    let world = run(vec![reserving("db"), reserving("media"), reserving("media")]);

    assert_eq!(nodes(&world, [2, 3]).len(), 1);
    assert_eq!(nodes(&world, 1..=3).len(), 2);
}

#[test]
fn project_with_the_socket_stays_together_through_the_loss_of_its_node() {
    let mut world = run(vec![(3, spec("web")), (1, with_mount(MountKind::Bind, SOCKET)), (1, spec("api"))]);
    let [first] = nodes(&world, 1..=3)[..] else { panic!("the project is spread") };

    world.node_state(n(first), NodeState::Down);
    world.wait(seconds(60));

    assert!(matches!(nodes(&world, 1..=3)[..], [second] if second != first));
}

#[test]
fn placement_of_a_service_wins_over_the_socket() {
    let mut spread = spec("web");
    spread.placement.max_replicas = 1;
    let proxy = on(1, with_mount(MountKind::Bind, SOCKET));
    let world = run(vec![(1, on(3, with_volume("db"))), (3, spread), (1, proxy), (2, spec("api"))]);

    assert_eq!(nodes(&world, [1]), [3]);
    assert_eq!(nodes(&world, [2]), [1, 2, 3]);
    assert_eq!(nodes(&world, [3, 4]), [1]);
}

#[test]
fn bound_service_stays_with_the_data_during_a_drain_and_follows_it() {
    let joining = TaskSpec { network_owner: Some("shop_s1".into()), ..with_volume("data") };

    for (bound, keeper) in
        [(with_mount(MountKind::Bind, SOCKET), with_volume("data")), (spec("vpn"), joining)]
    {
        let mut world = run(vec![(1, bound), (1, keeper)]);
        let [first] = nodes(&world, [1, 2])[..] else { panic!("the project is spread") };

        world.availability(n(first), Availability::Drain);
        world.wait(seconds(60));
        assert_eq!(nodes(&world, [1, 2]), [first]);

        // The pin alone must move it.
        world.availability(n(first), Availability::Active);
        let second = first % 3 + 1;
        world.report_copy(n(second), "data", world.found(n(first), "data"));
        let node = Arc::clone(world.state.node(n(second)).unwrap());
        let request =
            PinRequest { volume: "data", node: &node, service: None, allow_empty: false, force: true };
        let step = pin(&world.state, request, world.now).unwrap();
        world.commit_steps([step]);
        world.wait(seconds(60));
        assert_eq!(nodes(&world, [1, 2]), [second]);
    }
}

#[test]
fn services_that_meet_on_their_host_share_a_node() {
    let in_host_network = TaskSpec { engine_network: Some(EngineNetwork::Host), ..spec("app") };

    for task in [in_host_network, with_mount(MountKind::Bind, "/var/run/postgresql")] {
        assert_eq!(nodes(&run(vec![(1, task); 3]), 1..=3).len(), 1);
    }
}

#[test]
fn volumes_of_one_network_namespace_move_together() {
    let joining = TaskSpec { network_owner: Some("shop_s1".into()), ..with_volume("data") };

    for (owner, expected) in [(spec("vpn"), &["data"][..]), (with_volume("keys"), &["data", "keys"])] {
        let mut world = run(vec![(1, owner), (1, joining.clone())]);
        let [first] = nodes(&world, [1, 2])[..] else { panic!("the project is spread") };
        for volume in expected {
            world.report_copy(n(first), volume, world.found(n(first), volume));
        }

        let request = MoveRequest { name: Some("data"), source: None, target: Some(n(first % 3 + 1)) };
        let moves = plan_moves(&world.state, request, world.now, &mut StdRng::seed_from_u64(1)).unwrap();

        assert_eq!(Vec::from_iter(&moves[0].volumes), expected);
    }
}
