//! Preemption: stopping lower-priority tasks to free capacity for another task.

use serde::{Deserialize, Serialize};

use super::{NodeId, TaskId};

/// Records that other tasks were preempted to make capacity for a slot's task.
///
/// It is kept as long as the service's spec is unchanged, so that a crash-looping task does not
/// preempt again on every restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The task for which capacity was freed.
    pub task: TaskId,
    /// The task's spec version.
    pub spec_version: u64,
    /// The node on which capacity was freed.
    pub node: NodeId,
    /// Whether the task is still waiting for that capacity.
    pub is_open: bool,
}
