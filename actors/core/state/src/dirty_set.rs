//! Tracks the tasks that a commit may have changed.

use std::collections::BTreeSet;

use shoal_model::TaskId;

/// The possibly changed tasks of a node or service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirtySet {
    /// All tasks, and the node or service itself, may have changed.
    All,
    Some(BTreeSet<TaskId>),
}

impl Default for DirtySet {
    fn default() -> Self {
        Self::Some(BTreeSet::new())
    }
}

impl DirtySet {
    pub fn add(&mut self, task: TaskId) {
        if let Self::Some(tasks) = self {
            tasks.insert(task);
        }
    }
}
