//! Applies the writes that start, keep and remove one-off jobs.

use std::sync::Arc;

use shoal_model::{ServiceId, TaskState};

use super::{ApplyError, Applying};
use crate::store::Write;

impl Applying<'_> {
    /// A renewal needs no event, because the orchestrator looks again when the previous one expires.
    pub(super) fn run_renew(&mut self, id: ServiceId, starts: bool) -> Result<(), ApplyError> {
        let mut job = self.service(id)?;
        self.touch(&mut Arc::make_mut(&mut job).meta, false);
        self.state.services.insert(id, job);

        let task = self.state.tasks_of_service(id).next().map(|task| task.id);
        if starts && let Some(task) = task {
            self.task_desired(task, TaskState::Running);
        }
        Ok(())
    }

    /// Clients do not list these jobs, which would otherwise keep the parent's networks in use.
    pub(super) fn remove_one_offs_of(&mut self, parent: &str) -> Result<(), ApplyError> {
        let jobs = self.state.services().filter(|it| it.one_off.is_some() && it.workload_name() == parent);
        let jobs: Vec<ServiceId> = jobs.map(|job| job.id).collect();

        jobs.into_iter().try_for_each(|job| self.write(Write::ServiceRemove(job)))
    }
}
