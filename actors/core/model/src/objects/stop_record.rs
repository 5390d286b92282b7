//! The reason why the cluster stopped or replaced a task.

use serde::{Deserialize, Serialize};

use super::Timestamp;
use crate::fields::InfoSince;

/// Records why a task was stopped, and is kept as long as the task. It cannot be part of the task's
/// status, because the node overwrites that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRecord {
    pub at: Timestamp,
    /// A clause such as "its node h4 is down".
    pub reason: String,
    /// Whether the cause is routine, such as an update or the task's own exit, and so is not shown
    /// as an error.
    pub is_routine: bool,
    #[serde(with = "InfoSince::<5>")]
    pub cause: StopCause,
}

/// The causes on which decisions depend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopCause {
    /// Also every cause in the format of version 0.4.
    #[default]
    Other,
    /// A task with the service's new spec replaces it.
    Update,
    /// Its node is in maintenance.
    Maintenance,
    /// It was meant to take over from a task on another node, which stays instead.
    MoveAbandoned,
}

impl StopRecord {
    /// Creates a record whose cause no decision depends on, and that is shown as an error.
    #[must_use]
    pub const fn new(at: Timestamp, reason: String) -> Self {
        Self { at, reason, is_routine: false, cause: StopCause::Other }
    }

    /// Returns the cause, also of a record from version 0.4, whose texts can no longer change.
    #[must_use]
    pub fn cause(&self) -> StopCause {
        match (self.cause, self.reason.as_str()) {
            (StopCause::Other, "its service was updated") => StopCause::Update,
            (StopCause::Other, "its move has failed, so the old task stays") => StopCause::MoveAbandoned,
            (StopCause::Other, text) if text.ends_with("is in maintenance") => StopCause::Maintenance,
            (cause, _) => cause,
        }
    }
}
