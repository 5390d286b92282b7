//! Returns freed memory to the OS. By itself, glibc only trims the top of a heap, so a worker's
//! memory usage would otherwise stay at its peak.

use std::time::Duration;

use shoal_actors::node::Node;

const TRIM_INTERVAL: Duration = Duration::from_secs(15);

/// Trims the heap periodically until cancelled. Managers are skipped, because walking their large
/// heap would stall Raft.
pub(crate) async fn trim_periodically(node: Node) {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        if node.raft().is_none() {
            trim();
        }
    }
}

fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes no pointer and only touches free memory, under the allocator's
    // locks.
    unsafe {
        libc::malloc_trim(0);
    }
}
