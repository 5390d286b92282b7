//! Checks that the cluster deletes the backups that are no longer needed, and no others.
//!
//! The rules come from the applications, and the age of the data from the archives. Neither comes
//! from the cluster's state or from the code that selects the snapshots.

use std::collections::BTreeSet;

use shoal_control::volume_protection::Snapshot;
use shoal_state::store::State;

use crate::engine::replica_store::archived_row;
use crate::storage::repository::{Deletion, StoredSnapshot};
use crate::workload::apps::Backups;
use crate::workload::backups::FOREIGN_LINEAGE;
use crate::workload::client::backed_up_volumes;

const HOUR_MS: u64 = 3_600_000;
/// The rules for the cluster's own backups that can take effect within a run.
const CLUSTER_BACKUPS: Backups = Backups { volumes: &[], last: 3, hourly: 24 };

fn rules_of(snapshot: &Snapshot) -> Backups {
    snapshot.volume.as_deref().and_then(Backups::of_volume).unwrap_or(CLUSTER_BACKUPS)
}

/// Returns whether `all` has each volume of the application as of the snapshot's time.
fn is_restorable(snapshot: &Snapshot, all: &[StoredSnapshot]) -> bool {
    rules_of(snapshot).volumes.iter().all(|volume| {
        all.iter().any(|it| it.snapshot.at == snapshot.at && it.snapshot.volume.as_deref() == Some(*volume))
    })
}

/// Returns the snapshots of the same data as `snapshot`.
fn relatives<'a>(snapshot: &Snapshot, all: &'a [StoredSnapshot]) -> Vec<&'a StoredSnapshot> {
    all.iter()
        .filter(|it| it.snapshot.volume == snapshot.volume && it.snapshot.lineage == snapshot.lineage)
        .filter(|it| it.snapshot.position.term == snapshot.position.term)
        .collect()
}

/// Returns a violation for each snapshot that should not have been deleted.
#[must_use]
pub fn wrong_deletions(deletions: &[Deletion]) -> Vec<String> {
    let mut found = Vec::new();
    for Deletion { removed, remaining } in deletions {
        let before = [&removed[..], &remaining[..]].concat();
        for stored in removed {
            if let Some(reason) = reason_to_keep(stored, &before, remaining) {
                let Snapshot { volume, at, .. } = &stored.snapshot;
                let subject = volume.as_deref().unwrap_or("the cluster");
                found.push(format!("the backup of {subject} at {} was deleted, but {reason}", at.0));
            }
        }
    }
    found
}

fn reason_to_keep(
    stored: &StoredSnapshot,
    before: &[StoredSnapshot],
    after: &[StoredSnapshot],
) -> Option<&'static str> {
    let snapshot = &stored.snapshot;
    if snapshot.lineage == FOREIGN_LINEAGE {
        return Some("it belongs to another service");
    }

    let mut usable = relatives(snapshot, after);
    usable.retain(|other| is_restorable(&other.snapshot, after));
    if usable.is_empty() {
        return Some("no other backup of its data can be restored");
    }
    if !is_restorable(snapshot, before) {
        return None;
    }

    let row = archived_row(&stored.content);
    if usable.iter().all(|other| archived_row(&other.content) < row) {
        return Some("it has the newest data");
    }

    let rules = rules_of(snapshot);
    let later: BTreeSet<u64> =
        usable.iter().map(|it| it.snapshot.at.0).filter(|at| *at > snapshot.at.0).collect();
    if later.len() < rules.last {
        return Some("it is one of the last backups");
    }

    let later_hours: BTreeSet<u64> = later.iter().map(|at| at / HOUR_MS).collect();
    let is_hourly = !later_hours.contains(&(snapshot.at.0 / HOUR_MS)) && later_hours.len() < rules.hourly;
    is_hourly.then_some("it is the last backup of its hour")
}

/// Returns the first remaining problem, or `None` once all requested backups are at the destination
/// and the earlier ones have expired.
#[must_use]
pub fn unfinished_backups(state: &State, all: &[StoredSnapshot]) -> Option<String> {
    let uploads = &state.protection().offsite.as_ref()?.uploads;
    if uploads.requested_at.is_some() {
        return Some(format!("the backup of the cluster is not uploaded: {uploads:?}"));
    }

    for volume in backed_up_volumes(state) {
        let record = state.protection().of(&volume);
        let Some(last) = record.last_snapshot.as_ref().filter(|_| record.backups.requested_at.is_none())
        else {
            return Some(format!("volume {volume} is not backed up: {:?}", record.backups));
        };

        let mut snapshots = all.iter().map(|stored| &stored.snapshot);
        let Some(newest) = snapshots.find(|it| it.id.starts_with(&last.id) && is_restorable(it, all)) else {
            return Some(format!("the last backup of volume {volume} cannot be restored"));
        };
        if has_too_many_predecessors(newest, all) {
            return Some(format!("the backups of volume {volume} have not expired"));
        }
    }
    None
}

/// Returns whether there are more complete backups before `newest` than the rules can keep, or more
/// incomplete ones.
fn has_too_many_predecessors(newest: &Snapshot, all: &[StoredSnapshot]) -> bool {
    let mut complete = BTreeSet::new();
    let mut incomplete = BTreeSet::new();
    for StoredSnapshot { snapshot, .. } in relatives(newest, all) {
        if snapshot.at < newest.at {
            let times = if is_restorable(snapshot, all) { &mut complete } else { &mut incomplete };
            times.insert(snapshot.at);
        }
    }

    // The newest backup counts toward each rule.
    let rules = rules_of(newest);
    complete.len().max(incomplete.len()) > rules.last.saturating_sub(1) + rules.hourly.saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use shoal_model::Timestamp;

    use super::*;

    fn stored(volume: &str, at: u64, row: u64) -> StoredSnapshot {
        let snapshot = Snapshot { volume: Some(volume.into()), at: Timestamp(at), ..Snapshot::default() };
        StoredSnapshot { snapshot, content: row.to_le_bytes().into() }
    }

    /// Returns complete backups of the application that keeps `last=2,hourly=2`.
    fn shop(times: &[u64]) -> Vec<StoredSnapshot> {
        times.iter().flat_map(|at| [stored("shop", *at, *at), stored("shop-log", *at, *at)]).collect()
    }

    fn violations(removed: Vec<StoredSnapshot>, remaining: Vec<StoredSnapshot>) -> String {
        wrong_deletions(&[Deletion { removed, remaining }]).join("\n")
    }

    #[test]
    fn deletion_of_expired_and_incomplete_backups_is_accepted() {
        assert_eq!(violations(shop(&[1]), shop(&[2, 3])), "");
        assert_eq!(violations(shop(&[1]), shop(&[HOUR_MS, 2 * HOUR_MS])), "");
        assert_eq!(violations(vec![stored("shop", 9, 9)], shop(&[2])), "");
    }

    #[test]
    fn deletion_of_a_needed_backup_is_reported() {
        let mut foreign = stored("notes", 1, 1);
        foreign.snapshot.lineage = FOREIGN_LINEAGE.into();
        let with_incomplete = [shop(&[3]), vec![stored("shop", 2, 2)]].concat();

        for (removed, remaining, reason) in [
            (vec![foreign], vec![stored("notes", 2, 2)], "another service"),
            (shop(&[1]), vec![stored("shop", 2, 2)], "no other backup"),
            (vec![stored("notes", 1, 9)], vec![stored("notes", 2, 2)], "newest data"),
            (shop(&[1]), with_incomplete, "one of the last"),
            (shop(&[1]), shop(&[HOUR_MS, HOUR_MS + 1]), "of its hour"),
        ] {
            assert!(violations(removed, remaining).contains(reason), "{reason}");
        }
    }

    #[test]
    fn backups_beyond_the_rules_are_reported() {
        let newest = stored("shop", 4, 4).snapshot;
        assert!(!has_too_many_predecessors(&newest, &shop(&[2, 3, 4, 5])));
        assert!(has_too_many_predecessors(&newest, &shop(&[1, 2, 3, 4])));
    }
}
