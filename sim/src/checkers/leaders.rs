//! Checks that each Raft term has at most one leader.

use std::collections::BTreeMap;

/// The host that was leader in each term.
#[derive(Default)]
pub struct Leaders(BTreeMap<u64, usize>);

impl Leaders {
    /// Checks one manager. `leads` is the term in which it claims leadership, if any.
    pub fn observe(&mut self, host: usize, leads: Option<u64>) -> Vec<String> {
        let Some(term) = leads else { return Vec::new() };
        let first = *self.0.entry(term).or_insert(host);
        if first == host {
            return Vec::new();
        }
        vec![format!("h{first} and h{host} are both leader in term {term}")]
    }

    /// Returns the number of terms that had a leader.
    #[must_use]
    pub fn terms(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_one_term_are_reported() {
        let mut leaders = Leaders::default();
        assert!(leaders.observe(1, Some(1)).is_empty() && leaders.observe(1, Some(1)).is_empty());
        assert!(leaders.observe(2, None).is_empty() && leaders.observe(2, Some(2)).is_empty());
        assert_eq!(leaders.observe(2, Some(1)), ["h1 and h2 are both leader in term 1"]);
    }
}
