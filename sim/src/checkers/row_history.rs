//! Checks backups and deletions against the writes that an application has acknowledged.
//!
//! Each row continues the one that its volume ended with, so restores and promotions make the rows
//! a tree. A copy is described by its last row, and contains all ancestors of that row.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use shoal_model::Timestamp;

/// The rows of all clusters. Row 0 stands for an empty volume.
#[derive(Default)]
pub struct RowHistory {
    parents: BTreeMap<u64, u64>,
    /// The last rows of all copies, at the previous check.
    held: BTreeSet<u64>,
}

/// The data that one cluster has had in use, by the time of its own clocks.
#[derive(Default)]
pub struct Timeline {
    /// `None` while an operator replaces the data.
    last_rows: BTreeMap<Timestamp, Option<u64>>,
}

impl Timeline {
    pub fn record(&mut self, at: Timestamp, last_row: Option<u64>) {
        self.last_rows.insert(at, last_row);
    }

    #[must_use]
    pub fn last_row(&self) -> Option<u64> {
        *self.last_rows.values().next_back()?
    }

    #[must_use]
    pub fn last_row_before(&self, at: Timestamp) -> Option<u64> {
        *self.last_rows.range(..at).next_back()?.1
    }
}

impl RowHistory {
    /// Returns the number of a new row.
    pub fn append(&mut self, parent: u64) -> u64 {
        let row = self.parents.len() as u64 + 1;
        self.parents.insert(row, parent);
        row
    }

    /// Returns whether a copy that ends with `last_row` has `row`.
    #[must_use]
    pub fn contains(&self, last_row: u64, row: u64) -> bool {
        std::iter::successors(Some(last_row), |it| self.parents.get(it).copied()).any(|it| it == row)
    }

    /// Checks a backup that ends with `last_row`, and is reported as up to date as of `at`.
    ///
    /// # Errors
    /// Names a row that it lacks.
    pub fn check_backup(&self, timeline: &Timeline, last_row: u64, at: Timestamp) -> anyhow::Result<()> {
        let row = timeline.last_row_before(at).unwrap_or(0);
        ensure!(
            self.contains(last_row, row),
            "the backup as of {} ends with row {last_row}, and lacks the acknowledged row {row}",
            at.0
        );
        Ok(())
    }

    /// Checks the last rows of all volumes, replicas and backups. `confirmed` has those of the copies
    /// whose deletion an operator has confirmed.
    ///
    /// # Errors
    /// Names another row that has lost its last copy since the previous call.
    pub fn check_copies(&mut self, held: BTreeSet<u64>, confirmed: &BTreeSet<u64>) -> anyhow::Result<()> {
        for &row in self.held.difference(&held).filter(|row| **row > 0) {
            ensure!(
                held.iter().chain(confirmed).any(|copy| self.contains(*copy, row)),
                "the last copy of row {row} was deleted without confirmation"
            );
        }
        self.held = held;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows 2 and 3 both continue row 1.
    fn forked() -> RowHistory {
        let mut history = RowHistory::default();
        assert_eq!([0, 1, 1].map(|parent| history.append(parent)), [1, 2, 3]);
        history
    }

    #[test]
    fn backup_of_older_or_other_data_is_reported() {
        let mut timeline = Timeline::default();
        timeline.record(Timestamp(10), Some(1));
        timeline.record(Timestamp(20), Some(2));

        for (last_row, at, is_good) in [(1, 15, true), (2, 25, true), (1, 25, false), (3, 25, false)] {
            assert_eq!(forked().check_backup(&timeline, last_row, Timestamp(at)).is_ok(), is_good);
        }
    }

    #[test]
    fn only_a_confirmed_deletion_may_remove_the_last_copy() {
        let mut history = forked();
        history.check_copies([1, 2, 3].into(), &[].into()).unwrap();
        history.check_copies([2, 3].into(), &[].into()).unwrap();

        assert!(history.check_copies([3].into(), &[1].into()).is_err());
        history.check_copies([3].into(), &[2].into()).unwrap();
    }
}
