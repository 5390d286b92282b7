//! The state of a member's data keys and certificate.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::UnlockKey;
use shoal_raft::{KeyId, KeyRing};
use tokio::sync::watch;

/// Time that a client gets to read the unlock key that it has created. It may never do so.
const KEY_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys that encrypt a member's data directory.
#[derive(Default)]
pub(crate) struct DataDirLock {
    /// The data keys. `None` if the node has no Raft data.
    pub(crate) keys: Mutex<Option<Arc<KeyRing>>>,
    /// ID of the data key that encrypts the node's private key, or `None` if it is plaintext.
    pub(crate) own_key: Mutex<Option<KeyId>>,
    /// Whether a client of this node has created an unlock key, and has not read it yet.
    is_key_unread: watch::Sender<bool>,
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

    pub(crate) fn set_key_unread(&self, is_unread: bool) {
        self.is_key_unread.send_replace(is_unread);
    }

    /// Waits until the client has retrieved the new unlock key, or the timeout has elapsed. Data
    /// that is encrypted with an unretrieved key cannot be unlocked after a crash.
    pub(crate) async fn wait_for_key_reader(&self) {
        let mut is_unread = self.is_key_unread.subscribe();
        let is_late = tokio::time::timeout(KEY_READ_TIMEOUT, is_unread.wait_for(|it| !it)).await.is_err();

        if is_late {
            tracing::warn!("the new unlock key has not been read: run `shoal cluster unlock-key`");
            self.set_key_unread(false);
        }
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

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_unlock_key_is_held_back_until_it_is_read_or_the_timeout_ends() {
        let lock = DataDirLock::default();
        let waited = async || {
            let start = Instant::now();
            lock.wait_for_key_reader().await;
            start.elapsed()
        };

        lock.set_key_unread(true);
        let read = async {
            sleep(Duration::from_secs(1)).await;
            lock.set_key_unread(false);
        };
        assert_eq!(tokio::join!(waited(), read).0, Duration::from_secs(1));

        lock.set_key_unread(true);
        assert_eq!([waited().await, waited().await], [KEY_READ_TIMEOUT, Duration::ZERO]);
    }
}
