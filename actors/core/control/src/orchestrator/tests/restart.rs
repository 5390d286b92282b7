//! Tests of the restart policy.

use super::*;

fn policy(condition: RestartCondition, delay: u64, max_attempts: u64, window: u64) -> TaskSpec {
    TaskSpec {
        restart: RestartPolicy {
            condition,
            delay: Duration::from_secs(delay),
            max_attempts,
            window: Duration::from_secs(window),
            ..RestartPolicy::default()
        },
        ..spec("a")
    }
}

fn with_one(task: TaskSpec) -> World {
    let mut world = World::new(2);
    world.replicated(1, task);
    world.settle();
    world
}

fn end(world: &mut World, state: TaskState) -> Arc<Task> {
    let task = world.live_in(1);
    world.report(task.id, state);
    world.orchestrate();
    task
}

#[test]
fn failed_task_is_replaced_after_restart_delay() {
    let mut world = with_one(policy(RestartCondition::Any, 5, 0, 0));
    let old = end(&mut world, TaskState::Failed);
    let new = world.live_in(1);
    assert_eq!(world.state.task(old.id).unwrap().desired, TaskState::Shutdown);
    assert_eq!(
        (new.desired, new.start_after),
        (TaskState::Ready, Some(world.now.plus(Duration::from_secs(5))))
    );
    world.act();
    assert_eq!(
        world.live_in(1).status.state,
        TaskState::Pending,
        "expected the task to stay pending during its restart delay"
    );
    assert_eq!(world.wake_at, new.start_after);
    world.pass(Duration::from_secs(5));
    world.act();
    assert_eq!(world.live_in(1).status.state, TaskState::Running);
    world.assert_converged();
}

#[test]
fn maximum_restart_delay_and_stop_grace_period_do_not_overflow() {
    let mut task = policy(RestartCondition::Any, u64::MAX, 1, u64::MAX);
    task.container.stop_grace_period = Some(Duration::MAX);
    let mut world = with_one(task);
    world.change_task(S, |task| task.container.image = "b".into());
    world.orchestrate();
    world.orchestrate();
    let held = world.tasks().into_iter().find(|task| task.desired == TaskState::Ready);
    assert!(held.is_some(), "expected the new task to wait for the old one to stop");
    world.settle();
    end(&mut world, TaskState::Failed);
    world.pass(Duration::from_secs(1_000_000));
    world.orchestrate();
    assert_eq!(world.live_in(1).desired, TaskState::Ready);
}

#[test]
fn task_with_zero_restart_delay_is_restarted_immediately() {
    let mut world = with_one(policy(RestartCondition::Any, 0, 0, 0));
    end(&mut world, TaskState::Rejected);
    let new = world.live_in(1);
    assert_eq!((new.desired, new.start_after), (TaskState::Running, None));
}

#[test]
fn new_leader_honors_restart_delay() {
    let mut world = with_one(policy(RestartCondition::Any, 5, 0, 0));
    end(&mut world, TaskState::Failed);
    world.pass(Duration::from_secs(3));
    world.elect();
    world.act();
    assert_eq!(world.live_in(1).desired, TaskState::Ready);
    assert_eq!(world.wake_at, Some(world.now.plus(Duration::from_secs(2))));
    world.settle();
    world.assert_converged();
}

#[test]
fn restart_condition_on_failure_does_not_restart_completed_task() {
    let mut world = with_one(policy(RestartCondition::OnFailure, 0, 0, 0));
    end(&mut world, TaskState::Failed);
    world.act();
    end(&mut world, TaskState::Complete);
    world.settle();
    assert!(world.live().is_empty());
    world.assert_converged();
    world.elect();
    world.settle();
    assert!(world.live().is_empty(), "expected a new leader not to restart the completed task");
}

#[test]
fn restart_condition_none_does_not_restart_failed_task() {
    let mut world = with_one(policy(RestartCondition::None, 0, 0, 0));
    end(&mut world, TaskState::Failed);
    world.settle();
    assert!(world.live().is_empty());
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn max_restart_attempts_is_enforced_across_leader_changes() {
    let mut world = with_one(policy(RestartCondition::Any, 1, 7, 0));
    let mut runs = 1;
    loop {
        let task = world.live_in(1);
        world.report(task.id, TaskState::Failed);
        world.elect();
        world.settle();
        if world.live().is_empty() {
            break;
        }
        runs += 1;
    }
    assert_eq!(runs, 8, "expected the first run plus seven restarts");
    world.pass(Duration::from_secs(100_000));
    world.settle();
    assert!(world.live().is_empty());
    world.change_task(S, |task| task.container.image = "b".into());
    world.settle();
    assert_eq!(world.live().len(), 1, "expected a spec change to reset the restart attempt count");
    world.assert_converged();
}

#[test]
fn restart_attempts_outside_window_are_not_counted() {
    let mut world = with_one(policy(RestartCondition::Any, 0, 2, 10));
    for _ in 0..6 {
        world.pass(Duration::from_secs(6));
        end(&mut world, TaskState::Failed);
        world.act();
        assert_eq!(world.live().len(), 1);
    }
    end(&mut world, TaskState::Failed);
    world.act();
    assert!(world.live().is_empty(), "expected no further restart after two restarts within the 10 s window");
    world.pass(Duration::from_secs(1000));
    world.settle();
    assert!(world.live().is_empty(), "expected the task to stay stopped after the restart window has passed");
}

/// Returns the number of task replacements so far.
fn replaced(world: &World) -> usize {
    world.reasons.iter().filter(|reason| reason.contains("replaces")).count()
}

#[test]
fn crash_loop_backs_off_exponentially() {
    let mut world = World::new(1);
    world.broken.insert("a".into());
    world.replicated(1, policy(RestartCondition::Any, 5, 0, 0));
    let begin = world.now;
    // The delay is 5 s three times, then 10 s and 20 s, and 30 s from then on.
    for (until, made) in [(5, 2), (10, 3), (15, 4), (25, 5), (45, 6), (75, 7), (105, 8)] {
        let passed = world.now.since(begin);
        world.settle_within(Duration::from_secs(until) - passed);
        world.now = begin.plus(Duration::from_secs(until));
        assert_eq!(replaced(&world), made, "expected {made} replacements after {until} s");
    }
    assert!(world.tasks().len() <= 7);
    let waits = &world.live_in(1).status.message;
    assert_eq!(waits, "restarting 30 s after the previous task exited, 8 in a row: failed");
}

#[test]
fn restart_backoff_resets_after_task_runs_long_enough() {
    let mut world = with_one(policy(RestartCondition::Any, 5, 0, 0));
    for _ in 0..4 {
        world.pass(Duration::from_secs(6));
        end(&mut world, TaskState::Failed);
        let new = world.live_in(1);
        assert_eq!((new.start_after, new.restarts), (Some(world.now.plus(Duration::from_secs(5))), 1));
        world.settle();
    }
}

#[test]
fn time_spent_starting_does_not_reset_restart_backoff() {
    let mut world = World::new(1);
    world.replicated(1, policy(RestartCondition::Any, 0, 0, 0));
    world.orchestrate();
    for before in 0..3 {
        world.schedule();
        let task = world.live_in(1);
        assert_eq!(task.restarts, before);
        world.pass(Duration::from_secs(20));
        world.report(task.id, TaskState::Running);
        end(&mut world, TaskState::Complete);
    }
}

#[test]
fn rejected_task_is_replaced_after_restart_delay() {
    let mut world = World::new(2);
    world.uncreatable.insert("a".into());
    world.replicated(1, policy(RestartCondition::Any, 5, 0, 0));
    world.act();
    let waiting = world.live_in(1);
    assert_eq!(
        (waiting.status.state, waiting.node_id),
        (TaskState::Pending, None),
        "expected the task to stay pending during its restart delay"
    );
    assert!(
        waiting.status.message.ends_with("5 s after the previous task exited: no such image"),
        "{waiting:?}"
    );
    assert_eq!(world.wake_at, waiting.start_after);
    world.settle_within(Duration::from_secs(60));
    assert_eq!(replaced(&world), 6);
}

#[test]
fn crash_loop_backs_off_with_zero_delay() {
    let mut world = World::new(1);
    world.broken.insert("a".into());
    world.replicated(1, policy(RestartCondition::Any, 0, 0, 0));
    world.settle_within(Duration::from_secs(60));
    assert!((10..=14).contains(&replaced(&world)), "{}", replaced(&world));
}

#[test]
fn restart_attempt_count_survives_task_history_pruning() {
    let mut world = with_one(policy(RestartCondition::Any, 0, 300, 0));
    for _ in 0..300 {
        world.pass(Duration::from_secs(2));
        end(&mut world, TaskState::Failed);
        world.act();
        assert!(world.tasks().len() <= 7);
    }
    assert_eq!(world.live_in(1).attempts, 300);
    end(&mut world, TaskState::Failed);
    world.settle();
    assert!(world.live().is_empty());
}
