//! Concurrency limits for image requests to a manager.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Maximum number of concurrent requests per node. Each request may cause an image export.
const REQUESTS_PER_NODE: usize = 3;
const REQUESTS_MAX: usize = 16;
/// Maximum time that a request waits for a permit. If the wait times out, the requesting node tries
/// the next manager.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

/// Limits the concurrent image requests of each node, and of all nodes together.
#[derive(Debug)]
pub(super) struct ImagePermits {
    by_node: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    total: Arc<Semaphore>,
}

impl Default for ImagePermits {
    fn default() -> Self {
        Self { by_node: Mutex::default(), total: Arc::new(Semaphore::new(REQUESTS_MAX)) }
    }
}

impl ImagePermits {
    pub(super) async fn acquire(&self, node: NodeId) -> Option<[OwnedSemaphorePermit; 2]> {
        let own = {
            let mut all = self.by_node.lock();
            all.retain(|_, permits| Arc::strong_count(permits) > 1);
            Arc::clone(all.entry(node).or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_PER_NODE))))
        };
        let both = async {
            Some([own.acquire_owned().await.ok()?, Arc::clone(&self.total).acquire_owned().await.ok()?])
        };
        timeout(QUEUE_TIMEOUT, both).await.ok()?
    }
}
