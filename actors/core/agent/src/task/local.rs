//! A node's local state for one task, and how action results update it.

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Backoff, ContainerFault, ContainerStatus, Task, TaskState, TaskStatus, Timestamp};

use super::{Action, ControllerError, ExitStatus, LocalContainer, RunState};

/// Maximum delay between retries of a failed runtime operation.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), RETRY_DELAY_MAX);

/// Returns the backoff after `attempts` consecutive failures. It doubles up to [`RETRY_DELAY_MAX`].
#[must_use]
pub fn retry_delay(attempts: u32) -> Duration {
    RETRY.delay_after(attempts.saturating_sub(1))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Healthy, or has no health check.
    Good,
    /// The health check has not passed yet.
    Awaited,
    Bad,
}

/// The last known state of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Container {
    /// The container must be inspected.
    #[default]
    Unknown,
    /// The container does not exist.
    Absent,
    /// Created but not started.
    Created,
    Running(Health),
    Exited(ExitStatus),
}

/// The result of an `Action`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Result of `Inspect`.
    Inspected(Result<LocalContainer, ControllerError>),
    /// Result of `Prepare`.
    Prepared(Result<ContainerStatus, ControllerError>),
    /// Result of `Start`.
    Started(Result<ContainerStatus, ControllerError>),
    /// Result of `WaitHealthy`.
    Healthy(Result<RunState, ControllerError>),
    /// Result of `Wait`.
    Ended(Result<ExitStatus, ControllerError>),
    /// Result of `Drain`, which cannot fail.
    Drained,
    /// Result of `Stop`.
    Stopped(Result<ExitStatus, ControllerError>),
    /// Result of `Remove`.
    Removed(Result<(), ControllerError>),
    /// The action was cancelled before it finished.
    Dropped(Action),
}

/// A node's local state for one task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// The observed status. Its state only moves forward.
    pub status: TaskStatus,
    pub container: Container,
    /// The task is no longer assigned to this node, so its container and record must be removed.
    pub removed: bool,
    /// The task has ended and its container must be removed, but its record is kept.
    pub discard: bool,
    /// Set when `Wait` or `WaitHealthy` returned an exit status with an error message, possibly
    /// from a health check. The container must be inspected, and is unhealthy if it is still
    /// running.
    pub verify: bool,
    /// The error message of the last exit status from `Wait` or `WaitHealthy`, such as the health
    /// check's output.
    pub exit_error: String,
    /// Whether the task must still be drained before it is stopped.
    pub drains: bool,
    /// A permanent task error that has not been reported yet.
    pub failure: Option<String>,
    /// The reason the task is not progressing. Replaces the state's default message.
    pub progress_message: String,
    /// Number of consecutive runtime failures.
    pub attempts: u32,
    /// Earliest time for the next attempt.
    pub retry_at: Option<Timestamp>,
    /// The reason the prepared container must not start yet. Shown as the task's message.
    pub hold: Option<String>,
    /// The node's lease expired while the task may have been running, so it must stop.
    pub is_lease_expired: bool,
    /// The host is shutting down, so a running container must stop, and no other may start.
    pub is_host_stopping: bool,
}

impl Local {
    /// Creates the state for an assigned task that has no local record.
    ///
    /// `new` is true if the task was assigned during the current session with the leader, and false
    /// if it was in the session's initial assignments. In the latter case it may have started
    /// before the node restarted, leaving no record or report. The container is therefore assumed
    /// absent only if the task is `new` and has not reached `Preparing`.
    #[must_use]
    pub fn assigned(task: &Task, new: bool) -> Self {
        let mut status = task.status.clone();
        status.state = status.state.max(TaskState::Assigned);
        let fresh = new && status.state < TaskState::Preparing || is_injected(Bug::ContainerLookupSkipped);
        let container = if fresh { Container::Absent } else { Container::Unknown };
        Self { status, container, ..Self::default() }
    }

    /// Creates the state for a task loaded from the node's disk. Its container must be inspected.
    #[must_use]
    pub fn restored(status: TaskStatus) -> Self {
        Self { status, ..Self::default() }
    }

    /// Returns whether the container is running or might be.
    #[must_use]
    pub fn may_run(&self) -> bool {
        match self.container {
            Container::Unknown | Container::Running(_) => true,
            // The engine may still carry out a start that is in progress or has timed out.
            Container::Created => self.status.state >= TaskState::Starting,
            Container::Absent | Container::Exited(_) => false,
        }
    }

    /// Makes the task stop immediately, without a drain or backoff.
    pub fn expire_lease(&mut self) {
        self.is_lease_expired = true;
        self.drains = false;
        self.retry_at = None;
    }

    /// Updates the state with the result of an action.
    pub fn absorb(&mut self, outcome: Outcome, now: Timestamp) {
        match outcome {
            Outcome::Inspected(result) => self.take(result, now, |local, found| {
                match found.state {
                    RunState::Running { .. } => local.record_start(found.status),
                    _ => local.store_container_status(found.status),
                }
                local.container = match known(found.state) {
                    Container::Running(_) if local.verify => Container::Running(Health::Bad),
                    other => other,
                };
                local.verify = false;
            }),
            Outcome::Prepared(result) => self.take(result, now, |local, status| {
                // A container that has already run predates a daemon restart and must not be
                // started again.
                let fresh = status.pid.is_none() && status.exit_code.is_none();
                local.container = if fresh { Container::Created } else { Container::Unknown };
                local.store_container_status(status);
            }),
            Outcome::Started(result) => self.take(result, now, |local, status| {
                local.record_start(status);
                local.container = Container::Running(Health::Awaited);
            }),
            // After an interrupted wait, a quick inspect confirms that the runtime is back before
            // the wait resumes.
            Outcome::Healthy(Err(ControllerError::Unavailable(reason)))
            | Outcome::Ended(Err(ControllerError::Unavailable(reason))) => {
                self.container = Container::Unknown;
                let result = Err::<(), _>(ControllerError::Unavailable(reason));
                self.take(result, now, |_, ()| {});
            }
            Outcome::Healthy(result) => self.take(result, now, |local, state| match state {
                RunState::Exited(exit) => local.record_exit(exit),
                other => local.container = known(other),
            }),
            Outcome::Ended(result) => self.take(result, now, Self::record_exit),
            Outcome::Stopped(Err(_)) if is_injected(Bug::FailedStopCountsAsDone) => {
                self.container = Container::Exited(ExitStatus::default());
            }
            Outcome::Stopped(result) => self.take(result, now, |local, exit| {
                local.container = Container::Exited(exit);
            }),
            Outcome::Drained => self.drains = false,
            Outcome::Removed(result) => {
                self.take(result, now, |local, ()| local.container = Container::Absent);
            }
            // The runtime may still create or start the container. Other cancelled actions only
            // waited, so they changed nothing.
            Outcome::Dropped(Action::Prepare | Action::Start) => self.container = Container::Unknown,
            Outcome::Dropped(_) => {}
        }
    }

    fn take<T>(
        &mut self,
        result: Result<T, ControllerError>,
        now: Timestamp,
        apply: impl FnOnce(&mut Self, T),
    ) {
        let problem = match result {
            Ok(value) => {
                apply(self, value);
                (self.attempts, self.retry_at) = (0, None);
                self.progress_message.clear();
                return;
            }
            Err(ControllerError::NotFound(_)) => {
                self.verify = false;
                self.container = Container::Absent;
                (self.attempts, self.retry_at) = (0, None);
                self.progress_message.clear();
                return;
            }
            // A task error fails an active task. If the task has ended or been unassigned, the
            // action is retried instead.
            Err(ControllerError::Task(text)) if !self.removed && !self.status.state.is_terminal() => {
                self.failure = Some(text);
                return;
            }
            Err(error) => error.to_string(),
        };
        self.attempts = self.attempts.saturating_add(1);
        self.retry_at = Some(now.plus(retry_delay(self.attempts)));
        self.progress_message = problem;
    }

    /// Records an exit status. If it has an error message, it may come from a failed health check
    /// while the container still runs, so the container must be inspected.
    fn record_exit(&mut self, exit: ExitStatus) {
        self.verify = !exit.error.is_empty();
        self.exit_error.clone_from(&exit.error);
        self.container = if self.verify { Container::Unknown } else { Container::Exited(exit) };
    }

    /// Records that the container is running. A task counts as started once it has a PID, so an
    /// unknown PID is stored as 0.
    fn record_start(&mut self, status: ContainerStatus) {
        if !self.status.has_started() {
            // Clear the error that was blocking the start.
            self.status.error.clear();
        }
        self.store_container_status(ContainerStatus { pid: status.pid.or(Some(0)), ..status });
    }

    /// Stores the container status, keeping the recorded fault, ports and mounts if the runtime
    /// reports none.
    fn store_container_status(&mut self, mut status: ContainerStatus) {
        if status.fault == ContainerFault::None {
            status.fault = self.status.container.as_ref().map_or(ContainerFault::None, |known| known.fault);
        }
        if status.ports.is_empty()
            && let Some(known) = &mut self.status.container
        {
            status.ports = std::mem::take(&mut known.ports);
        }
        if status.mounts.is_empty() {
            status.mounts = self.status.mounts().to_vec();
        }
        self.status.container = Some(status);
    }
}

fn known(state: RunState) -> Container {
    match state {
        RunState::Created => Container::Created,
        RunState::Running { healthy: Some(false) } if !is_injected(Bug::HealthIgnored) => {
            Container::Running(Health::Awaited)
        }
        RunState::Running { .. } => Container::Running(Health::Good),
        RunState::Exited(exit) => Container::Exited(exit),
    }
}
