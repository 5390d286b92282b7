//! What an engine did with its containers, recorded for the checkers.

use std::sync::Arc;

use shoal_core::model::Task;

use super::volumes::MountedVolume;

/// A container as it was created.
#[derive(Debug)]
pub struct Instance {
    pub host: usize,
    /// The task with its templates expanded.
    pub task: Task,
    pub volumes: Vec<MountedVolume>,
}

impl Instance {
    /// Whether the container's environment has this entry.
    #[must_use]
    pub fn has_env(&self, entry: &str) -> bool {
        self.task.spec.container.env.iter().any(|it| it == entry)
    }
}

#[derive(Debug, Default)]
pub struct Activity {
    pub started: Vec<Arc<Instance>>,
    /// Healthy containers that their node stopped although it had not been asked to.
    pub self_stopped: Vec<Arc<Instance>>,
    /// The containers that are running now.
    pub running: Vec<Arc<Instance>>,
}
