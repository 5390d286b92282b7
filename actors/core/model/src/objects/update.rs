//! The status of service updates and rollbacks.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::label_keys::UPDATE_PROMOTE;
use super::{ServiceSpec, TaskId, Timestamp};
use crate::fields::VariantSince;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateFailure {
    /// A new task failed or exited prematurely.
    TaskFailed(TaskId),
    /// A new task cannot be scheduled on any node.
    NoNode {
        task: TaskId,
        /// The scheduler's explanation.
        why: String,
    },
    /// A new task is stuck before reaching the running state.
    NoProgress { task: TaskId, why: String },
    /// The error rate rose compared with the previous revision. Both values are percentages of
    /// responses.
    Errors { before: u32, since: u32 },
    /// The release with this number, which has started the update, has failed or was canceled.
    ReleaseStopped(#[serde(with = "VariantSince::<5>")] u32),
}

impl fmt::Display for UpdateFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TaskFailed(task) => write!(f, "due to failure or early termination of task {task}"),
            Self::NoNode { task, why } => write!(f, "because task {task} cannot be scheduled: {why}"),
            Self::NoProgress { task, why } => write!(f, "because task {task} is not making progress: {why}"),
            Self::ReleaseStopped(number) => write!(f, "because release {number} has stopped"),
            Self::Errors { before, since } => {
                write!(
                    f,
                    "because {since}% of responses were errors, compared with {before}% before the \
                     update"
                )
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RollbackCause {
    User,
    Failure(UpdateFailure),
}

/// The manual promotion that an update is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promotion {
    /// The canaries of a step are running, and the update can proceed.
    Step {
        /// Current step, starting at 1.
        step: u32,
        steps: u32,
    },
    /// All new tasks of a blue-green rollout are running, and traffic can be switched.
    Switch,
}

impl fmt::Display for Promotion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Step { step, steps } => write!(f, "the canaries of step {step} of {steps} are running")?,
            Self::Switch => {
                f.write_str("the new tasks are running alongside the old ones, without traffic")?
            }
        }
        write!(f, "; continue with `shoal service approve` or the label {UPDATE_PROMOTE}=next, or roll back")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateState {
    Updating,
    Paused(UpdateFailure),
    Completed,
    /// The previous spec has been restored, but no tasks have been replaced yet.
    RollbackStarted(RollbackCause),
    /// Tasks are being replaced with the previous spec.
    RollingBack(RollbackCause),
    /// The rollback itself failed and was paused.
    RollbackPaused(UpdateFailure),
    RollbackCompleted(RollbackCause),
    /// The rollout is healthy so far and waits for a user to promote it. The old tasks are still
    /// running.
    AwaitsPromotion(Promotion),
}

impl UpdateState {
    /// Returns the task whose failure paused or rolled back the update.
    #[must_use]
    pub const fn failed_task(&self) -> Option<TaskId> {
        match self {
            Self::Paused(UpdateFailure::TaskFailed(task))
            | Self::RollbackPaused(UpdateFailure::TaskFailed(task))
            | Self::RollbackStarted(RollbackCause::Failure(UpdateFailure::TaskFailed(task)))
            | Self::RollingBack(RollbackCause::Failure(UpdateFailure::TaskFailed(task)))
            | Self::RollbackCompleted(RollbackCause::Failure(UpdateFailure::TaskFailed(task))) => Some(*task),
            _ => None,
        }
    }

    /// Returns whether this is one of the rollback states.
    #[must_use]
    pub const fn is_rollback(&self) -> bool {
        !matches!(self, Self::Updating | Self::Paused(_) | Self::Completed | Self::AwaitsPromotion(_))
    }

    /// Returns whether tasks are currently being replaced.
    #[must_use]
    pub const fn is_under_way(&self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted(_) | Self::RollingBack(_))
    }

    /// Returns whether the update waits for manual promotion.
    #[must_use]
    pub const fn awaits_promotion(&self) -> bool {
        matches!(self, Self::AwaitsPromotion(_))
    }

    /// Returns whether a failure paused the update or rollback.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        matches!(self, Self::Paused(_) | Self::RollbackPaused(_))
    }

    #[must_use]
    pub const fn is_completed(&self) -> bool {
        matches!(self, Self::Completed | Self::RollbackCompleted(_))
    }

    /// Returns the cause of the rollback. A paused rollback keeps only its own failure, so it
    /// returns `None`.
    #[must_use]
    pub const fn cause(&self) -> Option<&RollbackCause> {
        match self {
            Self::RollbackStarted(cause) | Self::RollingBack(cause) | Self::RollbackCompleted(cause) => {
                Some(cause)
            }
            _ => None,
        }
    }

    /// Returns the failure that paused or rolled back the update.
    #[must_use]
    pub const fn failure(&self) -> Option<&UpdateFailure> {
        match self {
            Self::Paused(failure) | Self::RollbackPaused(failure) => Some(failure),
            _ => match self.cause() {
                Some(RollbackCause::Failure(failure)) => Some(failure),
                _ => None,
            },
        }
    }
}

impl fmt::Display for UpdateState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Updating => "update in progress",
            Self::Paused(_) => "update paused",
            Self::Completed => "update completed",
            Self::RollbackStarted(RollbackCause::User) => "rollback started by a user",
            Self::RollbackStarted(_) => "rollback started",
            Self::RollingBack(_) => "rollback in progress",
            Self::RollbackPaused(_) => "rollback paused",
            Self::RollbackCompleted(RollbackCause::User) => "rollback completed",
            Self::RollbackCompleted(_) => "rollback completed, triggered",
            Self::AwaitsPromotion(promotion) => {
                return write!(f, "update awaiting promotion: {promotion}");
            }
        })?;
        self.failure().map_or(Ok(()), |failure| write!(f, " {failure}"))
    }
}

/// The progress of an update. Its `Display` output is the `Message` field in Docker's API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    /// Name of a task that blocks the update because it cannot be scheduled.
    pub unplaced: Option<String>,
    /// Number of slots in which a task failed during the update. Set on completion.
    pub failed_slots: u32,
}

impl UpdateStatus {
    #[must_use]
    pub const fn new(state: UpdateState, started_at: Timestamp) -> Self {
        Self { state, started_at, completed_at: None, unplaced: None, failed_slots: 0 }
    }

    /// Returns the audit log text for an automatic rollback, including the image change if there is
    /// one.
    #[must_use]
    pub fn log_message(&self, from: &ServiceSpec, to: &ServiceSpec) -> String {
        let (from, to) = (&from.task.container.image, &to.task.container.image);
        if from == to { self.to_string() } else { format!("{self}: Image {from} -> {to}") }
    }

    /// Returns the total length of all strings, in bytes.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let why = match self.state.failure() {
            Some(UpdateFailure::NoNode { why, .. } | UpdateFailure::NoProgress { why, .. }) => why.len(),
            _ => 0,
        };
        self.unplaced.as_ref().map_or(0, String::len) + why
    }
}

impl fmt::Display for UpdateStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.state)?;
        if let Some(task) = &self.unplaced {
            write!(f, ": {task} is waiting for a suitable node")?;
        }
        match self.failed_slots {
            0 => Ok(()),
            1 => f.write_str("; a task failed during the rollout"),
            more => write!(f, "; tasks in {more} slots failed during the rollout"),
        }
    }
}
