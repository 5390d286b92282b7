//! Limits and orders the creation and removal of container copies on this node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_model::ContainerId;
use tokio::sync::Semaphore;

/// Maximum number of requests from managers that a node handles at once. Requests that are still
/// waiting for their turn count towards the limit.
const CALLS_MAX: usize = 1024;
/// Maximum number of concurrent creations on the engine. Each creation may need a stream to a
/// manager, and a worker can open only 16 such streams.
const CREATIONS_MAX: usize = 8;
/// Number of removed copies that are remembered, so that a delayed request cannot create them
/// again.
const REMOVED_MAX: usize = 1024;

/// The ID and generation of a cluster container.
type CopyKey = (ContainerId, u32);

pub(crate) struct Copies {
    pub(super) calls: Semaphore,
    pub(super) creations: Arc<Semaphore>,
    locks: Mutex<BTreeMap<CopyKey, Arc<tokio::sync::Mutex<()>>>>,
    removed: Mutex<VecDeque<CopyKey>>,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            calls: Semaphore::new(CALLS_MAX),
            creations: Arc::new(Semaphore::new(CREATIONS_MAX)),
            locks: Mutex::default(),
            removed: Mutex::default(),
        }
    }
}

impl Copies {
    /// Returns the lock that is held while a copy is created or removed.
    pub(super) fn lock_of(&self, copy: CopyKey) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(copy).or_default())
    }

    pub(super) fn mark_removed(&self, copy: CopyKey) {
        let mut removed = self.removed.lock();
        if !removed.contains(&copy) {
            removed.push_front(copy);
            removed.truncate(REMOVED_MAX);
        }
    }

    pub(super) fn is_removed(&self, copy: CopyKey) -> bool {
        self.removed.lock().contains(&copy)
    }
}
