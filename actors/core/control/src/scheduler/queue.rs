//! Queue of pending tasks, grouped so that they can be placed in bulk.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{NodeId, PortConfig, Service, ServiceId, Task, TaskId, TaskSpec, TaskState, Timestamp};

use super::demand::{HostPort, taken_ports};

/// Service, revision and host ports. Tasks with the same key have the same placement requirements.
pub(super) type GroupKey = (ServiceId, u64, Vec<HostPort>);

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Waiting {
    /// The node chosen by the orchestrator, for a task of a global service.
    pub(super) node: Option<NodeId>,
    /// The pending reason last written to the task's status, and its time. `None` for a new task.
    pub(super) reason: Option<(Arc<str>, Timestamp)>,
}

/// The pending tasks of one service revision.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Group {
    pub(super) spec: Arc<TaskSpec>,
    pub(super) service_name: Arc<str>,
    /// Ports set on the tasks themselves. If empty, the service's ports apply.
    pub(super) ports: Vec<PortConfig>,
    pub(super) tasks: BTreeMap<TaskId, Waiting>,
}

impl Group {
    /// Returns the ports that each task of the group uses on its node.
    pub(super) fn ports_of(&self, service: &Service) -> Vec<PortConfig> {
        if self.ports.is_empty() { service.spec.endpoint.host_ports() } else { self.ports.clone() }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Queue {
    pub(super) groups: BTreeMap<GroupKey, Group>,
    keys: BTreeMap<TaskId, GroupKey>,
}

/// Returns whether the task is ready to be scheduled. A task in its restart delay is not. Otherwise
/// a task that keeps failing during preparation would be retried without a pause.
pub(super) fn waits(task: &Task) -> bool {
    let is_delayed = task.desired == TaskState::Ready && task.start_after.is_some();
    task.status.state <= TaskState::Pending && task.desired <= TaskState::Running && !is_delayed
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Inserts or updates a pending task.
    pub(super) fn put(&mut self, task: &Task) {
        let key = (task.service_id, task.spec_version, taken_ports(&task.ports));
        let status = &task.status;
        let reason =
            (status.state == TaskState::Pending).then(|| (Arc::from(status.error.as_str()), status.at));
        let waiting = Waiting { node: task.node_id, reason };
        if self.keys.get(&task.id).is_some_and(|known| *known != key) {
            self.remove(task.id);
        }
        self.keys.insert(task.id, key.clone());
        let group = self.groups.entry(key).or_insert_with(|| Group {
            spec: Arc::clone(&task.spec),
            service_name: Arc::clone(&task.service_name),
            ports: task.ports.clone(),
            tasks: BTreeMap::new(),
        });
        group.tasks.insert(task.id, waiting);
    }

    pub(super) fn remove(&mut self, id: TaskId) {
        if let Some(key) = self.keys.remove(&id)
            && let Some(group) = self.groups.get_mut(&key)
        {
            group.tasks.remove(&id);
            if group.tasks.is_empty() {
                self.groups.remove(&key);
            }
        }
    }

    /// Removes a group so that its tasks can be placed.
    pub(super) fn take(&mut self, key: &GroupKey) -> Option<Group> {
        self.groups.remove(key)
    }

    /// Returns a group to the queue after `take`, and drops the index entries of `placed` tasks.
    pub(super) fn put_back(&mut self, key: GroupKey, group: Group, placed: impl Iterator<Item = TaskId>) {
        for id in placed {
            self.keys.remove(&id);
        }
        if !group.tasks.is_empty() {
            self.groups.insert(key, group);
        }
    }
}
