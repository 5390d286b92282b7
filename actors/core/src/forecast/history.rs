//! What happens to a service's tasks on the way.

use crate::model::{ServiceId, Slot, Task, TaskState, Timestamp};
use crate::store::State;

use super::effects::RunningCounts;

/// Whether a task does its work, and is to go on.
pub(super) fn serves(state: &State, task: &Task) -> bool {
    task.desired <= TaskState::Running && state.is_running(task)
}

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) running: RunningCounts,
    /// When tasks were made, and for which slots.
    pub(super) waves: Vec<(Timestamp, Vec<Slot>)>,
}

impl History {
    pub(super) fn new(before: &State, service: ServiceId) -> Self {
        let count = before.tasks_of_service(service).filter(|task| serves(before, task)).count();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        Self { running: RunningCounts { before: count, least: count, after: count }, waves: Vec::new() }
    }

    /// So many tasks ended, then so many began.
    pub(super) fn count(&mut self, ended: u32, begun: u32) {
        let running = &mut self.running;
        running.after = running.after.saturating_sub(ended);
        running.least = running.least.min(running.after);
        running.after += begun;
    }
}
