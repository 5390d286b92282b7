//! Scenario and property tests of [`step`], using a minimal fake runtime with injected failures.

use std::sync::Arc;

use proptest::prelude::*;
use shoal_model::{ContainerFault, ContainerStatus, ServiceId, Slot, TaskId, TaskSpec};

use super::*;
use crate::task::{ControllerError, LocalContainer, Outcome, RETRY_DELAY_MAX, RunState, retry_delay};

/// Error message of a failed health check.
const HEALTH_ERROR: &str = "unhealthy container: no response on port 80";

pub(crate) fn task() -> Task {
    Task {
        status: TaskStatus { state: TaskState::Assigned, ..TaskStatus::default() },
        ..Task::new(
            TaskId::from_u128(7),
            ServiceId::from_u128(3),
            "web",
            Slot::Replica(1),
            Arc::new(TaskSpec::default()),
        )
    }
}

/// The result that the fake runtime gives an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FakeResult {
    Succeeds,
    Unavailable,
    Fails,
    Disappears,
}

/// A task and a fake runtime that holds at most one container.
struct Harness {
    task: Task,
    local: Local,
    container: Option<RunState>,
    made: u32,
    now: Timestamp,
    seen: Vec<TaskState>,
}

impl Harness {
    fn new() -> Self {
        let task = task();
        let local = Local::assigned(&task, true);
        Self { task, local, container: None, made: 0, now: Timestamp(1000), seen: Vec::new() }
    }

    /// Runs one step. Returns `false` if there is nothing to do.
    fn turn(&mut self, fake_result: FakeResult) -> bool {
        match step(&self.task, &self.local, self.now) {
            Next::Report(status) => {
                assert!(
                    status.state >= self.local.status.state,
                    "expected the task state never to move backwards"
                );
                if status.state != self.local.status.state {
                    self.seen.push(status.state);
                }
                self.local.status = status;
                self.local.failure = None;
            }
            Next::RetryAt(at) => {
                assert!(
                    at > self.now && at <= self.now.plus(RETRY_DELAY_MAX),
                    "expected a retry time in the future, within the maximum delay"
                );
                self.now = at;
            }
            Next::Do(action) => {
                let outcome = self.perform(action, fake_result);
                self.local.absorb(outcome, self.now);
            }
            Next::Idle | Next::Forget => return false,
        }
        true
    }

    fn perform(&mut self, action: Action, fake_result: FakeResult) -> Outcome {
        if fake_result == FakeResult::Disappears {
            self.container = None;
        }
        let problem = match fake_result {
            FakeResult::Succeeds | FakeResult::Disappears => None,
            FakeResult::Unavailable => Some(ControllerError::Unavailable("connection refused".into())),
            FakeResult::Fails => Some(ControllerError::Task("no such image".into())),
        };
        let absent = || ControllerError::NotFound(TaskId::from_u128(7));
        let ids = ContainerStatus { container_id: "c".into(), ..ContainerStatus::default() };
        let exit = |state: &Option<RunState>| match state {
            Some(RunState::Exited(exit)) => Ok(exit.clone()),
            Some(_) => Ok(ExitStatus::default()),
            None => Err(absent()),
        };
        let found = self.container.clone();
        match action {
            Action::Inspect => Outcome::Inspected(problem.map_or_else(
                || {
                    let state = found.ok_or_else(absent)?;
                    Ok(LocalContainer { task_id: self.task.id, state, status: ids })
                },
                Err,
            )),
            Action::Prepare => Outcome::Prepared(problem.map_or_else(
                || {
                    self.made += u32::from(self.container.is_none());
                    self.container.get_or_insert(RunState::Created);
                    Ok(ids)
                },
                Err,
            )),
            Action::Start => Outcome::Started(problem.map_or_else(
                || {
                    *self.container.as_mut().ok_or_else(absent)? = RunState::Running { healthy: None };
                    Ok(ids)
                },
                Err,
            )),
            Action::WaitHealthy => {
                let unhealthy_exit =
                    ExitStatus { code: 1, error: HEALTH_ERROR.into(), ..ExitStatus::default() };
                let seen = found.ok_or_else(absent).map(|state| match state {
                    RunState::Running { healthy: Some(false) } => RunState::Exited(unhealthy_exit),
                    other => other,
                });
                Outcome::Healthy(problem.map_or(seen, Err))
            }
            Action::Wait => {
                let result = problem.map_or_else(|| exit(&found), Err);
                if let Ok(exit) = &result {
                    self.container = Some(RunState::Exited(exit.clone()));
                }
                Outcome::Ended(result)
            }
            Action::Drain => Outcome::Drained,
            Action::Stop => {
                let result = problem.map_or_else(|| exit(&found), Err);
                if let Ok(exit) = &result {
                    self.container = Some(RunState::Exited(exit.clone()));
                }
                Outcome::Stopped(result)
            }
            Action::Remove => Outcome::Removed(problem.map_or_else(
                || {
                    self.container = None;
                    Ok(())
                },
                Err,
            )),
        }
    }

    /// Runs steps until the task reaches `state`.
    fn until(&mut self, state: TaskState) {
        for _ in 0..100 {
            if self.local.status.state == state {
                return;
            }
            self.turn(FakeResult::Succeeds);
        }
        panic!("the task never reached {state:?}; states seen: {:?}", self.seen);
    }

    fn settle(&mut self, fake_result: FakeResult) {
        for _ in 0..100 {
            if !self.turn(fake_result) {
                return;
            }
        }
        panic!("the task never became idle: {:?}", self.local);
    }
}

#[test]
fn successful_task_reports_each_state_from_accepted_to_complete() {
    use TaskState::{Accepted, Complete, Preparing, Ready, Running, Starting};
    let mut harness = Harness::new();
    harness.settle(FakeResult::Succeeds);
    assert_eq!(harness.seen, [Accepted, Preparing, Ready, Starting, Running, Complete]);
    assert_eq!(harness.local.status.container.as_ref().unwrap().exit_code, Some(0));
}

#[test]
fn task_stays_ready_until_desired_state_is_running() {
    let mut harness = Harness::new();
    harness.task.desired = TaskState::Ready;
    harness.settle(FakeResult::Succeeds);
    assert_eq!(harness.local.status.state, TaskState::Ready);
    assert_eq!(harness.container, Some(RunState::Created));
    harness.task.desired = TaskState::Running;
    harness.until(TaskState::Running);
}

#[test]
fn task_is_rejected_on_prepare_error_and_failed_on_start_error() {
    let mut harness = Harness::new();
    harness.settle(FakeResult::Fails);
    assert_eq!(harness.local.status.state, TaskState::Rejected);
    assert_eq!(harness.local.status.error, "no such image");
    let mut harness = Harness::new();
    harness.until(TaskState::Starting);
    for _ in 0..3 {
        harness.turn(FakeResult::Fails);
    }
    assert_eq!(harness.local.status.state, TaskState::Failed);
}

#[test]
fn unavailable_runtime_is_retried_without_failing_task() {
    for state in [TaskState::Preparing, TaskState::Starting, TaskState::Running] {
        let mut harness = Harness::new();
        harness.until(state);
        for _ in 0..50 {
            harness.turn(FakeResult::Unavailable);
        }
        assert_eq!(harness.local.status.state, state);
        let message = "container runtime unavailable: connection refused";
        assert_eq!(harness.local.status.message, message);
        // The message is also the task's error only while it blocks the start.
        assert_eq!(harness.local.status.error, if state < TaskState::Running { message } else { "" });
        assert!(!harness.local.status.is_unhealthy());
        harness.until(TaskState::Complete);
    }
}

#[test]
fn container_unhealthy_at_startup_is_stopped_and_its_task_fails() {
    let mut harness = Harness::new();
    harness.until(TaskState::Starting);
    harness.turn(FakeResult::Succeeds);
    harness.container = Some(RunState::Running { healthy: Some(false) });
    harness.settle(FakeResult::Succeeds);
    assert_eq!((harness.local.status.state, &*harness.local.status.error), (TaskState::Failed, HEALTH_ERROR));
    assert!(matches!(harness.container, Some(RunState::Exited(_))), "{:?}", harness.container);
}

#[test]
fn container_that_becomes_unhealthy_is_stopped_and_its_task_fails() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    let unhealthy_exit = ExitStatus { code: 137, error: HEALTH_ERROR.into(), ..ExitStatus::default() };
    harness.local.absorb(Outcome::Ended(Ok(unhealthy_exit)), harness.now);
    harness.settle(FakeResult::Succeeds);
    assert_eq!((harness.local.status.state, &*harness.local.status.error), (TaskState::Failed, HEALTH_ERROR));
    assert!(matches!(harness.container, Some(RunState::Exited(_))), "{:?}", harness.container);
}

#[test]
fn unhealthy_task_is_reported_then_stopped_then_failed() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    harness.local.drains = true;
    harness.local.container = Container::Running(Health::Bad);
    let mut steps = Vec::new();
    while harness.local.status.state == TaskState::Running {
        match step(&harness.task, &harness.local, harness.now) {
            Next::Do(action) => steps.push(format!("{action:?}")),
            Next::Report(status) => steps.push(format!("{} {}", status.state.as_str(), status.error)),
            other => panic!("{other:?}"),
        }
        harness.turn(FakeResult::Succeeds);
    }
    assert_eq!(steps, ["running unhealthy container", "Drain", "Stop", "failed unhealthy container"]);
}

#[test]
fn node_restart_resumes_stopping_unhealthy_task() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    let mut status = harness.local.status.clone();
    status.container.as_mut().unwrap().fault = ContainerFault::Unhealthy;
    harness.local = Local::restored(status);
    // The container may be healthy again, but it was already reported as unhealthy.
    harness.settle(FakeResult::Succeeds);
    assert_eq!(harness.local.status.state, TaskState::Failed);
    assert!(matches!(harness.container, Some(RunState::Exited(_))), "{:?}", harness.container);
}

#[test]
fn task_error_includes_exit_code_and_engine_error_message() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    let exit = ExitStatus { code: 3, error: "no such device".into(), ..ExitStatus::default() };
    harness.container = Some(RunState::Exited(exit.clone()));
    harness.local.absorb(Outcome::Ended(Ok(exit)), harness.now);
    harness.settle(FakeResult::Succeeds);
    assert_eq!(harness.local.status.error, "task: non-zero exit (3): no such device");
}

#[test]
fn running_container_is_adopted_after_node_restart() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    harness.local = Local::restored(harness.local.status.clone());
    assert_eq!(step(&harness.task, &harness.local, harness.now), Next::Do(Action::Inspect));
    harness.turn(FakeResult::Succeeds);
    assert_eq!(step(&harness.task, &harness.local, harness.now), Next::Do(Action::Wait));
}

#[test]
fn unassigned_task_is_stopped_removed_and_forgotten() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    harness.local.removed = true;
    let mut steps = Vec::new();
    loop {
        match step(&harness.task, &harness.local, harness.now) {
            Next::Do(action) => steps.push(action),
            Next::Forget => break,
            other => panic!("{other:?}"),
        }
        harness.turn(FakeResult::Succeeds);
    }
    assert_eq!(steps, [Action::Stop, Action::Remove]);
}

#[test]
fn task_connections_are_drained_once_before_container_is_stopped() {
    for removed in [false, true] {
        let mut harness = Harness::new();
        harness.local.drains = true;
        harness.until(TaskState::Running);
        (harness.task.desired, harness.local.removed) = (TaskState::Shutdown, removed);
        let mut steps = Vec::new();
        for _ in 0..20 {
            if let Next::Do(action) = step(&harness.task, &harness.local, harness.now) {
                steps.push(action);
            }
            harness.turn(FakeResult::Succeeds);
        }
        assert_eq!(steps[..2], [Action::Drain, Action::Stop], "{removed}");
        assert_eq!(steps.iter().filter(|step| **step == Action::Drain).count(), 1);
    }
}

#[test]
fn container_is_removed_after_five_failed_stop_attempts() {
    let mut harness = Harness::new();
    harness.until(TaskState::Running);
    harness.local.removed = true;
    let mut steps = Vec::new();
    for _ in 0..20 {
        if let Next::Do(action) = step(&harness.task, &harness.local, harness.now) {
            steps.push(action);
        }
        harness.turn(FakeResult::Unavailable);
    }
    assert_eq!(steps[..6], [[Action::Stop; 5].as_slice(), &[Action::Remove]].concat());
}

#[test]
fn running_task_fails_if_its_container_is_missing() {
    let mut task = task();
    task.status.state = TaskState::Running;
    let mut harness = Harness { local: Local::assigned(&task, true), task, ..Harness::new() };
    harness.settle(FakeResult::Succeeds);
    assert_eq!((harness.local.status.state, harness.made), (TaskState::Failed, 0));
}

#[test]
fn unrecorded_container_is_adopted_instead_of_recreated() {
    let running = Some(RunState::Running { healthy: None });
    let mut harness = Harness { container: running.clone(), ..Harness::new() };
    harness.local = Local::assigned(&harness.task, false);
    // The image is no longer available, but a running container does not need it.
    for fake_result in [FakeResult::Succeeds, FakeResult::Succeeds, FakeResult::Succeeds, FakeResult::Fails] {
        harness.turn(fake_result);
    }
    assert_ne!(
        harness.local.status.state,
        TaskState::Rejected,
        "a task whose container is still running must not be rejected"
    );
    harness.until(TaskState::Running);
    assert_eq!((harness.made, harness.container), (0, running));

    let mut new = Harness::new();
    new.local = Local::assigned(&new.task, false);
    new.until(TaskState::Running);
    assert_eq!(new.made, 1);
}

#[test]
fn shutdown_cancels_only_prepare_and_wait_actions() {
    let mut harness = Harness::new();
    assert!(!interrupts(&harness.task, &harness.local, Action::Wait));
    harness.task.desired = TaskState::Shutdown;
    for (action, given_up) in [
        (Action::Prepare, true),
        (Action::Wait, true),
        (Action::WaitHealthy, true),
        (Action::Start, false),
        (Action::Stop, false),
        (Action::Remove, false),
    ] {
        assert_eq!(interrupts(&harness.task, &harness.local, action), given_up, "{action:?}");
    }
}

fn fake_result() -> impl Strategy<Value = FakeResult> {
    prop_oneof![
        6 => Just(FakeResult::Succeeds),
        3 => Just(FakeResult::Unavailable),
        1 => Just(FakeResult::Fails),
        1 => Just(FakeResult::Disappears),
    ]
}

/// An event between two steps of a task.
#[derive(Debug, Clone, Copy)]
enum Event {
    None,
    Crash,
    CrashUnwritten,
    Desire(TaskState),
    Unassign,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        20 => Just(Event::None),
        2 => Just(Event::Crash),
        1 => Just(Event::CrashUnwritten),
        1 => Just(Event::Desire(TaskState::Shutdown)),
        1 => Just(Event::Unassign),
    ]
}

proptest! {
    #[test]
    fn task_state_never_regresses_and_container_is_removed_despite_crashes(
        history in prop::collection::vec((fake_result(), event()), 0..120),
    ) {
        let mut harness = Harness::new();
        for (fake_result, event) in history {
            match event {
                Event::None => {}
                // The daemon crashes, and only the reported status survives.
                Event::Crash => {
                    let removed = harness.local.removed;
                    harness.local = Local { removed, ..Local::restored(harness.local.status.clone()) };
                }
                // The daemon crashes and also loses the task's record, so the managers assign the
                // task again with the status they have.
                Event::CrashUnwritten => {
                    let ended = harness.local.removed || harness.local.status.state.is_terminal();
                    if !ended {
                        harness.local = Local::assigned(&harness.task, false);
                        harness.seen.clear();
                    }
                }
                Event::Desire(state) => harness.task.desired = harness.task.desired.max(state),
                Event::Unassign => harness.local.removed = true,
            }
            let before = harness.local.status.state;
            harness.turn(fake_result);
            prop_assert!(harness.local.status.state >= before);
            let ended = harness.local.status.state.is_terminal();
            let unseen = harness.local.container == Container::Absent && harness.container.is_some();
            prop_assert!(
                !(ended && unseen),
                "the task ended but left an untracked container: {:?}",
                harness.container
            );
        }
        prop_assert!(harness.seen.windows(2).all(|pair| pair[0] < pair[1]), "{:?}", harness.seen);
        // Once the runtime recovers, the task settles and leaves no container running.
        harness.task.desired = TaskState::Shutdown;
        harness.settle(FakeResult::Succeeds);
        let still_running = matches!(harness.container, Some(RunState::Running { .. }));
        prop_assert!(!still_running, "{:?}", harness.container);
        harness.local.removed = true;
        harness.settle(FakeResult::Succeeds);
        prop_assert_eq!(&harness.container, &None);
    }

    #[test]
    fn retry_delay_is_monotonic_and_bounded(attempts in 1u32..10_000) {
        prop_assert!(retry_delay(attempts) <= retry_delay(attempts + 1));
        prop_assert!(retry_delay(attempts) <= RETRY_DELAY_MAX);
    }
}

#[test]
fn exit_messages_match_the_wording_file() {
    let exit =
        |code, oom_killed, error: &str| exit_message(&ExitStatus { code, oom_killed, error: error.into() });
    let failed = exit(127, false, "exec: \"nginx\": executable file not found");
    let examples = [exit(1, false, ""), exit(137, true, ""), failed, UNHEALTHY.to_owned()];
    let text = format!("# a task ended\n{}\n", examples.join("\n"));
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/src/wording.txt");
    if std::env::var_os("UPDATE_WORDING").is_some() {
        std::fs::write(file, &text).unwrap();
    }
    assert_eq!(
        text,
        std::fs::read_to_string(file).unwrap(),
        "the wording changed: review the difference, then rerun with UPDATE_WORDING=1"
    );
}
