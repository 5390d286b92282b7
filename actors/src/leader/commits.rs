//! Waits for changes of the cluster state.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

/// Waits for the next commit, and then for `delay`, so that one pass handles a burst of commits.
/// Returns `None` if Raft has stopped.
pub(super) async fn next_batch(applied: &mut watch::Receiver<u64>, delay: Duration) -> Option<()> {
    applied.changed().await.ok()?;
    sleep(delay).await;
    Some(())
}
