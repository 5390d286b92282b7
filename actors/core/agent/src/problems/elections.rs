//! Counts the recent elections.

use std::collections::VecDeque;
use std::time::Duration;

use shoal_model::Timestamp;

/// Maximum number of elections that are counted.
const COUNTED_MAX: usize = 100;

/// The times at which a manager has observed a new Raft term.
#[derive(Debug, Default)]
pub struct Elections {
    term: Option<u64>,
    observed_at: VecDeque<Timestamp>,
}

impl Elections {
    /// Time for which an election counts.
    pub(super) const WINDOW: Duration = Duration::from_mins(15);

    /// Records the current term, and returns how often it has changed in the last 15 minutes. The
    /// rounds of one election between two calls count once.
    pub fn observe(&mut self, term: u64, now: Timestamp) -> usize {
        if self.term.replace(term).is_some_and(|previous| previous != term) {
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

    #[test]
    fn changes_of_the_term_count_for_15_minutes() {
        let mut elections = Elections::default();
        let observations = [(7, 0), (7, 1), (9, 2), (10, 3), (10, 17), (10, 18)];
        let counts = observations.map(|(term, minute)| elections.observe(term, Timestamp(minute * 60_000)));
        assert_eq!(counts, [0, 0, 1, 2, 1, 0]);
    }
}
