//! The reason why the cluster stopped or replaced a task.

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// Kept for as long as the task is. The task's own status cannot hold it, because its node
/// overwrites that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRecord {
    pub at: Timestamp,
    /// A clause such as "its node h4 is down".
    pub reason: String,
    /// The cause is an update or the task's own exit, so the reason is not shown as an error.
    pub is_routine: bool,
}
