//! Concurrency limits, rate limits and eviction that keep one source from starving others.

pub mod admission;
pub mod open_files;
pub mod rate;
pub mod shares;
pub(crate) mod turns;

use parking_lot::Mutex;
use shoal_model::fair::Shares;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Default minimum interval between repeated log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Now<K> {
    all: usize,
    each: BTreeMap<K, usize>,
}

/// A concurrency limit with a total and a per-source maximum.
#[derive(Debug)]
pub struct ConcurrencyLimit<K> {
    all: usize,
    each: usize,
    now: Mutex<Now<K>>,
}

/// A permit from a `ConcurrencyLimit`, released on drop.
#[derive(Debug)]
pub struct Permit<K: Ord> {
    limit: Arc<ConcurrencyLimit<K>>,
    source: K,
}

impl<K: Ord + Clone> ConcurrencyLimit<K> {
    /// Creates a limit of `all` permits in total and `each` per source.
    #[must_use]
    pub const fn new((all, each): (usize, usize)) -> Self {
        Self { all, each, now: Mutex::new(Now { all: 0, each: BTreeMap::new() }) }
    }

    /// Takes a permit for `source`. Returns `None` if either limit is reached.
    pub fn take(self: &Arc<Self>, source: K) -> Option<Permit<K>> {
        self.take_if(source, |_, free| free > 0)
    }

    /// Like [`Self::take`], but a source gets a permit only if it holds fewer than are free. Busy
    /// sources therefore leave permits for others, as with the dynamic queue length thresholds of
    /// Choudhury and Hahne (1998).
    pub fn take_fairly(self: &Arc<Self>, source: K) -> Option<Permit<K>> {
        self.take_if(source, |held, free| held < free)
    }

    fn take_if(self: &Arc<Self>, source: K, allows: fn(usize, usize) -> bool) -> Option<Permit<K>> {
        let mut now = self.now.lock();
        let its = now.each.get(&source).copied().unwrap_or_default();
        if its >= self.each || !allows(its, self.all - now.all) {
            return None;
        }
        now.all += 1;
        now.each.insert(source.clone(), its + 1);
        Some(Permit { limit: Arc::clone(self), source })
    }

    /// Returns the number of permits in use.
    pub fn taken(&self) -> usize {
        self.now.lock().all
    }
}

impl<K: Ord> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut now = self.limit.now.lock();
        now.all -= 1;
        match now.each.get_mut(&self.source) {
            Some(its) if *its > 1 => *its -= 1,
            _ => drop(now.each.remove(&self.source)),
        }
    }
}

/// Number of events per window that each source is still allowed after the total limit is reached,
/// until the total reaches [`RESERVE_FACTOR`] times that limit. This keeps a few heavy sources from
/// locking out all others.
const RESERVED_PER_SOURCE: usize = 2;
const RESERVE_FACTOR: usize = 4;

/// A fixed-window rate limiter with a total and a per-source limit.
#[derive(Debug)]
pub struct RateLimiter<K> {
    window: Duration,
    all: usize,
    each: usize,
    /// Start of the current window.
    since: Option<Instant>,
    count: usize,
    by_source: BTreeMap<K, usize>,
}

impl<K: Ord> RateLimiter<K> {
    #[must_use]
    pub const fn new(window: Duration, (all, each): (usize, usize)) -> Self {
        Self { window, all, each, since: None, count: 0, by_source: BTreeMap::new() }
    }

    /// Returns whether `source` is allowed another event, and counts the event if so.
    pub fn allows(&mut self, source: K, now: Instant) -> bool {
        if self.is_over(now) {
            (self.since, self.count) = (Some(now), 0);
            self.by_source.clear();
        }
        if self.count >= self.all.saturating_mul(RESERVE_FACTOR) {
            return false;
        }
        let its = self.by_source.entry(source).or_default();
        if *its >= self.each || self.count >= self.all && *its >= RESERVED_PER_SOURCE {
            return false;
        }
        *its += 1;
        self.count += 1;
        true
    }

    /// Returns the number of events allowed in the current window.
    #[must_use]
    pub fn count(&self, now: Instant) -> usize {
        if self.is_over(now) { 0 } else { self.count }
    }

    /// Returns whether the current window has ended or none has started.
    fn is_over(&self, now: Instant) -> bool {
        self.since.is_none_or(|since| now.duration_since(since) >= self.window)
    }
}

/// Rate-limits a log message and counts its occurrences, so that an attacker cannot fill the disk.
#[derive(Debug)]
pub struct LogLimit {
    every: Duration,
    /// When the message was last logged, and the number of occurrences since.
    state: Mutex<(Option<Instant>, u64)>,
}

impl Default for LogLimit {
    fn default() -> Self {
        Self::new(LOG_INTERVAL)
    }
}

impl LogLimit {
    #[must_use]
    pub fn new(every: Duration) -> Self {
        Self { every, state: Mutex::default() }
    }

    /// Records an occurrence. If it should be logged, returns the count since the last log message.
    pub fn should_log(&self) -> Option<u64> {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let (logged, times) = &mut *state;
        *times += 1;
        if logged.is_some_and(|at| now.duration_since(at) < self.every) {
            return None;
        }
        *logged = Some(now);
        Some(std::mem::take(times))
    }
}

/// A concurrency limit that evicts the least recently renewed holder to admit a new one.
#[derive(Debug)]
pub struct EvictingLimit {
    most: usize,
    /// The holders, all tracked under a single source.
    held: Mutex<Shares<(), Arc<Notify>>>,
}

/// A permit from an `EvictingLimit`, held until it is dropped or evicted.
#[derive(Debug)]
pub struct EvictablePermit {
    limit: Arc<EvictingLimit>,
    number: AtomicU64,
    evicted: Arc<Notify>,
}

impl EvictingLimit {
    #[must_use]
    pub fn new(most: usize) -> Self {
        Self { most, held: Mutex::default() }
    }

    #[must_use]
    pub fn take(self: &Arc<Self>) -> EvictablePermit {
        let evicted = Arc::new(Notify::new());
        let mut held = self.held.lock();
        if held.total() >= self.most
            && let Some(oldest) = held.evict(1)
        {
            oldest.notify_one();
        }
        let number = AtomicU64::new(held.insert((), Arc::clone(&evicted)));
        EvictablePermit { limit: Arc::clone(self), number, evicted }
    }
}

impl EvictablePermit {
    /// Marks the holder as active, which makes it the last to be evicted.
    pub fn renew(&self) {
        let mut held = self.limit.held.lock();
        if let Some(number) = held.renew((), self.number.load(Ordering::Relaxed)) {
            self.number.store(number, Ordering::Relaxed);
        }
    }

    /// Resolves when this permit is evicted.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

/// Resolves when `permit` is evicted, or never if it is `None`.
pub(crate) async fn evicted(permit: Option<&EvictablePermit>) {
    match permit {
        Some(permit) => permit.evicted().await,
        None => std::future::pending().await,
    }
}

impl Drop for EvictablePermit {
    fn drop(&mut self) {
        self.limit.held.lock().remove((), self.number.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn limit_caps_each_source_and_releases_on_drop() {
        let limit = Arc::new(ConcurrencyLimit::new((3, 2)));
        let first = limit.take(1);
        let second = limit.take(1);
        assert!(first.is_some() && second.is_some() && limit.take(1).is_none());
        let third = limit.take(2);
        assert!(third.is_some() && limit.take(2).is_none());
        assert_eq!(limit.taken(), 3);
        drop(first);
        assert!(limit.take(2).is_some());
        drop((second, third));
        let now = limit.now.lock();
        assert!(now.all == 0 && now.each.is_empty());
    }

    #[test]
    fn busy_sources_leave_fair_permits_for_others() {
        let limit = Arc::new(ConcurrencyLimit::new((512, 64)));
        let requests = (0..50).cycle().take(50 * 64);
        let held: Vec<_> = requests.filter_map(|source| limit.take_fairly(source)).collect();
        assert!(held.len() >= 500 && limit.take_fairly(50).is_some(), "{}", held.len());
    }

    #[test]
    fn least_recently_renewed_holder_is_evicted() {
        let limit = Arc::new(EvictingLimit::new(2));
        let (first, second) = (limit.take(), limit.take());
        first.renew();
        let third = limit.take();
        let is_evicted = |permit: &EvictablePermit| permit.evicted().now_or_never().is_some();
        assert!(!is_evicted(&first) && is_evicted(&second) && !is_evicted(&third));
        second.renew();
        drop((second, third));
        let fourth = limit.take();
        assert!(!is_evicted(&first) && !is_evicted(&fourth));
        drop((first, fourth));
        assert!(limit.held.lock().total() == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn log_limit_suppresses_and_counts_repeats() {
        let limit = LogLimit::default();
        assert_eq!([limit.should_log(), limit.should_log(), limit.should_log()], [Some(1), None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([limit.should_log(), limit.should_log()], [Some(3), None]);
    }

    #[test]
    fn heavy_source_does_not_lock_out_others() {
        let (window, started) = (Duration::from_secs(10), Instant::now());
        let mut rate = RateLimiter::new(window, (50, 20));
        let mut allowed = |source, at| (0..100).filter(|_| rate.allows(source, at)).count();
        assert_eq!((allowed(1, started), allowed(2, started)), (20, 20));
        assert_eq!(
            (allowed(3, started), allowed(4, started), allowed(1, started)),
            (10, RESERVED_PER_SOURCE, 0)
        );
        let rare = (5..1_000).filter(|source| allowed(*source, started) > 0).count();
        assert_eq!(rare, (50 * RESERVE_FACTOR - 50 - RESERVED_PER_SOURCE) / RESERVED_PER_SOURCE);
        assert_eq!(allowed(1, started + window), 20);
        assert_eq!(rate.by_source.len(), 1, "sources from the previous window should be forgotten");
    }
}
