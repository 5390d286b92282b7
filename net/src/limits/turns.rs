//! Lets owners take turns at work that cannot be interrupted.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Gives each owner one place in the queue that follows, however many requests it has.
pub(crate) struct Turns<O>(Mutex<BTreeMap<O, Weak<tokio::sync::Mutex<()>>>>);

impl<O> Default for Turns<O> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<O: Ord> Turns<O> {
    /// Waits until the owner's earlier requests have dropped their guards.
    pub(crate) async fn take(&self, owner: O) -> OwnedMutexGuard<()> {
        self.line_of(owner).lock_owned().await
    }

    fn line_of(&self, owner: O) -> Arc<tokio::sync::Mutex<()>> {
        let mut lines = self.0.lock();
        if let Some(line) = lines.get(&owner).and_then(Weak::upgrade) {
            return line;
        }

        if lines.len().is_multiple_of(1_024) {
            lines.retain(|_, line| line.strong_count() > 0);
        }

        let line = Arc::default();
        lines.insert(owner, Arc::downgrade(&line));
        line
    }
}
