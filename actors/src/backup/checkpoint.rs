//! Stores the checkpoint that a node returns after a restore from a backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_raft::disk::Disk;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cache_file::{self, SAVE_BYTES_PER_SECOND};
use crate::files::CHECKPOINT;

/// Minimum time between two writes of the checkpoint.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
const SAVE_RETRY: Duration = Duration::from_secs(10);

pub(crate) struct CheckpointStore {
    disk: Arc<dyn Disk>,
    /// The newest checkpoint since the member started.
    checkpoint: watch::Sender<Option<Bytes>>,
}

impl CheckpointStore {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, checkpoint: watch::Sender::default() }
    }

    pub(crate) fn keep(&self, checkpoint: Vec<u8>) {
        self.checkpoint.send_replace(Some(checkpoint.into()));
    }

    /// Returns the newest encrypted checkpoint, which is empty if there is none.
    pub(crate) async fn checkpoint(&self) -> Bytes {
        let received = self.checkpoint.borrow().clone();
        match received {
            Some(checkpoint) => checkpoint,
            None => cache_file::load(&*self.disk, CHECKPOINT).await.unwrap_or_default(),
        }
    }

    /// Returns the loop that writes each new checkpoint to disk.
    pub(crate) fn write_checkpoints(&self) -> impl Future<Output = ()> + Send + use<> {
        let (disk, mut checkpoint) = (Arc::clone(&self.disk), self.checkpoint.subscribe());
        async move {
            while checkpoint.changed().await.is_ok() {
                let Some(bytes) = checkpoint.borrow_and_update().clone() else { continue };
                let pause = match cache_file::save(&*disk, CHECKPOINT, bytes).await {
                    Ok(size) => Duration::from_secs_f64(size as f64 / SAVE_BYTES_PER_SECOND),
                    Err(error) => {
                        tracing::warn!(%error, "failed to write the checkpoint; retrying");
                        checkpoint.mark_changed();
                        SAVE_RETRY
                    }
                };
                sleep(pause.max(SAVE_INTERVAL)).await;
            }
        }
    }
}
