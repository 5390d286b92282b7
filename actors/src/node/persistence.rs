//! Writes a member's saved state and certificate to disk, and retries failed writes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_core::model::Backoff;
use shoal_wire::v1::ManagerAddr;
use tokio::sync::Notify;

use super::Member;
use super::files::Saved;

const WRITE_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

impl Member {
    /// Updates the saved state and writes it to disk. A failed write is retried in the background.
    pub(super) async fn remember(&self, change: impl FnOnce(&mut Saved)) {
        change(&mut self.saved.lock());
        let _writing = self.writing.lock().await;
        self.retry_if_failed(self.save().await);
    }

    pub(super) async fn save_managers(&self) {
        let managers: Vec<ManagerAddr> = self.addresses.managers();
        if self.saved.lock().managers != managers {
            self.remember(|saved| saved.managers = managers).await;
        }
    }

    /// Logs a failed write and schedules a retry. The file name is part of the I/O error.
    pub(super) fn retry_if_failed(&self, written: std::io::Result<()>) {
        if let Err(error) = written {
            tracing::error!(%error, "failed to write file; retrying");
            self.unwritten.notify_one();
        }
    }

    pub(super) async fn save(&self) -> std::io::Result<()> {
        let saved = self.saved.lock().clone();
        self.node.0.data.save(&saved).await
    }

    /// Retries failed writes until they succeed. Without retries, a renewed certificate that exists
    /// only in memory would be lost on exit, and the old certificate on disk would expire.
    pub(super) async fn retry_writes(member: Weak<Self>, unwritten: Arc<Notify>) {
        loop {
            unwritten.notified().await;
            let mut backoff = WRITE_RETRY;
            loop {
                tokio::time::sleep(backoff.next_delay()).await;
                let Some(member) = member.upgrade() else { return };
                match member.retry_write().await {
                    Ok(()) => break,
                    Err(error) => {
                        tracing::warn!(%error, "failed to save the certificate and node state; retrying");
                    }
                }
            }
            tracing::info!("saved the certificate and node state");
        }
    }

    async fn retry_write(&self) -> std::io::Result<()> {
        let _writing = self.writing.lock().await;
        let credentials = self.credentials.lock().clone();
        self.store_identity(&credentials).await?;
        self.installed(|installed| installed.is_written = true);
        self.save().await
    }
}
