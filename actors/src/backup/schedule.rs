//! Takes a manager's backups, on demand and automatically.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::problems::BackupFacts;
use shoal_model::{Backoff, NodeId, Timestamp};
use shoal_raft::RaftHandle;
use shoal_state::backup::Credentials;
use tokio::time::{sleep, timeout};

use super::{Backup, BackupFile, BackupStatus, Backups, write_verified};
use crate::clock::Clock;
use crate::error::{ApiError, propose_error};
use crate::files::Files;

/// Minimum time between two checks.
const PAUSE: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(PAUSE, Duration::from_secs(300));
/// How long a manager that steps down waits for the backup directory.
const LAST_BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Backs up the state of one manager.
pub(crate) struct ManagerBackups {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) backups: Arc<Backups>,
    pub(crate) data: Files,
    /// The index of the backup that this manager took in order to step down.
    pub(crate) last_backup: Mutex<Option<u64>>,
    /// When the backup key was first seen. The checks set it, because the backups may hang.
    pub(crate) key_seen_at: Mutex<Option<Timestamp>>,
}

impl ManagerBackups {
    pub(crate) async fn status(&self) -> Result<BackupStatus, ApiError> {
        self.backups.status(&self.raft.state()).await
    }

    /// Returns the result of the last attempt, without access to the backup directory.
    pub(crate) fn facts(&self) -> BackupFacts {
        let state = self.raft.state();
        let last = self.backups.last();

        let now = (self.clock)();
        let key_seen_at = state.backup_key().map(|_| *self.key_seen_at.lock().get_or_insert(now));

        BackupFacts {
            directory: self.backups.dir(&state).display().to_string(),
            has_key: key_seen_at.is_some(),
            time_with_key: key_seen_at.map(|at| now.since(at)).unwrap_or_default(),
            interval: Some(self.backups.config().interval).filter(|interval| !interval.is_zero()),
            last_success: last.success.map(|file| file.name.created_at),
            last_error: last.error,
        }
    }

    fn current_backup(&self) -> Backup {
        let (state, term) = (self.raft.state(), self.raft.metrics().term);
        Backup { created_at: (self.clock)(), term, state }
    }

    /// Backs up this manager's current copy of the state.
    pub(crate) async fn back_up(&self, is_automatic: bool) -> Result<BackupFile, ApiError> {
        let file = self.backups.write(self.current_backup(), self.node, is_automatic).await?;
        tracing::info!(name = %file.name, bytes = file.size, "backup written");
        Ok(file)
    }

    /// Saves the state before a restore fences this manager, which may have the only copy. Falls
    /// back to the data directory, because the backup directory may be lost with the other managers.
    pub(crate) async fn take_last_backup(&self) -> Result<(), ApiError> {
        let (backup, data) = (self.current_backup(), &self.data);
        let index = Some(backup.state.applied());
        // A later step may keep failing, and these files never expire.
        if *self.last_backup.lock() == index {
            return Ok(());
        }
        if !matches!(timeout(LAST_BACKUP_TIMEOUT, self.back_up(false)).await, Ok(Ok(_))) {
            let (disk, dir) = (data.disk(), data.root().display());
            let file = write_verified(&*disk, backup, self.node, false).await.map_err(|error| {
                ApiError::Internal(format!(
                    "failed to back up the old cluster's state: free space in {dir} on the node ({error})"
                ))
            })?;
            tracing::warn!(name = %file.name, %dir, "backup directory failed; wrote the backup elsewhere");
        }
        *self.last_backup.lock() = index;
        Ok(())
    }

    /// Takes a backup after each interval and after each change of the cluster's [`Credentials`],
    /// until it is cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let (backups, raft, mut applied) = (&self.backups, &self.raft, self.raft.applied());
        backups.reset();
        while raft.state().backup_key().is_none() || raft.state().is_collecting_reports() {
            if applied.changed().await.is_err() {
                return;
            }
            sleep(PAUSE).await;
        }
        let newest = backups.resume(&raft.state(), self.node).await;
        let mut last = newest.map(|backup| (backup.created_at, Credentials::of(&backup.state)));
        let (interval, mut backoff) = (backups.config().interval, RETRY);
        if interval.is_zero() {
            return;
        }
        loop {
            applied.borrow_and_update();
            let (now, credentials) = ((self.clock)(), Credentials::of(&raft.state()));
            let current = last.as_ref().filter(|(_, known)| *known == credentials);
            if let Some(due) = current.and_then(|(at, _)| at.pending_until(interval, now)) {
                if let Ok(Err(_)) = timeout(due.since(now), applied.changed()).await {
                    return;
                }
            } else {
                // An outdated state must not displace older backups or look like a recent one.
                let result = match raft.read_index().await {
                    Err(error) => Err(propose_error(error)),
                    Ok(_) => self.back_up(true).await,
                };
                match &result {
                    Ok(_) => (last, backoff) = (Some((now, credentials)), RETRY),
                    Err(error) => {
                        backups.record(now, &result);
                        let delay = backoff.grow();
                        tracing::warn!(%error, ?delay, "failed to take a backup; retrying");
                    }
                }
            }
            sleep(backoff.delay()).await;
        }
    }
}
