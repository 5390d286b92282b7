use proptest::prelude::*;

use super::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const CURRENT: &str = "current";
const BOTH: &[&str] = &["data", "wal"];
const PERIODS: [Period; 6] =
    [Period::Last, Period::Hourly, Period::Daily, Period::Weekly, Period::Monthly, Period::Yearly];

fn keep(counts: &[(Period, u32)]) -> Retention {
    Retention { counts: counts.iter().copied().collect() }
}

fn series_of(volumes: &[&str], backed_up_at: Option<u64>) -> Vec<Series> {
    let series = |volume: &&str| Series {
        volume: Some((*volume).to_owned()),
        lineage: CURRENT.into(),
        backed_up_at: backed_up_at.map(Timestamp),
        kept_at: None,
    };
    volumes.iter().map(series).collect()
}

#[derive(Debug, Clone, Default)]
struct Destination {
    snapshots: Vec<Snapshot>,
    stored: usize,
}

impl Destination {
    /// Stores the first `count` volumes of a group, and returns the ID of the last snapshot.
    fn store_part(&mut self, volumes: &[&str], count: usize, lineage: &str, at: u64) -> String {
        let group = SnapshotGroup { first_volume: volumes[0].to_owned(), volume_count: volumes.len() };
        for volume in &volumes[..count] {
            self.stored += 1;
            self.snapshots.push(Snapshot {
                id: format!("{:08x}ffff", self.stored),
                volume: Some((*volume).to_owned()),
                at: Timestamp(at),
                bytes: 1,
                lineage: lineage.to_owned(),
                group: group.clone(),
                ..Snapshot::default()
            });
        }
        format!("{:08x}", self.stored)
    }

    fn store(&mut self, volumes: &[&str], at: u64) -> String {
        self.store_part(volumes, volumes.len(), CURRENT, at)
    }

    fn forget(&mut self, ids: &BTreeSet<String>) {
        self.snapshots.retain(|snapshot| !ids.contains(&snapshot.id));
    }

    /// Stores a complete backup, and deletes the expired snapshots.
    fn back_up(&mut self, volumes: &[&str], at: u64, retention: &Retention) {
        let id = self.store(volumes, at);
        let series = series_of(volumes, None);
        self.forget(&expired(&self.snapshots, NewBackup { id: &id, series: &series, retention }));
    }

    /// Returns the times of a volume's snapshots, the oldest first.
    fn times(&self, volume: &str) -> Vec<u64> {
        let own = self.snapshots.iter().filter(|snapshot| snapshot.volume.as_deref() == Some(volume));
        let mut times: Vec<_> = own.map(|snapshot| snapshot.at.0).collect();
        times.sort_unstable();
        times
    }

    /// Returns the times of the backups that have both current volumes.
    fn complete_times(&self) -> BTreeSet<u64> {
        let mut current = self.clone();
        current.snapshots.retain(|snapshot| snapshot.lineage == CURRENT);
        let wal = current.times("wal");
        current.times("data").into_iter().filter(|at| wal.contains(at)).collect()
    }
}

#[test]
fn rules_keep_the_newest_backup_of_each_period() {
    let retention = keep(&[(Period::Last, 2), (Period::Hourly, 3), (Period::Daily, 2)]);
    let mut destination = Destination::default();
    for at in (0..3 * DAY).step_by(20 * MINUTE as usize) {
        destination.back_up(&["data"], at, &retention);
    }

    let last = 3 * DAY - 20 * MINUTE;
    assert_eq!(
        destination.times("data"),
        [last - DAY, last - 2 * HOUR, last - HOUR, last - 20 * MINUTE, last]
    );
}

#[test]
fn last_backup_before_an_image_update_does_not_expire() {
    let retention = keep(&[(Period::Last, 1)]);
    let mut series = series_of(BOTH, None);
    series.iter_mut().for_each(|it| it.kept_at = Some(Timestamp(20)));

    let mut destination = Destination::default();
    for at in [10, 20, 30, 40] {
        let id = destination.store(BOTH, at);
        let new = NewBackup { id: &id, series: &series, retention: &retention };
        destination.forget(&expired(&destination.snapshots, new));
    }

    assert_eq!(destination.complete_times(), [20, 40].into());
}

#[test]
fn empty_backups_do_not_expire_the_last_one_with_files() {
    let volumes = ["data", "inbox"];
    let retention = keep(&[(Period::Last, 1)]);
    let series = series_of(&volumes, None);
    let mut destination = Destination::default();

    for (at, is_empty, kept) in
        [(1, false, &[1][..]), (2, true, &[1, 2]), (3, true, &[1, 3]), (4, false, &[4])]
    {
        let id = destination.store(&volumes, at);
        destination.snapshots.last_mut().unwrap().is_empty = is_empty;
        let new = NewBackup { id: &id, series: &series, retention: &retention };
        destination.forget(&expired(&destination.snapshots, new));

        assert_eq!(destination.times("inbox"), kept);
        assert_eq!(destination.times("data"), kept);
    }
}

#[test]
fn oldest_backup_stays_until_a_rule_reaches_its_count() {
    let retention = keep(&[(Period::Daily, 2)]);
    let mut destination = Destination::default();
    for at in [1, 2, 3] {
        destination.back_up(&["data"], at, &retention);
    }
    assert_eq!(destination.times("data"), [1, 3]);

    destination.back_up(&["data"], DAY, &retention);
    assert_eq!(destination.times("data"), [3, DAY]);
}

#[test]
fn clock_that_jumps_forward_expires_only_one_period() {
    let retention = keep(&[(Period::Daily, 3)]);
    let mut destination = Destination::default();
    for day in [1, 2, 3, 20_000] {
        destination.back_up(&["data"], day * DAY, &retention);
    }
    assert_eq!(destination.times("data"), [2 * DAY, 3 * DAY, 20_000 * DAY]);
}

#[test]
fn backup_from_the_future_displaces_no_new_backup() {
    let retention = keep(&[(Period::Last, 1)]);
    let mut destination = Destination::default();
    for at in [100, 1, 2] {
        destination.back_up(&["data"], at, &retention);
    }
    assert_eq!(destination.times("data"), [2, 100]);

    destination.back_up(&["data"], 101, &retention);
    assert_eq!(destination.times("data"), [101]);
}

#[test]
fn backups_of_earlier_data_with_the_same_name_stay() {
    let mut destination = Destination::default();
    for at in [1, 2] {
        destination.store_part(&["data"], 1, "removed", at);
    }
    for at in [3, 4] {
        destination.back_up(&["data"], at, &keep(&[(Period::Last, 1)]));
    }
    assert_eq!(destination.times("data"), [1, 2, 4]);
}

#[test]
fn incomplete_backup_displaces_no_complete_one() {
    let retention = keep(&[(Period::Last, 2)]);
    let mut destination = Destination::default();
    destination.store(BOTH, 1);
    destination.store_part(BOTH, 1, CURRENT, 2);
    destination.back_up(BOTH, 3, &retention);
    assert_eq!(destination.times("data"), [1, 2, 3]);

    destination.back_up(BOTH, 4, &retention);
    assert_eq!(destination.times("data"), [3, 4]);
}

#[test]
fn remains_are_the_incomplete_backups_since_the_last_success() {
    let mut destination = Destination::default();
    destination.store_part(BOTH, 1, CURRENT, 1);
    destination.store(BOTH, 2);
    // A volume that is stored twice does not make up for the missing one.
    destination.store_part(BOTH, 1, CURRENT, 3);
    destination.store_part(BOTH, 1, CURRENT, 3);
    destination.store(BOTH, 4);
    assert!(remains(&destination.snapshots, &series_of(BOTH, None)).is_empty());

    destination.forget(&remains(&destination.snapshots, &series_of(BOTH, Some(2))));
    assert_eq!(destination.times("data"), [1, 2, 4]);
}

#[test]
fn remains_stay_while_they_are_the_only_backup() {
    let mut destination = Destination::default();
    destination.store_part(BOTH, 1, CURRENT, 2);
    assert!(remains(&destination.snapshots, &series_of(BOTH, Some(1))).is_empty());
}

#[test]
fn volume_keeps_its_history_after_its_group_is_split() {
    let mut destination = Destination::default();
    for at in [1, 2, 3] {
        destination.store(BOTH, at);
    }
    destination.back_up(&["data"], 4, &keep(&[(Period::Last, 1)]));
    assert_eq!(destination.times("wal"), [1, 2, 3]);

    destination.back_up(&["wal"], 5, &keep(&[(Period::Last, 3)]));
    assert_eq!(destination.times("wal"), [2, 3, 5]);
}

#[test]
fn backup_that_one_volume_keeps_stays_complete() {
    let retention = keep(&[(Period::Daily, 7)]);
    let mut destination = Destination::default();
    destination.back_up(&["data"], 1, &retention);
    for at in [2, 3] {
        destination.back_up(BOTH, at, &retention);
    }
    assert_eq!(destination.complete_times(), [2, 3].into());
}

#[test]
fn nothing_expires_unless_all_of_the_new_backup_is_listed() {
    let mut destination = Destination::default();
    destination.store(BOTH, 1);
    destination.store(BOTH, 2);
    let incomplete = destination.store_part(BOTH, 1, CURRENT, 3);

    let series = series_of(BOTH, None);
    let retention = keep(&[(Period::Last, 1)]);
    for id in [incomplete.as_str(), "abcdef"] {
        assert!(
            expired(&destination.snapshots, NewBackup { id, series: &series, retention: &retention })
                .is_empty()
        );
    }
}

#[test]
fn cluster_backups_expire_without_those_of_volumes() {
    let mut destination = Destination::default();
    destination.store(&["data"], 0);
    let series = Series::of_cluster();
    for at in 1..=6 {
        let id = format!("c{at}");
        let lineage = series.lineage.clone();
        destination.snapshots.push(Snapshot { id, at: Timestamp(at), lineage, ..Snapshot::default() });
    }

    let new = NewBackup { id: "c6", series: &[series], retention: &cluster_retention() };
    assert_eq!(Vec::from_iter(expired(&destination.snapshots, new)), ["c2", "c3"]);
}

#[test]
fn former_terms_expire_after_the_grace_period_except_for_their_last_backups() {
    let left = |day: u64, count: u32| {
        let mut former = Destination::default();
        former.store_part(&["data"], 1, "removed", 0);
        for (term, at) in [(0, 1), (0, 2), (0, 3), (1, 4), (1, 5)] {
            former.store(&["data"], at);
            former.snapshots.last_mut().unwrap().position.term = term;
        }
        let id = former.store(&["data"], day * DAY);
        let own = [former.snapshots.pop().unwrap()];

        let series = series_of(&["data"], None);
        let new = NewBackup { id: &id, series: &series, retention: &keep(&[(Period::Last, count)]) };
        former.forget(&expired_before_takeover(&former.snapshots, &own, new));
        former.times("data")
    };

    assert_eq!(left(29, 1), [0, 1, 2, 3, 4, 5]);
    assert_eq!(left(31, 1), [0, 3, 5]);
    assert_eq!(left(31, 3), [0, 2, 3, 4, 5]);
}

/// A destination with an arbitrary history, just after a backup of [`BOTH`].
#[derive(Debug, Clone)]
struct Case {
    destination: Destination,
    id: String,
    at: u64,
    series: Vec<Series>,
    retention: Retention,
}

impl Case {
    fn expired(&self) -> BTreeSet<String> {
        let new = NewBackup { id: &self.id, series: &self.series, retention: &self.retention };
        expired(&self.destination.snapshots, new)
    }

    fn after_expiry(&self) -> Self {
        let mut after = self.clone();
        after.destination.forget(&self.expired());
        after
    }
}

/// Generates times in any order, which often share a period or are equal.
fn time() -> impl Strategy<Value = u64> {
    (0..12u64, proptest::sample::select(vec![1, 25 * MINUTE, 9 * HOUR, 4 * DAY, 70 * DAY]))
        .prop_map(|(count, unit)| count * unit)
}

fn case() -> impl Strategy<Value = Case> {
    let history = proptest::collection::vec((0..8u8, time()), 0..24);
    let counts = proptest::collection::btree_map(proptest::sample::select(PERIODS.to_vec()), 1..4u32, 0..4);
    (history, time(), proptest::option::of(time()), counts).prop_map(|(history, at, backed_up_at, counts)| {
        let mut destination = Destination::default();
        for (kind, at) in history {
            match kind {
                0 => destination.store(&["other"], at),
                1 => destination.store_part(&["data"], 1, "removed", at),
                2 | 3 => destination.store_part(BOTH, 1, CURRENT, at),
                _ => destination.store(BOTH, at),
            };
        }

        let id = destination.store(BOTH, at);
        Case { destination, id, at, series: series_of(BOTH, backed_up_at), retention: Retention { counts } }
    })
}

proptest! {
    #[test]
    fn new_backup_and_later_ones_never_expire(case in case()) {
        let after = case.after_expiry().destination;
        for snapshot in case.destination.snapshots.iter().filter(|snapshot| snapshot.at.0 >= case.at) {
            prop_assert!(after.snapshots.contains(snapshot));
        }
    }

    #[test]
    fn other_volumes_and_lineages_are_never_selected(case in case()) {
        let mut ids = case.expired();
        ids.extend(remains(&case.destination.snapshots, &case.series));
        for snapshot in case.destination.snapshots.iter().filter(|snapshot| ids.contains(&snapshot.id)) {
            prop_assert!(snapshot.lineage == CURRENT && snapshot.volume.as_deref() != Some("other"));
        }
    }

    #[test]
    fn remains_include_no_complete_backup(case in case()) {
        let mut after = case.destination.clone();
        after.forget(&remains(&after.snapshots, &case.series));
        prop_assert_eq!(after.complete_times(), case.destination.complete_times());
        prop_assert!(remains(&after.snapshots, &case.series).is_empty());
    }

    #[test]
    fn expiry_is_idempotent(case in case()) {
        prop_assert!(case.after_expiry().expired().is_empty());
    }

    #[test]
    fn order_of_the_listing_has_no_effect(case in case()) {
        let mut reversed = case.clone();
        reversed.destination.snapshots.reverse();
        prop_assert_eq!(reversed.expired(), case.expired());
    }

    #[test]
    fn expiry_leaves_no_backup_half_deleted(case in case()) {
        let after = case.after_expiry().destination;
        for at in case.destination.complete_times().difference(&after.complete_times()) {
            let is_part = |it: &Snapshot| it.at.0 == *at && it.group.volume_count == BOTH.len();
            prop_assert!(!after.snapshots.iter().any(is_part));
        }
    }

    #[test]
    fn each_rule_keeps_its_periods_among_the_complete_backups(case in case()) {
        let before = case.destination.complete_times();
        let after = case.after_expiry().destination.complete_times();
        for (period, count) in &case.retention.counts {
            // Each later time replaces the earlier one of its period.
            let newest: BTreeMap<u64, u64> =
                before.range(..=case.at).map(|at| (period.number_of(Timestamp(*at)), *at)).collect();
            prop_assert!(newest.values().rev().take(*count as usize).all(|at| after.contains(at)));
        }
    }

    #[test]
    fn number_of_earlier_backups_is_bounded_by_the_rules(case in case()) {
        let after = case.after_expiry().destination;
        let earlier = after.snapshots.iter().filter(|it| it.at.0 < case.at && it.group.volume_count == BOTH.len());
        let times: BTreeSet<u64> = earlier.map(|snapshot| snapshot.at.0).collect();

        // The new backup takes one place in each rule.
        let places: usize = case.retention.counts.values().map(|count| *count as usize - 1).sum();
        prop_assert!(after.complete_times().range(..case.at).count() <= places);
        prop_assert!(times.len() <= 2 * places);
    }

    #[test]
    fn longer_retention_expires_no_additional_snapshot(case in case(), period in 0..PERIODS.len()) {
        let mut longer = case.clone();
        *longer.retention.counts.entry(PERIODS[period]).or_default() += 1;
        prop_assert!(longer.expired().is_subset(&case.expired()));
    }
}
