//! The task state machine on a node: computes the next step from the desired and observed state.
//!
//! It depends only on the current state, not on events, so it can be evaluated at any time,
//! including after a crash. The observed state only moves forward, one state per report. An error
//! before `Starting` rejects the task, and a later one fails it. If the runtime is unavailable, the
//! step is retried with backoff. The `outage` module decides whether a task has ended in the
//! meantime.

use shoal_faults::{Bug, is_injected};
use shoal_model::{ContainerFault, ContainerStatus, Task, TaskState, TaskStatus, Timestamp};

use super::{Container, ExitStatus, Health, Local, RETRY_DELAY_MAX};

/// Number of consecutive failed stops after which the container is killed and removed instead.
const STOP_ATTEMPTS_MAX: u32 = 5;
/// Maximum number of characters in a reported error or message.
const TEXT_CHARS_MAX: usize = 1024;

/// A container runtime operation. Each task runs at most one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Check whether the container exists and get its state.
    Inspect,
    /// Pull the image and create the container.
    Prepare,
    Start,
    /// Wait for the container to become healthy.
    WaitHealthy,
    /// Wait for the container to exit.
    Wait,
    /// Stop routing new traffic to the task and let open connections finish.
    Drain,
    /// Stop the container gracefully.
    Stop,
    Remove,
}

/// The next step for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Do(Action),
    /// Adopt this status and report it to the managers.
    Report(TaskStatus),
    /// Do nothing until something changes.
    Idle,
    /// Evaluate again at this time.
    RetryAt(Timestamp),
    /// The task is fully cleaned up, so delete its record.
    Forget,
}

/// Returns the next step for a task. `local.status` must be the last reported status, and no action
/// may be in progress.
#[must_use]
pub fn step(task: &Task, local: &Local, now: Timestamp) -> Next {
    let gone = local.removed && local.container == Container::Absent;
    if gone {
        return Next::Forget;
    }
    let state = local.status.state;
    if !local.removed && !state.is_terminal() {
        if let Some(text) = &local.failure {
            return Next::Report(failed(local, now, text));
        }
        if let Some(status) = with_updated_message(local, now) {
            return Next::Report(status);
        }
    }
    if let Some(at) = local.retry_at.filter(|at| *at > now && at.since(now) <= RETRY_DELAY_MAX) {
        return Next::RetryAt(at);
    }
    if local.removed {
        return handle_unassigned(local);
    }
    if state.is_terminal() {
        return rest(local);
    }
    if local.is_lease_expired {
        return fence(task, local, now);
    }
    if task.desired >= TaskState::Shutdown {
        return handle_shutdown(local, now);
    }
    advance(task, local, now)
}

/// Returns whether the action in progress should be cancelled because the task must stop. `Wait`,
/// `WaitHealthy` and `Prepare` (the image pull) are cancelled, while short actions such as start
/// and stop finish. An expired lease also cancels a start or a drain.
#[must_use]
pub fn interrupts(task: &Task, local: &Local, in_progress: Action) -> bool {
    if local.is_lease_expired {
        return !matches!(in_progress, Action::Inspect | Action::Stop | Action::Remove);
    }
    let ends = local.removed || task.desired >= TaskState::Shutdown || local.status.state.is_terminal();
    (ends || local.is_host_stopping)
        && matches!(in_progress, Action::Prepare | Action::WaitHealthy | Action::Wait)
}

/// Returns whether the next step is to start the container, ignoring [`Local::hold`].
#[must_use]
pub fn awaits_start(task: &Task, local: &Local) -> bool {
    let is_desired = task.desired == TaskState::Running && !local.removed && !local.is_lease_expired;
    let is_prepared = matches!(local.status.state, TaskState::Ready | TaskState::Starting);
    is_desired && is_prepared && local.container == Container::Created
}

/// Returns whether the task must be drained before it is stopped.
fn drains(local: &Local) -> bool {
    local.drains && !is_injected(Bug::StoppedWithoutDrain)
}

/// Returns the next action for stopping a running container: drain, then stop, then remove if
/// stopping keeps failing.
fn halt(local: &Local) -> Action {
    if drains(local) {
        Action::Drain
    } else if local.attempts < STOP_ATTEMPTS_MAX {
        Action::Stop
    } else {
        Action::Remove
    }
}

/// Handles a task that is no longer assigned to this node: stops its container, then removes it.
fn handle_unassigned(local: &Local) -> Next {
    match &local.container {
        Container::Running(_) if is_injected(Bug::UnassignedNotStopped) => Next::Forget,
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Created | Container::Exited(_) => Next::Do(Action::Remove),
        Container::Absent => Next::Forget,
    }
}

/// Handles a task in a terminal state. Its container is kept for its logs but must not run.
fn rest(local: &Local) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Exited(_) if local.verify => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Exited(_) if local.discard => Next::Do(Action::Remove),
        // A container that never started has no logs, and its secrets are still on this host.
        Container::Created => Next::Do(Action::Remove),
        Container::Exited(_) | Container::Absent => Next::Idle,
    }
}

/// Handles a task that must shut down and is not yet in a terminal state.
fn handle_shutdown(local: &Local, now: Timestamp) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) if drains(local) => Next::Do(Action::Drain),
        Container::Running(_) => Next::Do(Action::Stop),
        Container::Absent | Container::Created => Next::Report(moved(local, now, TaskState::Shutdown)),
        Container::Exited(exit) => Next::Report(with_exit(moved(local, now, TaskState::Shutdown), exit)),
    }
}

/// Stops a task whose lease has expired. Reporting the task as ended lets a replacement start, so
/// that happens only once the container cannot run.
fn fence(task: &Task, local: &Local, now: Timestamp) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        // The engine may still carry out an interrupted start.
        Container::Created => Next::Do(Action::Remove),
        _ if task.desired >= TaskState::Shutdown => handle_shutdown(local, now),
        Container::Exited(exit) => Next::Report(with_exit(failed(local, now, LEASE_EXPIRED), exit)),
        Container::Absent => Next::Report(failed(local, now, LEASE_EXPIRED)),
    }
}

/// Handles a task that should run. The managers enforce the restart delay (`start_after`) by
/// holding `desired` at `Ready`.
fn advance(task: &Task, local: &Local, now: Timestamp) -> Next {
    let report = |state| Next::Report(moved(local, now, state));
    let state = local.status.state;
    if state < TaskState::Accepted {
        return report(TaskState::Accepted);
    }
    if state < TaskState::Preparing {
        return report(TaskState::Preparing);
    }
    if local.status.is_unhealthy() {
        return give_up(local, now);
    }
    match (state, &local.container) {
        (_, Container::Unknown) => Next::Do(Action::Inspect),
        (_, Container::Absent | Container::Created) if local.is_host_stopping => Next::Idle,
        // An unhealthy task leaves the routes of all nodes before it stops.
        (_, Container::Running(_)) if local.is_host_stopping && local.status.has_started() => {
            let mut status = TaskStatus { error: HOST_STOPPING.into(), ..unhealthy(local, now) };
            status.container.get_or_insert_default().is_host_stopping = true;
            Next::Report(status)
        }
        (TaskState::Preparing, Container::Absent) => Next::Do(Action::Prepare),
        (TaskState::Preparing, _) => report(TaskState::Ready),
        (_, Container::Absent) => Next::Report(failed(local, now, "the task's container no longer exists")),
        (TaskState::Ready, _) if task.desired < TaskState::Running => Next::Idle,
        (_, Container::Created) if local.hold.is_some() => Next::Idle,
        (TaskState::Ready, _) => report(TaskState::Starting),
        (_, Container::Created) => Next::Do(Action::Start),
        (_, Container::Exited(exit)) => Next::Report(ended(local, now, exit)),
        (_, Container::Running(Health::Bad)) => Next::Report(unhealthy(local, now)),
        (TaskState::Running, Container::Running(_)) => Next::Do(Action::Wait),
        (_, Container::Running(Health::Good)) => report(TaskState::Running),
        (_, Container::Running(Health::Awaited)) => Next::Do(Action::WaitHealthy),
    }
}

/// Stops an unhealthy container before reporting the task as failed, so that it never overlaps its
/// replacement. It was already reported as unhealthy and receives no traffic.
fn give_up(local: &Local, now: Timestamp) -> Next {
    let mut status = failed(local, now, &local.status.error);
    if status.has_stopped_with_host()
        && let Some(container) = &mut status.container
    {
        // No health check has failed.
        container.fault = ContainerFault::None;
    }

    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Exited(exit) => Next::Report(with_exit(status, exit)),
        Container::Created | Container::Absent => Next::Report(status),
    }
}

fn unhealthy(local: &Local, now: Timestamp) -> TaskStatus {
    let container = local.status.container.clone().unwrap_or_default();
    let container = Some(ContainerStatus { fault: ContainerFault::Unhealthy, ..container });
    let error = if local.exit_error.is_empty() { UNHEALTHY.into() } else { clip(&local.exit_error) };
    TaskStatus { at: now, error, container, ..local.status.clone() }
}

/// Returns a status with the same state and a new message if the reason for waiting has changed.
/// Until the container starts, runtime errors also go in the error field, where users look for
/// them.
#[must_use]
pub fn with_updated_message(local: &Local, now: Timestamp) -> Option<TaskStatus> {
    let state = local.status.state;
    let progress_message = local.hold.as_ref().unwrap_or(&local.progress_message);
    let text = clip(if progress_message.is_empty() { message(state) } else { progress_message });
    let error = match local.attempts {
        _ if local.status.has_started() => local.status.error.clone(),
        0 => String::new(),
        _ => text.clone(),
    };
    let differs = local.status.message != text || local.status.error != error;
    (state >= TaskState::Accepted && differs).then(|| TaskStatus {
        at: now,
        message: text,
        error,
        ..local.status.clone()
    })
}

/// Error message for an unhealthy task whose health check gave no details.
const UNHEALTHY: &str = "unhealthy container";
/// The error of a task that its node stops before the host goes down.
pub const HOST_STOPPING: &str = "the host is shutting down";
const LEASE_EXPIRED: &str = "lease expired: the node lost contact with the leader and stopped the task";

pub(super) fn moved(local: &Local, now: Timestamp, state: TaskState) -> TaskStatus {
    debug_assert!(
        state > local.status.state,
        "the task state must advance, but moved to {state:?} from {:?}",
        local.status.state
    );
    let message = message(state).to_string();
    TaskStatus { state, at: now, message, error: String::new(), container: local.status.container.clone() }
}

pub(super) fn failed(local: &Local, now: Timestamp, error: &str) -> TaskStatus {
    let early = local.status.state < TaskState::Starting;
    let state = if early { TaskState::Rejected } else { TaskState::Failed };
    TaskStatus { error: clip(error), ..moved(local, now, state) }
}

fn ended(local: &Local, now: Timestamp, exit: &ExitStatus) -> TaskStatus {
    let succeeded = exit.code == 0 && exit.error.is_empty() && !exit.oom_killed;
    let status = if succeeded {
        moved(local, now, TaskState::Complete)
    } else {
        failed(local, now, &exit_message(exit))
    };
    with_exit(status, exit)
}

fn exit_message(exit: &ExitStatus) -> String {
    let mut text = format!("task: non-zero exit ({})", exit.code);
    if exit.code == 0 {
        text = "task: failed".into();
    }
    if exit.oom_killed {
        text.push_str(": out of memory");
    }
    if !exit.error.is_empty() {
        text.push_str(": ");
        text.push_str(&exit.error);
    }
    text
}

fn with_exit(mut status: TaskStatus, exit: &ExitStatus) -> TaskStatus {
    if let Some(container) = &mut status.container {
        exit.record(container);
    }
    status
}

fn message(state: TaskState) -> &'static str {
    match state {
        TaskState::Accepted => "accepted",
        TaskState::Preparing => "preparing",
        TaskState::Ready => "prepared",
        TaskState::Starting => "starting",
        TaskState::Running => "started",
        TaskState::Complete => "finished",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        _ => "",
    }
}

fn clip(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
#[path = "fsm_tests.rs"]
pub(crate) mod tests;
