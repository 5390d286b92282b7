//! Checks that a host's Raft term never decreases, that it increases only while the host can reach
//! a majority, and that a new leader has all committed entries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::world_history::WorldHistory;

/// A leader that is cut off from the majority steps down within this time.
pub(super) const CUT_OFF: Duration = Duration::from_secs(5);

/// Time after a partition begins during which responses to earlier requests can still arrive.
pub(super) const LATE_RESPONSE_WINDOW: Duration = Duration::from_millis(200);
/// Time that a recovered host needs to finish its pending work.
pub(super) const DONE: Duration = Duration::from_secs(1);

/// Details of a manager's partition from the majority.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut {
    /// Whether the host was healthy before the partition, so that it had no election in progress.
    pub(super) healthy: bool,
    /// Whether the partition has lasted at least [`CUT_OFF`].
    pub(super) is_prolonged: bool,
}

#[derive(Default)]
pub(super) struct LeaderTerms {
    terms: BTreeMap<usize, u64>,
    /// For each partitioned host, the cluster's highest term when the partition began. While it is
    /// partitioned, the host cannot learn of a later term.
    cut: BTreeMap<usize, u64>,
    /// The highest term of any manager, and the highest index applied before that term began.
    newest: (u64, u64),
    applied: u64,
    /// Hosts that reported term 0 at the last check, which happens while Raft starts.
    beginning: BTreeSet<usize>,
}

impl LeaderTerms {
    /// Checks that a manager's term has not decreased. `term` is the term of its vote, or 0 if not
    /// yet known.
    pub(super) fn observe(&mut self, host: usize, term: u64) -> Vec<String> {
        let begins = term == 0 && self.beginning.insert(host);
        if term > 0 {
            self.beginning.remove(&host);
        }
        if begins {
            return Vec::new();
        }
        let known = self.terms.insert(host, term).unwrap_or_default();
        if known > term {
            vec![format!("the term of h{host} decreased from {known} to {term}")]
        } else {
            Vec::new()
        }
    }

    /// Checks that `PreVote` keeps a partitioned manager from raising its term. Call after
    /// [`LeaderTerms::caught_up`]. `cut` is `None` if the manager can reach a majority.
    ///
    /// The manager may still adopt a term that began before the partition. If the manager was
    /// paused or waiting for its disk, it may also have won a `PreVote` just before the partition.
    pub(super) fn isolated(&mut self, host: usize, term: u64, cut: Option<Cut>) -> Vec<String> {
        let Some(cut) = cut else {
            self.cut.remove(&host);
            return Vec::new();
        };
        let newest = self.newest.0 + u64::from(!cut.healthy);
        let known = *self.cut.entry(host).or_insert(newest);
        let violation = || {
            format!(
                "h{host} has been isolated from the majority since term {known}, but advanced to term {term}"
            )
        };
        (cut.is_prolonged && term > known).then(violation).into_iter().collect()
    }

    /// Checks that the leader of the highest term has every entry applied anywhere before that term
    /// began. `managers` maps each host to its term, applied index and whether it claims
    /// leadership.
    pub(super) fn caught_up(&mut self, managers: &BTreeMap<usize, (u64, u64, bool)>) -> Vec<String> {
        let term = managers.values().map(|(term, ..)| *term).max().unwrap_or_default();
        if term > self.newest.0 {
            self.newest = (term, self.applied);
        }
        let applied = managers.values().map(|(_, applied, _)| *applied).max().unwrap_or_default();
        self.applied = self.applied.max(applied);
        let (newest, least) = self.newest;
        let behind = managers
            .iter()
            .filter(|(_, (term, applied, leads))| *leads && *term == newest && *applied < least);
        let violation = |(host, (_, applied, _)): (&usize, &(u64, u64, bool))| {
            format!(
                "h{host} is leader in term {newest} at index {applied}, but index {least} was applied before that term"
            )
        };
        behind.map(violation).collect()
    }

    /// Forgets a host's term, for example because it is no longer a manager and its vote was
    /// erased.
    pub(super) fn forget(&mut self, host: usize) {
        self.terms.remove(&host);
        self.cut.remove(&host);
        self.beginning.remove(&host);
    }
}

/// Returns whether `host` has been partitioned from a majority of the voters for at least `time`.
#[must_use]
pub(super) fn is_cut_off(
    host: usize,
    voters: &BTreeSet<usize>,
    history: &WorldHistory,
    time: Duration,
) -> bool {
    let apart = voters.iter().filter(|voter| history.apart(host, **voter, time)).count();
    apart > voters.len() / 2
}

/// Returns whether voters were removed although at least half of the remaining voters are down.
#[must_use]
pub(super) fn lost_quorum(
    before: &BTreeSet<usize>,
    now: &BTreeSet<usize>,
    is_gone: impl Fn(usize) -> bool,
) -> bool {
    let shrunk = now.len() < before.len() && now.is_subset(before);
    let there = now.iter().filter(|voter| !is_gone(**voter)).count();
    shrunk && there <= now.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decreasing_term_is_reported_unless_host_was_demoted() {
        let mut checker = LeaderTerms::default();
        assert!(checker.observe(1, 0).is_empty() && checker.observe(1, 0).is_empty());
        assert!(
            checker.observe(1, 3).is_empty()
                && checker.observe(1, 0).is_empty()
                && checker.observe(2, 1).is_empty()
        );
        assert_eq!(checker.observe(1, 2), ["the term of h1 decreased from 3 to 2"]);
        checker.forget(1);
        assert!(checker.observe(1, 1).is_empty() && checker.observe(1, 0).is_empty());
        assert_eq!(checker.observe(1, 0).len(), 1);
    }

    /// Returns whether the checker reports the first of two managers for raising its term.
    fn raises_term(checker: &mut LeaderTerms, terms: [u64; 2], cut: Option<(bool, bool)>) -> bool {
        checker.caught_up(&BTreeMap::from([(1, (terms[0], 0, false)), (2, (terms[1], 0, false))]));
        !checker
            .isolated(1, terms[0], cut.map(|(healthy, is_prolonged)| Cut { healthy, is_prolonged }))
            .is_empty()
    }

    #[test]
    fn term_increase_without_majority_is_reported() {
        let mut checker = LeaderTerms::default();
        let mut observe = |terms, cut| raises_term(&mut checker, terms, cut);
        let (cut, long) = (Some((true, false)), Some((true, true)));
        assert_eq!(
            [observe([3, 3], cut), observe([3, 3], long), observe([4, 3], long)],
            [false, false, true]
        );
        assert_eq!(
            [observe([5, 3], None), observe([5, 3], cut), observe([6, 3], long)],
            [false, false, true]
        );
    }

    #[test]
    fn partitioned_manager_may_only_adopt_a_term_that_already_existed() {
        let mut checker = LeaderTerms::default();
        let mut observe = |terms, is_prolonged| raises_term(&mut checker, terms, Some((true, is_prolonged)));
        assert_eq!([observe([1, 2], false), observe([1, 3], true), observe([2, 3], true)], [false; 3]);
        assert!(observe([3, 3], true));
    }

    #[test]
    fn stalled_manager_may_raise_term_once_after_partition() {
        let mut checker = LeaderTerms::default();
        let mut observe = |terms, cut| raises_term(&mut checker, terms, Some(cut));
        assert_eq!([observe([1, 1], (false, false)), observe([2, 1], (true, true))], [false; 2]);
        assert!(observe([3, 1], (true, true)));
    }

    #[test]
    fn leader_that_lacks_applied_entries_is_reported() {
        let mut checker = LeaderTerms::default();
        let observe = |one, two| BTreeMap::from([(1, one), (2, two)]);
        assert!(checker.caught_up(&observe((3, 9, true), (3, 8, false))).is_empty());
        assert!(checker.caught_up(&observe((3, 9, true), (4, 8, false))).is_empty());
        assert_eq!(checker.caught_up(&observe((3, 12, true), (4, 8, true))).len(), 1);
        assert!(checker.caught_up(&observe((4, 9, false), (4, 10, true))).is_empty());
    }

    #[test]
    fn voter_removal_without_quorum_is_reported() {
        let (four, three) = ([1, 2, 3, 4].into(), [1, 2, 3].into());
        assert!(lost_quorum(&four, &three, |host| host > 1));
        assert!(!lost_quorum(&four, &three, |host| host > 2));
        assert!(!lost_quorum(&three, &four, |host| host > 1));
    }
}
