//! The state of a startup that waits for the unlock key or for disk space.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::api::ApiError;
use crate::files::Saved;

/// Startup parameters kept while waiting for the unlock key.
#[derive(Debug, Clone)]
pub(crate) struct LockedStart {
    pub(crate) saved: Saved,
    pub(crate) force_new_cluster: bool,
}

/// State of a startup that may be waiting for disk space.
#[derive(Debug, Default)]
pub(crate) struct Resumption {
    /// Notified when startup has to wait because the disk is full.
    pub(crate) waits: Notify,
    /// The status message while the disk is full.
    full: Mutex<Option<String>>,
    /// A fatal error that occurred after `Node::start` had returned.
    pub(crate) failed: Mutex<Option<String>>,
}

impl Resumption {
    pub(crate) fn waits_for(&self) -> Option<String> {
        self.full.lock().clone()
    }

    /// Returns an error while startup is waiting for disk space. Startup holds the lifecycle lock
    /// during that time, so the membership cannot change.
    pub(crate) fn check_disk_space(&self) -> Result<(), ApiError> {
        self.waits_for().map_or(Ok(()), |why| Err(ApiError::Conflict(why)))
    }

    /// Records a fatal error that occurred after `Node::start` had returned.
    pub(crate) fn fail(&self, why: String) {
        *self.failed.lock() = Some(why);
    }

    pub(crate) fn set_full(&self, why: Option<String>) {
        let is_full = why.is_some();
        *self.full.lock() = why;
        if is_full {
            self.waits.notify_one();
        }
    }
}
