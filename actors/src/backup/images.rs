//! Copies the images that a backup of the cluster needs from the engines to the destination.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_agent::image::TransferLimits;
use shoal_control::volume_protection::ImageSnapshot;
use shoal_control::volume_protection::images::{NeededImage, dependent_service, find};
use shoal_model::{BoxFuture, Digest, NodeId};
use shoal_raft::RaftHandle;
use shoal_state::storage::{DataReader, StreamError};
use tokio::time::{Instant, timeout};

use crate::images::Images;
use crate::repository::{ImageRepository, RepositoryError, WritePermit};

#[derive(Debug, thiserror::Error)]
#[error("the backup of the cluster lacks an image of service {service}: {cause}")]
pub(crate) struct MissingImage {
    service: String,
    cause: StoreError,
}

#[derive(Debug, thiserror::Error)]
enum StoreError {
    #[error("no manager can export it ({0}). Build and deploy it again")]
    Export(String),
    #[error(transparent)]
    Repository(RepositoryError),
}

#[derive(Default)]
pub(super) struct StoredImages {
    pub(super) keys: BTreeSet<String>,
    /// The first image that a running service needs, and that could not be stored.
    pub(super) missing: Option<MissingImage>,
}

pub(super) struct ImageBackup<'a> {
    pub(super) raft: &'a RaftHandle,
    pub(super) images: &'a Images,
    pub(super) repository: &'a dyn ImageRepository,
    pub(super) permit: &'a WritePermit,
}

impl ImageBackup<'_> {
    /// Stores the images that the destination lacks. One that fails does not hold up the others.
    pub(super) async fn store_all(&self, needed: BTreeMap<Digest, NeededImage>) -> StoredImages {
        let mut stored = StoredImages::default();
        for (id, image) in needed {
            let known = find(self.permit.images(), self.permit.all_snapshots(), id).cloned();
            let result = match known {
                Some(known) if self.is_repair() => Ok(self.store(id, &image).await.unwrap_or(known)),
                Some(known) => Ok(known),
                None => self.store(id, &image).await,
            };

            match result {
                Ok(snapshot) => drop(stored.keys.insert(snapshot.key().to_owned())),
                Err(cause) => {
                    tracing::warn!(image = %id, error = %cause, "failed to back up an image");
                    let service = dependent_service(&self.raft.state(), id).map(|it| it.spec.name.clone());
                    stored.missing =
                        stored.missing.or_else(|| service.map(|service| MissingImage { service, cause }));
                }
            }
        }
        stored
    }

    /// A requested backup also uploads the data that a repair of the repository has removed.
    fn is_repair(&self) -> bool {
        let state = self.raft.state();
        let offsite = state.protection().offsite.as_ref();
        offsite.is_some_and(|it| it.verification.failure.is_some() && it.uploads.requested_at.is_some())
    }

    async fn store(&self, id: Digest, image: &NeededImage) -> Result<ImageSnapshot, StoreError> {
        let mut first_cause = None;
        let sources = image.sources(&self.raft.state());
        for node in sources {
            match self.store_from(node, id, image).await {
                Err(StoreError::Export(cause)) => first_cause = first_cause.or(Some(cause)),
                result => return result,
            }
        }
        Err(StoreError::Export(first_cause.unwrap_or_else(|| "none is ready".to_owned())))
    }

    async fn store_from(
        &self,
        node: NodeId,
        id: Digest,
        image: &NeededImage,
    ) -> Result<ImageSnapshot, StoreError> {
        let limits = TransferLimits::for_size(Some(image.size));
        // restic finds the layers that it already has only in an uncompressed archive.
        let opened = timeout(limits.first_byte, self.images.export_verified(node, image.image)).await;
        let archive = opened.map_err(|error| error.to_string()).flatten().map_err(StoreError::Export)?;

        let mut reader = ArchiveReader { archive, bytes_left: limits.bytes, time_left: limits.total };
        match self.repository.store_image(self.permit, id, &mut reader).await {
            Err(RepositoryError::Content(cause)) => Err(StoreError::Export(cause.to_string())),
            result => result.map_err(StoreError::Repository),
        }
    }
}

/// Limits an archive, because a user can select a worker as the source of an image.
struct ArchiveReader {
    archive: Box<dyn DataReader>,
    bytes_left: u64,
    /// The time for which the node may still make the reader wait.
    time_left: Duration,
}

impl DataReader for ArchiveReader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let started_at = Instant::now();
            let read = timeout(self.time_left, self.archive.read()).await;
            self.time_left = self.time_left.saturating_sub(started_at.elapsed());

            let part = read.map_err(|_| StreamError::TimedOut)??;
            let left = self.bytes_left.checked_sub(part.as_ref().map_or(0, Vec::len) as u64);
            self.bytes_left = left.ok_or_else(|| StreamError::Broken("the archive is too large".into()))?;
            Ok(part)
        })
    }
}
