//! Storage and wire format for lists of tasks, in which each shared spec appears only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ImplicitMount, Meta, NodeId, PortConfig, ServiceId, Slot, Startup, Task, TaskId, TaskNetwork, TaskSpec,
    TaskState, TaskStatus, Timestamp, VolumeClaim,
};
use crate::fields::Since;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskBundle {
    specs: Vec<Arc<TaskSpec>>,
    tasks: Vec<TaskRecord>,
}

/// A serialized task. `spec` is an index into a list of specs that is stored with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRecord {
    meta: Meta,
    id: TaskId,
    service_id: ServiceId,
    service_name: Arc<str>,
    slot: Slot,
    node_id: Option<NodeId>,
    spec: u32,
    spec_version: u64,
    ports: Vec<PortConfig>,
    networks: Vec<TaskNetwork>,
    #[serde(default, with = "Since::<5>")]
    joined_task: Option<TaskId>,
    volumes: BTreeMap<String, VolumeClaim>,
    #[serde(default, with = "Since::<4>")]
    implicit_volumes: BTreeMap<String, ImplicitMount>,
    #[serde(default, with = "Since::<5>")]
    startup: Startup,
    #[serde(default, with = "Since::<5>")]
    has_outdated_files: bool,
    desired: TaskState,
    start_after: Option<Timestamp>,
    restarts: u32,
    attempts: u32,
    status: TaskStatus,
}

impl TaskRecord {
    pub fn of(task: &Task, spec: u32) -> Self {
        let Task {
            meta,
            id,
            service_id,
            service_name,
            slot,
            node_id,
            spec: _,
            spec_version,
            ports,
            networks,
            joined_task,
            volumes,
            implicit_volumes,
            startup,
            has_outdated_files,
            desired,
            start_after,
            restarts,
            attempts,
            status,
        } = task;
        Self {
            meta: *meta,
            id: *id,
            service_id: *service_id,
            service_name: Arc::clone(service_name),
            slot: *slot,
            node_id: *node_id,
            spec,
            spec_version: *spec_version,
            ports: ports.clone(),
            networks: networks.clone(),
            joined_task: *joined_task,
            volumes: volumes.clone(),
            implicit_volumes: implicit_volumes.clone(),
            startup: *startup,
            has_outdated_files: *has_outdated_files,
            desired: *desired,
            start_after: *start_after,
            restarts: *restarts,
            attempts: *attempts,
            status: status.clone(),
        }
    }

    /// Returns the task's service and spec version.
    pub const fn spec_key(&self) -> (ServiceId, u64) {
        (self.service_id, self.spec_version)
    }

    pub fn is_terminal(&self) -> bool {
        self.status.state.is_terminal()
    }

    pub fn open(self, specs: &[Arc<TaskSpec>]) -> Result<Task, BundleError> {
        let spec = specs.get(self.spec as usize).ok_or(BundleError(self.id))?;
        Ok(Task {
            meta: self.meta,
            id: self.id,
            service_id: self.service_id,
            service_name: self.service_name,
            slot: self.slot,
            node_id: self.node_id,
            spec: Arc::clone(spec),
            spec_version: self.spec_version,
            ports: self.ports,
            networks: self.networks,
            joined_task: self.joined_task,
            volumes: self.volumes,
            implicit_volumes: self.implicit_volumes,
            startup: self.startup,
            has_outdated_files: self.has_outdated_files,
            desired: self.desired,
            start_after: self.start_after,
            restarts: self.restarts,
            attempts: self.attempts,
            status: self.status,
        })
    }
}

/// Error returned when a task refers to a spec that is missing from its bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("task {0} refers to a missing spec")]
pub struct BundleError(pub TaskId);

/// Builds a `TaskBundle` incrementally.
#[derive(Debug, Default)]
pub struct BundleBuilder {
    bundle: TaskBundle,
    /// Maps each spec's pointer address to its index. Tasks of one revision share the same `Arc`.
    positions: BTreeMap<usize, u32>,
}

fn address(spec: &Arc<TaskSpec>) -> usize {
    Arc::as_ptr(spec).addr()
}

impl BundleBuilder {
    /// Returns whether the bundle already contains `spec`.
    #[must_use]
    pub fn has(&self, spec: &Arc<TaskSpec>) -> bool {
        self.positions.contains_key(&address(spec))
    }

    pub fn add(&mut self, task: &Task) {
        let specs = &mut self.bundle.specs;
        let spec = *self.positions.entry(address(&task.spec)).or_insert_with(|| {
            specs.push(Arc::clone(&task.spec));
            u32::try_from(specs.len() - 1).unwrap_or(u32::MAX)
        });
        self.bundle.tasks.push(TaskRecord::of(task, spec));
    }

    #[must_use]
    pub fn finish(self) -> TaskBundle {
        self.bundle
    }
}

impl<'a> FromIterator<&'a Arc<Task>> for TaskBundle {
    fn from_iter<I: IntoIterator<Item = &'a Arc<Task>>>(tasks: I) -> Self {
        let mut builder = BundleBuilder::default();
        tasks.into_iter().for_each(|task| builder.add(task));
        builder.finish()
    }
}

impl TaskBundle {
    /// Strips the notations (records of how the client wrote each spec) before the bundle is sent
    /// to nodes, which do not need them.
    #[must_use]
    pub fn without_notations(mut self) -> Self {
        self.specs.iter_mut().for_each(TaskSpec::remove_notation);
        self
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Unpacks the tasks, which share their specs.
    ///
    /// # Errors
    /// Returns an error if a task refers to a missing spec.
    pub fn open(self) -> Result<Vec<Task>, BundleError> {
        let Self { specs, tasks } = self;
        tasks.into_iter().map(|record| record.open(&specs)).collect()
    }
}
