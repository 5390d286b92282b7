//! Cleans up removed networks on this node's host and reports when they are gone.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_agent::task::ControllerError;
use shoal_model::{Backoff, BoxFuture, NetworkId};
use tokio::time::{Instant, sleep_until};

const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// The networks that still have resources on the host, or the error from checking.
type Found = Result<BTreeSet<NetworkId>, ControllerError>;

/// Polls the host with backoff until the removed networks are gone.
pub(super) struct NetworkCleanup {
    /// Removes unused networks and returns those that remain.
    tidy: Box<dyn Fn(BTreeSet<NetworkId>) -> BoxFuture<'static, Found> + Send + Sync>,
    removed: BTreeSet<NetworkId>,
    scan: Option<BoxFuture<'static, Found>>,
    backoff: Backoff,
    next: Instant,
}

impl NetworkCleanup {
    pub(super) fn new(
        tidy: impl Fn(BTreeSet<NetworkId>) -> BoxFuture<'static, Found> + Send + Sync + 'static,
    ) -> Self {
        let (removed, scan) = (BTreeSet::new(), None);
        Self { tidy: Box::new(tidy), removed, scan, backoff: RETRY, next: Instant::now() }
    }

    /// Adds removed networks. The leader waits for this node to report that they are cleaned up.
    pub(super) fn add(&mut self, networks: Vec<NetworkId>) {
        self.removed.extend(networks);
        self.backoff.reset();
        self.next = Instant::now();
    }

    /// Waits until some of the networks are gone from the host and returns them. Cancel safe.
    pub(super) async fn cleared(&mut self) -> Vec<NetworkId> {
        loop {
            if self.removed.is_empty() {
                std::future::pending::<()>().await;
            }
            let scan = match &mut self.scan {
                Some(scan) => scan,
                None => {
                    sleep_until(self.next).await;
                    self.scan.insert((self.tidy)(self.removed.clone()))
                }
            };
            let found = scan.await;
            self.scan = None;
            self.next = Instant::now() + self.backoff.next_delay();
            match found {
                Ok(found) => {
                    let cleared: Vec<NetworkId> = self.removed.difference(&found).copied().collect();
                    if !cleared.is_empty() {
                        self.removed.retain(|network| found.contains(network));
                        return cleared;
                    }
                }
                Err(error) => tracing::debug!(%error, "failed to check for removed networks"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_network_is_polled_until_it_is_cleared_and_then_reported_once() {
        let (a, b) = (NetworkId::from_u128(1), NetworkId::from_u128(2));
        let host = Arc::new(Mutex::new(BTreeSet::from([b])));
        let scanned_host = Arc::clone(&host);
        let mut clearing = NetworkCleanup::new(move |_| {
            let found = scanned_host.lock().clone();
            Box::pin(async { Ok(found) })
        });
        clearing.add(vec![a, b]);
        assert_eq!(clearing.cleared().await, [a]);
        let minutes = Duration::from_secs(300);
        assert!(tokio::time::timeout(minutes, clearing.cleared()).await.is_err());
        host.lock().clear();
        assert_eq!(clearing.cleared().await, [b]);
        assert!(tokio::time::timeout(minutes, clearing.cleared()).await.is_err());
    }
}
