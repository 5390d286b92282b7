//! The restart policy: whether and when a terminated task is replaced.
//!
//! Each task carries its own counters ([`Task::restarts`], [`Task::attempts`]), so they do not
//! depend on the task history limit.

use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Backoff, RestartCondition, RestartPolicy, Service, Task, TaskState, has_latest_spec};

/// Maximum crash-loop backoff, unless the policy's own delay is longer.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Number of consecutive restarts before the backoff begins. Early failures may only mean that the
/// task's dependencies are still starting.
const RESTARTS_WITHOUT_BACKOFF: u32 = 3;
/// Minimum base for the backoff, used if the policy's delay is shorter.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// Maximum number of characters of an error that are quoted in the next task's message.
const ERROR_CHARS_MAX: usize = 200;

/// The restart decision for a slot whose task terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    Retry(Attempt),
    /// The task is not restarted.
    Never,
}

/// The delay and counters for a restarted task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Attempt {
    /// How long the new task is held back.
    pub(super) delay: Duration,
    /// See [`Task::restarts`].
    pub(super) restarts: u32,
    /// See [`Task::attempts`].
    pub(super) attempts: u32,
}

/// Returns whether the task exited on its own, which counts against the restart policy.
pub(super) fn exited_on_its_own(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
}

/// Describes how the task exited, for the next task's status message.
pub(super) fn describe_exit(task: &Task) -> String {
    let text = match task.status.state {
        TaskState::Complete => "exited with code 0",
        _ if task.status.error.is_empty() => task.status.state.as_str(),
        _ => &task.status.error,
    };
    text.chars().take(ERROR_CHARS_MAX).collect()
}

/// Returns whether both tasks were created before, or both after, the last task spec change. That
/// change resets the attempt count.
pub(super) fn same_generation(service: &Service, a: &Task, b: &Task) -> bool {
    has_latest_spec(service, a) == has_latest_spec(service, b)
}

/// Decides whether to restart `ended`, a terminated task that is meant to run. `tasks` are all
/// tasks of its slot.
pub(super) fn restart(service: &Service, tasks: &[&Arc<Task>], ended: &Task) -> Restart {
    let policy = &service.spec.task.restart;
    let wanted = match policy.condition {
        RestartCondition::Any => true,
        RestartCondition::OnFailure => ended.status.state != TaskState::Complete,
        RestartCondition::None => false,
    };
    let attempts = attempts(service, tasks, ended);
    if !wanted || (policy.max_attempts > 0 && u64::from(attempts) >= policy.max_attempts) {
        return Restart::Never;
    }
    // Failures of an older spec do not count against the current one.
    let counts = has_latest_spec(service, ended);
    let restarts = if counts { ended.restarts.saturating_add(1) } else { 0 };
    let attempts = if counts { attempts.saturating_add(1) } else { 0 };
    let delay = if is_injected(Bug::NoRestartDelay) { Duration::ZERO } else { delay(policy, restarts) };
    Restart::Retry(Attempt { delay, restarts, attempts })
}

/// Returns the policy's delay, doubled for each consecutive restart beyond
/// `RESTARTS_WITHOUT_BACKOFF`, up to `DELAY_MAX`.
fn delay(policy: &RestartPolicy, restarts: u32) -> Duration {
    let Some(further) = restarts.checked_sub(RESTARTS_WITHOUT_BACKOFF).filter(|further| *further > 0) else {
        return policy.delay;
    };
    Backoff::new(policy.delay.max(DELAY_MIN), DELAY_MAX.max(policy.delay)).delay_after(further)
}

/// Returns how often the slot was restarted within the policy's window before `ended` terminated.
///
/// Uses only timestamps set by managers. Tasks that seem to have terminated after `ended` count
/// too, because managers' clocks differ and can go backwards.
fn attempts(service: &Service, tasks: &[&Arc<Task>], ended: &Task) -> u32 {
    if is_injected(Bug::RestartCountLost) {
        return 0;
    }
    let window = service.spec.task.restart.window;
    let end = ended.meta.updated_at;
    let counted = tasks
        .iter()
        .filter(|task| task.id != ended.id && is_attempt(service, task, ended))
        .filter(|task| window.is_zero() || task.meta.updated_at.plus(window) > end)
        .count();
    let counted = u32::try_from(counted).unwrap_or(u32::MAX);
    let recorded = if has_latest_spec(service, ended) { ended.attempts } else { 0 };
    if window.is_zero() { counted.max(recorded) } else { counted }
}

/// Returns whether `task` exited on its own, was replaced, and was created on the same side of the
/// last task spec change as `ended`.
pub(super) fn is_attempt(service: &Service, task: &Task, ended: &Task) -> bool {
    exited_on_its_own(task) && task.desired > TaskState::Running && same_generation(service, task, ended)
}
