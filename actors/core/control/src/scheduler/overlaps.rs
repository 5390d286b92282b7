//! The old tasks of a service that still hold capacity during its update.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{ServiceId, Task, TaskId};
use shoal_state::store::State;

pub(super) struct Overlaps {
    /// The tasks that run until their replacement does, by the ID of that replacement.
    pub(super) predecessors: BTreeMap<TaskId, Arc<Task>>,
    /// Whether a task is stopping on a node that can confirm it.
    pub(super) has_stopping_task: bool,
}

impl Overlaps {
    pub(super) fn of(state: &State, service: ServiceId) -> Self {
        let is_connected = |task: &Task| {
            task.node_id.and_then(|id| state.node(id)).is_some_and(|node| node.status.is_connected())
        };
        let has_stopping_task = state
            .tasks_of_service(service)
            .any(|task| !task.is_live() && task.occupies_node() && is_connected(task));

        let mut live = Vec::from_iter(state.tasks_of_service(service).filter(|task| task.is_live()));
        live.sort_by_key(|task| (task.slot, task.spec_version));

        let mut predecessors = BTreeMap::new();
        for (old, new) in live.iter().zip(live.iter().skip(1)) {
            if old.slot == new.slot && old.spec_version < new.spec_version && old.occupies_node() {
                predecessors.insert(new.id, Arc::clone(old));
            }
        }

        Self { predecessors, has_stopping_task }
    }
}
