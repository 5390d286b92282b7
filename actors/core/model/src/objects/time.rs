//! Timestamps as plain data, since this crate has no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Milliseconds since the Unix epoch, by the clock of the node that created the value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    #[must_use]
    pub fn plus(self, later: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(later.as_millis()).unwrap_or(u64::MAX)))
    }

    #[must_use]
    pub fn minus(self, earlier: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(earlier.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns the end of a wait of `length` that began at `self`, or `None` if it is over.
    ///
    /// A start more than `length` in the future also counts as over, because the clock that
    /// recorded it was wrong or has been corrected since.
    #[must_use]
    pub fn pending_until(self, length: Duration, now: Self) -> Option<Self> {
        let end = self.plus(length);
        (end > now && self <= now.plus(length)).then_some(end)
    }

    /// Like [`Self::pending_until`], for a wait that each of `starts` has begun again.
    ///
    /// Use this instead of the latest start, which would end the wait if it is far in the future.
    #[must_use]
    pub fn any_pending_until(
        starts: impl IntoIterator<Item = Self>,
        length: Duration,
        now: Self,
    ) -> Option<Self> {
        starts.into_iter().filter_map(|start| start.pending_until(length, now)).max()
    }

    /// Returns the time elapsed since `earlier`, or zero if that is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_ends_immediately_if_its_start_time_is_far_in_the_future() {
        let pending_until = |started_at: u64, now: u64| {
            Timestamp(started_at).pending_until(Duration::from_millis(100), Timestamp(now)).map(|end| end.0)
        };
        assert_eq!((pending_until(1_000, 1_000), pending_until(1_000, 1_099)), (Some(1_100), Some(1_100)));
        assert_eq!((pending_until(1_000, 1_100), pending_until(1_000, 2_000)), (None, None));
        // A start slightly in the future extends the wait. One far in the future cancels it.
        assert_eq!((pending_until(1_100, 1_000), pending_until(1_101, 1_000)), (Some(1_200), None));
    }

    #[test]
    fn start_far_in_the_future_does_not_end_the_wait_of_others() {
        let starts = [950, 5_000, 980, 10].map(Timestamp);
        let end = Timestamp::any_pending_until(starts, Duration::from_millis(100), Timestamp(1_000));

        assert_eq!(end, Some(Timestamp(1_080)));
    }
}
