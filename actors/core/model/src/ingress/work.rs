//! Bounds the work of matching a request.

use std::cell::Cell;

/// A budget of steps. A step is about the work of one state of an expression for one byte.
#[derive(Debug)]
pub struct Work {
    /// `None` once the budget has been exceeded.
    left: Cell<Option<usize>>,
}

impl Work {
    /// Returns the result of `job` and the steps that it took, unless it needs more than `limit`.
    /// Its result is then discarded, because a skipped comparison looks like a mismatch.
    pub fn run<T>(limit: usize, job: impl FnOnce(&Self) -> T) -> Option<(T, usize)> {
        let work = Self { left: Cell::new(Some(limit)) };
        let result = job(&work);
        Some((result, limit - work.left.get()?))
    }

    /// Returns whether the job may take this many further steps.
    #[must_use]
    pub fn spend(&self, steps: usize) -> bool {
        self.left.set(self.left.get().and_then(|left| left.checked_sub(steps)));
        self.left.get().is_some()
    }

    /// Fails the job.
    pub(super) fn exhaust(&self) {
        self.left.set(None);
    }
}
