//! A cluster-wide multiplier for heartbeat intervals and timeouts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Factor by which a cluster slows down its heartbeats, polling and timeouts.
///
/// All nodes use the same factor so that they agree on when a peer has timed out. Durations that
/// depend on the network, disks, containers or user settings are not scaled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TimeScale(u32);

impl Default for TimeScale {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl TimeScale {
    /// The default factor of 1.
    pub const DEFAULT: Self = Self(1);
    /// The maximum factor. At this factor, the leader sends a heartbeat every 3 s and is replaced
    /// within 30 s of failing.
    pub const SLOWEST: Self = Self(60);

    /// Creates a scale with this factor, or returns `None` if it is 0 or above the maximum.
    #[must_use]
    pub const fn slower(times: u32) -> Option<Self> {
        if times == 0 || times > Self::SLOWEST.0 { None } else { Some(Self(times)) }
    }

    /// Returns the factor.
    #[must_use]
    pub const fn times(self) -> u32 {
        self.0
    }

    /// Scales a duration.
    #[must_use]
    pub const fn of(self, usual: Duration) -> Duration {
        usual.saturating_mul(self.0)
    }

    /// Scales a pair of durations.
    #[must_use]
    pub const fn both(self, usual: (Duration, Duration)) -> (Duration, Duration) {
        (self.of(usual.0), self.of(usual.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_scale_multiplies_durations_and_rejects_out_of_range_factors() {
        let second = Duration::from_secs(1);
        assert_eq!(TimeScale::default().of(second), second);
        assert_eq!(
            TimeScale::slower(20).map(|time_scale| time_scale.both((second, second * 2))),
            Some((second * 20, second * 40))
        );
        assert_eq!((TimeScale::slower(0), TimeScale::slower(61)), (None, None));
    }
}
