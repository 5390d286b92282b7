//! Permits shared fairly between sources. When none is free, the source that holds the most loses
//! one, so that no source can starve the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use shoal_model::fair::Shares;
use tokio::sync::{Notify, oneshot};

/// A budget with a total and a per-source maximum, and fair eviction when full. The caller chooses
/// the unit, such as connections or bytes.
#[derive(Debug)]
pub struct FairLimit<S> {
    all: usize,
    each: usize,
    shares: Mutex<Shares<S, Arc<Eviction>>>,
    evicted: AtomicU64,
}

/// A part of a `FairLimit`, held until it is dropped or evicted.
#[derive(Debug)]
pub struct FairPermit<S: Ord + Copy> {
    limit: Arc<FairLimit<S>>,
    source: S,
    amount: usize,
    /// The ID of its entry, which changes only under the lock of the limit.
    number: AtomicU64,
    eviction: Arc<Eviction>,
}

#[derive(Debug, Default)]
struct Eviction {
    has_happened: AtomicBool,
    alarm: Mutex<Arc<Notify>>,
}

impl<S: Ord + Copy> FairLimit<S> {
    /// Creates a limit of `all` in total and `each` per source.
    #[must_use]
    pub fn new((all, each): (usize, usize)) -> Self {
        Self { all, each, shares: Mutex::default(), evicted: AtomicU64::default() }
    }

    /// Acquires a permit for the amount 1.
    pub fn take(self: &Arc<Self>, source: S) -> Option<FairPermit<S>> {
        self.take_amount(source, 1)
    }

    /// Acquires a permit. At the total limit, evicts permits of sources that hold more than
    /// `source` would. Returns `None` if there are none, or above the per-source maximum.
    pub fn take_amount(self: &Arc<Self>, source: S, amount: usize) -> Option<FairPermit<S>> {
        let mut shares = self.shares.lock();
        self.make_room(&mut shares, source, amount)?;
        Some(self.grant(&mut shares, source, amount))
    }

    fn grant(
        self: &Arc<Self>,
        shares: &mut Shares<S, Arc<Eviction>>,
        source: S,
        amount: usize,
    ) -> FairPermit<S> {
        let eviction = Arc::<Eviction>::default();
        let number = AtomicU64::new(shares.insert_amount(source, amount, Arc::clone(&eviction)));
        FairPermit { limit: Arc::clone(self), source, amount, number, eviction }
    }

    fn make_room(&self, shares: &mut Shares<S, Arc<Eviction>>, source: S, amount: usize) -> Option<()> {
        let wanted = shares.of(&source).checked_add(amount).filter(|wanted| *wanted <= self.each)?;
        while amount > self.all.saturating_sub(shares.total()) {
            let largest = shares.evict(wanted.saturating_add(1))?;
            self.evict(&largest);
        }
        Some(())
    }

    fn evict(&self, eviction: &Eviction) {
        self.evicted.fetch_add(1, Ordering::Relaxed);
        eviction.has_happened.store(true, Ordering::Release);
        eviction.alarm.lock().notify_one();
    }

    /// Returns the total number of evictions.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Returns the amount in use.
    pub fn taken(&self) -> usize {
        self.shares.lock().total()
    }
}

impl FairLimit<()> {
    /// Creates a limit for holders whose sources are not distinguished.
    #[must_use]
    pub fn anonymous(all: usize) -> Self {
        Self::new((all, all))
    }

    /// Acquires a permit. At the limit, evicts the least recently renewed one.
    #[must_use]
    pub fn displace(self: &Arc<Self>) -> FairPermit<()> {
        let mut shares = self.shares.lock();
        if shares.total() >= self.all
            && let Some(oldest) = shares.evict(1)
        {
            self.evict(&oldest);
        }
        self.grant(&mut shares, (), 1)
    }
}

impl<S: Ord + Copy> FairPermit<S> {
    fn number(&self) -> u64 {
        self.number.load(Ordering::Relaxed)
    }

    /// Marks the holder as active, which makes it the last of its source to be evicted.
    pub fn renew(&self) {
        let mut shares = self.limit.shares.lock();
        if let Some(number) = shares.renew(self.source, self.number()) {
            self.number.store(number, Ordering::Relaxed);
        }
    }

    /// Changes the amount. The permit is evicted if a new one would be refused.
    pub fn resize(&mut self, amount: usize) {
        self.replace(self.source, amount);
    }

    /// Counts the permit for another source. It is evicted if a new one would be refused.
    pub fn transfer(&mut self, source: S) {
        self.replace(source, self.amount);
    }

    fn replace(&mut self, source: S, amount: usize) {
        if source == self.source && amount == self.amount {
            return;
        }

        let mut shares = self.limit.shares.lock();
        let Some(eviction) = shares.remove(self.source, self.number()) else { return };
        if self.limit.make_room(&mut shares, source, amount).is_none() {
            return self.limit.evict(&eviction);
        }

        *self.number.get_mut() = shares.insert_amount(source, amount, eviction);
        self.source = source;
        self.amount = amount;
    }

    /// Evicts this permit, because its source has exceeded another limit.
    pub fn evict(&self) {
        if let Some(eviction) = self.limit.shares.lock().remove(self.source, self.number()) {
            self.limit.evict(&eviction);
        }
    }

    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.eviction.has_happened.load(Ordering::Acquire)
    }

    /// Waits until this permit is evicted. Only one task may wait.
    pub async fn evicted(&self) {
        let alarm = self.eviction.alarm.lock().clone();
        while !self.is_evicted() {
            alarm.notified().await;
        }
    }

    /// Notifies `alarm` of the eviction, so that one task can wait for many permits.
    pub fn report_to(&self, alarm: &Arc<Notify>) {
        *self.eviction.alarm.lock() = Arc::clone(alarm);
        if self.is_evicted() {
            alarm.notify_one();
        }
    }
}

/// Resolves when `permit` is evicted, or never if it is `None`.
pub(crate) async fn evicted(permit: Option<&FairPermit<()>>) {
    match permit {
        Some(permit) => permit.evicted().await,
        None => std::future::pending().await,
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
        self.limit.shares.lock().remove(self.source, self.number());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn is_evicted(permit: &FairPermit<u8>) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[test]
    fn source_with_most_permits_is_evicted_first() {
        let limit = Arc::new(FairLimit::new((4, 3)));
        let greedy: Vec<_> = (0..5).filter_map(|_| limit.take(1)).collect();
        assert_eq!(greedy.len(), 3, "the source should get exactly three permits");
        let others = [limit.take(2).unwrap(), limit.take(3).unwrap()];
        assert!(
            is_evicted(&greedy[0]) && !is_evicted(&greedy[1]),
            "the source's oldest permit should be evicted"
        );
        assert!(limit.take(1).is_none(), "the source with the most permits should not get another");
        let fourth = limit.take(4).unwrap();
        assert!(is_evicted(&greedy[1]) && !others.iter().any(is_evicted));
        assert!(
            limit.take(5).is_none() && limit.taken() == 4,
            "a new source should be refused when every source has only one permit"
        );
        drop((greedy, others, fourth));
        assert_eq!(limit.taken(), 0);
    }

    #[test]
    fn least_recently_renewed_holder_is_evicted() {
        let limit = Arc::new(FairLimit::anonymous(2));
        let (first, second) = (limit.displace(), limit.displace());
        first.renew();
        let third = limit.displace();
        assert!(!first.is_evicted() && second.is_evicted() && !third.is_evicted());

        second.renew();
        drop((second, third));
        let fourth = limit.displace();
        assert!(!first.is_evicted() && !fourth.is_evicted());

        drop((first, fourth));
        assert_eq!(limit.taken(), 0);
    }

    #[test]
    fn growing_permit_evicts_a_larger_source_or_else_itself() {
        let limit = Arc::new(FairLimit::new((100, 100)));
        let large = [40, 40].map(|amount| limit.take_amount(1, amount).unwrap());
        let mut small = limit.take_amount(2, 10).unwrap();

        small.resize(30);
        assert!(large[0].is_evicted() && !small.is_evicted());

        small.resize(70);
        assert!(small.is_evicted() && !large[1].is_evicted());
        assert_eq!(limit.taken(), 40);
    }

    #[test]
    fn transferred_permit_counts_for_its_new_source() {
        let limit = Arc::new(FairLimit::new((9, 1)));
        let mut first = limit.take(1).unwrap();
        first.transfer(2);

        let mut second = limit.take(1).unwrap();
        second.transfer(2);
        assert!(second.is_evicted() && !first.is_evicted());
    }
}
