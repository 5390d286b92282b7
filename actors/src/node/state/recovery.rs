//! The state that a member keeps for a restore from a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use shoal_core::model::NodeId;
use shoal_raft::disk::Disk;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cache_file::{self, SAVE_BYTES_PER_SECOND};
use crate::node::files::CHECKPOINT;

/// Minimum time between two writes of the checkpoint.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
const SAVE_RETRY: Duration = Duration::from_secs(10);

pub(crate) struct LocalRecovery {
    pub(crate) started_at: Instant,
    /// The newest checkpoint since the member started.
    checkpoint: watch::Sender<Option<Bytes>>,
    /// On the leader of a restored cluster: why nodes have not reported.
    pub(crate) problems: Mutex<BTreeMap<NodeId, String>>,
    /// On an old manager: the index of the backup that it took in order to step down.
    pub(crate) last_backup: Mutex<Option<u64>>,
}

impl Default for LocalRecovery {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            checkpoint: watch::Sender::default(),
            problems: Mutex::default(),
            last_backup: Mutex::default(),
        }
    }
}

impl LocalRecovery {
    pub(crate) fn keep(&self, checkpoint: Vec<u8>) {
        self.checkpoint.send_replace(Some(checkpoint.into()));
    }

    /// Returns the newest encrypted checkpoint, which is empty if there is none.
    pub(crate) async fn checkpoint(&self, disk: &dyn Disk) -> Bytes {
        let received = self.checkpoint.borrow().clone();
        match received {
            Some(checkpoint) => checkpoint,
            None => cache_file::load(disk, CHECKPOINT).await.unwrap_or_default(),
        }
    }

    /// Returns the loop that writes each new checkpoint to disk.
    pub(crate) fn write_checkpoints(&self, disk: Arc<dyn Disk>) -> impl Future<Output = ()> + Send + use<> {
        let mut checkpoint = self.checkpoint.subscribe();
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
