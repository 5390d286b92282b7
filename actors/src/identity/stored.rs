//! Writes a member's saved state and certificate to disk, and retries failed writes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::{Backoff, NodeTrust};
use shoal_net::Identity;
use shoal_net::pki::identity::Credentials;
use shoal_wire::v1::ManagerAddr;
use tokio::sync::{Notify, watch};

use super::keys::{DataDirLock, Installed};
use crate::files::{Files, Saved};

const WRITE_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// A member's certificate and saved state, in memory and on disk.
pub(crate) struct StoredMember {
    data: Files,
    pub(crate) credentials: Mutex<Arc<Credentials>>,
    pub(super) installed: Mutex<Installed>,
    /// The certificate issuer and trusted roots to report to the leader.
    pub(crate) trust: watch::Sender<Option<NodeTrust>>,
    pub(crate) saved: Mutex<Saved>,
    pub(crate) lock: DataDirLock,
    /// Held from the start of a disk write until the in-memory state matches what was written.
    pub(crate) writing: tokio::sync::Mutex<()>,
    /// Notified when a disk write fails.
    pub(crate) unwritten: Notify,
}

impl StoredMember {
    /// `credentials` and `saved` must already be in `data`.
    pub(crate) fn new(data: Files, credentials: Arc<Credentials>, saved: Saved) -> Self {
        Self {
            data,
            trust: watch::Sender::new(credentials.trust()),
            credentials: Mutex::new(credentials),
            installed: Mutex::new(Installed { is_written: true, is_shown: false }),
            saved: Mutex::new(saved),
            lock: DataDirLock::default(),
            writing: tokio::sync::Mutex::default(),
            unwritten: Notify::new(),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        *self.credentials.lock().identity()
    }

    /// Writes the certificate and key, encrypting the key if autolock is on. The caller must hold
    /// the `writing` lock.
    pub(crate) async fn store_identity(&self, credentials: &Credentials) -> io::Result<()> {
        let keys = self.lock.keys.lock().clone().filter(|keys| keys.unlock_key().is_some());
        self.data.store(credentials, keys.as_deref()).await?;
        *self.lock.own_key.lock() = keys.map(|keys| keys.newest_id());
        Ok(())
    }

    /// Updates the certificate's installation progress. Reports the trust state to the leader once
    /// the certificate would survive a restart and no connection depends on an old root CA.
    pub(super) fn installed(&self, change: impl FnOnce(&mut Installed)) {
        let mut installed = self.installed.lock();
        change(&mut installed);
        if installed.is_written && installed.is_shown {
            // Send the trust state even if it is unchanged, because the leader may be waiting for
            // the renewal to finish.
            self.trust.send_replace(self.credentials.lock().trust());
        }
    }

    /// Updates the saved state and writes it to disk. A failed write is retried in the background.
    pub(crate) async fn remember(&self, change: impl FnOnce(&mut Saved)) {
        change(&mut self.saved.lock());
        let _writing = self.writing.lock().await;
        self.retry_if_failed(self.save().await);
    }

    pub(crate) async fn save_managers(&self, managers: Vec<ManagerAddr>) {
        if self.saved.lock().managers != managers {
            self.remember(|saved| saved.managers = managers).await;
        }
    }

    /// Logs a failed write and schedules a retry. The file name is part of the I/O error.
    pub(super) fn retry_if_failed(&self, written: io::Result<()>) {
        if let Err(error) = written {
            tracing::error!(%error, "failed to write file; retrying");
            self.unwritten.notify_one();
        }
    }

    pub(crate) async fn save(&self) -> io::Result<()> {
        let saved = self.saved.lock().clone();
        self.data.save(&saved).await
    }

    /// Retries failed writes until they succeed. Without retries, a renewed certificate that exists
    /// only in memory would be lost on exit, and the old certificate on disk would expire.
    pub(crate) async fn retry_writes(self: Arc<Self>) {
        loop {
            self.unwritten.notified().await;
            let mut backoff = WRITE_RETRY;
            loop {
                tokio::time::sleep(backoff.next_delay()).await;
                match self.retry_write().await {
                    Ok(()) => break,
                    Err(error) => {
                        tracing::warn!(%error, "failed to save the certificate and node state; retrying");
                    }
                }
            }
            tracing::info!("saved the certificate and node state");
        }
    }

    async fn retry_write(&self) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let credentials = self.credentials.lock().clone();
        self.store_identity(&credentials).await?;
        self.installed(|installed| installed.is_written = true);
        self.save().await
    }
}
