//! Persistent task records, which let a node resume after a restart without a manager.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{BoxFuture, Task, TaskId, TaskStatus};

/// Error reading or writing the task records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to access task records at {path}: {message}")]
pub struct StoreError {
    pub path: String,
    /// Description of the cause.
    pub message: String,
}

/// A task as assigned, with its local status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredTask {
    pub task: Arc<Task>,
    pub status: TaskStatus,
}

/// A change to the task records.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// Inserts or replaces a record.
    Put(Box<StoredTask>),
    Remove(TaskId),
}

impl Change {
    #[must_use]
    pub fn task_id(&self) -> TaskId {
        match self {
            Self::Put(stored) => stored.task.id,
            Self::Remove(id) => *id,
        }
    }
}

/// Storage for a node's task records.
pub trait TaskStore: Send + Sync + 'static {
    fn load(&self) -> BoxFuture<'_, Result<Vec<StoredTask>, StoreError>>;
    /// Applies the changes atomically. They are durable when the future completes.
    fn save(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// In-memory task store for the simulator and tests. Clones share their records, so a clone can act
/// as the disk of a restarted node.
#[derive(Debug, Clone, Default)]
pub struct MemoryTaskStore {
    tasks: Arc<Mutex<BTreeMap<TaskId, StoredTask>>>,
}

impl MemoryTaskStore {
    /// Applies the changes synchronously.
    pub fn apply(&self, changes: Vec<Change>) {
        let mut tasks = self.tasks.lock();
        for change in changes {
            match change {
                Change::Put(stored) => drop(tasks.insert(stored.task.id, *stored)),
                Change::Remove(id) => drop(tasks.remove(&id)),
            }
        }
    }
}

impl TaskStore for MemoryTaskStore {
    fn load(&self) -> BoxFuture<'_, Result<Vec<StoredTask>, StoreError>> {
        let tasks = self.tasks.lock().values().cloned().collect();
        Box::pin(async move { Ok(tasks) })
    }

    fn save(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.apply(changes);
        Box::pin(async { Ok(()) })
    }
}
