//! Token buckets, and a limit for the events in a time window.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::fair::Shares;
use tokio::time::Instant;

/// Number of keys above which those without a backlog are removed.
const KEYS_KEPT: usize = 256;
/// Maximum number of keys, which take about 15 MB.
const KEYS_MAX: usize = 1 << 16;
/// Number of events per window that each source is still allowed after the total limit is reached,
/// until the total reaches [`RESERVE_FACTOR`] times that limit. This keeps a few heavy sources from
/// locking out all others.
const RESERVED_PER_SOURCE: usize = 2;
const RESERVE_FACTOR: usize = 4;

/// Tracks how far each key is ahead of its rate. A key earns one second of budget per second, so a
/// cost of 2 ms allows 500 operations per second. The caller chooses the backlog that it tolerates,
/// which is the burst size, and delays or rejects operations beyond it.
///
/// When the table is full, the owner `O` with the most keys loses its least recently used one.
#[derive(Debug)]
pub struct TokenBuckets<K, O = ()> {
    by_key: BTreeMap<K, Bucket<O>>,
    keys: Shares<O, K>,
    /// The number of keys that were added since the last sweep.
    added: usize,
}

#[derive(Debug)]
struct Bucket<O> {
    owner: O,
    /// The ID of its entry in [`TokenBuckets::keys`].
    entry: u64,
    /// The time after `used_at` at which the bucket is full again.
    backlog: Duration,
    used_at: Instant,
}

impl<O> Bucket<O> {
    fn backlog_at(&self, now: Instant) -> Duration {
        match now.checked_duration_since(self.used_at) {
            Some(elapsed) => self.backlog.saturating_sub(elapsed),
            None => self.backlog.saturating_add(self.used_at - now),
        }
    }
}

impl<K, O> Default for TokenBuckets<K, O> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), keys: Shares::default(), added: 0 }
    }
}

impl<K: Ord + Clone> TokenBuckets<K> {
    /// Adds `cost` to the backlog of `key`.
    pub fn spend(&mut self, key: K, cost: Duration, now: Instant) {
        self.spend_for((), key, cost, now);
    }
}

impl<K: Ord + Clone, O: Ord + Clone> TokenBuckets<K, O> {
    /// Returns the time until `key` has earned back everything that it has spent.
    #[must_use]
    pub fn backlog(&self, key: &K, now: Instant) -> Duration {
        self.by_key.get(key).map_or(Duration::ZERO, |bucket| bucket.backlog_at(now))
    }

    /// Adds `cost` to the backlog of `key`, whose place in the table counts for `owner`.
    pub(crate) fn spend_for(&mut self, owner: O, key: K, cost: Duration, now: Instant) {
        let backlog = self.backlog(&key, now).saturating_add(cost);
        let entry = self.keys.insert(owner.clone(), key.clone());

        match self.by_key.insert(key, Bucket { owner, entry, backlog, used_at: now }) {
            Some(previous) => _ = self.keys.remove(previous.owner, previous.entry),
            None => self.make_room(now),
        }
    }

    fn make_room(&mut self, now: Instant) {
        // A sweep waits until half of the keys are new, so that its cost for each is constant.
        self.added += 1;
        if self.by_key.len() > KEYS_KEPT && self.added >= self.by_key.len() / 2 {
            self.sweep(now);
        }

        if self.by_key.len() > KEYS_MAX
            && let Some(evicted) = self.keys.evict(1)
        {
            self.by_key.remove(&evicted);
        }
    }

    /// Removes the keys without a backlog.
    fn sweep(&mut self, now: Instant) {
        self.added = 0;
        self.by_key.retain(|_, bucket| {
            let is_full = bucket.backlog_at(now).is_zero();
            if is_full {
                self.keys.remove(bucket.owner.clone(), bucket.entry);
            }
            !is_full
        });
    }
}

/// Limits the events in a window, in total and for each source. The counts are reset only
/// between windows, because busy sources would otherwise keep using the reserve of the others.
#[derive(Debug)]
pub struct RateLimiter<K> {
    window: Duration,
    all: usize,
    each: usize,
    /// Start of the current window.
    since: Option<Instant>,
    count: usize,
    sources: BTreeMap<K, usize>,
}

impl<K: Ord> RateLimiter<K> {
    #[must_use]
    pub fn new(window: Duration, (all, each): (usize, usize)) -> Self {
        Self { window, all, each, since: None, count: 0, sources: BTreeMap::new() }
    }

    /// Returns whether `source` is allowed another event, and counts the event if so.
    pub fn allows(&mut self, source: K, now: Instant) -> bool {
        if self.is_over(now) {
            self.since = Some(now);
            self.count = 0;
            self.sources.clear();
        }

        let used = self.sources.get(&source).copied().unwrap_or_default();
        if used >= self.burst() {
            return false;
        }

        // Rejecting new sources instead would let a flood of them lock out all others.
        if used == 0 && self.sources.len() >= KEYS_MAX {
            self.sources.pop_first();
        }

        self.sources.insert(source, used + 1);
        self.count += 1;
        true
    }

    /// Returns the number of events that one source may have, which falls as the total rises.
    fn burst(&self) -> usize {
        if self.count < self.all {
            self.each
        } else if self.count < self.all.saturating_mul(RESERVE_FACTOR) {
            self.each.min(RESERVED_PER_SOURCE)
        } else {
            0
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn backlog_accumulates_per_key_and_idle_time_earns_no_credit() {
        let (mut limiter, start) = (TokenBuckets::<_>::default(), Instant::now());
        limiter.spend('a', SECOND, start);
        limiter.spend('a', SECOND * 2, start);
        assert_eq!(limiter.backlog(&'a', start + SECOND), SECOND * 2);
        assert_eq!(limiter.backlog(&'b', start), Duration::ZERO);
        let later = start + SECOND * 60;
        limiter.spend('a', SECOND, later);
        assert_eq!(limiter.backlog(&'a', later), SECOND);
    }

    #[test]
    fn only_keys_without_a_backlog_are_forgotten() {
        let (mut limiter, start) = (TokenBuckets::<_>::default(), Instant::now());
        limiter.spend(0, SECOND * 5_000, start);
        for key in 1..2_000 {
            limiter.spend(key, SECOND, start + SECOND * key);
            assert!(limiter.by_key.len() <= KEYS_KEPT);
        }
        assert_eq!(limiter.backlog(&0, start + SECOND * 2_000), SECOND * 3_000);
        assert_eq!(limiter.keys.total(), limiter.by_key.len());
    }

    #[test]
    fn flood_of_keys_is_bounded_and_resets_no_bucket_of_another_owner() {
        let (mut buckets, now) = (TokenBuckets::<usize, char>::default(), Instant::now());
        buckets.spend_for('a', 0, SECOND, now);

        for key in 1..KEYS_MAX + 100 {
            buckets.spend_for('b', key, SECOND, now);
        }

        assert_eq!((buckets.by_key.len(), buckets.keys.total()), (KEYS_MAX, KEYS_MAX));
        assert_eq!(buckets.backlog(&0, now), SECOND);
    }

    #[test]
    fn full_table_admits_new_sources_without_growing() {
        let (mut rate, now) = (RateLimiter::new(SECOND, (usize::MAX, 1)), Instant::now());

        for source in 0..KEYS_MAX + 100 {
            assert_eq!([rate.allows(source, now), rate.allows(source, now)], [true, false]);
        }

        assert_eq!(rate.sources.len(), KEYS_MAX);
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
        assert_eq!(rate.sources.len(), 1, "sources from the previous window should be forgotten");
    }
}
