//! A rate limiter with one budget per key (the generic cell rate algorithm).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Number of keys above which those without a backlog are removed.
const KEYS_KEPT: usize = 256;

/// Tracks how far each key is ahead of its rate. A key earns one second of budget per second, so a
/// cost of 2 ms allows 500 operations per second. The caller chooses the backlog that it tolerates,
/// which is the burst size, and delays or rejects operations beyond it.
#[derive(Debug)]
pub struct RateLimiter<K> {
    /// The time until which each key's budget is spent.
    spent_until: BTreeMap<K, Instant>,
}

impl<K> Default for RateLimiter<K> {
    fn default() -> Self {
        Self { spent_until: BTreeMap::new() }
    }
}

impl<K: Ord> RateLimiter<K> {
    /// Returns the time until `key` has earned back everything that it has spent.
    #[must_use]
    pub fn backlog(&self, key: &K, now: Instant) -> Duration {
        self.spent_until.get(key).map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Adds `cost` to the backlog of `key`.
    pub fn spend(&mut self, key: K, cost: Duration, now: Instant) {
        let until = now + self.backlog(&key, now) + cost;
        if self.spent_until.insert(key, until).is_none() && self.spent_until.len() > KEYS_KEPT {
            self.spent_until.retain(|_, until| *until > now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn backlog_accumulates_per_key_and_idle_time_earns_no_credit() {
        let (mut limiter, start) = (RateLimiter::default(), Instant::now());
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
        let (mut limiter, start) = (RateLimiter::default(), Instant::now());
        limiter.spend(0, SECOND * 5_000, start);
        for key in 1..2_000 {
            limiter.spend(key, SECOND, start + SECOND * key);
            assert!(limiter.spent_until.len() <= KEYS_KEPT);
        }
        assert_eq!(limiter.backlog(&0, start + SECOND * 2_000), SECOND * 3_000);
    }
}
