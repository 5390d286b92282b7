//! Streams an archive from another node or a client through the [`ArchiveFilter`] into the engine.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bollard::Docker;
use bollard::query_parameters::{ImportImageOptionsBuilder, RemoveImageOptionsBuilder};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use shoal_agent::image::{KnownLayer, TransferBudget, TransferLimits};
use shoal_agent::task::ControllerError;
use shoal_model::constraint::normalize_arch;
use shoal_state::storage::DataReader;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::archive::{ArchiveError, ArchiveFilter, Wanted};
use super::compression::Decompressed;
use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};

/// Maximum number of chunks queued for the engine.
pub(super) const QUEUE_CHUNKS: usize = 16;
/// The filter may expand its input a thousandfold, and the thread also serves the heartbeats.
const STEP_BYTES: usize = 8 << 10;
/// Additional time for the engine to unpack an image, or to discard an incomplete one.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Precedes the ID of an untagged image in the output of a load.
const LOADED: &str = "Loaded image ID: ";
/// The containerd image store prints this, and still reports success.
const NOT_UNPACKED: &str = "Error unpacking image";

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
    #[error("failed to store the upload in the manager's data directory: {0}")]
    Store(#[from] io::Error),
    /// The local engine or the managers are unavailable, so the task is tried again.
    #[error(transparent)]
    Unavailable(#[from] ControllerError),
}

/// An archive whose blobs the engine has read. It discards them unless [`Self::load`] follows.
pub(super) struct Reception {
    pub(super) filter: ArchiveFilter,
    engine: mpsc::Sender<Bytes>,
    loading: JoinHandle<Result<String, TransferError>>,
}

impl Reception {
    pub(super) async fn read(
        docker: &Docker,
        wanted: Wanted,
        limits: TransferLimits,
        archive: Box<dyn DataReader>,
    ) -> Result<Self, TransferError> {
        let nonce = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let architecture = normalize_arch(std::env::consts::ARCH);
        let mut filter = ArchiveFilter::new(wanted, architecture, limits.bytes, format!("{nonce:x}"));
        // A worker that is the source of an image has chosen its ID, and thus its layers.
        if matches!(wanted, Wanted::Image(_)) {
            filter.checks_paths = !has_containerd_store(docker).await;
        }

        // The request must end normally even if verification fails or this future is dropped. After
        // an aborted request, the containerd image store keeps the blobs for 24 hours.
        let (engine, receiver) = mpsc::channel(QUEUE_CHUNKS);
        let time = limits.total + CLEANUP_TIMEOUT;
        let request = Box::pin(load(docker.clone().with_timeout(time), receiver));
        let loading = tokio::spawn(async move {
            timeout(time, request).await.map_err(|_| TransferError::Timeout).flatten()
        });

        let mut archive = Decompressed::new(archive);
        let forwarded = timeout(limits.total, forward(&mut archive, &mut filter, limits, &engine)).await;
        let reception = Self { filter, engine, loading };
        match forwarded.map_err(|_| TransferError::Timeout).flatten() {
            Ok(()) => Ok(reception),
            Err(error @ TransferError::Load(_)) => reception.end().await.and(Err(error)),
            Err(error) => {
                drop(reception.end().await);
                Err(error)
            }
        }
    }

    /// Verifies and imports the image. Returns its ID in the local engine.
    pub(super) async fn load(self, present: &[KnownLayer]) -> Result<String, TransferError> {
        // If the engine has stopped reading, its response has the cause.
        drop(self.engine.send(self.filter.finish(present)?.into()).await);
        self.end().await
    }

    async fn end(self) -> Result<String, TransferError> {
        drop(self.engine);
        self.loading.await.map_err(|error| TransferError::Load(error.to_string()))?
    }
}

/// That store exports layers as it has received them, without opening their files.
async fn has_containerd_store(docker: &Docker) -> bool {
    let status = within(INSPECT_TIMEOUT, docker.info()).await.ok().and_then(|info| info.driver_status);
    status.iter().flatten().flatten().any(|value| value.starts_with("io.containerd.snapshotter"))
}

pub(super) async fn engine_directory(docker: &Docker) -> Option<PathBuf> {
    Some(within(INSPECT_TIMEOUT, docker.info()).await.ok()?.docker_root_dir?.into())
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns the free space in the engine's data directory, or `u64::MAX` if this process cannot
/// access it.
async fn available_bytes(docker: &Docker) -> u64 {
    let directory = engine_directory(docker).await;
    let measured = tokio::task::spawn_blocking(move || free_bytes(&directory?).ok()).await;
    measured.ok().flatten().unwrap_or(u64::MAX)
}

/// Returns the limits for an image from another node.
pub(super) async fn limits_for(docker: &Docker, size: Option<u64>) -> TransferLimits {
    TransferLimits::for_size(size).within(size, available_bytes(docker).await)
}

pub(super) async fn forward(
    archive: &mut Decompressed,
    filter: &mut ArchiveFilter,
    limits: TransferLimits,
    engine: &mpsc::Sender<Bytes>,
) -> Result<(), TransferError> {
    // Time spent waiting for the local engine does not count against the sender.
    let mut pace = TransferBudget::new(limits);
    while !filter.is_complete() {
        let start = Instant::now();
        let read = timeout(pace.allowance, archive.read()).await.map_err(|_| TransferError::Timeout)?;
        let Some(bytes) = read.map_err(|error| TransferError::Peer(error.to_string()))? else { break };
        pace.record(bytes.len(), start.elapsed());

        let mut output = Vec::with_capacity(bytes.len());
        for step in bytes.chunks(STEP_BYTES) {
            output.extend(filter.push(step)?);
            tokio::task::yield_now().await;
        }

        let sent = engine.send(output.into()).await;
        sent.map_err(|_| TransferError::Load("the engine stopped reading".to_owned()))?;
    }
    Ok(())
}

async fn load(docker: Docker, mut archive: mpsc::Receiver<Bytes>) -> Result<String, TransferError> {
    let body = stream::poll_fn(move |context| archive.poll_recv(context)).map(Ok::<_, io::Error>);
    let options = ImportImageOptionsBuilder::default().quiet(true).build();
    let mut lines = std::pin::pin!(docker.import_image_stream(options, body, None));

    let (mut id, mut failure) = (None, None);
    while let Some(line) = lines.next().await {
        let line = line.map_err(|error| TransferError::Load(Failure::Engine(error).message()))?;
        let text = line.stream.unwrap_or_default();
        if let Some(loaded) = text.strip_prefix(LOADED) {
            id.get_or_insert_with(|| loaded.trim().to_owned());
        } else if text.starts_with(NOT_UNPACKED) {
            failure = Some(text.trim().to_owned());
        }
    }

    let id = id.ok_or_else(|| TransferError::Load("the engine reported no image ID".to_owned()))?;
    let Some(failure) = failure else { return Ok(id) };

    // The unusable image would otherwise count as a copy.
    let options = RemoveImageOptionsBuilder::default().noprune(true).build();
    drop(within(CHANGE_TIMEOUT, docker.remove_image(&id, Some(options), None)).await);
    Err(TransferError::Load(failure))
}
