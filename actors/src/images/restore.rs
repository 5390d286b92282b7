//! Reads the images that no node has from the destination of backups. Their receivers verify them
//! like those from any other holder.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::image::{ExportedImage, ImageArchive, ImageOffer};
use shoal_control::volume_protection::{ImageSnapshot, Inventory, images};
use shoal_model::{BoxFuture, Digest, NodeId, UploadRef};
use shoal_raft::RaftHandle;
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

struct Listing {
    at: Instant,
    inventory: Inventory,
}

#[derive(Clone)]
pub(super) struct BackedUpImages {
    raft: WhileManager<RaftHandle>,
    open: Option<OpenRepository>,
    listing: Arc<Mutex<Option<Listing>>>,
}

impl BackedUpImages {
    pub(super) fn new(raft: WhileManager<RaftHandle>, open: Option<OpenRepository>) -> Self {
        Self { raft, open, listing: Arc::default() }
    }

    pub(super) async fn offer(&self, id: Digest, size: u64, skip: &[NodeId]) -> Option<ImageOffer> {
        if skip.contains(&ImageOffer::BACKUP) {
            return None;
        }

        Box::pin(self.find(id)).await?;
        Some(ImageOffer { id, size: Some(size), holder: ImageOffer::BACKUP, layers: Vec::new() })
    }

    pub(super) async fn offer_upload(&self, image: UploadRef, skip: &[NodeId]) -> Option<ImageOffer> {
        let size = self.raft.get()?.state().uploads().find(image.id)?.size();
        self.offer(image.id, size, skip).await
    }

    /// Returns the whole archive without compression.
    pub(super) async fn read(&self, image: ExportedImage) -> Result<Box<dyn ImageArchive>, String> {
        let (ExportedImage::Upload(UploadRef { id, .. }) | ExportedImage::Engine(id)) = image;
        let snapshot = self.find(id).await.ok_or("no backup has the image")?;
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

    async fn find(&self, id: Digest) -> Option<ImageSnapshot> {
        let repository = self.repository().filter(|repository| repository.images().is_some())?;

        let mut listing = self.listing.lock().await;
        if listing.as_ref().is_none_or(|listing| listing.at.elapsed() > LISTING_LIFETIME) {
            let inventory = list(&*repository).await;
            *listing = Some(Listing { at: Instant::now(), inventory });
        }

        let inventory = &listing.as_ref()?.inventory;
        images::find(&inventory.images, inventory.snapshots.iter(), id).cloned()
    }
}

/// An unreachable destination counts as empty, so that a node goes on to the registry.
async fn list(repository: &dyn Repository) -> Inventory {
    let error = match timeout(LIST_TIMEOUT, repository.inventory()).await {
        Ok(Ok(inventory)) => return inventory,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    tracing::warn!(error, "failed to list the images at the backup destination");
    Inventory::default()
}

/// A download that advances while it is read.
struct Download {
    loading: Option<BoxFuture<'static, Result<(), String>>>,
    parts: mpsc::Receiver<Vec<u8>>,
}

impl ImageArchive for Download {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async {
            if let Some(loading) = &mut self.loading {
                let result = tokio::select! {
                    biased;
                    Some(part) = self.parts.recv() => return Ok(Some(part)),
                    result = loading => result,
                };
                self.loading = None;
                result?;
            }
            Ok(self.parts.recv().await)
        })
    }
}
