//! Messages handled by the task runner.

use std::sync::Arc;

use actix::Message;
use shoal_agent::task::{ControllerError, LocalContainer, Outcome};
use shoal_model::{Task, TaskId};

use super::{Change, StoreError};

/// The complete list of this node's tasks. All others are removed.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct SetComplete(pub(super) Vec<Arc<Task>>);

/// Removes all tasks and ignores further assignments.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Leave;

/// Stops all containers and starts no others. Returns whether all have stopped.
#[derive(Message)]
#[rtype(result = "bool")]
pub(super) struct StopWithHost;

/// New, changed and removed tasks.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct ChangeAssignments {
    pub(super) changed: Vec<Arc<Task>>,
    pub(super) removed: Vec<TaskId>,
}

/// Requests the tasks whose containers are running.
#[derive(Message)]
#[rtype(result = "Vec<RunningTask>")]
pub(super) struct Running;

/// Requests the tasks that have stopped or are unhealthy, most recent first.
#[derive(Message)]
#[rtype(result = "Vec<TaskId>")]
pub(super) struct StoppedTasks;

/// A task whose container is running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningTask {
    pub id: TaskId,
    /// Host PID of the container's main process.
    pub pid: u32,
    /// Service name and slot, such as `web.1`.
    pub name: String,
    /// Memory limit in bytes, or 0 if unlimited.
    pub memory_max: u64,
    /// The container's TCP ports that are published in host mode.
    pub host_ports: Vec<u16>,
}

/// Stops the runner and leaves the containers running.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Shutdown;

/// Outcome of a finished step.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct StepDone {
    pub(super) task_id: TaskId,
    /// Step number, used to ignore late messages from cancelled steps.
    pub(super) number: u64,
    pub(super) outcome: Outcome,
}

/// Progress update from a running step.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct StepProgress {
    pub(super) task_id: TaskId,
    pub(super) number: u64,
    pub(super) line: String,
}

/// Re-evaluates a task's next step.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Wake(pub(super) TaskId);

/// Result of listing the containers that carry this node's label.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Listed(pub(super) Result<Vec<LocalContainer>, ControllerError>);

/// An orphaned container was removed.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct OrphanRemoved(pub(super) TaskId);

/// Result of writing the task records. An error carries the changes that were not written.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Saved(pub(super) Result<(), (StoreError, Vec<Change>)>);
