//! Keeps a task from starting while a task that is being stopped may still write to its volumes.
//!
//! The orchestrator makes a task wait only for earlier tasks of its own slot. This guard also
//! covers unrelated tasks that share a volume, such as those of a removed stack and of its
//! redeployment.

use std::collections::{BTreeMap, BTreeSet};

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::written_volumes;
use shoal_model::{Task, TaskId, TaskState};

use super::Local;

#[derive(Debug)]
struct Writer {
    name: String,
    volumes: BTreeSet<String>,
}

/// The tasks of a node that are being stopped and may still write to a named volume.
#[derive(Debug, Default)]
pub struct VolumeGuard {
    writers: BTreeMap<TaskId, Writer>,
}

impl VolumeGuard {
    /// Records the current state of a task. Returns whether it has just released its volumes.
    ///
    /// `is_unconfirmed` is true if the task was restored from disk and no manager has assigned it
    /// since. Such a task counts as stopping, because it may have been unassigned before the
    /// restart and that is not stored on disk.
    pub fn update(&mut self, task: &Task, local: &Local, is_unconfirmed: bool) -> bool {
        let is_stopping = task.desired > TaskState::Running
            || local.removed
            || local.is_lease_expired
            || local.status.state.is_terminal()
            || local.status.is_unhealthy();
        if !((is_stopping || is_unconfirmed) && local.may_run()) {
            return self.remove(task.id);
        }
        let volumes = written_volumes(task);
        if !volumes.is_empty() {
            self.writers.insert(task.id, Writer { name: task.name(), volumes });
        }
        false
    }

    /// Removes a task from the guard. Returns whether it held any volumes.
    pub fn remove(&mut self, task: TaskId) -> bool {
        self.writers.remove(&task).is_some()
    }

    /// Returns the status message to show if the task must not start yet, or `None` if it may
    /// start.
    ///
    /// Orphaned containers belong to no known task, and their volumes are unknown, so every task
    /// that writes to a volume waits if `orphans_may_run` is set.
    #[must_use]
    pub fn hold(&self, task: &Task, orphans_may_run: bool) -> Option<String> {
        if is_injected(Bug::VolumeWriterNotAwaited) {
            return None;
        }
        let volumes = written_volumes(task);
        let first = volumes.first()?;
        let mut others = self.writers.iter().filter(|(id, _)| **id != task.id);
        let conflict = others.find_map(|(_, writer)| {
            let volume = writer.volumes.intersection(&volumes).next()?;
            Some(format!("waiting for task {} to stop writing to volume {volume}", writer.name))
        });
        let orphans =
            || format!("waiting for the removal of orphaned containers that may use volume {first}");
        conflict.or_else(|| orphans_may_run.then(orphans))
    }
}
