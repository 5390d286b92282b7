//! Selects the snapshots to delete from the destination of backups.
//!
//! A *backup* consists of the snapshots that have the same time and group. It is *complete* if it
//! has all volumes of that group. The leader deletes the [`remains`] after an upload that has
//! failed, and the [`expired`] snapshots after one that has succeeded.
//!
//! Both functions select only snapshots of the given [`Series`], and always leave a complete backup
//! in each series from which they select any. Neither depends on the present time or on the order
//! of the listing. They get only the snapshots of the writer's own term. Those of earlier terms are
//! left to [`expired_before_takeover`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::Timestamp;
use shoal_model::labels::{Period, Retention};

use super::snapshot::{Snapshot, SnapshotGroup};

/// Time in which a mistaken takeover can be reversed without the loss of a backup.
const TAKEOVER_GRACE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The snapshots that can replace each other: those of one lineage of a volume, or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Series {
    /// `None` for the backups of the cluster.
    pub volume: Option<String>,
    pub lineage: String,
    /// The time of the last backup that the cluster has recorded as successful.
    pub backed_up_at: Option<Timestamp>,
    /// The time of the backup that precedes the last automatic image update, and can undo it.
    pub kept_at: Option<Timestamp>,
}

impl Series {
    /// Returns the series of the cluster's own backups. Each has one snapshot, so it has no
    /// remains.
    #[must_use]
    pub fn of_cluster() -> Self {
        Self { volume: None, lineage: "cluster".into(), backed_up_at: None, kept_at: None }
    }

    fn contains(&self, snapshot: &Snapshot) -> bool {
        snapshot.volume == self.volume
            && (snapshot.lineage == self.lineage || is_injected(Bug::BackupLineageIgnored))
    }
}

/// Returns the retention of the cluster's own backups.
#[must_use]
pub fn cluster_retention() -> Retention {
    let counts = [(Period::Last, 3), (Period::Hourly, 24), (Period::Daily, 7), (Period::Weekly, 4)];
    Retention { counts: counts.into() }
}

/// A backup that has just been stored.
#[derive(Debug, Clone, Copy)]
pub struct NewBackup<'a> {
    /// The start of the ID of one of its snapshots.
    pub id: &'a str,
    /// The series of each of its volumes.
    pub series: &'a [Series],
    pub retention: &'a Retention,
}

/// Returns the IDs of the snapshots that failed attempts have left since the last success.
///
/// An earlier incomplete backup is not among them. It may have been complete until the snapshots of
/// another volume were deleted, and is still a valid backup of its own.
#[must_use]
pub fn remains(listed: &[Snapshot], series: &[Series]) -> BTreeSet<String> {
    let listing = Listing::new(listed);

    let mut ids = BTreeSet::new();
    for series in series {
        if !listing.snapshots_of(series).any(|snapshot| listing.is_complete(BackupId::of(snapshot))) {
            continue;
        }
        for snapshot in listing.snapshots_of(series) {
            if listing.is_remainder(series, BackupId::of(snapshot)) {
                ids.insert(snapshot.id.clone());
            }
        }
    }
    ids
}

/// Returns the IDs of the snapshots that `new` makes obsolete. Returns none unless `listed` has all
/// of that backup.
///
/// The new backup stays, regardless of its time. So do backups with a later time: one of the clocks
/// was wrong, so the rules cannot rank them. A backup that one series keeps stays in all of them.
#[must_use]
pub fn expired(listed: &[Snapshot], new: NewBackup<'_>) -> BTreeSet<String> {
    let listing = Listing::new(listed);
    let Some(newest) = listing.find(&new) else { return BTreeSet::new() };

    let mut kept = BTreeSet::new();
    for series in new.series {
        kept.extend(listing.kept(series, newest.at, new.retention));
        // The last volume of a group has no remains, so its series would make up for the bug.
        if is_injected(Bug::IncompleteBackupCounted) {
            break;
        }
    }

    let own = new.series.iter().flat_map(|series| listing.snapshots_of(series));
    own.filter(|snapshot| !kept.contains(&BackupId::of(snapshot))).map(|it| it.id.clone()).collect()
}

/// Returns the IDs of the snapshots of `former` terms that `new`, which is in `own`, makes obsolete.
///
/// Returns none until 30 days after the last of them. The last backup of each term always stays,
/// because it can have writes that the next writer never got.
#[must_use]
pub fn expired_before_takeover(
    former: &[Snapshot],
    own: &[Snapshot],
    new: NewBackup<'_>,
) -> BTreeSet<String> {
    let Some(newest) = Listing::new(own).find(&new) else { return BTreeSet::new() };
    if former.iter().any(|snapshot| newest.at.since(snapshot.at) < TAKEOVER_GRACE) {
        return BTreeSet::new();
    }

    let mut terms = BTreeMap::<u64, Vec<Snapshot>>::new();
    for snapshot in former {
        terms.entry(snapshot.position.term).or_default().push(snapshot.clone());
    }

    let last_only = Retention { counts: [(Period::Last, 1)].into() };
    let mut ids = BTreeSet::new();
    for snapshots in terms.values() {
        let listing = Listing::new(snapshots);
        let last: BTreeSet<_> =
            new.series.iter().flat_map(|series| listing.kept(series, newest.at, &last_only)).collect();
        let earlier = snapshots.iter().filter(|it| !last.contains(&BackupId::of(it)));

        // Another former term may be a rehearsal, so it displaces nothing.
        let obsolete = expired(&[snapshots.as_slice(), own].concat(), new);
        ids.extend(earlier.filter(|it| obsolete.contains(&it.id)).map(|it| it.id.clone()));
    }
    ids
}

/// Identifies a backup. Older ones sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BackupId<'a> {
    at: Timestamp,
    group: &'a SnapshotGroup,
}

impl<'a> BackupId<'a> {
    fn of(snapshot: &'a Snapshot) -> Self {
        Self { at: snapshot.at, group: &snapshot.group }
    }
}

/// All snapshots at the destination.
struct Listing<'a> {
    snapshots: &'a [Snapshot],
    /// The volumes that each backup has. A repeated attempt can store a volume twice.
    volumes: BTreeMap<BackupId<'a>, BTreeSet<Option<&'a str>>>,
}

impl<'a> Listing<'a> {
    fn new(snapshots: &'a [Snapshot]) -> Self {
        let mut volumes = BTreeMap::<_, BTreeSet<_>>::new();
        for snapshot in snapshots {
            volumes.entry(BackupId::of(snapshot)).or_default().insert(snapshot.volume.as_deref());
        }
        Self { snapshots, volumes }
    }

    fn snapshots_of(&self, series: &Series) -> impl Iterator<Item = &'a Snapshot> {
        self.snapshots.iter().filter(move |snapshot| series.contains(snapshot))
    }

    fn is_complete(&self, backup: BackupId<'a>) -> bool {
        let count = self.volumes.get(&backup).map_or(0, BTreeSet::len);
        count >= backup.group.volume_count || is_injected(Bug::IncompleteBackupCounted)
    }

    fn is_remainder(&self, series: &Series, backup: BackupId<'a>) -> bool {
        !self.is_complete(backup) && series.backed_up_at.is_some_and(|at| at < backup.at)
    }

    /// Returns the new backup, if it is complete and each of its series has a snapshot of it.
    fn find(&self, new: &NewBackup<'_>) -> Option<BackupId<'a>> {
        let mut own = new.series.iter().flat_map(|series| self.snapshots_of(series));
        let backup = BackupId::of(own.find(|snapshot| snapshot.id.starts_with(new.id))?);

        let has_backup = |series: &Series| self.snapshots_of(series).any(|it| BackupId::of(it) == backup);
        (self.is_complete(backup) && new.series.iter().all(has_backup)).then_some(backup)
    }

    /// Returns the backups that a series keeps, when its newest one has the time `newest_at`.
    fn kept(&self, series: &Series, newest_at: Timestamp, retention: &Retention) -> BTreeSet<BackupId<'a>> {
        let all: BTreeSet<_> = self.snapshots_of(series).map(BackupId::of).collect();
        if is_injected(Bug::BackupTimeTrusted) {
            return select(&Vec::from_iter(all.into_iter().rev()), retention);
        }

        let mut kept: BTreeSet<_> = all.iter().copied().filter(|backup| backup.at >= newest_at).collect();
        let mut ranked: Vec<_> = all.into_iter().rev().filter(|backup| backup.at <= newest_at).collect();

        // An incomplete backup is kept for as long as a complete one would be, but displaces none.
        ranked.retain(|backup| !self.is_remainder(series, *backup));
        kept.extend(select(&ranked, retention));
        ranked.retain(|backup| self.is_complete(*backup));
        kept.extend(select(&ranked, retention));

        kept.extend(ranked.iter().find(|backup| Some(backup.at) <= series.kept_at));

        // The volume may have been emptied by accident, so its last files never expire.
        let filled: BTreeSet<_> =
            self.snapshots_of(series).filter(|it| !it.is_empty).map(BackupId::of).collect();
        kept.extend(ranked.into_iter().find(|backup| filled.contains(backup)));
        kept
    }
}

/// Applies the rules to `backups`, which has the newest first.
///
/// Each rule counts only the periods that have a backup, so a long outage expires nothing. Like
/// restic since 0.17, a rule that has not reached its count also keeps the oldest backup.
fn select<'a>(backups: &[BackupId<'a>], retention: &Retention) -> BTreeSet<BackupId<'a>> {
    let mut selected = BTreeSet::new();
    for (period, &count) in &retention.counts {
        let periods = backups.chunk_by(|a, b| period.number_of(a.at) == period.number_of(b.at));
        let newest_of_each = periods.filter_map(|backups| backups.first());
        selected.extend(newest_of_each.chain(backups.last()).take(count as usize).copied());
    }
    selected
}
