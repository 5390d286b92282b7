//! Makes a backup from the first copy that works: a standby's, or else one on the source.

use std::sync::atomic::Ordering;

use shoal_control::volume_protection::{StoredBackup, Volumes, add_replicas, backup_standbys};
use shoal_model::{NodeId, sanitize_text};
use shoal_state::protection::without_output;
use shoal_state::storage::VolumeError;
use tokio::time::sleep;

use super::jobs::{Attempt, changed, group_of};
use crate::backup::offsite::OffsiteError;
use crate::repository::RepositoryError;
use crate::volumes::{DATA_TIMEOUT, unavailable};

/// The failure of a backup from one copy.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    /// The copy could not be updated. Another one may work.
    #[error(transparent)]
    Round(VolumeError),
    /// The copy could not be read. A repair or another copy may work.
    #[error(transparent)]
    Copy(VolumeError),
    /// The source or the destination is the cause.
    #[error(transparent)]
    Common(#[from] VolumeError),
}

impl From<OffsiteError> for BackupError {
    fn from(error: OffsiteError) -> Self {
        match error {
            OffsiteError::Repository(RepositoryError::Content(_) | RepositoryError::ReplicaDiffers) => {
                Self::Copy(error.into())
            }
            OffsiteError::Repository(_) | OffsiteError::NoDestination => Self::Common(error.into()),
            _ => Self::Copy(error.into()),
        }
    }
}

impl Attempt<'_> {
    pub(super) async fn store_any_copy(
        &self,
        volumes: &Volumes,
        is_requested: bool,
    ) -> Result<Vec<StoredBackup>, VolumeError> {
        let state = self.state();
        let standbys = backup_standbys(&state, &group_of(&state, volumes)?);
        drop(state);

        for node in standbys {
            match self.with_repair(volumes, node, || self.store_standby(volumes, node, is_requested)).await {
                Ok(stored) => return Ok(stored),
                Err(BackupError::Common(error)) => return Err(error),
                Err(BackupError::Round(error) | BackupError::Copy(error)) => {
                    let error = sanitize_text(without_output(&error.to_string()));
                    tracing::warn!(?volumes, %node, error, "failed to back up a replica; using another copy");
                }
            }
        }

        let source = self.add_local_copy(volumes).await?;
        let store = || async {
            self.refresh(volumes, source).await?;
            self.store(volumes, source, is_requested).await
        };
        let stored = self.with_repair(volumes, source, store).await;
        stored.map_err(
            |(BackupError::Round(error) | BackupError::Copy(error) | BackupError::Common(error))| error,
        )
    }

    /// Runs `store` a second time if it has found the replicas on `node` damaged. The round with
    /// which it starts then repairs them.
    async fn with_repair<F: Future<Output = Result<Vec<StoredBackup>, BackupError>>>(
        &self,
        volumes: &Volumes,
        node: NodeId,
        store: impl Fn() -> F,
    ) -> F::Output {
        match Box::pin(store()).await {
            Err(BackupError::Copy(_)) if self.lacks_digests(volumes, node).await == Ok(true) => {
                Box::pin(store()).await
            }
            result => result,
        }
    }

    async fn store_standby(
        &self,
        volumes: &Volumes,
        node: NodeId,
        is_requested: bool,
    ) -> Result<Vec<StoredBackup>, BackupError> {
        let refreshed = tokio::select! {
            biased;
            result = self.refresh(volumes, node) => result,
            () = self.stalled() => Err(unavailable("the replica receives no data")),
        };

        // The standby relays the errors of the source, so it could blame the source for its own.
        refreshed.map_err(BackupError::Round)?;
        self.store(volumes, node, is_requested).await
    }

    /// Completes when nothing has been copied for a long time. A node whose disk hangs still replies.
    async fn stalled(&self) {
        loop {
            let before = self.bytes.load(Ordering::Relaxed);
            sleep(DATA_TIMEOUT).await;
            if self.bytes.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    /// Records a replica on the source unless it has one, and returns the source.
    async fn add_local_copy(&self, volumes: &Volumes) -> Result<NodeId, VolumeError> {
        let state = self.state();
        let group = group_of(&state, volumes)?;
        let source = group.round(group.source).ok_or_else(changed)?.target;

        let writes = add_replicas(&state, volumes, source);
        if self.commit(writes).await { Ok(source) } else { Err(changed()) }
    }
}
