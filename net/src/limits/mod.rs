//! Concurrency limits, rate limits and eviction that keep one source from starving others.
//!
//! [`Shares`] counts the resources of each source. When a budget is used up, [`ConcurrencyLimit`]
//! refuses the request, and [`shares::FairLimit`] evicts from the largest source.
//! [`rate::TokenBuckets`] and [`RateLimiter`] limit usage over time.

pub mod admission;
pub mod open_files;
pub mod rate;
pub mod shares;
pub(crate) mod turns;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_model::fair::Shares;
use tokio::time::Instant;

pub use rate::RateLimiter;

/// Default minimum interval between repeated log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A concurrency limit with a total and a per-source maximum.
#[derive(Debug)]
pub struct ConcurrencyLimit<K> {
    all: usize,
    each: usize,
    held: Mutex<Shares<K, ()>>,
}

/// A permit from a `ConcurrencyLimit`, released on drop.
#[derive(Debug)]
pub struct Permit<K: Ord + Clone> {
    limit: Arc<ConcurrencyLimit<K>>,
    source: K,
    entry: u64,
}

impl<K: Ord + Clone> ConcurrencyLimit<K> {
    /// Creates a limit of `all` permits in total and `each` per source.
    #[must_use]
    pub fn new((all, each): (usize, usize)) -> Self {
        Self { all, each, held: Mutex::default() }
    }

    /// Takes a permit for `source`. Returns `None` if either limit is reached.
    pub fn take(self: &Arc<Self>, source: K) -> Option<Permit<K>> {
        self.take_if(source, |_, _| true)
    }

    /// Like [`Self::take`], but a source gets a permit only if it holds fewer than are free. Busy
    /// sources therefore leave permits for others, as with the dynamic queue length thresholds of
    /// Choudhury and Hahne (1998).
    pub fn take_fairly(self: &Arc<Self>, source: K) -> Option<Permit<K>> {
        self.take_if(source, |held, free| held < free)
    }

    /// Like [`Self::take`], with a further condition. `allows` gets the number of permits that the
    /// source holds, and the number of free ones.
    pub(crate) fn take_if(
        self: &Arc<Self>,
        source: K,
        allows: impl FnOnce(usize, usize) -> bool,
    ) -> Option<Permit<K>> {
        let mut held = self.held.lock();
        let own = held.of(&source);
        let free = self.all - held.total();
        if own >= self.each || free == 0 || !allows(own, free) {
            return None;
        }

        let entry = held.insert(source.clone(), ());
        Some(Permit { limit: Arc::clone(self), source, entry })
    }

    /// Returns the number of permits in use.
    pub fn taken(&self) -> usize {
        self.held.lock().total()
    }
}

impl<K: Ord + Clone> Drop for Permit<K> {
    fn drop(&mut self) {
        self.limit.held.lock().remove(self.source.clone(), self.entry);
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

#[cfg(test)]
mod tests {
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
        assert_eq!(limit.taken(), 0);
    }

    #[test]
    fn busy_sources_leave_fair_permits_for_others() {
        let limit = Arc::new(ConcurrencyLimit::new((512, 64)));
        let requests = (0..50).cycle().take(50 * 64);
        let held: Vec<_> = requests.filter_map(|source| limit.take_fairly(source)).collect();
        assert!(held.len() >= 500 && limit.take_fairly(50).is_some(), "{}", held.len());
    }

    #[tokio::test(start_paused = true)]
    async fn log_limit_suppresses_and_counts_repeats() {
        let limit = LogLimit::default();
        assert_eq!([limit.should_log(), limit.should_log(), limit.should_log()], [Some(1), None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([limit.should_log(), limit.should_log()], [Some(3), None]);
    }
}
