//! The reason why the cluster stopped or replaced a task.

use serde::{Deserialize, Serialize};

use super::Timestamp;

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
}
