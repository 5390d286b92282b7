//! This node's local state for cluster containers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_core::model::ContainerId;
use tokio::sync::{Notify, Semaphore};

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

pub(crate) struct LocalContainers {
    pub(crate) calls: Semaphore,
    pub(crate) creations: Arc<Semaphore>,
    /// Engine IDs of the containers whose events trigger a report.
    pub(crate) watched: Mutex<BTreeSet<String>>,
    /// Wakes the report loop.
    pub(crate) kick: Arc<Notify>,
    /// Number of report passes that have begun.
    pub(crate) passes: AtomicU64,
    /// The sequence number of the last successful report pass, and the time until the next pass.
    /// The lock is held during a pass, so that an older observation does not overwrite a newer one.
    pub(crate) last_pass: tokio::sync::Mutex<(u64, Duration)>,
    locks: Mutex<BTreeMap<CopyKey, Arc<tokio::sync::Mutex<()>>>>,
    removed: Mutex<VecDeque<CopyKey>>,
}

impl Default for LocalContainers {
    fn default() -> Self {
        Self {
            calls: Semaphore::new(CALLS_MAX),
            creations: Arc::new(Semaphore::new(CREATIONS_MAX)),
            watched: Mutex::default(),
            kick: Arc::default(),
            passes: AtomicU64::default(),
            last_pass: tokio::sync::Mutex::default(),
            locks: Mutex::default(),
            removed: Mutex::default(),
        }
    }
}

impl LocalContainers {
    /// Triggers a report if the changed container is a cluster container.
    pub(crate) fn changed(&self, engine_id: &str) {
        if self.watched.lock().contains(engine_id) {
            self.kick.notify_one();
        }
    }

    /// Returns the lock that is held while a copy is created or removed.
    pub(crate) fn lock_of(&self, copy: CopyKey) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(copy).or_default())
    }

    pub(crate) fn mark_removed(&self, copy: CopyKey) {
        let mut removed = self.removed.lock();
        if !removed.contains(&copy) {
            removed.push_front(copy);
            removed.truncate(REMOVED_MAX);
        }
    }

    pub(crate) fn is_removed(&self, copy: CopyKey) -> bool {
        self.removed.lock().contains(&copy)
    }
}
