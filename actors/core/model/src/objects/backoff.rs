//! Exponential backoff between the attempts of an operation.

use std::time::Duration;

use rand::RngExt;

use crate::time_scale::TimeScale;

/// A delay that grows exponentially from a minimum to a maximum. It never reads a clock or sleeps.
///
/// Declare the limits as a constant, and copy the constant for each series of attempts:
///
/// ```
/// use std::time::Duration;
///
/// use shoal_model::Backoff;
///
/// const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
///
/// let mut backoff = RETRY;
/// assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    growth_percent: u32,
    delay: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `min` and doubles up to `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, growth_percent: 200, delay: min }
    }

    /// Makes each delay `percent` percent of the previous one. The default is 200. The delay stays
    /// constant if `percent` is 100 or less.
    #[must_use]
    pub const fn with_growth_percent(self, percent: u32) -> Self {
        Self { growth_percent: percent, ..self }
    }

    /// Changes the maximum without restarting the series.
    #[must_use]
    pub const fn with_max(self, max: Duration) -> Self {
        Self { max, ..self }
    }

    /// Multiplies all delays by the cluster's time scale.
    #[must_use]
    pub const fn scaled(self, scale: TimeScale) -> Self {
        Self { min: scale.of(self.min), max: scale.of(self.max), delay: scale.of(self.delay), ..self }
    }

    /// Returns the first delay of the series.
    #[must_use]
    pub const fn min_delay(&self) -> Duration {
        self.min
    }

    /// Returns the limit that no delay exceeds.
    #[must_use]
    pub const fn max_delay(&self) -> Duration {
        self.max
    }

    /// Returns the current delay.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.delay.min(self.max)
    }

    /// Increases the delay by one step and returns the increased delay.
    pub fn grow(&mut self) -> Duration {
        let grown = self.delay.checked_mul(self.growth_percent).map_or(self.max, |delay| delay / 100);
        self.delay = grown.max(self.delay).min(self.max);
        self.delay
    }

    /// Returns the current delay, and increases it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay();
        self.grow();
        delay
    }

    /// Like [`next_delay`](Self::next_delay), but returns a uniformly random duration below that
    /// delay, so that competing callers do not retry at the same time.
    pub fn next_delay_with_jitter<R: RngExt + ?Sized>(&mut self, rng: &mut R) -> Duration {
        let delay = self.next_delay();
        if delay.is_zero() { delay } else { rng.random_range(Duration::ZERO..delay) }
    }

    /// Returns the minimum delay increased by `steps` steps, for callers that count their failures.
    #[must_use]
    pub fn delay_after(mut self, steps: u32) -> Duration {
        self.reset();
        for _ in 0..steps {
            if self.delay() == self.grow() {
                break;
            }
        }
        self.delay()
    }

    /// Restarts the series at the minimum delay.
    pub fn reset(&mut self) {
        self.delay = self.min;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{Just, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));

    fn millis(mut backoff: Backoff) -> [u128; 5] {
        [(); 5].map(|()| backoff.next_delay().as_millis())
    }

    #[test]
    fn delay_grows_to_the_maximum_and_restarts_after_a_reset() {
        let mut backoff = RETRY;
        assert_eq!([(); 3].map(|()| backoff.grow().as_millis()), [40, 80, 100]);
        backoff.reset();
        assert_eq!(millis(backoff), [20, 40, 80, 100, 100]);
    }

    #[test]
    fn growth_maximum_and_scale_are_configurable() {
        assert_eq!(millis(RETRY.with_growth_percent(150)), [20, 30, 45, 67, 100]);
        assert_eq!(millis(RETRY.with_growth_percent(0)), [20; 5]);
        assert_eq!(millis(RETRY.with_max(Duration::from_millis(10))), [10; 5]);
        assert_eq!(millis(RETRY.scaled(TimeScale::slower(2).unwrap())), [40, 80, 160, 200, 200]);
    }

    #[test]
    fn extreme_limits_do_not_overflow() {
        let widest = Backoff::new(Duration::from_nanos(1), Duration::MAX);
        assert_eq!(widest.delay_after(u32::MAX), Duration::MAX);
        assert_eq!(Backoff::new(Duration::ZERO, Duration::MAX).delay_after(u32::MAX), Duration::ZERO);
    }

    #[test]
    fn jitter_spreads_delays_over_the_whole_range() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let delays = [RETRY; 100].map(|mut backoff| backoff.next_delay_with_jitter(&mut rng).as_millis());
        assert!(delays.iter().any(|delay| *delay < 5) && delays.iter().any(|delay| *delay >= 15));
    }

    fn backoffs() -> impl Strategy<Value = Backoff> {
        let duration = || {
            let ordinary = (0..100_000u64).prop_map(Duration::from_millis);
            prop_oneof![Just(Duration::ZERO), ordinary, any::<u64>().prop_map(Duration::from_secs)]
        };
        (duration(), duration(), 0..1_000u32)
            .prop_map(|(min, max, percent)| Backoff::new(min, max).with_growth_percent(percent))
    }

    proptest! {
        #[test]
        fn delays_are_monotonic_bounded_and_match_the_step_count(start in backoffs()) {
            let (mut backoff, mut previous) = (start, Duration::ZERO);
            for step in 0..80 {
                let delay = backoff.next_delay();
                prop_assert!(previous <= delay && delay <= start.max_delay());
                prop_assert_eq!(delay, backoff.delay_after(step));
                previous = delay;
            }
        }

        #[test]
        fn jitter_only_shortens_delays(start in backoffs(), seed in any::<u64>()) {
            let (mut plain, mut jittered, mut rng) = (start, start, ChaCha8Rng::seed_from_u64(seed));
            for _ in 0..10 {
                prop_assert!(jittered.next_delay_with_jitter(&mut rng) <= plain.next_delay());
                prop_assert_eq!(jittered, plain);
            }
        }
    }
}
