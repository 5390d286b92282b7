//! Checks that a task's volumes have its data, and records their use in their stamps.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::{Controller, ControllerError, check_claims};
use shoal_model::Task;
use shoal_state::storage::VolumeStore;
use tokio::time::{sleep, timeout};

use super::Clock;

/// Interval at which the use of a volume is recorded while its task runs. A copy that is older by
/// less than this may pass for the current one.
const STAMP_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time by which recording the last use delays the report that a task has ended.
const LAST_STAMP_TIMEOUT: Duration = Duration::from_secs(2);

/// The pinned volumes of one task.
pub(super) struct TaskVolumes {
    task: Arc<Task>,
    store: Option<Arc<dyn VolumeStore>>,
    clock: Clock,
}

impl TaskVolumes {
    pub(super) fn new(task: &Arc<Task>, controller: &dyn Controller, clock: &Clock) -> Self {
        let store = controller.volume_store().filter(|_| !task.volumes.is_empty());
        Self { task: Arc::clone(task), store, clock: Arc::clone(clock) }
    }

    /// Checks the volumes and advances their stamps. Must precede the start of the container.
    pub(super) async fn record_use(&self) -> Result<(), ControllerError> {
        let Some(store) = &self.store else { return Ok(()) };
        store.link(&self.task).await.map_err(|error| ControllerError::Blocked(error.to_string()))?;
        check_claims(&**store, &self.task, Some((self.clock)())).await
    }

    /// Like [`Self::record_use`], for a container that has already started.
    pub(super) async fn record_later_use(&self) {
        if let Err(error) = self.record_use().await {
            tracing::warn!(task = %self.task.name(), %error, "failed to record the use of a volume");
        }
    }

    /// Records the use of the volumes for as long as `running` waits for the container.
    pub(super) async fn while_running<T>(&self, running: impl Future<Output = T>) -> T {
        let stamps = async {
            while self.store.is_some() {
                sleep(STAMP_INTERVAL).await;
                self.record_later_use().await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            result = running => result,
            never = stamps => never,
        }
    }

    /// Records the last use if `ended` confirms that the container has exited. Nothing changes the
    /// stamps afterwards, which the last pass of a move relies on.
    pub(super) async fn after<T>(&self, ended: Result<T, ControllerError>) -> Result<T, ControllerError> {
        if ended.is_ok() && self.store.is_some() {
            let _ = timeout(LAST_STAMP_TIMEOUT, self.record_use()).await;
        }
        ended
    }
}
