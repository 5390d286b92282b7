//! The steps of a task on its node, as a decision: from what is wanted and what is known to the one next thing to do.
//!
//! It looks at levels, never at edges: asked again at any time, after any crash, it gives the step that leads on from
//! there. The observed state only moves forward, one state a report. A failure before `Starting` is a rejection, at or
//! after it a failure; a runtime that does not answer is never the task's fault and is tried again with back-off.

use super::{Container, ExitStatus, Health, Local, RETRY_DELAY_MAX};
use crate::model::{ContainerFault, ContainerStatus, Task, TaskState, TaskStatus, Timestamp};
use crate::planted::{Bug, is_planted};

/// Failed stops in a row after which the container is killed and removed instead.
const STOP_ATTEMPTS_MAX: u32 = 5;
/// Most characters of an error or a note in a report.
const TEXT_CHARS_MAX: usize = 1024;

/// A step of the container runtime; one at a time for each task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Find out whether there is a container and how it fares.
    Inspect,
    /// Fetch the image, make the container.
    Prepare,
    Start,
    /// Wait for its health.
    WaitHealthy,
    /// Wait for its end.
    Wait,
    /// Let its traffic end: nothing new is given to it, what is under way may finish.
    Drain,
    /// Stop it, with grace.
    Stop,
    Remove,
}

/// What comes next for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Do(Action),
    /// Make this the observed status, and tell the managers.
    Report(TaskStatus),
    /// Nothing, until something changes.
    Idle,
    /// Ask again then.
    RetryAt(Timestamp),
    /// Nothing is left of it: drop its record.
    Forget,
}

/// What comes next. `local.status` must be the status last reported; no step may be under way.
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
        if let Some(status) = reworded(local, now) {
            return Next::Report(status);
        }
    }
    if let Some(at) = local.retry_at.filter(|at| *at > now && at.since(now) <= RETRY_DELAY_MAX) {
        return Next::RetryAt(at);
    }
    if local.removed {
        return clear_away(local);
    }
    if state.is_terminal() {
        return rest(local);
    }
    if local.is_lease_expired {
        return fence(task, local, now);
    }
    if task.desired >= TaskState::Shutdown {
        return wind_down(local, now);
    }
    advance(task, local, now)
}

/// Whether the step under way is to be given up, because the task shall end. Steps that only look, and a pull that may
/// take minutes, are given up; a start and a stop are short and are let finish. An expired lease cannot wait
/// for a start or a drain either.
#[must_use]
pub fn interrupts(task: &Task, local: &Local, under_way: Action) -> bool {
    if local.is_lease_expired {
        return !matches!(under_way, Action::Inspect | Action::Stop | Action::Remove);
    }
    let ends = local.removed || task.desired >= TaskState::Shutdown || local.status.state.is_terminal();
    ends && matches!(under_way, Action::Prepare | Action::WaitHealthy | Action::Wait)
}

/// Whether the next thing to do is to start its container, unless [`Local::hold`] is set.
#[must_use]
pub fn awaits_start(task: &Task, local: &Local) -> bool {
    let is_wanted = task.desired == TaskState::Running && !local.removed && !local.is_lease_expired;
    let is_prepared = matches!(local.status.state, TaskState::Ready | TaskState::Starting);
    is_wanted && is_prepared && local.container == Container::Created
}

/// Whether its traffic has to end before it is stopped.
fn drains(local: &Local) -> bool {
    local.drains && !is_planted(Bug::StoppedUndrained)
}

/// The next step towards the end of what runs: its traffic ends first, and what cannot be stopped is removed.
fn halt(local: &Local) -> Action {
    if drains(local) {
        Action::Drain
    } else if local.attempts < STOP_ATTEMPTS_MAX {
        Action::Stop
    } else {
        Action::Remove
    }
}

/// It is not wanted here any more: stop, then remove.
fn clear_away(local: &Local) -> Next {
    match &local.container {
        Container::Running(_) if is_planted(Bug::UnassignedNotStopped) => Next::Forget,
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Created | Container::Exited(_) => Next::Do(Action::Remove),
        Container::Absent => Next::Forget,
    }
}

/// It has ended. Its container is kept for its logs, but must not run.
fn rest(local: &Local) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Exited(_) if local.verify => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Exited(_) if local.discard => Next::Do(Action::Remove),
        // It has said nothing, and its secrets are on this host still.
        Container::Created => Next::Do(Action::Remove),
        Container::Exited(_) | Container::Absent => Next::Idle,
    }
}

/// It shall end, and has not.
fn wind_down(local: &Local, now: Timestamp) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) if drains(local) => Next::Do(Action::Drain),
        Container::Running(_) => Next::Do(Action::Stop),
        Container::Absent | Container::Created => Next::Report(moved(local, now, TaskState::Shutdown)),
        Container::Exited(exit) => Next::Report(with_exit(moved(local, now, TaskState::Shutdown), exit)),
    }
}

/// Its lease has expired. The report lets a successor start, so it waits until nothing can run.
fn fence(task: &Task, local: &Local, now: Timestamp) -> Next {
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        // The engine may still carry out an interrupted start.
        Container::Created => Next::Do(Action::Remove),
        _ if task.desired >= TaskState::Shutdown => wind_down(local, now),
        Container::Exited(exit) => Next::Report(with_exit(failed(local, now, LEASE_EXPIRED), exit)),
        Container::Absent => Next::Report(failed(local, now, LEASE_EXPIRED)),
    }
}

/// It shall run. The restart delay (`start_after`) is the managers' to keep: they hold `desired` at `Ready`.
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
        (TaskState::Preparing, Container::Absent) => Next::Do(Action::Prepare),
        (TaskState::Preparing, _) => report(TaskState::Ready),
        (_, Container::Absent) => Next::Report(failed(local, now, "its container has vanished")),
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

/// What was found unhealthy is stopped before it is called failed, so that nothing takes its place beside it. That it is unhealthy is
/// reported before: from then on it gets no traffic.
fn give_up(local: &Local, now: Timestamp) -> Next {
    let why = &local.status.error;
    match &local.container {
        Container::Unknown => Next::Do(Action::Inspect),
        Container::Running(_) => Next::Do(halt(local)),
        Container::Exited(exit) => Next::Report(with_exit(failed(local, now, why), exit)),
        Container::Created | Container::Absent => Next::Report(failed(local, now, why)),
    }
}

fn unhealthy(local: &Local, now: Timestamp) -> TaskStatus {
    let container = local.status.container.clone().unwrap_or_default();
    let container = Some(ContainerStatus { fault: ContainerFault::Unhealthy, ..container });
    let error = if local.verdict.is_empty() { UNHEALTHY.into() } else { clip(&local.verdict) };
    TaskStatus { at: now, error, container, ..local.status.clone() }
}

/// The same state with another message, if what keeps the task waiting has changed. What the runtime failed at is an error, as long as
/// nothing was started: users look there for what holds a task up.
#[must_use]
pub fn reworded(local: &Local, now: Timestamp) -> Option<TaskStatus> {
    let state = local.status.state;
    let note = local.hold.as_ref().unwrap_or(&local.note);
    let text = clip(if note.is_empty() { message(state) } else { note });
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

/// Why an unhealthy task is stopped, and has failed, where its health check said nothing.
const UNHEALTHY: &str = "unhealthy container";
const LEASE_EXPIRED: &str = "lease expired: the node lost contact with the leader and stopped the task";

pub(super) fn moved(local: &Local, now: Timestamp, state: TaskState) -> TaskStatus {
    debug_assert!(state > local.status.state, "{state:?} after {:?}", local.status.state);
    let message = message(state).to_string();
    TaskStatus { state, at: now, message, error: String::new(), container: local.status.container.clone() }
}

pub(super) fn failed(local: &Local, now: Timestamp, error: &str) -> TaskStatus {
    let early = local.status.state < TaskState::Starting;
    let state = if early { TaskState::Rejected } else { TaskState::Failed };
    TaskStatus { error: clip(error), ..moved(local, now, state) }
}

fn ended(local: &Local, now: Timestamp, exit: &ExitStatus) -> TaskStatus {
    let well = exit.code == 0 && exit.error.is_empty() && !exit.oom_killed;
    let status =
        if well { moved(local, now, TaskState::Complete) } else { failed(local, now, &exit_message(exit)) };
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

/// One of each, for the file that holds the wording.
#[cfg(test)]
pub(crate) fn examples() -> Vec<String> {
    let exit =
        |code, oom_killed, error: &str| exit_message(&ExitStatus { code, oom_killed, error: error.into() });
    let failed = exit(127, false, "exec: \"nginx\": executable file not found");
    vec![exit(1, false, ""), exit(137, true, ""), failed, UNHEALTHY.to_owned()]
}

fn clip(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
#[path = "fsm_tests.rs"]
pub(crate) mod tests;
