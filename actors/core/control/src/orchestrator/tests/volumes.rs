//! Tests that every placement path keeps a task on the node that has its volume.

use proptest::prelude::*;
use shoal_model::labels::DRAIN_DEADLINE;
use shoal_model::{FoundCopy, MountKind, PortConfig, PortMode, StampChange, UpdateOrder, VolumeScope};
use shoal_state::storage::{PinError, PinRequest, export_source, forget, pin, unpin, waits_for_volume};

use super::with_scheduler::*;
use super::*;
use crate::orchestrator::hold_reason;

const ONE: ServiceMode = ServiceMode::Replicated { replicas: 1 };

/// Runs a database on node 3, which the scheduler would choose last.
fn database() -> World {
    let mut world = World::scheduled(3);
    (1..=2).for_each(|node| world.availability(n(node), Availability::Pause));
    world.replicated(1, with_volume("data"));
    world.settle();
    (1..=2).for_each(|node| world.availability(n(node), Availability::Active));
    world
}

#[test]
fn full_disk_keeps_away_new_tasks_but_not_those_of_its_volume() {
    let mut world = database();
    let conditions = [shoal_model::NodeCondition::DiskFull].into();
    let status = NodeStatus { conditions, ..world.state.node(n(3)).unwrap().status.clone() };
    world.write(Write::NodeStatus(n(3), status));
    let crashed = world.live()[0].id;
    world.report(crashed, TaskState::Failed);
    world.create(OTHER, ServiceMode::Replicated { replicas: 4 }, spec("a"));
    world.settle();
    assert_eq!((world.placement(S), world.placement(OTHER).contains(&3)), (vec![3], false));
}

#[test]
fn task_that_needs_the_host_port_of_its_predecessor_says_so() {
    let mut world = database();
    let port =
        PortConfig { target_port: 80, published_port: 80, mode: PortMode::Host, ..PortConfig::default() };
    world.change(S, |spec| spec.endpoint.ports.push(port));
    world.settle();
    // The old task does not stop.
    world.cut_off.insert(n(3));
    world.change_task(S, |task| task.container.image = "b".into());
    world.act();
    assert_eq!(world.live_in(1).status.error, "waiting for the old task on h3 to stop");
}

fn on_host(host: &str) -> TaskSpec {
    let mut task = with_volume("data");
    task.placement.constraints.push(format!("node.hostname=={host}").parse().unwrap());
    task
}

fn pin_to(world: &mut World, node: u128, allow_empty: bool) -> Result<(), PinError> {
    try_pin(world, node, allow_empty, true)
}

fn try_pin(world: &mut World, node: u128, allow_empty: bool, force: bool) -> Result<(), PinError> {
    let node = Arc::clone(world.state.node(n(node)).unwrap());
    let request = PinRequest { volume: "data", node: &node, service: None, allow_empty, force };
    let step = pin(&world.state, request, world.now)?;
    world.try_commit(step.expects, step.writes).unwrap();
    world.settle();
    Ok(())
}

fn remove(world: &mut World) {
    world.write(Write::ServiceRemove(S));
    world.settle();
}

#[test]
fn task_is_placed_on_node_with_existing_volume() {
    let mut world = World::scheduled(3);
    world.report_volume(n(2), "data", VolumeScope::Local);
    world.replicated(1, with_volume("data"));
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn export_prefers_pinned_copy_and_rejects_ambiguous_ones() {
    let mut world = World::scheduled(3);
    let source = |world: &World, own| export_source(&world.state, "data", Some(n(own)));
    assert_eq!(source(&world, 1), Ok(None));
    (2..=3).for_each(|node| world.report_volume(n(node), "data", VolumeScope::Local));
    assert_eq!((source(&world, 1), source(&world, 2)), (Err([n(2), n(3)].into()), Ok(None)));
    world.replicated(1, on_host("h3"));
    world.settle();
    assert_eq!((source(&world, 2), source(&world, 3)), (Ok(Some(n(3))), Ok(None)));
}

#[test]
fn first_placement_waits_for_volume_report_of_new_node() {
    let mut world = World::scheduled(2);
    world.add_node(3);
    world.replicated(1, with_volume("data"));
    world.wait(seconds(3));
    world.report_volume(n(3), "data", VolumeScope::Local);
    world.settle();
    assert_eq!(world.placement(S), [3]);
}

#[test]
fn task_with_volume_on_several_nodes_waits_for_pin_or_constraint() {
    for uses_pin in [true, false] {
        let mut world = World::scheduled(3);
        (2..=3).for_each(|node| world.report_volume(n(node), "data", VolumeScope::Local));
        world.replicated(1, with_volume("data"));
        world.settle();
        let error = world.live_in(1).status.error.clone();
        assert!(error.contains("(h2, h3)") && error.contains("shoal volume pin data"), "{error}");
        if uses_pin {
            assert!(matches!(pin_to(&mut world, 1, false), Err(PinError::NoCopy { .. })));
            pin_to(&mut world, 3, false).unwrap();
        } else {
            world.change_task(S, |task| *task = on_host("h3"));
            world.settle();
        }
        assert_eq!(world.placement(S), [3]);
    }
}

#[test]
fn volume_is_one_copy_only_if_all_of_its_nodes_share_an_engine() {
    for sharing in [1..=2, 2..=3] {
        let mut world = World::scheduled(3);
        (2..=3).for_each(|node| world.report_volume(n(node), "data", VolumeScope::Local));
        sharing.clone().for_each(|node| world.label(n(node), "shoal.shared-engine", "true"));
        world.replicated(1, with_volume("data"));
        world.settle();

        let has_data = world.live_in(1).node_id.map(|node| node != n(1));
        assert_eq!(has_data, sharing.contains(&3).then_some(true));
    }
}

#[test]
fn volume_pin_of_removed_service_still_places_new_service() {
    let mut world = database();
    world.report_volume(n(1), "data", VolumeScope::Local);
    remove(&mut world);
    world.create(OTHER, ONE, with_volume("data"));
    world.settle();
    assert_eq!(world.placement(OTHER), [3]);
}

/// Returns a removed database whose volume has been used twice, and the copy after its first use.
fn used_twice() -> (World, FoundCopy) {
    let mut world = database();
    let first = world.found(n(3), "data");
    world.force_update();
    world.settle();
    remove(&mut world);
    (world, first)
}

fn redeploy(world: &mut World) -> String {
    world.create(OTHER, ONE, with_volume("data"));
    world.settle();
    let task = world.state.tasks_of_service(OTHER).next().unwrap();
    assert_eq!(waits_for_volume(&world.state, task), task.node_id.is_none());
    task.status.error.clone()
}

#[test]
fn redeployed_service_waits_until_its_data_is_back() {
    for problem in ["is missing", "has been replaced", "is older"] {
        let (mut world, older) = used_twice();
        let current = world.found(n(3), "data");
        let wrong = match problem {
            "is missing" => FoundCopy::Missing,
            "has been replaced" => FoundCopy::Unstamped,
            _ => older,
        };
        world.report_copy(n(3), "data", wrong);
        let error = redeploy(&mut world);
        assert!(error.contains(problem) && error.contains("shoal volume pin data"), "{error}");
        world.report_copy(n(3), "data", current);
        world.settle();
        assert_eq!(world.placement(OTHER), [3]);
    }
}

#[test]
fn older_copy_is_pinned_only_with_force_and_then_outranks_the_newer_one() {
    let (mut world, older) = used_twice();
    world.report_copy(n(1), "data", older);
    redeploy(&mut world);
    assert!(matches!(try_pin(&mut world, 1, false, false), Err(PinError::LosesWrites(_))));
    assert!(matches!(try_pin(&mut world, 2, true, false), Err(PinError::LosesWrites(_))));
    try_pin(&mut world, 1, false, true).unwrap();
    assert_eq!(world.placement(OTHER), [1]);
    assert!(matches!(try_pin(&mut world, 3, false, false), Err(PinError::LosesWrites(_))));
}

#[test]
fn empty_volume_needs_no_force_if_the_data_is_gone() {
    let (mut world, _) = used_twice();
    world.report_copy(n(3), "data", FoundCopy::Missing);
    redeploy(&mut world);
    try_pin(&mut world, 3, true, false).unwrap();
    assert_eq!(world.placement(OTHER), [3]);
}

#[test]
fn unforced_pin_is_rejected_if_a_task_has_started_since_it_was_checked() {
    let (mut world, _) = used_twice();
    world.report_copy(n(1), "data", world.found(n(3), "data"));
    let node = Arc::clone(world.state.node(n(1)).unwrap());
    let request = PinRequest { volume: "data", node: &node, service: None, allow_empty: false, force: false };
    let step = pin(&world.state, request, world.now).unwrap();
    redeploy(&mut world);
    assert!(world.try_commit(step.expects, step.writes).is_err());
}

#[test]
fn forgotten_move_is_followed_only_by_a_users_pin() {
    let (mut world, _) = used_twice();
    let (claim, copy) = (world.state.volume("data").unwrap().claim_on(n(3)), world.found(n(3), "data"));
    world.restamp(n(3), "data", StampChange::Seal);
    assert!(redeploy(&mut world).contains("has been moved to another node"));
    assert!(matches!(try_pin(&mut world, 3, false, false), Err(PinError::LosesWrites(_))));
    world.report_copy(n(1), "data", copy);
    world.restamp(n(1), "data", StampChange::Use(claim.after_move(), world.now));
    world.wait(seconds(10));
    let task = world.state.tasks_of_service(OTHER).next().unwrap();
    assert!(task.status.error.ends_with("run `shoal volume pin data h1`"), "{task:?}");
    try_pin(&mut world, 1, false, false).unwrap();
    assert_eq!(world.placement(OTHER), [1]);
}

#[test]
fn only_removal_of_the_claimed_copy_allows_a_new_volume() {
    let (mut world, older) = used_twice();
    let current = world.found(n(3), "data");
    world.report_copy(n(3), "data", FoundCopy::Missing);
    for (node, copy) in [(3, older), (3, FoundCopy::Unstamped), (1, current)] {
        assert_eq!(forget(&world.state, "data", n(node), copy), []);
    }
    world.cluster.try_commit(Vec::new(), forget(&world.state, "data", n(3), current)).unwrap();
    assert_eq!(redeploy(&mut world), "");
}

#[test]
fn removed_volume_is_not_replaced_by_an_outdated_copy() {
    let (mut world, older) = used_twice();
    world.report_copy(n(1), "data", older);
    world
        .cluster
        .try_commit(Vec::new(), forget(&world.state, "data", n(3), world.found(n(3), "data")))
        .unwrap();
    world.report_copy(n(3), "data", FoundCopy::Missing);
    redeploy(&mut world);
    assert_eq!(world.placement(OTHER), [3]);
}

#[test]
fn last_replica_gets_a_claim_and_is_not_pinned_away_without_force() {
    let mut world = World::scheduled(2);
    world.replicated(2, with_volume("data"));
    world.settle();
    world.scale(S, 1);
    world.settle();
    assert!(world.live()[0].volumes.contains_key("data"));
    let other = 3 - world.placement(S)[0];
    assert!(matches!(try_pin(&mut world, other, false, false), Err(PinError::LosesWrites(_))));
}

#[test]
fn crashed_task_keeps_its_reservation_from_a_pending_service() {
    let reserving = |mut task: TaskSpec, bytes| {
        task.resources.reservations.memory_bytes = bytes;
        task.restart.delay = seconds(5);
        task
    };
    let mut world = World::scheduled(1);
    let mut description = world.state.node(n(1)).unwrap().description.clone().unwrap();
    description.resources.memory_bytes = 1 << 30;
    world.write(Write::NodeDescription(n(1), description));
    world.replicated(1, reserving(with_volume("data"), 1 << 20));
    world.settle();
    world.create(OTHER, ONE, reserving(spec("a"), 1 << 30));
    world.settle();
    world.cluster.report(world.live_in(1).id, TaskState::Failed);
    world.run_scheduler();
    world.settle();
    assert_eq!((world.placement(S), world.placement(OTHER)), (vec![1], Vec::new()));
    remove(&mut world);
    assert_eq!(world.placement(OTHER), [1]);
}

#[test]
fn task_waits_if_its_volume_was_moved_without_a_pin() {
    for (node, allow_empty) in [(1, false), (3, true)] {
        let mut world = database();
        world.scale(S, 0);
        world.settle();
        world.report_volume(n(1), "data", VolumeScope::Local);
        world.write(Write::NodeVolumes { node: n(3), added: Vec::new(), removed: vec!["data".into()] });
        world.scale(S, 1);
        world.settle();
        assert!(world.live_in(1).status.error.contains("volume data on node h3 is missing"));
        pin_to(&mut world, node, allow_empty).unwrap();
        assert_eq!(world.placement(S), [node]);
    }
}

#[test]
fn new_service_waits_if_the_volume_it_shares_was_moved_without_a_pin() {
    let mut world = database();
    world.scale(S, 0);
    world.settle();
    world.report_volume(n(1), "data", VolumeScope::Local);
    world.write(Write::NodeVolumes { node: n(3), added: Vec::new(), removed: vec!["data".into()] });
    world.create(OTHER, ONE, with_volume("data"));
    world.settle();
    let task = world.state.tasks_of_service(OTHER).next().unwrap();
    assert!(task.node_id.is_none() && task.status.error.contains("on node h3 is missing"), "{task:?}");
}

#[test]
fn repinning_volume_moves_task_off_down_node() {
    let mut world = database();
    let task = world.live_in(1);
    world.node_state(n(3), NodeState::Down);
    world.settle();
    let reason = hold_reason(&world.state, &task).unwrap();
    assert!(reason.starts_with("volume data is on node h3, which is down"), "{reason}");
    pin_to(&mut world, 1, true).unwrap();
    world.node_state(n(3), NodeState::Ready);
    world.settle();
    assert_eq!(world.placement(S), [1]);
    assert_eq!(world.stop_reason(task.id), "volume data was pinned to node h1");
}

#[test]
fn task_of_a_removed_node_is_not_advised_to_bring_it_back() {
    let mut world = database();
    world.write(Write::NodeRemove(n(3)));
    world.settle();

    let task = world.live_in(1);
    assert!(task.status.error.contains("--allow-empty") && !task.status.error.contains("Bring"), "{task:?}");
}

#[test]
fn new_node_with_same_hostname_does_not_inherit_volume_pin() {
    let mut world = database();
    let mut host = Node::clone(world.state.node(n(3)).unwrap());
    world.write(Write::NodeRemove(n(3)));
    world.settle();
    assert!(world.live_in(1).status.error.contains("h3, which was removed"));
    assert!(matches!(unpin(&world.state, "data"), Err(PinError::InUse { .. })));
    host.id = n(4);
    world.write(Write::NodeCreate(Box::new(host)));
    world.report_volume(n(4), "data", VolumeScope::Local);
    world.settle();
    assert_eq!(world.placement(S), []);
    pin_to(&mut world, 4, false).unwrap();
    assert_eq!(world.placement(S), [4]);
}

#[test]
fn volume_can_be_repinned_once_node_with_conflicting_pin_is_removed() {
    let mut world = database();
    let stale = shoal_state::storage::pin_change(&world.state, "backup", "data", n(2));
    world.write(Write::VolumePin(Box::new(stale)));
    assert!(matches!(pin_to(&mut world, 3, false), Err(PinError::SeveralNodes { .. })));
    world.write(Write::NodeRemove(n(2)));
    pin_to(&mut world, 3, false).unwrap();
    assert_eq!(world.state.volume_pin("data", "backup").unwrap().node, n(3));
}

#[test]
fn task_with_pinned_volume_stays_on_drained_node_and_its_update_waits() {
    let mut world = database();
    let task = world.live_in(1);
    world.label(n(3), DRAIN_DEADLINE.key, "1s");
    world.availability(n(3), Availability::Drain);
    world.force_update();
    world.settle();
    assert_eq!(world.live_in(1).id, task.id);
    assert!(hold_reason(&world.state, &task).unwrap().contains("is drained"));
    world.availability(n(3), Availability::Active);
    world.settle();
    assert_eq!((world.placement(S), world.update_state()), (vec![3], Some(UpdateState::Completed)));
}

#[test]
fn advice_for_a_planned_absence_starts_with_what_loses_no_data() {
    let mut world = database();
    let task = world.live_in(1);
    world.availability(n(3), Availability::Drain);

    for status in [NodeState::Ready, NodeState::Down] {
        world.node_state(n(3), status);
        let reason = hold_reason(&world.state, &task).unwrap();
        assert_eq!(reason.split('`').nth(1), Some("shoal node update --availability active h3"));
    }

    let window =
        shoal_model::Maintenance { started_at: world.now, until: world.now.plus(Duration::from_secs(60)) };
    world.write(Write::NodeMaintenance(n(3), Some(window)));
    let reason = hold_reason(&world.state, &task).unwrap();
    assert!(reason.contains("maintenance") && !reason.contains("shoal volume"), "{reason}");
}

#[test]
fn services_that_share_a_new_volume_run_on_the_same_node() {
    for (mode, task, expected) in [
        (ONE, with_volume("data"), vec![1]),
        (ONE, on_host("h2"), vec![2]),
        (ServiceMode::Replicated { replicas: 3 }, with_volume("data"), vec![1; 3]),
        (ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 }, on_host("h3"), vec![3]),
    ] {
        let mut world = World::scheduled(3);
        world.replicated(1, with_volume("data"));
        world.act();
        world.create(OTHER, mode, task);
        world.settle();
        assert_eq!((world.placement(S), world.placement(OTHER)), (vec![expected[0]], expected));
    }
}

#[test]
fn recreated_replicas_return_to_volume_node_after_pinning_service_is_removed() {
    let mut world = database();
    let three = ServiceMode::Replicated { replicas: 3 };
    world.create(OTHER, three.clone(), with_volume("data"));
    world.settle();
    remove(&mut world);
    world.write(Write::ServiceRemove(OTHER));
    world.settle();
    world.create(OTHER, three, with_volume("data"));
    world.settle();
    assert_eq!(world.placement(OTHER), [3; 3]);
}

#[test]
fn volume_pin_survives_scaling_up_node_failure_and_scaling_down() {
    let mut world = database();
    world.scale(S, 2);
    world.settle();
    world.availability(n(3), Availability::Drain);
    world.node_state(n(3), NodeState::Down);
    world.settle();
    world.scale(S, 1);
    world.settle();
    assert_eq!((world.placement(S), world.state.volume_pin("data", "s900").unwrap().node), (vec![3], n(3)));
}

#[test]
fn scaling_down_keeps_replica_on_node_that_volume_is_pinned_to() {
    let mut world = World::scheduled(3);
    world.replicated(3, with_volume("data"));
    world.settle();
    pin_to(&mut world, 2, false).unwrap();
    world.scale(S, 1);
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn volume_created_by_global_service_is_usable_without_pin_only_in_same_stack() {
    for is_same_stack in [true, false] {
        let mut world = World::scheduled(3);
        world.create(OTHER, ServiceMode::Global, with_volume("data"));
        world.settle();
        world.replicated(1, with_volume("data"));
        for service in [S, OTHER].into_iter().filter(|_| is_same_stack) {
            world.change(service, |it| {
                drop(it.labels.insert("com.docker.stack.namespace".into(), "a".into()))
            });
        }
        world.settle();
        assert_eq!(world.live_in(1).is_running_healthy(), is_same_stack);
    }
}

#[test]
fn task_stays_on_drained_node_if_no_other_node_has_its_shared_volume() {
    let mut world = World::scheduled(2);
    world.report_volume(n(2), "data", VolumeScope::Shared);
    world.replicated(1, with_volume("data"));
    world.settle();
    world.availability(n(2), Availability::Drain);
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn update_of_task_pinned_to_paused_node_reports_why_it_waits() {
    let mut world = database();
    world.availability(n(3), Availability::Pause);
    assert_eq!(hold_reason(&world.state, &world.live_in(1)), None);
    world.force_update();
    world.settle();
    assert!(hold_reason(&world.state, &world.live_in(1)).unwrap().contains("the update is waiting"));
}

#[test]
fn repinning_volume_moves_all_services_that_use_it() {
    let mut world = database();
    world.create(OTHER, ServiceMode::Replicated { replicas: 2 }, with_volume("data"));
    world.settle();
    pin_to(&mut world, 2, true).unwrap();
    assert_eq!((world.placement(S), world.placement(OTHER)), (vec![2], vec![2, 2]));
}

#[test]
fn services_constrained_to_different_nodes_can_use_same_volume_name() {
    let mut world = World::scheduled(3);
    world.replicated(1, on_host("h2"));
    world.settle();
    world.create(OTHER, ONE, on_host("h3"));
    world.settle();
    assert_eq!((world.placement(S), world.placement(OTHER)), (vec![2], vec![3]));
}

#[test]
fn constraint_excluding_volume_node_leaves_task_pending() {
    let mut world = database();
    world.create(OTHER, ONE, on_host("h1"));
    world.settle();
    let task = world.state.tasks_of_service(OTHER).next().unwrap();
    assert!(task.status.error.contains("h3, which does not satisfy"), "{}", task.status.error);
}

#[test]
fn task_is_placed_on_original_volume_despite_copies_from_global_service() {
    let mut world = World::scheduled(3);
    world.report_volume(n(2), "data", VolumeScope::Local);
    world.create(OTHER, ServiceMode::Global, with_volume("data"));
    world.settle();
    world.replicated(1, with_volume("data"));
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn task_fails_over_to_another_node_that_has_its_shared_volume() {
    let mut world = World::scheduled(3);
    (2..=3).for_each(|node| world.report_volume(n(node), "data", VolumeScope::Shared));
    world.replicated(1, with_volume("data"));
    world.settle();
    world.node_state(n(2), NodeState::Down);
    world.settle();
    assert_eq!(world.placement(S), [3]);
}

#[test]
fn volume_is_not_pinned_to_node_that_rejected_the_task() {
    let mut world = World::scheduled(2);
    world.uncreatable.insert("a".into());
    world.replicated(1, with_volume("data"));
    world.wait(seconds(2));
    world.availability(n(1), Availability::Pause);
    world.uncreatable.clear();
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn replicas_return_to_their_per_slot_volumes_after_scaling_down_and_up() {
    let mut world = World::scheduled(3);
    world.replicated(4, with_volume("data{{.Task.Slot}}"));
    world.settle();
    let before = world.placement(S);
    for replicas in [2, 0, 4] {
        world.scale(S, replicas);
        world.settle();
        assert_eq!(world.placement(S), before[..replicas as usize]);
    }
}

#[test]
fn scaling_up_spreads_replicas_and_scaling_down_keeps_original_volume_node() {
    let mut world = database();
    world.scale(S, 3);
    world.settle();
    assert_eq!(world.placement(S), [3, 1, 2]);
    world.scale(S, 0);
    world.settle();
    world.scale(S, 3);
    world.settle();
    world.scale(S, 1);
    world.settle();
    assert_eq!(world.placement(S), [3]);
}

#[test]
fn task_with_writable_bind_mount_is_replaced_on_the_same_node() {
    let mut world = World::scheduled(3);
    let mut task = with_mount(MountKind::Bind, "/srv");
    task.resources.reservations.memory_bytes = 5 << 30;
    world.availability(n(1), Availability::Pause);
    world.replicated(1, task);
    world.settle();
    world.availability(n(1), Availability::Active);
    world.force_update();
    world.settle();
    world.cluster.report(world.live_in(1).id, TaskState::Failed);
    world.settle();
    assert_eq!(world.placement(S), [2]);
}

#[test]
fn snapshot_restores_volumes_stop_reasons_and_drain_start_times() {
    let mut world = database();
    world.force_update();
    world.settle();
    world.availability(n(1), Availability::Drain);
    let restored = State::from_records(world.state.records()).unwrap();
    let node = world.state.node(n(1)).unwrap();
    assert!(restored.volumes().eq(world.state.volumes()) && restored.has_reported_volumes(n(1)));
    assert!(restored.volumes_of_node(n(3)).eq(["data"]));
    assert!(restored.stop_record(world.in_slot(1)[0].id).is_some());
    assert_eq!(restored.drain_started_at(&Node { meta: Meta::default(), ..Node::clone(node) }), world.now);
}

fn disturb(world: &mut World, action: u8, node: NodeId) {
    let exists = world.state.service(S).is_some();
    match action {
        0 => world.node_state(node, NodeState::Down),
        1 => world.node_state(node, NodeState::Ready),
        2 => world.availability(node, Availability::Drain),
        3 => world.availability(node, Availability::Active),
        4 => world.elect(),
        5 => world.wait(seconds(90)),
        6 if exists => world.force_update(),
        7 if exists => world.scale(S, 0),
        8 if exists => world.scale(S, 1),
        9 if exists => world.set_order(UpdateOrder::StartFirst, 1),
        10 if exists => world.write(Write::ServiceRemove(S)),
        11 if !exists && world.tasks().is_empty() => world.replicated(1, with_volume("data")),
        12 => {
            let running = world.live().into_iter().filter(|task| task.is_running_healthy());
            running.for_each(|task| world.report(task.id, TaskState::Failed));
        }
        13 if node != n(3) => world.report_volume(node, "data", VolumeScope::Local),
        14 => drop(world.orchestrate() | world.schedule()),
        _ => world.act(),
    }
}

proptest! {
    #[test]
    fn task_is_never_placed_away_from_its_volume(
        actions in proptest::collection::vec((0..18u8, 1..=3u128), 1..50),
    ) {
        let mut world = database();
        for (action, node) in actions {
            disturb(&mut world, action, n(node));
            prop_assert!(world.tasks().iter().all(|task| task.node_id.is_none_or(|node| node == n(3))));
        }
    }
}
