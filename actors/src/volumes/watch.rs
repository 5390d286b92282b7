//! Keeps the list of this node's named volumes up to date.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::maybe_done;
use shoal_agent::task::{Controller, retry_delay};
use shoal_control::dispatcher::{VolumeList, truncate_volumes};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The volumes are listed at least this often, in case a change goes unnoticed.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two listings, so that one listing covers a whole burst of changes.
const PAUSE: Duration = Duration::from_millis(50);

/// Publishes the result of each successful listing that differs from the previous one.
pub(crate) async fn watch_volumes(
    controller: Arc<dyn Controller>,
    publish: watch::Sender<Option<VolumeList>>,
) {
    let (mut failures, mut was_truncated) = (0u32, false);
    loop {
        // Start watching for changes before the listing, so that a change during the listing is not
        // lost.
        let mut changed = maybe_done(controller.volumes_changed());
        (&mut changed).now_or_never();
        let wait = match controller.volumes().await {
            Ok(mut volumes) => {
                failures = 0;
                let omitted = truncate_volumes(&mut volumes);
                if omitted > 0 && !was_truncated {
                    tracing::warn!(
                        omitted,
                        "some volumes are not reported to the cluster because there are too many or their \
                         names are invalid: remove unused volumes"
                    );
                }
                was_truncated = omitted > 0;
                let volumes = Some(volumes);
                if *publish.borrow() != volumes {
                    publish.send_replace(volumes);
                }
                LIST_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%error, "failed to list volumes");
                failures = failures.saturating_add(1);
                retry_delay(failures)
            }
        };
        sleep(PAUSE).await;
        let _ = timeout(wait, changed).await;
    }
}
