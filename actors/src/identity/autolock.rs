//! Keeps a manager's data directory in line with the cluster's autolock setting.
//!
//! The unlock key encrypts one file, which holds the data keys. The node's private key is encrypted
//! with the newest data key, or stored in plaintext on a worker.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{Backoff, Role};
use shoal_raft::{KeyError, ProposeError, RaftHandle};
use tokio::time::sleep;

use super::stored::StoredMember;

/// Backoff before retrying a failed or unfinished change.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Error returned when applying the autolock setting fails.
#[derive(Debug, thiserror::Error)]
enum LockError {
    #[error(transparent)]
    Read(#[from] ProposeError),
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error(transparent)]
    Identity(#[from] io::Error),
}

impl StoredMember {
    /// Rewrites the node's private key in plaintext. Called after a demotion, before the data keys
    /// are deleted.
    pub(crate) async fn unseal_identity(&self) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        drop(self.lock.keys.lock().take());
        if self.lock.own_key.lock().is_none() {
            return Ok(());
        }
        let credentials = self.credentials.lock().clone();
        self.store_identity(&credentials).await
    }

    /// Applies changes of the replicated unlock key for as long as this node is a manager.
    pub(crate) async fn run_autolock_loop(self: Arc<Self>, raft: RaftHandle) {
        let (mut applied, mut backoff) = (raft.applied(), RETRY);
        loop {
            applied.borrow_and_update();
            match self.apply_unlock_key(&raft).await {
                Ok(true) => {
                    backoff.reset();
                    if applied.changed().await.is_err() {
                        return;
                    }
                    continue;
                }
                Ok(false) => {}
                Err(error) => {
                    let delay = backoff.delay();
                    tracing::warn!(%error, ?delay, "failed to apply the autolock setting to the data directory; retrying")
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Applies the current unlock key. Returns `false` if old data keys are still in use and a
    /// retry is needed.
    async fn apply_unlock_key(&self, raft: &RaftHandle) -> Result<bool, LockError> {
        let keys = raft.keys();
        let wanted = || raft.state().unlock_key().cloned();
        let changes = keys.unlock_key() != wanted();
        if changes {
            // Catch up with the leader first. After a restart, the stale local state could restore
            // an old unlock key or disable autolock.
            raft.read_index().await?;
            self.lock.wait_for_key_reader().await;
        }
        let _writing = self.writing.lock().await;
        // Never enable autolock on a demoted node, because its Raft log is about to be deleted.
        if self.identity().role != Role::Manager {
            return Ok(true);
        }
        let unlock_key = wanted();
        if changes && keys.unlock_key() != unlock_key {
            let locked = unlock_key.is_some();
            keys.lock(unlock_key).await?;
            tracing::info!(locked, "data directory lock updated");
        }
        let under = keys.unlock_key().map(|_| keys.newest_id());
        let own_key = *self.lock.own_key.lock();
        if own_key != under {
            let credentials = self.credentials.lock().clone();
            self.store_identity(&credentials).await?;
        }
        if keys.has_old_keys() {
            if !raft.uses_newest_key() {
                return Ok(false);
            }
            keys.drop_old_keys().await?;
        }
        Ok(true)
    }
}
