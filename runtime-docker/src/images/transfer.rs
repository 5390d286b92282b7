//! Streams an archive from another node through the [`ArchiveFilter`] into the engine.

use std::io;
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::query_parameters::ImportImageOptionsBuilder;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use shoal_agent::image::{ImageArchive, ImageOffer, TransferBudget, TransferLimits};
use shoal_agent::task::ControllerError;
use shoal_model::constraint::normalize_arch;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::archive::{ArchiveError, ArchiveFilter};
use crate::call::{Failure, INSPECT_TIMEOUT, within};

/// Maximum number of chunks queued for the engine.
const QUEUE_CHUNKS: usize = 16;
/// Additional time for the engine to unpack an image, or to discard an incomplete one.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Precedes the ID of an untagged image in the output of a load.
const LOADED: &str = "Loaded image ID: ";

#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("{0}")]
    Peer(String),
    #[error("the transfer stalled or was too slow")]
    Timeout,
    #[error("failed to load the image: {0}")]
    Load(String),
    /// The local engine or the managers are unavailable, so the task is tried again.
    #[error(transparent)]
    Unavailable(#[from] ControllerError),
}

/// Receives and verifies the offered image. Returns its ID in the local engine.
pub(crate) async fn receive(
    docker: &Docker,
    offer: ImageOffer,
    archive: Box<dyn ImageArchive>,
) -> Result<String, TransferError> {
    let limits =
        TransferLimits::for_size(offer.size).within(offer.size, free_bytes(docker).await.unwrap_or(u64::MAX));
    let nonce = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let filter = ArchiveFilter::new(
        offer.id,
        normalize_arch(std::env::consts::ARCH),
        limits.bytes,
        format!("{nonce:x}"),
    );
    let (sender, receiver) = mpsc::channel(QUEUE_CHUNKS);
    // The request must end normally even if verification fails or this future is dropped. After an
    // aborted request, the containerd image store keeps the blobs for 24 hours.
    let loading = tokio::spawn(timeout(limits.total + CLEANUP_TIMEOUT, load(docker.clone(), receiver)));
    let verified = timeout(limits.total, verify(archive, filter, limits, sender)).await;
    let loaded = loading.await.map_err(|error| TransferError::Load(error.to_string()))?;
    verified.map_err(|_| TransferError::Timeout)??;
    loaded.map_err(|_| TransferError::Timeout)?
}

/// Returns the free space in the engine's data directory, or `None` if this process cannot access
/// it.
async fn free_bytes(docker: &Docker) -> Option<u64> {
    let directory = within(INSPECT_TIMEOUT, docker.info()).await.ok()?.docker_root_dir?;
    let disk = tokio::task::spawn_blocking(move || rustix::fs::statvfs(directory)).await.ok()?.ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

pub(super) async fn verify(
    mut archive: Box<dyn ImageArchive>,
    mut filter: ArchiveFilter,
    limits: TransferLimits,
    output: mpsc::Sender<Bytes>,
) -> Result<(), TransferError> {
    // Time spent waiting for the local engine does not count against the sender.
    let mut pace = TransferBudget::new(limits);
    while !filter.is_complete() {
        let start = Instant::now();
        let read = timeout(pace.allowance, archive.read()).await.map_err(|_| TransferError::Timeout)?;
        let Some(bytes) = read.map_err(TransferError::Peer)? else { break };
        pace.record(bytes.len(), start.elapsed());
        if output.send(filter.push(&bytes)?.into()).await.is_err() {
            // The load has failed and reports its own error.
            return Ok(());
        }
    }
    drop(output.send(filter.finish()?.into()).await);
    Ok(())
}

async fn load(docker: Docker, mut archive: mpsc::Receiver<Bytes>) -> Result<String, TransferError> {
    let body = stream::poll_fn(move |context| archive.poll_recv(context)).map(Ok::<_, io::Error>);
    let options = ImportImageOptionsBuilder::default().quiet(true).build();
    let mut lines = std::pin::pin!(docker.import_image_stream(options, body, None));
    let mut id = None;
    while let Some(line) = lines.next().await {
        let text = line.map_err(|error| TransferError::Load(Failure::Engine(error).message()))?.stream;
        id = id.or_else(|| Some(text?.strip_prefix(LOADED)?.trim().to_owned()));
    }
    id.ok_or_else(|| TransferError::Load("the engine reported no image ID".to_owned()))
}
