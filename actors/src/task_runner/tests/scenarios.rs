//! Scenario tests for the task runner.

use shoal_agent::task::{Action, RunState};

use super::*;

#[test]
fn task_exit_is_reported_with_exit_code() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=2)).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.until_state(2, TaskState::Running).await;
        node.fake.exit(id(1), 0);
        node.fake.exit(id(2), 3);
        node.until_state(1, TaskState::Complete).await;
        node.until_state(2, TaskState::Failed).await;
        assert_eq!(node.status(2).error, "task: non-zero exit (3)");
        assert_eq!(node.status(2).container.unwrap().exit_code, Some(3));
        // Exited containers are kept for their logs.
        assert!(node.fake.state(id(1)).is_some());
        let stats = node.runner.stats();
        assert_eq!((stats.completed_total, stats.failed_total, stats.running, stats.tasks), (1, 1, 0, 2));
        assert_eq!(stats.reports_pending, 0);
    });
}

#[test]
fn starting_a_task_makes_no_extra_calls_to_the_runtime() {
    run(async {
        let mut node = Node::new();
        node.runner.change(tasks([1]), vec![]).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        let calls = node.fake.calls_of(id(1));
        assert_eq!(calls, [Action::Prepare, Action::Start, Action::WaitHealthy, Action::Wait]);
    });
}

#[test]
fn restarted_node_adopts_containers_without_manager() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=3)).await.unwrap();
        node.until_state(3, TaskState::Running).await;
        node.pass(1).await;
        node.fake.alter(|world| drop(world.containers.insert(id(99), RunState::Created)));
        node.restart().await;
        node.pass(300).await;
        for number in 1..=3 {
            assert_eq!(node.fake.calls_of(id(number)), [Action::Inspect, Action::Wait], "task {number}");
            assert_eq!(node.state(number), TaskState::Running);
        }
        assert_eq!(node.runner.stats().adopted_total, 3);
        // The orphan is kept until a manager sends the complete task list.
        assert!(node.fake.state(id(99)).is_some());
        node.runner.set_complete(tasks(1..=3)).await.unwrap();
        node.until("the orphan is removed", |node| node.fake.state(id(99)).is_none()).await;
        assert_eq!(node.runner.stats().orphans_removed_total, 1);
        assert_eq!(node.fake.calls_of(id(1)), [Action::Inspect, Action::Wait]);
    });
}

#[test]
fn exit_during_node_downtime_is_detected_on_restart() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=2)).await.unwrap();
        node.until_state(2, TaskState::Running).await;
        node.runner.shutdown().await;
        node.fake.exit(id(1), 9);
        node.fake.alter(|world| drop(world.containers.remove(&id(2))));
        node.restart().await;
        node.until_state(1, TaskState::Failed).await;
        node.until_state(2, TaskState::Failed).await;
        assert_eq!(node.status(1).error, "task: non-zero exit (9)");
        assert_eq!(node.status(2).error, "the task's container no longer exists");
    });
}

#[test]
fn node_without_records_adopts_running_container() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.store = MemoryTaskStore::default();
        node.restart().await;
        let running = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        node.runner.set_complete(vec![Arc::new(Task { status: running, ..task(1) })]).await.unwrap();
        node.pass(10).await;
        assert_eq!(node.fake.calls_of(id(1)), [Action::Inspect, Action::Wait]);
        assert_eq!(node.fake.world().made[&id(1)], 1);
    });
}

#[test]
fn task_survives_an_engine_outage_at_any_step_of_its_startup() {
    for step in [Action::Prepare, Action::Start, Action::WaitHealthy, Action::Wait] {
        run(async {
            let mut node = Node::new();
            node.fake.alter(|world| world.health = Some(false));
            node.runner.set_complete(tasks([1])).await.unwrap();
            if step == Action::Wait {
                node.until("the container has started", |node| node.fake.state(id(1)).is_some_and(runs))
                    .await;
                node.fake.alter(healthy);
            }
            node.until(&format!("{step:?} is in progress"), |node| node.fake.calls_of(id(1)).contains(&step))
                .await;
            node.fake.alter(|world| world.down = true);
            node.pass(30).await;
            assert!(node.status(1).message.contains("runtime unavailable"), "{step:?}: {:?}", node.status(1));
            assert!(!node.state(1).is_terminal());
            node.fake.alter(|world| world.down = false);
            node.until("the container has started", |node| node.fake.state(id(1)).is_some_and(runs)).await;
            node.fake.alter(healthy);
            node.until_state(1, TaskState::Running).await;
            node.until("the status message is restored", |node| node.status(1).message == "started").await;
            assert_eq!(node.fake.world().made[&id(1)], 1);
            // With backoff, 30 s allow about eight attempts.
            assert!(node.fake.calls_of(id(1)).len() < 30, "{:?}", node.fake.calls_of(id(1)));
            assert!(node.runner.stats().runtime_unavailable_total > 2);
        });
    }
}

fn runs(state: RunState) -> bool {
    matches!(state, RunState::Running { .. })
}

fn healthy(world: &mut fake::World) {
    for state in world.containers.values_mut() {
        if runs(state.clone()) {
            *state = RunState::Running { healthy: Some(true) };
        }
    }
}

#[test]
fn task_removal_completes_after_engine_outage() {
    for step in [Action::Stop, Action::Remove] {
        run(async {
            let mut node = Node::new();
            node.runner.set_complete(tasks([1])).await.unwrap();
            node.until_state(1, TaskState::Running).await;
            node.runner.change(vec![], vec![id(1)]).await.unwrap();
            node.until(&format!("{step:?} is in progress"), |node| node.fake.calls_of(id(1)).contains(&step))
                .await;
            node.fake.alter(|world| world.down = true);
            node.pass(20).await;
            assert!(node.fake.state(id(1)).is_some());
            node.fake.alter(|world| world.down = false);
            node.until("the task is removed", |node| node.runner.stats().tasks == 0).await;
            assert_eq!(node.fake.state(id(1)), None);
        });
    }
}

#[test]
fn container_is_removed_by_force_when_stopping_it_hangs() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.fake.alter(|world| world.hang_stops = true);
        node.runner.set_complete(vec![]).await.unwrap();
        node.until("the task is removed", |node| node.runner.stats().tasks == 0).await;
        assert_eq!(node.fake.state(id(1)), None);
    });
}

#[test]
fn start_is_reported_before_the_health_check_and_again_to_a_leader_that_lacks_it() {
    run(async {
        let mut node = Node::new();
        node.fake.alter(|world| world.health = Some(false));
        let mut assigned = tasks([1]);

        for _ in 0..2 {
            node.runner.set_complete(assigned.clone()).await.unwrap();
            node.until("the start is reported", |node| node.status(1).has_started()).await;
            assert_eq!(node.state(1), TaskState::Starting);

            node.reported.clear();
            Arc::make_mut(&mut assigned[0]).status.state = TaskState::Starting;
        }
    });
}

#[test]
fn task_is_reported_running_only_after_it_is_healthy() {
    run(async {
        let mut node = Node::new();
        node.fake.alter(|world| world.health = Some(false));
        node.runner.set_complete(tasks(1..=2)).await.unwrap();
        node.pass(60).await;
        assert_eq!((node.state(1), node.state(2)), (TaskState::Starting, TaskState::Starting));
        node.fake.alter(|world| {
            drop(world.containers.insert(id(1), RunState::Running { healthy: Some(true) }));
        });
        node.until_state(1, TaskState::Running).await;
        node.fake.exit(id(2), 1);
        node.until_state(2, TaskState::Failed).await;
    });
}

#[test]
fn ready_task_starts_only_when_desired_state_is_running() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(desired(1, TaskState::Ready)).await.unwrap();
        node.until_state(1, TaskState::Ready).await;
        node.pass(60).await;
        assert_eq!(node.fake.state(id(1)), Some(RunState::Created));
        node.runner.change(tasks([1]), vec![]).await.unwrap();
        node.until_state(1, TaskState::Running).await;
    });
}

#[test]
fn task_that_was_shut_down_never_runs_again() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.runner.change(desired(1, TaskState::Shutdown), vec![]).await.unwrap();
        node.until_state(1, TaskState::Shutdown).await;
        assert_eq!(node.status(1).container.unwrap().exit_code, Some(143));
        node.runner.change(tasks([1]), vec![]).await.unwrap();
        node.pass(60).await;
        assert_eq!(node.fake.world().made[&id(1)], 1);
        assert!(!node.fake.state(id(1)).is_some_and(runs));
    });
}

#[test]
fn node_that_is_leaving_removes_its_tasks_and_ignores_assignments() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        node.runner.leave().await.unwrap();
        // Assignments that were already in flight when the node left.
        node.runner.change(desired(1, TaskState::Shutdown), vec![]).await.unwrap();
        node.runner.set_complete(tasks(1..=2)).await.unwrap();
        node.until("all tasks are removed", |node| node.runner.stats().tasks == 0).await;
        assert_eq!((node.fake.state(id(1)), node.fake.state(id(2))), (None, None));
    });
}

#[test]
fn tasks_missing_from_a_complete_list_are_removed() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=4)).await.unwrap();
        node.until_state(4, TaskState::Running).await;
        node.runner.set_complete(tasks(3..=5)).await.unwrap();
        node.until_state(5, TaskState::Running).await;
        node.until("tasks 1 and 2 are removed", |node| node.runner.stats().tasks == 3).await;
        let left: Vec<_> = node.fake.world().containers.keys().copied().collect();
        assert_eq!(left, [id(3), id(4), id(5)]);
        use Action::{Inspect, Prepare, Remove, Start, Stop, Wait, WaitHealthy};
        let steps = [Inspect, Prepare, Start, WaitHealthy, Wait, Stop, Remove];
        assert_eq!(node.fake.calls_of(id(1)), steps, "a task from a complete list should be inspected first");
    });
}

#[test]
fn task_is_rejected_with_the_engine_error_when_preparation_fails() {
    run(async {
        let mut node = Node::new();
        node.fake.alter(|world| world.reject = Some("No such image: nowhere:1".into()));
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Rejected).await;
        assert_eq!(node.status(1).error, "No such image: nowhere:1");
    });
}

#[test]
fn unacknowledged_reports_are_resent_in_new_session() {
    run(async {
        let node = Node::new();
        node.runner.set_complete(tasks(1..=3)).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let first = node.runner.reports().next(100).await;
        let again = node.runner.reports().next(100).await;
        assert_eq!(first, again);
        assert!(first.reports.iter().all(|(_, status)| status.state == TaskState::Running));
        assert_eq!(first.reports.len(), 3);
        node.runner.ack(first.mark);
        assert_eq!(node.runner.reports().take(100), None);
        // After a leader change, a manager may have older statuses than the acknowledged statuses.
        // The runner then resends its reports.
        node.runner.set_complete(tasks(1..=3)).await.unwrap();
        assert_eq!(node.runner.reports().take(100).unwrap().reports.len(), 3);
    });
}

#[test]
fn starts_are_throttled_while_stops_run_in_parallel() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=50)).await.unwrap();
        node.until("all tasks are running", |node| node.runner.stats().running == 50).await;
        node.runner.set_complete(vec![]).await.unwrap();
        node.until("all tasks are removed", |node| node.runner.stats().tasks == 0).await;
        let busy = node.fake.world().busy_max.clone();
        assert_eq!(busy[&Action::Prepare], node.limits.prepares);
        assert_eq!(busy[&Action::Start], node.limits.starts);
        assert_eq!(busy[&Action::Stop], 50);
    });
}

#[test]
fn slow_pull_reports_progress_and_can_be_cancelled_and_does_not_block_other_tasks() {
    run(async {
        let mut node = Node::with(Limits { prepares: 1, ..Limits::default() });
        node.fake.alter(|world| world.slow_pull = Some(id(1)));
        node.runner.set_complete(tasks(1..=2)).await.unwrap();
        node.until_state(2, TaskState::Running).await;
        node.pass(10).await;
        assert!(node.status(1).message.starts_with("pulling: "), "{:?}", node.status(1));
        assert_eq!(node.state(1), TaskState::Preparing);
        node.runner.change(vec![], vec![id(1)]).await.unwrap();
        node.until("task 1 is removed", |node| node.runner.stats().tasks == 1).await;
        assert!(!node.fake.world().made.contains_key(&id(1)));
    });
}

#[test]
fn oldest_ended_containers_are_removed_when_limit_is_exceeded() {
    run(async {
        let mut node = Node::with(Limits { ended_containers: 2, ..Limits::default() });
        node.runner.set_complete(tasks(1..=5)).await.unwrap();
        node.until("all tasks are running", |node| node.runner.stats().running == 5).await;
        for number in 1..=5 {
            node.fake.exit(id(number), 0);
            node.pass(1).await;
        }
        node.pass(5).await;
        let left: Vec<_> = node.fake.world().containers.keys().copied().collect();
        assert_eq!(left, [id(4), id(5)]);
        assert_eq!(node.state(1), TaskState::Complete);
    });
}

#[test]
fn containers_keep_running_when_the_runner_shuts_down() {
    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks(1..=3)).await.unwrap();
        node.until("all tasks are running", |node| node.runner.stats().running == 3).await;
        node.runner.shutdown().await;
        node.pass(10).await;
        assert_eq!(node.fake.world().containers.values().filter(|s| runs((*s).clone())).count(), 3);
        assert!(node.runner.set_complete(vec![]).await.is_err());
    });
}

#[test]
fn mounts_are_reported_after_an_upgrade_and_again_until_the_managers_store_them() {
    use shoal_model::{Backing, WritableKind, WritableMount};

    run(async {
        let mut node = Node::new();
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;
        let without_mounts = node.status(1);

        node.fake.world().mounts.push(WritableMount {
            kind: WritableKind::Bind,
            source: "/srv".into(),
            target: "/data".into(),
            backing: Backing::Local,
        });
        node.restart().await;
        node.until("the mounts are reported", |node| !node.status(1).mounts().is_empty()).await;
        let complete = node.status(1);

        for (stored, expected) in [(without_mounts, Some(&complete)), (complete.clone(), None)] {
            node.reported.clear();
            node.runner.set_complete(vec![Arc::new(Task { status: stored, ..task(1) })]).await.unwrap();
            node.pass(1).await;
            assert_eq!(node.reported.get(&id(1)), expected);
        }
    });
}

#[test]
fn host_shutdown_withdraws_and_drains_a_task_before_it_stops() {
    run(async {
        let mut node = Node::new();
        node.fake.alter(|world| world.hang_drains = true);
        node.runner.set_complete(tasks([1])).await.unwrap();
        node.until_state(1, TaskState::Running).await;

        let runner = node.runner.clone();
        let stopping = actix_rt::spawn(async move { runner.stop_with_host().await });
        node.until("the task has left the routes", |node| node.status(1).is_unhealthy()).await;
        assert!(matches!(node.fake.state(id(1)), Some(RunState::Running { .. })));

        stopping.await.unwrap();
        assert!(node.fake.calls_of(id(1)).ends_with(&[Action::Drain, Action::Stop]));

        node.until_state(1, TaskState::Failed).await;
        assert_eq!(node.status(1).error, "the host is shutting down");
        assert_eq!(node.status(1).container.unwrap().fault, shoal_model::ContainerFault::None);
    });
}

#[test]
fn task_assigned_during_a_host_shutdown_starts_after_the_boot() {
    run(async {
        let mut node = Node::new();
        node.runner.stop_with_host().await;

        node.runner.set_complete(tasks([1])).await.unwrap();
        node.pass(10).await;
        assert_eq!(node.fake.state(id(1)), None);

        node.restart().await;
        node.until_state(1, TaskState::Running).await;
    });
}
