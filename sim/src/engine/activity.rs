//! Container activity that a simulated engine records for the checkers.

use std::sync::Arc;

use shoal_model::Task;

use super::volumes::MountedVolume;

/// A container's configuration at creation.
#[derive(Debug)]
pub struct Instance {
    pub host: usize,
    /// The task with its templates expanded.
    pub task: Task,
    pub volumes: Vec<MountedVolume>,
}

impl Instance {
    /// Returns whether the container's environment contains `entry`.
    #[must_use]
    pub fn has_env(&self, entry: &str) -> bool {
        self.task.spec.container.env.iter().any(|it| it == entry)
    }
}

#[derive(Debug, Default)]
pub struct Activity {
    pub started: Vec<Arc<Instance>>,
    /// Healthy containers that their node stopped although the task was still meant to run.
    pub self_stopped: Vec<Arc<Instance>>,
    /// The containers that are running now.
    pub running: Vec<Arc<Instance>>,
}
