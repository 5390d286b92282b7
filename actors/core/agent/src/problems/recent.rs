//! Counts recent events, such as elections.

use std::collections::VecDeque;
use std::time::Duration;

use shoal_model::Timestamp;

/// Maximum number of events that are counted.
const COUNTED_MAX: usize = 100;

/// The times at which a node has observed a change of one counter.
#[derive(Debug, Default)]
pub struct RecentEvents {
    counter: Option<u64>,
    observed_at: VecDeque<Timestamp>,
}

impl RecentEvents {
    /// Time for which an event counts.
    pub(super) const WINDOW: Duration = Duration::from_mins(15);

    /// Records the current Raft term, and returns how often it has changed in the last 15 minutes.
    /// The rounds of one election between two calls count once.
    pub fn observe_term(&mut self, term: u64, now: Timestamp) -> usize {
        let has_changed = self.counter.replace(term).is_some_and(|previous| previous != term);
        self.add(u64::from(has_changed), now)
    }

    /// Records the number of all events so far, and returns that of the last 15 minutes.
    pub fn observe_total(&mut self, total: u64, now: Timestamp) -> usize {
        let previous = self.counter.replace(total).unwrap_or(total);
        self.add(total.saturating_sub(previous), now)
    }

    fn add(&mut self, count: u64, now: Timestamp) -> usize {
        for _ in (0..count).take(COUNTED_MAX) {
            self.observed_at.push_front(now);
        }

        self.observed_at.truncate(COUNTED_MAX);
        self.observed_at.retain(|at| now.since(*at) < Self::WINDOW);
        self.observed_at.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBSERVATIONS: [(u64, u64); 6] = [(7, 0), (7, 1), (9, 2), (10, 3), (10, 17), (10, 18)];

    #[test]
    fn changes_of_the_term_count_for_15_minutes() {
        let mut recent = RecentEvents::default();
        let counts = OBSERVATIONS.map(|(term, minute)| recent.observe_term(term, Timestamp(minute * 60_000)));
        assert_eq!(counts, [0, 0, 1, 2, 1, 0]);
    }

    #[test]
    fn increases_of_a_total_count_for_15_minutes() {
        let mut recent = RecentEvents::default();
        let counts = OBSERVATIONS.map(|(sum, minute)| recent.observe_total(sum, Timestamp(minute * 60_000)));
        assert_eq!(counts, [0, 0, 2, 3, 1, 0]);
    }
}
