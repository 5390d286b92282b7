//! Storage and wire format for lists of tasks, in which each shared spec appears only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    Meta, NodeId, PortConfig, ServiceId, Slot, Task, TaskId, TaskNetwork, TaskSpec, TaskState, TaskStatus,
    Timestamp,
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskBundle {
    specs: Vec<Arc<TaskSpec>>,
    tasks: Vec<Record>,
}

/// A serialized task. `spec` is an index into the bundle's specs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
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
    desired: TaskState,
    start_after: Option<Timestamp>,
    restarts: u32,
    attempts: u32,
    status: TaskStatus,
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
        let Task {
            meta,
            id,
            service_id,
            service_name,
            slot,
            node_id,
            spec,
            spec_version,
            ports,
            networks,
            desired,
            start_after,
            restarts,
            attempts,
            status,
        } = task;
        let specs = &mut self.bundle.specs;
        let spec = *self.positions.entry(address(spec)).or_insert_with(|| {
            specs.push(Arc::clone(spec));
            u32::try_from(specs.len() - 1).unwrap_or(u32::MAX)
        });
        self.bundle.tasks.push(Record {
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
            desired: *desired,
            start_after: *start_after,
            restarts: *restarts,
            attempts: *attempts,
            status: status.clone(),
        });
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
    /// Replaces each spec with its service's `Arc` if they are equal, so that both share one
    /// allocation.
    pub fn share<'a>(&mut self, spec_of: impl Fn(ServiceId) -> Option<&'a Arc<TaskSpec>>) {
        let mut visited = vec![false; self.specs.len()];
        for task in &self.tasks {
            let position = task.spec as usize;
            let Some(visited) = visited.get_mut(position).filter(|visited| !**visited) else { continue };
            *visited = true;
            if let Some(spec) = spec_of(task.service_id).filter(|spec| **spec == self.specs[position]) {
                self.specs[position] = Arc::clone(spec);
            }
        }
    }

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
        let open = |record: Record| {
            let spec = specs.get(record.spec as usize).ok_or(BundleError(record.id))?;
            Ok(Task {
                meta: record.meta,
                id: record.id,
                service_id: record.service_id,
                service_name: record.service_name,
                slot: record.slot,
                node_id: record.node_id,
                spec: Arc::clone(spec),
                spec_version: record.spec_version,
                ports: record.ports,
                networks: record.networks,
                desired: record.desired,
                start_after: record.start_after,
                restarts: record.restarts,
                attempts: record.attempts,
                status: record.status,
            })
        };
        tasks.into_iter().map(open).collect()
    }
}
