//! Closes idle connections, and those of a retired proxy.

use std::time::Duration;

/// The interval between checks, and therefore the limit for the head of the first request.
pub(super) const TICK: Duration = Duration::from_secs(10);
/// How long a connection may be without a request. Load balancers usually close theirs after 60 s,
/// and must be the first to do so.
const IDLE_TIMEOUT: Duration = Duration::from_secs(80);
/// How long a retired proxy serves an HTTP/2 connection before it asks the client to open another.
const RETIREMENT_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Continue,
    /// Starts a graceful shutdown.
    Finish,
    Close,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Activity {
    /// The number of requests so far.
    pub(super) requests: u64,
    /// Whether a request is in progress.
    pub(super) is_busy: bool,
}

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    previous: Activity,
    idle_for: Duration,
    retired_for: Duration,
}

impl Watchdog {
    /// Must be called every [`TICK`].
    pub(super) fn tick(&mut self, activity: Activity, is_retired: bool) -> Verdict {
        if activity == self.previous && !activity.is_busy {
            self.idle_for += TICK;
        } else {
            self.previous = activity;
            self.idle_for = Duration::ZERO;
        }
        if is_retired {
            self.retired_for += TICK;
        }

        if activity.requests == 0 || self.idle_for > IDLE_TIMEOUT {
            Verdict::Close
        } else if self.idle_for == IDLE_TIMEOUT || self.retired_for == RETIREMENT_DELAY {
            Verdict::Finish
        } else {
            Verdict::Continue
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which the connection is closed, within an hour.
    fn lifetime(activity: Activity) -> Option<u64> {
        let mut watchdog = Watchdog::default();
        (1..360).find(|_| watchdog.tick(activity, false) == Verdict::Close).map(|ticks| ticks * 10)
    }

    #[test]
    fn connection_is_closed_unless_it_has_a_request() {
        assert_eq!(lifetime(Activity::default()), Some(10));
        assert_eq!(lifetime(Activity { requests: 1, is_busy: true }), None);
        assert_eq!(lifetime(Activity { requests: 1, is_busy: false }), Some(100));
    }
}
