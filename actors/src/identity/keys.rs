//! The state of a member's data keys and certificate.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_model::UnlockKey;
use shoal_raft::{KeyId, KeyRing};

/// The keys that encrypt a member's data directory.
#[derive(Default)]
pub(crate) struct DataDirLock {
    /// The data keys. `None` if the node has no Raft data.
    pub(crate) keys: Mutex<Option<Arc<KeyRing>>>,
    /// ID of the data key that encrypts the node's private key, or `None` if it is plaintext.
    pub(crate) own_key: Mutex<Option<KeyId>>,
}

impl DataDirLock {
    /// Records the keys found in the data directory at startup.
    pub(crate) fn found(&self, keys: Option<Arc<KeyRing>>, own_key: Option<KeyId>) {
        *self.keys.lock() = keys;
        *self.own_key.lock() = own_key;
    }

    /// Sets the data keys that Raft uses.
    pub(crate) fn set_keys(&self, keys: Arc<KeyRing>) {
        *self.keys.lock() = Some(keys);
    }

    /// Returns the unlock key that protects the data keys, or `None` if autolock is off.
    pub(crate) fn unlock_key(&self) -> Option<UnlockKey> {
        self.keys.lock().as_ref()?.unlock_key()
    }
}

/// Progress of installing the current certificate. Both steps must finish before the certificate is
/// reported to the leader.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Installed {
    /// The certificate is stored on disk.
    pub(crate) is_written: bool,
    /// The certificate has been presented on existing connections.
    pub(crate) is_shown: bool,
}
