//! Backoff between a node's attempts to open a session.

use std::time::Duration;

use shoal_control::dispatcher::USUAL_PERIOD;
use shoal_model::Backoff;
use shoal_model::time_scale::TimeScale;

const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
const FACTOR_MAX: u32 = 10;

/// Backoff state of a node's search for the leader. A manager that is not the leader responds with
/// a hint that names the leader. Hints do not reset the backoff: during an election, hints still
/// name the old leader, so without backoff the nodes would flood the managers with retries.
#[derive(Debug)]
pub(super) struct LeaderSearch {
    backoff: Backoff,
    followed: bool,
    usual_period: Duration,
    factor: u32,
}

impl LeaderSearch {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self {
            backoff: RETRY.scaled(time_scale),
            followed: false,
            usual_period: time_scale.of(USUAL_PERIOD),
            factor: 1,
        }
    }

    /// Resets the backoff after a successful session. The leader's heartbeat `period` grows with the
    /// cluster, and so do the delays, which bounds the attempts of all nodes together.
    pub(super) fn found(&mut self, period: Duration) {
        self.backoff.reset();
        let factor = u32::try_from(period.as_millis() / self.usual_period.as_millis());
        self.factor = factor.unwrap_or(FACTOR_MAX).clamp(1, FACTOR_MAX);
        self.followed = false;
    }

    /// Returns the delay before the next attempt. A `hinted` manager is tried after the minimum
    /// delay, unless the previous attempt also followed a hint. All other delays grow
    /// exponentially.
    pub(super) fn pause(&mut self, hinted: bool) -> Duration {
        self.followed = hinted && !self.followed;
        if self.followed { self.backoff.min_delay() } else { self.backoff.next_delay() * self.factor }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(search: &mut LeaderSearch, hints: &[bool]) -> Vec<u128> {
        hints.iter().map(|hinted| search.pause(*hinted).as_millis()).collect()
    }

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let mut search = LeaderSearch::new(TimeScale::default());
        assert_eq!(pauses(&mut search, &[false; 7]), [20, 40, 80, 160, 320, 500, 500]);
    }

    #[test]
    fn backoff_grows_with_the_heartbeat_period() {
        let mut search = LeaderSearch::new(TimeScale::default());
        search.found(USUAL_PERIOD * 4);
        assert_eq!(pauses(&mut search, &[false, true, false]), [80, 20, 160]);
        search.found(Duration::MAX);
        assert_eq!(pauses(&mut search, &[false]), [200]);
    }

    #[test]
    fn leader_hint_is_followed_quickly_without_resetting_the_backoff() {
        let mut search = LeaderSearch::new(TimeScale::default());
        let alternating_hints = [false, true, false, true, false, true, false];
        assert_eq!(pauses(&mut search, &alternating_hints), [20, 20, 40, 20, 80, 20, 160]);
    }

    #[test]
    fn search_still_backs_off_when_hints_form_a_cycle() {
        let mut search = LeaderSearch::new(TimeScale::default());
        let attempts_per_minute = std::iter::from_fn(|| Some(search.pause(true)))
            .scan(Duration::ZERO, |passed, pause| {
                *passed += pause;
                Some(*passed)
            })
            .take_while(|passed| *passed < Duration::from_secs(60))
            .count();
        assert!((200..260).contains(&attempts_per_minute), "{attempts_per_minute}");
    }

    #[test]
    fn backoff_resets_after_session() {
        let mut search = LeaderSearch::new(TimeScale::default());
        pauses(&mut search, &[false, false, false, true]);
        search.found(USUAL_PERIOD);
        assert_eq!(pauses(&mut search, &[true, false]), [20, 20]);
    }
}
