//! Ties components to the manager role.
//!
//! A node can gain and lose the role any number of times, and each period has its own Raft instance
//! and components. Code that outlives a period must not store their handles. It looks them up
//! through a [`WhileManager`] for each operation.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::ApiError;

/// Holds the owner of the manager components while the node has the role.
pub(crate) struct RoleSlot<R>(Arc<Mutex<Option<R>>>);

impl<R> Default for RoleSlot<R> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<R: Send + 'static> RoleSlot<R> {
    /// Stores `role` and returns the previous one.
    pub(crate) fn replace(&self, role: Option<R>) -> Option<R> {
        std::mem::replace(&mut *self.0.lock(), role)
    }

    /// Calls `select` with the current role, if there is one. The slot is locked during the call.
    pub(crate) fn with<T>(&self, select: impl FnOnce(&R) -> T) -> Option<T> {
        self.0.lock().as_ref().map(select)
    }

    /// Returns a reference to one component of the current role. It does not keep the role alive.
    pub(crate) fn component<T: 'static>(&self, select: fn(&R) -> T) -> WhileManager<T> {
        let slot = Arc::downgrade(&self.0);
        WhileManager(Arc::new(move || {
            let slot = slot.upgrade()?;
            let role = slot.lock();
            role.as_ref().map(select)
        }))
    }
}

/// A reference to a component that exists only while the node is a manager. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WhileManager<T>(Arc<dyn Fn() -> Option<T> + Send + Sync>);

impl<T> WhileManager<T> {
    /// Returns the component of the current period, or `None` on a worker.
    pub(crate) fn get(&self) -> Option<T> {
        (self.0)()
    }

    /// Like [`Self::get`], but fails with [`ApiError::NotManager`] on a worker.
    pub(crate) fn require(&self) -> Result<T, ApiError> {
        self.get().ok_or(ApiError::NotManager)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_follows_the_current_role_and_does_not_keep_it_alive() {
        let slot = RoleSlot::<(u32, Arc<()>)>::default();
        let (number, owned) = (slot.component(|role| role.0), Arc::new(()));
        assert_eq!(number.require(), Err(ApiError::NotManager));
        for period in [Some(1), None, Some(2)] {
            slot.replace(period.map(|period| (period, Arc::clone(&owned))));
            assert_eq!(number.get(), period);
        }
        drop(slot);
        assert_eq!((number.get(), Arc::strong_count(&owned)), (None, 1));
    }
}
