//! Decides whether a manager's copy of the cluster state agrees with those of the other managers.
//!
//! The design follows etcd's corruption check: all members hash their state at one log index.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::version::ShoalVersion;

/// The hashes of one manager's state at one log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// The index of the last applied log entry.
    pub index: u64,
    /// The SHA-256 of the records of each table that has any, by the table's name.
    pub tables: BTreeMap<String, [u8; 32]>,
}

impl StateDigest {
    /// The first version whose managers compute digests.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 5);

    fn differing_tables<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a String> {
        let names = self.tables.keys().chain(other.tables.keys());
        names.filter(|name| self.tables.get(*name) != other.tables.get(*name))
    }
}

/// A difference between this manager's state and those of others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mismatch {
    /// The log index at which the states were compared.
    pub index: u64,
    /// The names of the managers that have another state.
    pub managers: Vec<String>,
    pub tables: BTreeSet<String>,
    /// Whether a majority of the voters share one other state. Otherwise, this one may be right.
    pub is_outvoted: bool,
}

/// The results of a manager's latest checks of its state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateFindings {
    /// The log index of the last comparison with another manager, or 0 if there has been none.
    pub compared_at: u64,
    pub mismatch: Option<Mismatch>,
    /// The first invariant that the state violates.
    pub violation: Option<String>,
}

impl StateFindings {
    /// Compares this manager's digest with those of the `others`, which are keyed by their names.
    /// `voters` includes this manager, and those that have not responded.
    ///
    /// Digests of another index are ignored. If none remains, the previous result stays, because a
    /// manager that is alone has not been repaired. It ends only once there is no other voter.
    pub fn compare(&mut self, own: &StateDigest, others: &[(String, StateDigest)], voters: usize) {
        let others: Vec<_> = others.iter().filter(|(_, digest)| digest.index == own.index).collect();
        if others.is_empty() {
            self.mismatch.take_if(|_| voters == 1);
            return;
        }

        let holders = |digest: &StateDigest| others.iter().filter(|(_, other)| other == digest).count();
        let is_majority = |count: usize| count > voters / 2;
        let differing: Vec<_> = others.iter().filter(|(_, digest)| digest != own).collect();

        // The managers outside a majority report themselves.
        let has_mismatch = !differing.is_empty() && !is_majority(holders(own) + 1);

        self.compared_at = own.index;
        self.mismatch = has_mismatch.then(|| Mismatch {
            index: own.index,
            managers: differing.iter().map(|(name, _)| name.clone()).collect(),
            tables: differing.iter().flat_map(|(_, digest)| own.differing_tables(digest)).cloned().collect(),
            is_outvoted: differing.iter().any(|(_, digest)| is_majority(holders(digest))),
        });
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        let violation = self.violation.as_ref().map(|violation| {
            let cause = format!("the cluster state is inconsistent: {violation}");
            Problem::local(ProblemKind::StateInconsistent, cause)
        });

        self.mismatch.as_ref().map(Mismatch::problem).into_iter().chain(violation)
    }
}

impl Mismatch {
    fn problem(&self) -> Problem {
        let Self { index, managers, tables, is_outvoted } = self;
        let tables: Vec<&str> = tables.iter().map(String::as_str).collect();

        let doubt = if *is_outvoted { "" } else { ", and no copy has a majority" };
        let cause = format!(
            "the cluster state on this manager differs from that on {} at log index {index}{doubt} (tables: {})",
            managers.join(", "),
            tables.join(", ")
        );
        Problem::local(ProblemKind::StateMismatch, cause)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::problems::Severity;

    use super::*;

    fn digest(index: u64, tasks: u8) -> StateDigest {
        StateDigest { index, tables: [("nodes".into(), [0; 32]), ("tasks".into(), [tasks; 32])].into() }
    }

    /// Returns what the manager at `position` finds if all managers respond.
    fn findings_of(position: usize, tasks: &[u8]) -> StateFindings {
        let named = tasks.iter().enumerate().map(|(at, tasks)| (format!("m{at}"), digest(7, *tasks)));
        let mut others: Vec<_> = named.collect();
        let (_, own) = others.remove(position);

        let mut findings = StateFindings::default();
        findings.compare(&own, &others, tasks.len());
        findings
    }

    #[test]
    fn mismatch_is_critical_and_names_the_table() {
        let problems: Vec<_> = findings_of(2, &[1, 1, 2]).problems().collect();

        assert_eq!(problems.len(), 1);
        assert_eq!(problems[0].severity, Severity::Critical);
        assert_eq!(
            problems[0].cause,
            "the cluster state on this manager differs from that on m0, m1 at log index 7 (tables: tasks)"
        );
    }

    #[test]
    fn mismatch_without_a_majority_says_so() {
        let problem = findings_of(0, &[1, 2]).problems().next().unwrap();
        assert!(problem.cause.contains("no copy has a majority"), "{}", problem.cause);
    }

    #[test]
    fn missing_table_is_a_difference() {
        let mut other = digest(7, 1);
        other.tables.remove("nodes");

        let mut findings = StateFindings::default();
        findings.compare(&other, &[("m1".into(), digest(7, 1))], 2);
        assert_eq!(findings.mismatch.unwrap().tables, ["nodes".to_owned()].into());
    }

    #[test]
    fn result_stays_until_a_digest_of_the_same_index_arrives() {
        let mut findings = findings_of(2, &[1, 1, 2]);
        let before = findings.clone();

        findings.compare(&digest(9, 1), &[("m0".into(), digest(8, 1))], 3);
        assert_eq!(findings, before);

        findings.compare(&digest(9, 1), &[("m0".into(), digest(9, 1))], 3);
        assert_eq!((findings.compared_at, findings.mismatch), (9, None));
    }

    #[test]
    fn mismatch_ends_when_the_other_managers_are_demoted() {
        let mut findings = findings_of(0, &[1, 2]);
        findings.compare(&digest(9, 1), &[], 1);
        assert_eq!(findings.mismatch, None);
    }

    proptest! {
        #[test]
        fn exactly_the_managers_outside_a_majority_report(tasks in prop::collection::vec(0..3u8, 1..=7)) {
            let is_shared = |own: &u8| tasks.iter().filter(|other| *other == own).count() > tasks.len() / 2;

            for (position, own) in tasks.iter().enumerate() {
                let is_outvoted = findings_of(position, &tasks).mismatch.map(|it| it.is_outvoted);
                prop_assert_eq!(is_outvoted, (!is_shared(own)).then(|| tasks.iter().any(is_shared)));
            }
        }
    }
}
