//! The log form of a new task, which refers to a stored spec instead of copying it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{
    NodeId, PortConfig, ServiceId, Slot, Task, TaskId, TaskNetwork, TaskSpec, TaskState, TaskStatus,
    Timestamp,
};

/// Where a new task's spec, spec version and host ports come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpecSource {
    /// The service's current spec.
    Service,
    /// The service's current spec, for the run of a scheduled job that has this first spec version.
    Run(u64),
    /// The same revision as this task, even if the service has a newer one.
    SameAs(TaskId),
    /// The service's rollback target. It exists only during a rollout.
    Previous,
    /// The write itself, so the service need not exist. The cluster's own components do not use
    /// this. It lets tests and benchmarks build any state in one step.
    Inline(Box<InlineTask>),
}

/// The fields of a [`Task`] that are otherwise copied from its service or set by later writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineTask {
    pub(crate) service_name: Arc<str>,
    pub(crate) node_id: Option<NodeId>,
    pub(crate) spec: Arc<TaskSpec>,
    pub(crate) spec_version: u64,
    pub(crate) ports: Vec<PortConfig>,
    pub(crate) networks: Vec<TaskNetwork>,
    pub(crate) status: TaskStatus,
}

/// A request to create a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    pub id: TaskId,
    pub service: ServiceId,
    pub slot: Slot,
    pub source: SpecSource,
    /// A task of the same slot that is stopped once this one is running.
    pub replaces: Option<TaskId>,
    /// `Running`, or `Ready` if the start is held back.
    pub desired: TaskState,
    /// See [`Task::start_after`].
    pub start_after: Option<Timestamp>,
    /// See [`Task::restarts`].
    pub restarts: u32,
    /// See [`Task::attempts`].
    pub attempts: u32,
    /// Initial status message, which explains what the task is waiting for.
    pub message: String,
}

impl NewTask {
    /// Creates a request for a task that runs the service's current spec as soon as possible.
    #[must_use]
    pub fn new(id: TaskId, service: ServiceId, slot: Slot) -> Self {
        Self {
            id,
            service,
            slot,
            source: SpecSource::Service,
            replaces: None,
            desired: TaskState::Running,
            start_after: None,
            restarts: 0,
            attempts: 0,
            message: "pending task scheduling".into(),
        }
    }

    /// Returns the length of the texts in bytes, or `None` if the request contains a whole spec.
    pub(super) fn text_bytes(&self) -> Option<usize> {
        (!matches!(self.source, SpecSource::Inline(_))).then_some(self.message.len())
    }
}

/// Requests exactly this task, with [`SpecSource::Inline`].
impl From<Task> for NewTask {
    fn from(task: Task) -> Self {
        #[rustfmt::skip]
        let Task {
            id, service_id: service, slot, desired, start_after, restarts, attempts,
            service_name, node_id, spec, spec_version, ports, networks, mut status, meta: _, volumes: _,
            implicit_volumes: _, startup: _, has_outdated_files: _, joined_task: _,
        } = task;
        let message = std::mem::take(&mut status.message);
        let inline = InlineTask { service_name, node_id, spec, spec_version, ports, networks, status };
        let source = SpecSource::Inline(Box::new(inline));
        Self { id, service, slot, source, replaces: None, desired, start_after, restarts, attempts, message }
    }
}

impl From<Arc<Task>> for NewTask {
    fn from(task: Arc<Task>) -> Self {
        Arc::unwrap_or_clone(task).into()
    }
}
