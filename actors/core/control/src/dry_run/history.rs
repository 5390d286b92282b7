//! Records a service's task activity during a dry run.

use shoal_model::{ServiceId, Slot, Task, TaskState, Timestamp};
use shoal_state::store::State;

use super::effects::RunningCounts;

/// Returns whether a task is running and meant to keep running.
pub(super) fn is_serving(state: &State, task: &Task) -> bool {
    task.desired <= TaskState::Running && state.is_running(task)
}

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) running: RunningCounts,
    /// Creation time and slots of each batch of tasks.
    pub(super) waves: Vec<(Timestamp, Vec<Slot>)>,
    /// When a task last started or stopped, not counting the runs of a scheduled job.
    pub(super) changed_at: Option<Timestamp>,
}

impl History {
    pub(super) fn new(before: &State, service: ServiceId) -> Self {
        let count = before.tasks_of_service(service).filter(|task| is_serving(before, task)).count();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        Self { running: RunningCounts { before: count, least: count, after: count }, ..Self::default() }
    }

    /// Records that `ended` tasks stopped and then `started` tasks started.
    pub(super) fn count(&mut self, ended: u32, started: u32) {
        let running = &mut self.running;
        running.after = running.after.saturating_sub(ended);
        running.least = running.least.min(running.after);
        running.after += started;
    }
}
