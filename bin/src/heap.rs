//! Gives freed memory back to the host. By itself glibc returns only the end of a heap, so a worker would stay as large as its busiest moment.

use std::time::Duration;

use shoal_actors::node::Node;

const TRIM_EVERY: Duration = Duration::from_secs(15);

/// It ends with its task. A manager is left alone: the walk through its large heap would hold up consensus.
pub(crate) async fn keep_trimmed(node: Node) {
    loop {
        tokio::time::sleep(TRIM_EVERY).await;
        if node.raft().is_none() {
            trim();
        }
    }
}

fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and touches free memory alone, under the allocator's own locks.
    unsafe {
        libc::malloc_trim(0);
    }
}
