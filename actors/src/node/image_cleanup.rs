//! Periodically lets the runtime remove unused images.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use shoal_core::task::{CleanupOutcome, Controller};

use crate::images::TransferStats;

const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum interval while the disk stays full and nothing can be removed.
const INTERVAL_MAX: Duration = Duration::from_secs(160);

pub(super) async fn remove_unused_images(controller: Arc<dyn Controller>, stats: Arc<TransferStats>) {
    let mut delay = INTERVAL;
    loop {
        tokio::time::sleep(delay).await;
        let outcome = controller.remove_unused_images().await;
        delay = match outcome
            .inspect_err(|error| tracing::info!(%error, "postponed the removal of unused images"))
        {
            Ok(CleanupOutcome::Unsupported) => return,
            Ok(CleanupOutcome::NotNeeded) => INTERVAL,
            Ok(CleanupOutcome::Removed(0)) | Err(_) => (delay * 2).min(INTERVAL_MAX),
            Ok(CleanupOutcome::Removed(count)) => {
                stats.removed.fetch_add(count, Ordering::Relaxed);
                INTERVAL
            }
        };
    }
}
