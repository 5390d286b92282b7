//! Groups a service's tasks by slot, and defines a slot's desired state.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::{ServiceId, Slot, Task, TaskState};
use shoal_state::store::State;

use super::reason::StopReason;

/// The desired state of a slot that has tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DesiredSlot {
    Keep,
    /// Stop its tasks for this reason. The slot may be filled again later.
    Stop(StopReason),
    /// Leave it unchanged until its node returns.
    Suspend,
    /// Delete it, including its task history.
    Remove,
}

/// The tasks of one slot, oldest first.
#[derive(Debug, Clone)]
pub(super) struct SlotTasks<'a> {
    pub(super) slot: Slot,
    pub(super) tasks: Vec<&'a Arc<Task>>,
}

impl<'a> SlotTasks<'a> {
    /// Returns the tasks that hold the slot: those meant to run, including terminated ones not yet
    /// replaced.
    pub(super) fn holders(&self) -> impl Iterator<Item = &'a Arc<Task>> + '_ {
        self.tasks.iter().copied().filter(|task| task.desired <= TaskState::Running)
    }

    pub(super) fn is_held(&self) -> bool {
        self.holders().next().is_some()
    }

    /// Returns whether the slot has a running task that is meant to keep running.
    pub(super) fn is_running(&self) -> bool {
        self.holders().any(|task| task.status.state == TaskState::Running)
    }
}

/// Returns the slots of a service that have tasks.
pub(super) fn slots_of(state: &State, id: ServiceId) -> BTreeMap<Slot, SlotTasks<'_>> {
    let mut slots = BTreeMap::new();
    for task in state.tasks_of_service(id) {
        slots
            .entry(task.slot)
            .or_insert_with(|| SlotTasks { slot: task.slot, tasks: Vec::new() })
            .tasks
            .push(task);
    }
    for slot in slots.values_mut() {
        slot.tasks.sort_by_key(|task| (task.spec_version, task.meta.created_at, task.id));
    }
    slots
}
