//! Takes a manager's backups, on demand and automatically.

use std::sync::Weak;
use std::time::Duration;

use shoal_core::backup::Credentials;
use shoal_core::model::Backoff;
use shoal_raft::RaftHandle;
use tokio::time::{sleep, timeout};

use super::{Member, propose_error};
use crate::api::ApiError;
use crate::backup::{Backup, BackupFile, BackupStatus, write_verified};

/// Minimum time between two checks.
const PAUSE: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(PAUSE, Duration::from_secs(300));
/// How long a manager that steps down waits for the backup directory.
const LAST_BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Member {
    pub(super) async fn backup_status(&self) -> Result<BackupStatus, ApiError> {
        let state = self.manager().ok_or(ApiError::NotManager)?.raft.state();
        self.node.0.backups.status(&state).await
    }

    fn current_backup(&self) -> Result<Backup, ApiError> {
        let raft = self.manager().ok_or(ApiError::NotManager)?.raft.clone();
        let (state, term) = (raft.state(), raft.metrics().term);
        Ok(Backup { created_at: (self.node.0.clock)(), term, state })
    }

    /// Backs up this manager's current copy of the state.
    pub(super) async fn back_up(&self, is_automatic: bool) -> Result<BackupFile, ApiError> {
        let file = self.node.0.backups.write(self.current_backup()?, self.node_id(), is_automatic).await?;
        tracing::info!(name = %file.name, bytes = file.size, "backup written");
        Ok(file)
    }

    /// Saves the state before a restore fences this manager, which may have the only copy. Falls
    /// back to the data directory, because the backup directory may be lost with the other managers.
    pub(super) async fn take_last_backup(&self) -> Result<(), ApiError> {
        let (backup, data) = (self.current_backup()?, &self.node.0.data);
        let index = Some(backup.state.applied());
        // A later step may keep failing, and these files never expire.
        if *self.recovery.last_backup.lock() == index {
            return Ok(());
        }
        if !matches!(timeout(LAST_BACKUP_TIMEOUT, self.back_up(false)).await, Ok(Ok(_))) {
            let (disk, dir) = (data.disk(), data.root().display());
            let file = write_verified(&*disk, backup, self.node_id(), false).await.map_err(|error| {
                ApiError::Internal(format!(
                    "failed to back up the old cluster's state: free space in {dir} on the node ({error})"
                ))
            })?;
            tracing::warn!(name = %file.name, %dir, "backup directory failed; wrote the backup elsewhere");
        }
        *self.recovery.last_backup.lock() = index;
        Ok(())
    }

    /// Takes a backup after each interval and after each change of the cluster's [`Credentials`],
    /// for as long as this node is a manager.
    pub(super) async fn run_backups(member: Weak<Self>, raft: RaftHandle) {
        let Some((node, id)) = member.upgrade().map(|member| (member.node.clone(), member.node_id())) else {
            return;
        };
        let (backups, mut applied) = (&node.0.backups, raft.applied());
        backups.reset();
        while raft.state().backup_key().is_none() || raft.state().is_collecting_reports() {
            if applied.changed().await.is_err() {
                return;
            }
            sleep(PAUSE).await;
        }
        let newest = backups.resume(&raft.state(), id).await;
        let mut last = newest.map(|backup| (backup.created_at, Credentials::of(&backup.state)));
        let (interval, mut backoff) = (backups.config().interval, RETRY);
        if interval.is_zero() {
            return;
        }
        loop {
            applied.borrow_and_update();
            let (now, credentials) = ((node.0.clock)(), Credentials::of(&raft.state()));
            let current = last.as_ref().filter(|(_, known)| *known == credentials);
            if let Some(due) = current.and_then(|(at, _)| at.pending_until(interval, now)) {
                if let Ok(Err(_)) = timeout(due.since(now), applied.changed()).await {
                    return;
                }
            } else {
                // An outdated state must not displace older backups or look like a recent one.
                let result = match (raft.read_index().await, member.upgrade()) {
                    (_, None) => return,
                    (Err(error), _) => Err(propose_error(error)),
                    (Ok(_), Some(member)) => member.back_up(true).await,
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
