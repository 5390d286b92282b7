//! Reads the images that no node has from the destination of backups. Their receivers verify them
//! like those from any other holder.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::image::{ExportedImage, ImageOffer};
use shoal_control::volume_protection::{ImageSnapshot, Inventory, images};
use shoal_model::{BoxFuture, Digest, NodeId, UploadRef};
use shoal_raft::RaftHandle;
use shoal_state::storage::{DataReader, StreamError};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, timeout};

use crate::repository::{OpenRepository, Repository};
use crate::role::WhileManager;
use crate::volumes::ChannelWriter;

/// Shorter than the time for which a node waits for an offer.
const LIST_TIMEOUT: Duration = Duration::from_secs(25);
/// After a restore, all tasks ask at once. One listing serves them for this time.
const LISTING_LIFETIME: Duration = Duration::from_secs(30);
const QUEUED_PARTS: usize = 4;

/// The destination may or may not have the image, so its receiver has to ask again.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("failed to list the images at the backup destination")]
pub(super) struct ListingFailed;

type Listed = Result<Arc<Inventory>, ListingFailed>;

struct Listing {
    ended_at: Instant,
    result: Listed,
}

#[derive(Default)]
struct SharedListing(Mutex<Option<Listing>>);

impl SharedListing {
    /// Returns a recent result, or runs `list`. Only concurrent callers share a failure.
    async fn get(&self, list: impl Future<Output = Listed>) -> Listed {
        let asked_at = Instant::now();
        let mut last = self.0.lock().await;
        if let Some(Listing { ended_at, result }) = &*last {
            let lifetime = if result.is_ok() { LISTING_LIFETIME } else { Duration::ZERO };
            if asked_at < *ended_at + lifetime {
                return result.clone();
            }
        }

        let result = list.await;
        *last = Some(Listing { ended_at: Instant::now(), result: result.clone() });
        result
    }
}

#[derive(Clone)]
pub(super) struct BackedUpImages {
    raft: WhileManager<RaftHandle>,
    open: Option<OpenRepository>,
    listing: Arc<SharedListing>,
}

impl BackedUpImages {
    pub(super) fn new(raft: WhileManager<RaftHandle>, open: Option<OpenRepository>) -> Self {
        Self { raft, open, listing: Arc::default() }
    }

    pub(super) async fn offer(
        &self,
        id: Digest,
        size: u64,
        skip: &[NodeId],
    ) -> Result<Option<ImageOffer>, ListingFailed> {
        if skip.contains(&ImageOffer::BACKUP) {
            return Ok(None);
        }

        let found = Box::pin(self.find(id)).await?;
        Ok(found.map(|_| ImageOffer { id, size: Some(size), holder: ImageOffer::BACKUP, layers: Vec::new() }))
    }

    pub(super) async fn offer_upload(
        &self,
        image: UploadRef,
        skip: &[NodeId],
    ) -> Result<Option<ImageOffer>, ListingFailed> {
        let size = self.raft.get().and_then(|raft| raft.state().uploads().find(image.id).map(|it| it.size()));
        let Some(size) = size else { return Ok(None) };
        self.offer(image.id, size, skip).await
    }

    /// Returns the whole archive without compression.
    pub(super) async fn read(&self, image: ExportedImage) -> Result<Box<dyn DataReader>, String> {
        let (ExportedImage::Upload(UploadRef { id, .. }) | ExportedImage::Engine(id)) = image;
        let found = self.find(id).await.map_err(|error| error.to_string())?;
        let snapshot = found.ok_or("no backup has the image")?;
        let repository = self.repository().ok_or("the cluster has no backup destination")?;
        tracing::info!(image = %id, "restoring image from the backup destination");

        let (sender, parts) = mpsc::channel(QUEUED_PARTS);
        let loading = async move {
            let images = repository.images().ok_or("the backup destination has no images")?;
            let mut writer = ChannelWriter { sender, wrap: std::convert::identity };
            images.load_image(&snapshot, &mut writer).await.map_err(|error| error.to_string())
        };
        Ok(Box::new(Download { loading: Some(Box::pin(loading)), parts }))
    }

    fn repository(&self) -> Option<Box<dyn Repository>> {
        let state = self.raft.get()?.state();
        let offsite = state.protection().offsite.as_ref()?;
        Some(self.open.as_ref()?(&offsite.destination, &offsite.key))
    }

    async fn find(&self, id: Digest) -> Result<Option<ImageSnapshot>, ListingFailed> {
        let Some(repository) = self.repository().filter(|it| it.images().is_some()) else { return Ok(None) };

        let inventory = self.listing.get(list(&*repository)).await?;
        Ok(images::find(&inventory.images, inventory.snapshots.iter(), id).cloned())
    }
}

async fn list(repository: &dyn Repository) -> Listed {
    let error = match timeout(LIST_TIMEOUT, repository.inventory()).await {
        Ok(Ok(inventory)) => return Ok(Arc::new(inventory)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    tracing::warn!(error, "failed to list the images at the backup destination");
    Err(ListingFailed)
}

/// A download that advances while it is read.
struct Download {
    loading: Option<BoxFuture<'static, Result<(), String>>>,
    parts: mpsc::Receiver<Vec<u8>>,
}

impl DataReader for Download {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            if let Some(loading) = &mut self.loading {
                let result = tokio::select! {
                    biased;
                    Some(part) = self.parts.recv() => return Ok(Some(part)),
                    result = loading => result,
                };
                self.loading = None;
                result.map_err(StreamError::Broken)?;
            }
            Ok(self.parts.recv().await)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_listing_is_repeated_for_the_next_request() {
        let shared = SharedListing::default();
        let succeed = || std::future::ready(Listed::Ok(Arc::default()));
        let fail = || async {
            tokio::time::sleep(LIST_TIMEOUT).await;
            Listed::Err(ListingFailed)
        };

        let (first, waiting) = futures_util::future::join(shared.get(fail()), shared.get(succeed())).await;
        assert!(first.is_err() && waiting.is_err());
        assert!(shared.get(succeed()).await.is_ok());
        assert!(shared.get(fail()).await.is_ok());
    }
}
