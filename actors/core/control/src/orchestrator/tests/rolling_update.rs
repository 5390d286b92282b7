//! Tests of rolling updates.

use shoal_model::{
    FailureAction, PortConfig, PortMode, RegistryAuth, RollbackCause, Secret, UpdateFailure, UpdateOrder,
    UpdateStatus,
};

use super::*;

fn running(replicas: u64, config: UpdateConfig) -> World {
    let mut world = World::new(3);
    world.replicated(replicas, spec("a"));
    world.change(S, |spec| spec.update = Some(config));
    world.settle();
    world
}

/// Runs eight rounds of the orchestrator, scheduler and nodes without advancing time.
fn rounds(world: &mut World) {
    for _ in 0..8 {
        world.orchestrate();
        world.schedule();
        world.run_nodes();
    }
}

fn update_to(world: &mut World, image: &str) {
    world.change_task(S, |task| task.container.image = image.into());
}

fn images(world: &World) -> (usize, usize) {
    let live = world.live();
    let of = |image: &str| live.iter().filter(|task| task.spec.container.image == image).count();
    (of("a"), of("b"))
}

fn status(world: &World) -> &UpdateStatus {
    world.state.service(S).unwrap().update.as_ref().unwrap()
}

#[test]
fn update_replaces_every_task_and_completes() {
    let mut world = running(4, UpdateConfig::default());
    update_to(&mut world, "b");
    world.orchestrate();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 4), Some(UpdateState::Completed)));
    assert_eq!(status(&world).failed_slots, 0);
    world.assert_converged();
}

#[test]
fn update_respects_parallelism() {
    for parallelism in [1, 2, 3] {
        let mut world = running(6, UpdateConfig { parallelism, ..UpdateConfig::default() });
        update_to(&mut world, "b");
        for _ in 0..100 {
            world.orchestrate();
            let away = world.live().iter().filter(|task| task.status.state != TaskState::Running).count();
            assert!(away as u64 <= parallelism);
            world.schedule();
            world.run_nodes();
        }
        assert_eq!(images(&world), (0, 6));
    }
}

#[test]
fn slot_awaiting_restart_counts_toward_update_parallelism() {
    let mut world = running(3, UpdateConfig::default());
    let failed = world.live_in(1);
    world.report(failed.id, TaskState::Failed);
    world.orchestrate();
    // Simulate that the failed task was pruned from the history.
    world.write(Write::TaskRemove(failed.id));
    update_to(&mut world, "b");
    // The scheduler does not run, so new tasks stay pending.
    for _ in 0..3 {
        world.orchestrate();
    }
    assert_eq!(images(&world), (2, 1));
}

#[test]
fn slot_that_lost_its_task_counts_toward_parallelism_with_any_history_limit() {
    for limit in [0, 1, 5] {
        let mut world = running(3, UpdateConfig::default());
        world.set_history(limit);
        update_to(&mut world, "b");
        world.orchestrate();
        // The replacement of an outdated task has an attempt count of 0, and no node yet.
        let failed = world.live().into_iter().rfind(|task| task.spec.container.image == "a").unwrap();
        world.report(failed.id, TaskState::Failed);
        world.act();
        world.change_task(S, |task| {
            task.container.image = "c".into();
            task.placement.constraints.push("node.hostname==nowhere".parse().unwrap());
        });
        world.act();
        let running = world.live().iter().filter(|task| task.status.state == TaskState::Running).count();
        assert_eq!(running, 2, "history limit {limit}:\n{}", world.reasons.join("\n"));
    }
}

#[test]
fn update_after_failed_update_replaces_failed_slot_first() {
    let mut world = running(3, UpdateConfig::default());
    world.broken.insert("b".into());
    update_to(&mut world, "b");
    while !matches!(world.update_state(), Some(UpdateState::Paused(_))) {
        world.orchestrate();
        world.schedule();
        world.run_nodes();
    }
    // The restart delay passes, but the replacement is not scheduled yet.
    world.pass(Duration::from_secs(60));
    world.orchestrate();
    assert!(world.live().iter().any(|task| task.node_id.is_none() && task.desired == TaskState::Running));
    update_to(&mut world, "c");
    world.orchestrate();
    let old_count = world.live().iter().filter(|task| task.spec.container.image == "a").count();
    assert_eq!(old_count, 2, "expected only the failed slot to be updated");
}

#[test]
fn registry_credential_change_replaces_no_task() {
    let mut world = running(3, UpdateConfig::default());
    let before: Vec<_> = world.live().iter().map(|task| task.id).collect();
    world.change_task(S, |task| {
        task.container.registry_auth = Some(RegistryAuth::Header(Secret(b"e30=".to_vec())));
    });
    world.settle();
    assert_eq!(world.live().iter().map(|task| task.id).collect::<Vec<_>>(), before);
    world.assert_converged();
}

#[test]
fn equivalent_container_spec_replaces_no_task() {
    let mut world = running(3, UpdateConfig::default());
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let mut tasks_after = |capabilities: &[&str], env: &[&str], create_source| {
        world.change_task(S, |task| {
            (task.container.cap_add, task.container.env) = (texts(capabilities), texts(env));
            task.container.mounts = vec![shoal_model::Mount {
                kind: shoal_model::MountKind::Bind,
                source: "/srv".into(),
                target: "/data".into(),
                create_source,
                ..Default::default()
            }];
        });
        world.settle();
        world.assert_converged();
        world.live().iter().map(|task| task.id).collect::<Vec<_>>()
    };
    let first = tasks_after(&["net_raw", "CHOWN"], &["B=1", "A=1", "A=2"], true);
    assert_eq!(tasks_after(&["CAP_CHOWN", "CAP_NET_RAW"], &["A=1", "A=2", "B=1"], false), first);
    assert_ne!(tasks_after(&["CAP_CHOWN", "CAP_NET_RAW"], &["A=2", "A=1", "B=1"], false), first);
}

#[test]
fn parallelism_zero_updates_all_at_once() {
    let mut world = running(6, UpdateConfig { parallelism: 0, ..UpdateConfig::default() });
    update_to(&mut world, "b");
    world.orchestrate();
    assert_eq!(images(&world), (0, 6));
}

#[test]
fn update_delay_separates_batches() {
    let delay = Duration::from_secs(30);
    let mut world = running(3, UpdateConfig { delay, ..UpdateConfig::default() });
    update_to(&mut world, "b");
    world.act();
    assert_eq!(images(&world), (2, 1));
    world.elect();
    world.act();
    assert_eq!(images(&world), (2, 1), "expected a new leader to honor the update delay");
    assert_eq!(world.wake_at, Some(world.now.plus(delay)));
    world.pass(delay);
    world.act();
    assert_eq!(images(&world), (1, 2));
    world.settle();
    world.assert_converged();
}

#[test]
fn stop_first_starts_new_task_after_old_one_stops() {
    let mut world = running(1, UpdateConfig::default());
    let old = world.live_in(1);
    update_to(&mut world, "b");
    world.orchestrate();
    assert_eq!(world.state.task(old.id).unwrap().desired, TaskState::Shutdown);
    assert_eq!(world.live_in(1).desired, TaskState::Ready);
    world.report(old.id, TaskState::Shutdown);
    world.orchestrate();
    assert_eq!(world.live_in(1).desired, TaskState::Running);
}

#[test]
fn start_first_keeps_old_task_until_new_one_runs() {
    let mut world = running(1, UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let old = world.live_in(1);
    update_to(&mut world, "b");
    for _ in 0..20 {
        world.orchestrate();
        let serving = world.live().iter().filter(|task| task.status.state == TaskState::Running).count();
        assert!(serving >= 1, "at least one task must always be running");
        world.schedule();
        world.run_nodes();
    }
    assert_eq!(world.state.task(old.id).unwrap().status.state, TaskState::Shutdown);
    world.settle();
    world.assert_converged();
}

#[test]
fn update_pauses_after_first_failed_task() {
    let mut world = running(4, UpdateConfig::default());
    world.broken.insert("b".into());
    update_to(&mut world, "b");
    world.settle_within(Duration::from_secs(60));
    assert_eq!(images(&world), (3, 1));
    assert!(matches!(status(&world).state, UpdateState::Paused(UpdateFailure::TaskFailed(_))));
    world.elect();
    world.settle_within(Duration::from_secs(60));
    assert_eq!(images(&world), (3, 1), "expected a new leader not to resume the paused update");
}

#[test]
fn paused_update_resumes_with_new_spec() {
    let mut world = running(4, UpdateConfig::default());
    world.broken.insert("b".into());
    update_to(&mut world, "b");
    world.settle_within(Duration::from_secs(60));
    update_to(&mut world, "c");
    world.settle();
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    assert!(world.live().iter().all(|task| task.spec.container.image == "c"));
    world.assert_converged();
}

#[test]
fn two_failing_updates_in_a_row_take_down_only_one_replica() {
    for rounds in 0..8 {
        let mut world = running(4, UpdateConfig::default());
        world.broken.extend(["b".into(), "c".into()]);
        update_to(&mut world, "b");
        for _ in 0..rounds {
            world.orchestrate();
            world.schedule();
            world.run_nodes();
        }
        world.orchestrate();
        update_to(&mut world, "c");
        world.settle_within(Duration::from_secs(60));
        assert_eq!(
            images(&world).0,
            3,
            "expected 3 tasks on the original image (first update interrupted after {rounds} rounds)"
        );
    }
}

#[test]
fn failures_within_max_failure_ratio_do_not_stop_update() {
    let config = UpdateConfig { max_failure_millionths: 250_000, ..UpdateConfig::default() };
    let mut world = running(4, config);
    update_to(&mut world, "b");
    world.act();
    let new = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
    world.report(new.id, TaskState::Failed);
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 4), Some(UpdateState::Completed)));
    assert_eq!(status(&world).failed_slots, 1);
}

#[test]
fn update_with_failure_action_continue_completes_despite_failures() {
    let config = UpdateConfig { failure_action: FailureAction::Continue, ..UpdateConfig::default() };
    let mut world = running(3, config);
    world.broken.insert("b".into());
    update_to(&mut world, "b");
    world.settle_within(Duration::from_secs(120));
    assert_eq!((images(&world), world.update_state()), ((0, 3), Some(UpdateState::Completed)));
}

#[test]
fn failed_update_rolls_back_and_failed_rollback_pauses() {
    let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
    let mut world = running(3, config);
    world.broken.insert("b".into());
    update_to(&mut world, "b");
    let mut seen = Vec::new();
    while !world.update_state().is_some_and(|state| state.is_completed()) {
        world.act();
        seen.extend(world.update_state());
        world.pass(Duration::from_secs(1));
    }
    world.settle();
    assert_eq!(images(&world), (3, 0));
    world.assert_converged();
    assert_eq!(world.state.service(S).unwrap().previous_spec, None);
    // Each rollback state that was observed reports the task failure as its cause.
    let back: Vec<_> = seen.iter().filter_map(UpdateState::cause).collect();
    let is_failure =
        |cause: &&RollbackCause| matches!(cause, RollbackCause::Failure(UpdateFailure::TaskFailed(_)));
    assert!(back.len() >= 2 && back.iter().all(is_failure), "{seen:?}");
    world.broken.insert("a".into());
    update_to(&mut world, "b");
    world.settle_within(Duration::from_secs(120));
    assert!(matches!(status(&world).state, UpdateState::RollbackPaused(UpdateFailure::TaskFailed(_))));
    assert_eq!(world.state.service(S).unwrap().spec.task.container.image, "a");
}

#[test]
fn failed_update_pauses_if_another_service_has_taken_the_earlier_port() {
    let config = UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() };
    let mut world = running(1, config);
    let port = PortConfig { published_port: 80, target_port: 80, ..PortConfig::default() };
    world.change(S, |spec| spec.endpoint.ports.push(port.clone()));
    world.settle();
    world.broken.insert("b".into());
    world.change(S, |spec| {
        spec.endpoint.ports.clear();
        Arc::make_mut(&mut spec.task).container.image = "b".into();
    });
    let other = ServiceId::from_u128(99);
    world.create(other, ServiceMode::Replicated { replicas: 0 }, spec("a"));
    world.change(other, |spec| spec.endpoint.ports.push(port));
    for _ in 0..10 {
        world.act();
        world.pass(Duration::from_secs(1));
    }
    assert!(matches!(status(&world).state, UpdateState::Paused(UpdateFailure::TaskFailed(_))));
}

#[test]
fn manual_rollback_uses_rollback_config() {
    let mut world = running(4, UpdateConfig::default());
    world.change(S, |spec| spec.rollback = Some(UpdateConfig { parallelism: 3, ..UpdateConfig::default() }));
    update_to(&mut world, "b");
    world.settle();
    let back = world.state.service(S).unwrap().previous_spec.clone().unwrap();
    let started = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), world.now);
    world
        .try_commit(vec![], vec![Write::ServiceSpec(S, back), Write::ServiceUpdate(S, Some(started))])
        .unwrap();
    world.orchestrate();
    assert_eq!(images(&world), (3, 1), "expected three tasks to be rolled back at once");
    world.settle();
    assert_eq!(images(&world), (4, 0));
    assert_eq!(status(&world).state, UpdateState::RollbackCompleted(RollbackCause::User));
}

#[test]
fn failure_during_monitor_period_pauses_update() {
    let monitor = Duration::from_secs(20);
    let mut world = running(1, UpdateConfig { monitor, ..UpdateConfig::default() });
    update_to(&mut world, "b");
    world.act();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    assert_eq!(world.wake_at, Some(world.now.plus(monitor)));
    world.pass(Duration::from_secs(19));
    let new = world.live_in(1);
    world.report(new.id, TaskState::Failed);
    world.act();
    assert!(status(&world).state.is_paused());
}

/// Returns a cluster whose update has its first new task stuck in `Preparing`.
fn hanging(config: UpdateConfig) -> World {
    let mut world = running(3, config);
    world.change(S, |spec| drop(spec.labels.insert("shoal.progress-deadline".into(), "100s".into())));
    world.settle();
    update_to(&mut world, "b");
    world.orchestrate();
    world.schedule();
    let stops: Vec<_> =
        world.state.tasks().filter(|task| task.desired > TaskState::Running).map(|t| t.id).collect();
    for id in stops {
        world.report(id, TaskState::Shutdown);
    }
    world.orchestrate();
    let new = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
    world.report(new.id, TaskState::Preparing);
    world.orchestrate();
    world
}

#[test]
fn update_completes_after_a_fast_clock_is_corrected() {
    let mut world = running(2, UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    let now = world.now;
    world.now = now.plus(Duration::from_secs(3_600));
    for id in Vec::from_iter(world.live().iter().map(|task| task.id)) {
        let status = TaskStatus { message: "later".into(), ..world.state.task(id).unwrap().status.clone() };
        world.write(Write::TaskStatus(id, status));
    }
    world.now = now;

    // The orchestrator sees the new task before the scheduler does.
    update_to(&mut world, "b");
    world.orchestrate();
    world.orchestrate();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));

    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 2), Some(UpdateState::Completed)));
}

#[test]
fn stuck_task_pauses_update_at_progress_deadline() {
    let mut world = hanging(UpdateConfig::default());
    assert_eq!(world.wake_at, Some(world.now.plus(Duration::from_secs(100))));
    world.pass(Duration::from_secs(99));
    world.orchestrate();
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.pass(Duration::from_secs(1));
    world.orchestrate();
    assert_eq!(images(&world), (2, 1));
    assert!(matches!(status(&world).state, UpdateState::Paused(UpdateFailure::NoProgress { .. })));
}

#[test]
fn progress_deadline_starts_again_when_the_clock_is_set() {
    for set in [Timestamp::plus, Timestamp::minus] {
        let mut world = hanging(UpdateConfig::default());

        // The leader treats a step of its clock like the start of a term.
        world.now = set(world.now, Duration::from_secs(3_600));
        world.elect();
        world.orchestrate();
        assert_eq!(world.update_state(), Some(UpdateState::Updating));

        world.pass(Duration::from_secs(100));
        world.orchestrate();
        assert!(status(&world).state.is_paused());
    }
}

#[test]
fn update_with_stuck_task_continues_or_rolls_back_per_failure_action() {
    let of = |failure_action| UpdateConfig { failure_action, ..UpdateConfig::default() };
    let mut world = hanging(of(FailureAction::Continue));
    world.pass(Duration::from_secs(100));
    world.orchestrate();
    assert_eq!(images(&world), (1, 2), "expected the update to continue with the next slot");
    let mut world = hanging(of(FailureAction::Rollback));
    world.pass(Duration::from_secs(100));
    world.settle();
    assert_eq!(images(&world), (3, 0));
    let cause = status(&world).state.cause();
    assert!(matches!(cause, Some(RollbackCause::Failure(UpdateFailure::NoProgress { .. }))));
}

#[test]
fn constraint_change_keeps_tasks_on_matching_nodes() {
    let mut world = running(3, UpdateConfig::default());
    let before: BTreeSet<_> = world.live().iter().map(|task| task.id).collect();
    world.change_task(S, |task| {
        task.placement.constraints.push("node.hostname != h3".parse().unwrap());
        task.restart.delay = Duration::from_secs(1);
    });
    world.settle();
    let after: BTreeSet<_> = world.live().iter().map(|task| task.id).collect();
    assert_eq!(before.intersection(&after).count(), 2, "expected only the task on h3 to move");
    assert!(world.live().iter().all(|task| task.node_id != Some(n(3))));
    world.assert_converged();
}

#[test]
fn pending_tasks_start_after_unsatisfiable_constraint_is_removed() {
    let mut world = World::new(1);
    let mut task = spec("a");
    task.placement.constraints.push("node.hostname==nowhere".parse().unwrap());
    world.replicated(3, task);
    world.settle();
    assert!(world.live().iter().all(|task| task.status.state == TaskState::Pending));
    world.change_task(S, |task| task.placement.constraints.clear());
    world.settle();
    world.assert_converged();
}

#[test]
fn update_status_reports_unschedulable_task_before_progress_deadline() {
    let mut world = running(2, UpdateConfig::default());
    world.change_task(S, |task| {
        task.container.image = "b".into();
        task.placement.constraints.push("node.hostname==nowhere".parse().unwrap());
    });
    rounds(&mut world);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    assert!(status(&world).unplaced.is_some());
    assert_eq!(world.live().iter().filter(|task| task.status.state == TaskState::Running).count(), 1);
    let mut spec = world.state.node(n(1)).unwrap().spec.clone();
    spec.labels.insert("x".into(), "y".into());
    world.change_task(S, |task| task.placement.constraints.clear());
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 2), Some(UpdateState::Completed)));
}

/// Returns a cluster whose first new task has been unschedulable past the progress deadline, with a
/// changing status message.
fn unplaceable(config: UpdateConfig) -> World {
    let mut world = running(2, config);
    world.change(S, |spec| drop(spec.labels.insert("shoal.progress-deadline".into(), "100s".into())));
    world.settle();
    world.change_task(S, |task| {
        task.container.image = "b".into();
        task.placement.constraints.push("node.hostname==nowhere".parse().unwrap());
    });
    for seconds in [0, 10, 80] {
        world.pass(Duration::from_secs(seconds));
        rounds(&mut world);
        let new = world.live().into_iter().find(|task| task.spec.container.image == "b").unwrap();
        let message = format!("no suitable node after {seconds} s");
        let status = TaskStatus { message, at: world.now, ..new.status.clone() };
        world.try_commit(vec![], vec![Write::TaskStatus(new.id, status)]).unwrap();
        assert_eq!(
            (new.status.state, world.update_state()),
            (TaskState::Pending, Some(UpdateState::Updating))
        );
    }
    world.pass(Duration::from_secs(20));
    world
}

#[test]
fn unschedulable_task_pauses_update() {
    let mut world = unplaceable(UpdateConfig::default());
    world.orchestrate();
    assert_eq!(images(&world), (1, 1));
    assert!(matches!(status(&world).state, UpdateState::Paused(UpdateFailure::NoNode { .. })));
}

#[test]
fn update_with_unschedulable_task_continues_or_rolls_back_per_failure_action() {
    let of = |failure_action| UpdateConfig { failure_action, ..UpdateConfig::default() };
    let mut world = unplaceable(of(FailureAction::Continue));
    world.orchestrate();
    assert_eq!(images(&world), (0, 2), "expected the update to continue with the next slot");
    let mut world = unplaceable(of(FailureAction::Rollback));
    world.settle();
    assert_eq!(images(&world), (2, 0));
    let cause = status(&world).state.cause();
    assert!(matches!(cause, Some(RollbackCause::Failure(UpdateFailure::NoNode { .. }))));
}

#[test]
fn progress_deadline_excludes_wait_for_old_task_to_stop() {
    let mut world = running(1, UpdateConfig::default());
    world.change(S, |spec| drop(spec.labels.insert("shoal.progress-deadline".into(), "100s".into())));
    world.settle();
    world.change_task(S, |task| {
        task.container.image = "b".into();
        task.placement.constraints.push("node.hostname==nowhere".parse().unwrap());
    });
    world.orchestrate();
    world.schedule();
    let (old, new) = {
        let all: Vec<_> = world.state.tasks().cloned().collect();
        let of = |image: &str| all.iter().find(|task| task.spec.container.image == image).unwrap().id;
        (of("a"), of("b"))
    };
    assert_eq!(world.state.task(new).unwrap().desired, TaskState::Ready);
    // The predecessor is slow to stop, and that time must not count against the deadline.
    world.pass(Duration::from_secs(60));
    world.report(old, TaskState::Shutdown);
    world.orchestrate();
    world.pass(Duration::from_secs(99));
    world.orchestrate();
    assert_eq!(world.state.task(new).unwrap().desired, TaskState::Running);
    assert_eq!(world.update_state(), Some(UpdateState::Updating));
    world.pass(Duration::from_secs(1));
    world.orchestrate();
    assert!(status(&world).state.is_paused());
}

#[test]
fn update_survives_leader_changes_and_node_loss() {
    let mut world = running(6, UpdateConfig { parallelism: 2, ..UpdateConfig::default() });
    update_to(&mut world, "b");
    for pass in 0..60 {
        world.orchestrate();
        world.schedule();
        world.run_nodes();
        if pass % 3 == 0 {
            world.elect();
        }
        match pass {
            5 => world.node_state(n(1), NodeState::Down),
            20 => world.node_state(n(1), NodeState::Ready),
            _ => {}
        }
    }
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 6), Some(UpdateState::Completed)));
    world.assert_converged();
}

#[test]
fn start_first_update_of_global_service_with_host_port_completes() {
    let mut world = World::new(2);
    world.create(S, ServiceMode::Global, spec("a"));
    world.change(S, |spec| {
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
        spec.endpoint.ports.push(PortConfig {
            target_port: 80,
            published_port: 8080,
            mode: PortMode::Host,
            ..PortConfig::default()
        });
    });
    world.settle();
    assert!(world.live().iter().all(|task| task.ports.len() == 1));
    update_to(&mut world, "b");
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 2), Some(UpdateState::Completed)));
    world.assert_converged();
}

#[test]
fn scaling_does_not_start_or_disrupt_update() {
    let mut world = running(2, UpdateConfig::default());
    world.scale(S, 5);
    world.settle();
    assert_eq!(world.update_state(), None);
    update_to(&mut world, "b");
    world.act();
    world.scale(S, 7);
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((0, 7), Some(UpdateState::Completed)));
    world.assert_converged();
}

#[test]
fn old_task_is_kept_if_replacement_fails_permanently() {
    let config = UpdateConfig {
        order: UpdateOrder::StartFirst,
        failure_action: FailureAction::Continue,
        ..UpdateConfig::default()
    };
    let mut world = running(2, config);
    world.broken.insert("b".into());
    world.change_task(S, |task| {
        task.container.image = "b".into();
        task.restart.condition = RestartCondition::None;
    });
    world.settle();
    assert_eq!((images(&world), world.update_state()), ((2, 0), Some(UpdateState::Completed)));
    world.assert_converged();
}

/// Returns a cluster in which a start-first update to `b` has just created the new task.
fn mid_update(restart: RestartCondition) -> World {
    let mut world = running(1, UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    world.change_task(S, |task| task.restart.condition = restart);
    world.settle();
    update_to(&mut world, "b");
    world.orchestrate();
    assert_eq!(world.live().len(), 2);
    world
}

#[test]
fn old_task_failure_does_not_block_later_update() {
    let mut world = mid_update(RestartCondition::None);
    let old = world.live().into_iter().find(|task| task.spec.container.image == "a").unwrap();
    world.report(old.id, TaskState::Failed);
    update_to(&mut world, "a");
    world.settle();
    assert_eq!(images(&world), (1, 0));
    world.assert_converged();
}

#[test]
fn partly_committed_update_leaves_at_most_two_live_tasks_in_slot() {
    let mut world = mid_update(RestartCondition::Any);
    update_to(&mut world, "c");
    let makes = |write: &Write| matches!(write, Write::TaskCreate(_));
    let plan = world.decide();
    let step = plan.steps.into_iter().find(|step| step.writes.iter().any(makes)).unwrap();
    world.try_commit(step.expects, step.writes).unwrap();
    assert_eq!(world.live().len(), 2);
    world.settle();
    world.assert_converged();
}
