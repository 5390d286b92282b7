//! Tests of when tasks on unreachable nodes are replaced.

use shoal_model::labels::{AT_MOST_ONE, FAILURE_DELAY, VOLUME_DISPOSABLE};
use shoal_model::{FailureAction, MountKind, UpdateFailure, UpdateOrder, UpdateStatus};
use shoal_state::failure_policy::fence_time;

use super::with_scheduler::*;
use super::*;
use crate::orchestrator::hold_reason;

const ONE: ServiceMode = ServiceMode::Replicated { replicas: 1 };
const TWO: ServiceMode = ServiceMode::Replicated { replicas: 2 };

fn running(mode: ServiceMode, task: TaskSpec) -> World {
    let mut world = World::scheduled(3);
    world.create(S, mode, task);
    world.settle();
    world
}

/// Returns the seconds until the first replacement is created, if that happens within ten minutes.
fn replacement_delay(world: &mut World) -> Option<u64> {
    let before = world.live_ids();
    (0..600).find(|second| {
        world.wait(seconds(u64::from(*second > 0)));
        world.live_ids() != before
    })
}

fn delay_after_loss(mut world: World) -> Option<u64> {
    world.cluster.node_state(world.live()[0].node_id.unwrap(), NodeState::Down);
    replacement_delay(&mut world)
}

fn at_most_one() -> (World, Arc<Task>) {
    let mut world = running(ONE, spec("a"));
    world.set_label(AT_MOST_ONE.key, "true");
    world.settle();
    let task = world.live_in(1);
    world.cut_off.insert(task.node_id.unwrap());
    (world, task)
}

#[test]
fn default_replacement_delay_after_node_loss_depends_on_replicas_and_storage() {
    let mut nfs = with_volume("data");
    nfs.container.mounts[0].volume_driver = Some(("local".into(), [("type".into(), "nfs".into())].into()));
    let mut read_only = with_mount(MountKind::Bind, "/srv");
    read_only.container.mounts[0].read_only = true;
    let job = ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 };
    for (mode, task, expected) in [
        (TWO, spec("a"), Some(2)),
        (TWO, read_only, Some(2)),
        (TWO, with_volume(""), Some(2)),
        (ONE, spec("a"), Some(10)),
        (job, spec("a"), Some(10)),
        (ONE, with_mount(MountKind::Bind, "/srv"), Some(15)),
        (ONE, nfs, Some(15)),
        (TWO, with_volume("data"), Some(15)),
        (ONE, with_volume("data"), None),
        (TWO, with_volume("data{{.Task.Slot}}"), None),
        (ServiceMode::Global, spec("a"), None),
    ] {
        let case = format!("{mode:?} {:?}", task.container.mounts);
        assert_eq!(delay_after_loss(running(mode, task)), expected, "{case}");
    }
}

#[test]
fn service_failure_delay_overrides_node_failure_delay() {
    for (service, expected) in [(None, Some(30)), (Some("5s"), Some(5)), (Some("never"), None)] {
        let mut world = running(ONE, spec("a"));
        (1..=3).for_each(|node| world.label(n(node), FAILURE_DELAY.key, "30s"));
        service.into_iter().for_each(|delay| world.set_label(FAILURE_DELAY.key, delay));
        assert_eq!(delay_after_loss(world), expected);
    }
}

#[test]
fn task_on_down_node_is_replaced_only_if_its_local_volume_is_disposable() {
    let mut world = running(ONE, with_volume("data"));
    world.set_label(FAILURE_DELAY.key, "1s");
    assert_eq!(delay_after_loss(world), None);
    let mut world = running(ONE, with_volume("data"));
    world.set_label(VOLUME_DISPOSABLE.key, "data");
    assert_eq!(delay_after_loss(world), Some(10));
}

/// Starts an update while a node is down, and no other node has room for the replacement of its
/// task. Returns that node.
fn update_without_spare_capacity(config: UpdateConfig) -> (World, NodeId) {
    let mut task = spec("a");
    task.placement.max_replicas = 1;
    let mut world = running(ServiceMode::Replicated { replicas: 3 }, task);
    let node = world.live_in(3).node_id.unwrap();

    world.node_state(node, NodeState::Down);
    world.change(S, |spec| spec.update = Some(config));
    world.change_task(S, |task| task.container.image = "b".into());
    world.pass(seconds(2));
    world.settle_within(seconds(30));

    assert_eq!(world.live().len(), 4, "expected a replacement that has no node");
    (world, node)
}

#[test]
fn update_without_spare_capacity_completes_after_a_node_returns() {
    let (mut world, node) = update_without_spare_capacity(UpdateConfig::default());

    world.node_state(node, NodeState::Ready);
    world.settle();

    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    world.assert_converged();
}

#[test]
fn update_without_spare_capacity_can_be_resumed_after_a_node_returns() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, node) =
            update_without_spare_capacity(UpdateConfig { order, ..UpdateConfig::default() });
        world.settle();
        world.node_state(node, NodeState::Ready);
        world.settle();
        assert!(world.update_state().unwrap().is_paused(), "{order:?}");

        // Repeating an update clears its status.
        world.write(Write::ServiceUpdate(S, None));
        world.settle();

        assert_eq!(world.update_state(), Some(UpdateState::Completed), "{order:?}");
        world.assert_converged();
    }
}

#[test]
fn outdated_task_is_kept_if_its_node_returns_after_a_new_task_has_failed() {
    let (mut world, node) = update_without_spare_capacity(UpdateConfig::default());
    let old = Arc::clone(world.state.tasks_of_node(node).next().unwrap());
    let paused = UpdateStatus::new(UpdateState::Paused(UpdateFailure::TaskFailed(old.id)), world.now);
    world.write(Write::ServiceUpdate(S, Some(paused)));

    world.node_state(node, NodeState::Ready);
    world.settle();

    assert!(world.live_ids().contains(&old.id));
}

#[test]
fn outdated_task_is_replaced_if_its_node_returns_after_the_update() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for is_status_cleared in [false, true] {
            let config =
                UpdateConfig { order, failure_action: FailureAction::Continue, ..UpdateConfig::default() };
            let (mut world, node) = update_without_spare_capacity(config);
            world.settle();
            assert_eq!(world.update_state(), Some(UpdateState::Completed), "{order:?}");
            if is_status_cleared {
                world.write(Write::ServiceUpdate(S, None));
            }

            world.node_state(node, NodeState::Ready);
            world.settle();

            let images = Vec::from_iter(world.live().iter().map(|task| task.spec.container.image.clone()));
            assert_eq!(images, ["b", "b", "b"], "{order:?}, cleared: {is_status_cleared}");
            world.assert_converged();
        }
    }
}

#[test]
fn original_task_is_kept_if_node_returns_before_replacement_runs() {
    let mut world = running(TWO, spec("a"));
    let (before, original) = (world.live_ids(), world.live_in(1));
    world.node_state(original.node_id.unwrap(), NodeState::Down);
    world.pass(seconds(2));
    world.orchestrate();
    world.schedule();
    let replacement = *world.live_ids().difference(&before).next().unwrap();
    world.node_state(original.node_id.unwrap(), NodeState::Ready);
    world.settle();
    assert_eq!(world.live_ids(), before);
    assert!(world.stop_reason(replacement).contains("available again"));
}

#[test]
fn drain_of_a_returned_node_does_not_wait_for_an_unschedulable_replacement() {
    let mut task = spec("a");
    task.placement.max_replicas = 1;
    let mut world = running(ServiceMode::Replicated { replicas: 3 }, task);
    let original = world.live_in(1);
    let node = original.node_id.unwrap();

    world.node_state(node, NodeState::Down);
    world.pass(seconds(2));
    world.orchestrate();
    world.schedule();

    world.availability(node, Availability::Drain);
    world.node_state(node, NodeState::Ready);
    world.settle();
    assert!(!world.live_ids().contains(&original.id));
}

#[test]
fn second_replacement_waits_until_the_canceled_one_has_stopped() {
    let mut world = running(TWO, spec("a"));
    let (before, node) = (world.live_ids(), world.live_in(1).node_id.unwrap());
    let lose_node = |world: &mut World| {
        world.node_state(node, NodeState::Down);
        world.pass(seconds(2));
        world.orchestrate();
        world.schedule();
        *world.live_ids().difference(&before).next().unwrap()
    };

    let canceled = lose_node(&mut world);
    world.node_state(node, NodeState::Ready);
    world.orchestrate();
    assert!(world.state.task(canceled).unwrap().occupies_node());

    let second = lose_node(&mut world);
    assert_eq!(world.state.task(second).unwrap().desired, TaskState::Ready);

    world.settle();
    assert_eq!(world.live_in(1).id, second);
    assert_eq!(world.live_in(1).status.state, TaskState::Running);
}

#[test]
fn first_node_back_from_a_partition_gets_the_replacements_only_if_no_other_follows() {
    for returning in [&[2, 3][..], &[]] {
        let mut world = running(ServiceMode::Replicated { replicas: 3 }, spec("a"));
        let expected = if returning.is_empty() { vec![1, 1, 1] } else { world.placement(S) };
        (1..=3).for_each(|node| world.node_state(n(node), NodeState::Down));
        world.wait(seconds(60));
        world.node_state(n(1), NodeState::Ready);
        world.wait(seconds(4));
        returning.iter().for_each(|node| world.node_state(n(*node), NodeState::Ready));
        world.wait(seconds(10));
        assert_eq!(world.placement(S), expected);
    }
}

#[test]
fn nodes_that_keep_returning_do_not_extend_the_wait_of_replacements() {
    let mut world = running(ServiceMode::Replicated { replicas: 3 }, spec("a"));
    let original = world.live().into_iter().find(|task| task.node_id == Some(n(3))).unwrap();
    (1..=3).for_each(|node| world.node_state(n(node), NodeState::Down));
    world.wait(seconds(60));
    for node in [1, 2] {
        world.node_state(n(node), NodeState::Ready);
        world.wait(seconds(3));
    }
    assert!(!world.state.task(original.id).is_some_and(|task| task.is_live()));
}

#[test]
fn new_leader_finishes_replacing_task_on_down_node_and_records_stop_reason() {
    let mut world = running(ONE, spec("a"));
    let original = world.live_in(1);
    world.node_state(n(1), NodeState::Down);
    assert!(hold_reason(&world.state, &original).unwrap().contains("within 10s"));
    world.pass(seconds(10));
    world.orchestrate();
    world.elect();
    world.act();
    assert_eq!(world.placement(S), [2]);
    assert_eq!(world.stop_reason(original.id), "its node h1 is down");
}

#[test]
fn failing_replacement_backs_off_and_keeps_original_task() {
    let mut world = running(ONE, spec("a"));
    let original = world.live_in(1);
    world.broken.insert("a".into());
    world.node_state(n(1), NodeState::Down);
    world.wait(seconds(27));
    assert_eq!(world.live().iter().map(|task| task.restarts).max(), Some(4));
    world.node_state(n(1), NodeState::Ready);
    world.settle();
    assert_eq!(world.live_in(1).id, original.id);
}

#[test]
fn tasks_of_node_missing_after_cluster_restart_are_replaced_after_a_minute() {
    let mut world = running(TWO, spec("a"));
    let status = NodeStatus::missing_after_cold_start(&BTreeSet::new(), world.now);
    world.write(Write::NodeStatus(n(1), status));
    assert_eq!(replacement_delay(&mut world), Some(60));
}

#[test]
fn update_does_not_shorten_failure_delay_of_stateful_task() {
    for is_update_first in [false, true] {
        let mut world = running(ONE, with_mount(MountKind::Bind, "/srv"));
        world.cut_off.insert(n(1));
        world.force_update();
        if is_update_first {
            world.act();
        }
        world.node_state(n(1), NodeState::Down);
        world.wait(seconds(14));
        assert_eq!(world.containers.len(), 1);
        world.wait(seconds(1));
        assert_eq!(world.placement(S), [2]);
    }
}

#[test]
fn stateful_replacement_does_not_start_if_failure_delay_is_set_to_never() {
    let mut world = running(ONE, with_mount(MountKind::Bind, "/srv"));
    world.set_label(FAILURE_DELAY.key, "never");
    world.cut_off.insert(n(1));
    world.availability(n(1), Availability::Drain);
    world.act();
    world.node_state(n(1), NodeState::Down);
    world.settle();
    assert_eq!(world.live_in(1).desired, TaskState::Ready);
}

#[test]
fn global_update_completes_without_a_down_node_and_resumes_later() {
    let mut world = running(ServiceMode::Global, spec("a"));
    world.node_state(n(1), NodeState::Down);
    world.change_task(S, |task| task.container.image = "b".into());
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    world.node_state(n(1), NodeState::Ready);
    world.settle();
    assert!(world.live().iter().all(|task| task.spec.container.image == "b"));
}

#[test]
fn at_most_one_task_is_replaced_only_after_its_lease_expires() {
    let paths: [fn(&mut World, NodeId); 6] = [
        |world, node| world.node_state(node, NodeState::Down),
        |world, node| world.node_state(node, NodeState::Disconnected),
        |world, node| world.write(Write::NodeRemove(node)),
        |world, node| {
            world.force_update();
            world.act();
            world.node_state(node, NodeState::Down);
        },
        |world, node| {
            world.availability(node, Availability::Drain);
            world.act();
            world.node_state(node, NodeState::Down);
        },
        |world, node| {
            world.node_state(node, NodeState::Down);
            world.scale(S, 0);
            world.act();
            world.scale(S, 1);
        },
    ];
    for (number, path) in paths.into_iter().enumerate() {
        let (mut world, task) = at_most_one();
        path(&mut world, task.node_id.unwrap());
        world.wait(fence_time(&task).unwrap() - seconds(1));
        assert_eq!(
            world.containers.keys().collect::<Vec<_>>(),
            [&task.id],
            "expected only the old task to run until its fence time (case {number})"
        );
        world.settle();
        assert!(
            world.live_in(1).is_running_healthy() && world.live_in(1).id != task.id,
            "expected a healthy replacement task after the fence time (case {number})"
        );
    }
}

#[test]
fn at_most_one_task_on_connected_node_is_replaced_only_after_it_stops() {
    let (mut world, _) = at_most_one();
    world.force_update();
    world.settle();
    assert_eq!(world.live_in(1).desired, TaskState::Ready);
}
