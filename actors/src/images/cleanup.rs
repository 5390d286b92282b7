//! Periodically lets the runtime remove unused images.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use shoal_agent::task::{CleanupOutcome, Controller};
use shoal_model::Backoff;

use super::receive::TransferStats;

/// The interval grows while the disk stays full and nothing can be removed.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(160));

pub(crate) async fn remove_unused_images(controller: Arc<dyn Controller>, stats: Arc<TransferStats>) {
    let mut interval = INTERVAL;
    loop {
        tokio::time::sleep(interval.next_delay()).await;
        let outcome = controller.remove_unused_images().await;
        match outcome.inspect_err(|error| tracing::info!(%error, "postponed the removal of unused images")) {
            Ok(CleanupOutcome::Unsupported) => return,
            Ok(CleanupOutcome::NotNeeded) => interval.reset(),
            Ok(CleanupOutcome::Removed(0)) | Err(_) => {}
            Ok(CleanupOutcome::Removed(count)) => {
                stats.removed.fetch_add(count, Ordering::Relaxed);
                interval.reset();
            }
        }
    }
}
