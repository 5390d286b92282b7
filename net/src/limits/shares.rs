//! Permits shared fairly between sources. When none is free, the source that holds the most loses
//! one, so that no source can starve the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Entries grouped by source. Each source's entries are ordered by their last renewal.
#[derive(Debug)]
pub(crate) struct Shares<S, P> {
    last: u64,
    all: usize,
    by_source: BTreeMap<S, BTreeMap<u64, P>>,
    /// Sources ordered by entry count, then by the age of their oldest entry. The last source loses
    /// an entry first.
    order: BTreeSet<(usize, Reverse<u64>, S)>,
}

impl<S, P> Default for Shares<S, P> {
    fn default() -> Self {
        Self { last: 0, all: 0, by_source: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<S: Ord + Copy, P> Shares<S, P> {
    pub(crate) const fn len(&self) -> usize {
        self.all
    }

    /// Returns the number of entries held by `source`.
    pub(crate) fn of(&self, source: S) -> usize {
        self.by_source.get(&source).map_or(0, BTreeMap::len)
    }

    /// Adds an entry and returns its ID.
    pub(crate) fn insert(&mut self, source: S, permit: P) -> u64 {
        self.last += 1;
        let number = self.last;
        self.change(source, |permits| permits.insert(number, permit));
        number
    }

    /// Marks an entry as recently used, so that the source's other entries are evicted first.
    /// Returns its new ID, or `None` if it no longer exists.
    pub(crate) fn renew(&mut self, source: S, number: u64) -> Option<u64> {
        let permit = self.remove(source, number)?;
        Some(self.insert(source, permit))
    }

    pub(crate) fn remove(&mut self, source: S, number: u64) -> Option<P> {
        self.change(source, |permits| permits.remove(&number))
    }

    /// Evicts the oldest entry of the source with the most entries, if that source has at least
    /// `least` entries.
    pub(crate) fn evict(&mut self, least: usize) -> Option<P> {
        let (count, Reverse(oldest), source) = *self.order.last()?;
        if count < least { None } else { self.remove(source, oldest) }
    }

    fn change<T>(&mut self, source: S, change: impl FnOnce(&mut BTreeMap<u64, P>) -> T) -> T {
        let rank = |permits: &BTreeMap<u64, P>| {
            permits.first_key_value().map(|(oldest, _)| (permits.len(), Reverse(*oldest), source))
        };
        let permits = self.by_source.entry(source).or_default();
        let (before, all) = (rank(permits), permits.len());
        let changed = change(permits);
        let after = rank(permits);
        self.all = self.all - all + permits.len();
        if before != after {
            if let Some(before) = before {
                self.order.remove(&before);
            }
            self.order.extend(after);
        }
        if after.is_none() {
            self.by_source.remove(&source);
        }
        changed
    }
}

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
        let its = shares.of(source);
        if its >= self.each {
            return None;
        }
        if shares.len() >= self.all {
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
        self.shares.lock().len()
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
    use proptest::prelude::*;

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
        let shares = limit.shares.lock();
        assert!(shares.len() == 0 && shares.by_source.is_empty() && shares.order.is_empty());
    }

    #[test]
    fn renewed_entry_is_evicted_last() {
        let mut shares = Shares::default();
        let numbers = ['a', 'b', 'c'].map(|permit| shares.insert(1, permit));
        assert!(shares.renew(1, numbers[0]).is_some() && shares.renew(1, numbers[0]).is_none());
        shares.insert(2, 'd');
        let order: Vec<_> = std::iter::from_fn(|| shares.evict(1)).collect();
        assert_eq!(order, ['b', 'c', 'a', 'd']);
    }

    proptest! {
        #[test]
        fn eviction_order_stays_consistent_with_entries(steps in prop::collection::vec((0u8..5, 0u8..4, any::<prop::sample::Index>()), 0..80)) {
            let (mut shares, mut numbers) = (Shares::default(), Vec::new());
            for (source, action, at) in steps {
                let known = (!numbers.is_empty()).then(|| at.index(numbers.len()));
                match (action, known) {
                    (1, Some(at)) => {
                        let (source, number) = numbers.swap_remove(at);
                        shares.remove(source, number);
                    }
                    (2, Some(at)) => {
                        let (source, number) = numbers[at];
                        numbers[at].1 = shares.renew(source, number).unwrap_or(number);
                    }
                    (3, _) => drop(shares.evict(2)),
                    _ => numbers.push((source, shares.insert(source, ()))),
                }
                let ranks = |(source, permits): (&u8, &BTreeMap<u64, ()>)| {
                    (permits.len(), Reverse(*permits.keys().next().unwrap()), *source)
                };
                let expected: BTreeSet<_> = shares.by_source.iter().map(ranks).collect();
                prop_assert_eq!(&shares.order, &expected);
                prop_assert_eq!(shares.len(), shares.by_source.values().map(BTreeMap::len).sum::<usize>());
            }
        }
    }
}
