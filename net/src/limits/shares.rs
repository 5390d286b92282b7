//! Permits shared fairly between sources. When none is free, the source that holds the most loses
//! one, so that no source can starve the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use shoal_model::fair::Shares;
use tokio::sync::oneshot;

/// Concurrency limit with a total and a per-source maximum, and fair eviction when full.
#[derive(Debug)]
pub struct FairLimit<S> {
    all: usize,
    each: usize,
    shares: Mutex<Shares<S, oneshot::Sender<()>>>,
    evicted: AtomicU64,
}

/// A permit from a `FairLimit`, held until it is dropped or evicted.
#[derive(Debug)]
pub struct FairPermit<S: Ord + Copy> {
    limit: Arc<FairLimit<S>>,
    source: S,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl<S: Ord + Copy> FairLimit<S> {
    /// Creates a limit of `all` permits in total and `each` per source.
    #[must_use]
    pub fn new((all, each): (usize, usize)) -> Self {
        Self { all, each, shares: Mutex::default(), evicted: AtomicU64::default() }
    }

    /// Acquires a permit for `source`. At the total limit, evicts a permit of a source that holds
    /// at least two more permits than `source`. Returns `None` if no such source exists, or if
    /// `source` has reached the per-source maximum.
    pub fn take(self: &Arc<Self>, source: S) -> Option<FairPermit<S>> {
        let mut shares = self.shares.lock();
        let its = shares.of(&source);
        if its >= self.each {
            return None;
        }
        if shares.total() >= self.all {
            // The evicted holder may already have been dropped.
            let _ = shares.evict(its + 2)?.send(());
            self.evicted.fetch_add(1, Ordering::Relaxed);
        }
        let (evict, evicted) = oneshot::channel();
        let number = shares.insert(source, evict);
        Some(FairPermit { limit: Arc::clone(self), source, number, evicted })
    }

    /// Returns the total number of evictions.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Returns the number of permits in use.
    pub fn taken(&self) -> usize {
        self.shares.lock().total()
    }
}

impl<S: Ord + Copy> FairPermit<S> {
    /// Waits until this permit is evicted.
    pub async fn evicted(&mut self) {
        wait_for_eviction(&mut self.evicted).await;
    }
}

/// Waits for an eviction signal. Never completes if the sender is dropped without sending.
pub(crate) async fn wait_for_eviction(eviction: &mut oneshot::Receiver<()>) {
    if eviction.await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl<S: Ord + Copy> Drop for FairPermit<S> {
    fn drop(&mut self) {
        self.limit.shares.lock().remove(self.source, self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn is_evicted(permit: &mut FairPermit<u8>) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[test]
    fn source_with_most_permits_is_evicted_first() {
        let limit = Arc::new(FairLimit::new((4, 3)));
        let mut greedy: Vec<_> = (0..5).filter_map(|_| limit.take(1)).collect();
        assert_eq!(greedy.len(), 3, "the source should get exactly three permits");
        let mut others = [limit.take(2).unwrap(), limit.take(3).unwrap()];
        assert!(
            is_evicted(&mut greedy[0]) && !is_evicted(&mut greedy[1]),
            "the source's oldest permit should be evicted"
        );
        assert!(limit.take(1).is_none(), "the source with the most permits should not get another");
        let fourth = limit.take(4).unwrap();
        assert!(is_evicted(&mut greedy[1]) && !others.iter_mut().any(is_evicted));
        assert!(
            limit.take(5).is_none() && limit.taken() == 4,
            "a new source should be refused when every source has only one permit"
        );
        drop((greedy, others, fourth));
        assert_eq!(limit.taken(), 0);
    }
}
