use super::*;
use crate::volume_protection::{Claim, Position, SnapshotGroup};

const NOW: Timestamp = Timestamp(1_000);
const FUTURE: u64 = 86_400_000;

/// Returns a snapshot of the volume `data`. The first letter of its ID is its lineage.
fn snapshot(id: &str, term: u64, sequence: u64, at: u64) -> Snapshot {
    Snapshot {
        id: id.into(),
        volume: Some("data".into()),
        at: Timestamp(at),
        lineage: id[..1].into(),
        position: Position { term, sequence },
        ..Snapshot::default()
    }
}

/// `writers` has the writer of each term.
fn inventory(writers: &[&str], snapshots: Vec<Snapshot>) -> Inventory {
    let claims = (0..).zip(writers).map(|(term, writer)| Claim { term, writer: (*writer).into() });
    Inventory { snapshots, claims: claims.collect(), images: Vec::new() }
}

/// Returns the default of a cluster that uses the lineage `a`.
fn default_of(inventory: &Inventory, cluster: &str) -> Result<String, SelectionError> {
    let cluster = Writer { id: cluster.into(), owns_unclaimed: false };
    let wanted = Wanted { volume: "data", id: None, whole_group: false };
    Ok(select_for(inventory, &Reader { cluster, lineage: Some("a".into()) }, wanted, NOW)?.remove(0).id)
}

#[test]
fn default_is_the_last_stored_backup_regardless_of_its_time() {
    for (first_at, last_at) in [(FUTURE, 5), (9, 5), (5, FUTURE)] {
        let all = inventory(&["main"], vec![snapshot("a1", 0, 1, first_at), snapshot("a2", 0, 2, last_at)]);
        assert_eq!(default_of(&all, "main").unwrap(), "a2");
    }
}

#[test]
fn only_the_writer_of_the_backups_prefers_the_lineage_in_its_state() {
    let all = inventory(&["main"], vec![snapshot("a1", 0, 1, 1), snapshot("b1", 0, 2, 2)]);
    assert_eq!(default_of(&all, "main").unwrap(), "a1");
    assert_eq!(default_of(&all, "restored").unwrap(), "b1");
}

#[test]
fn each_writer_gets_its_own_backup_and_others_get_that_of_the_latest_writer() {
    // The upload of the former writer has ended after the takeover.
    let all = inventory(&["main", "copy"], vec![snapshot("a1", 1, 1, 1), snapshot("a0", 0, 2, 2)]);
    for (cluster, expected) in [("main", "a0"), ("copy", "a1"), ("restored", "a1")] {
        assert_eq!(default_of(&all, cluster).unwrap(), expected, "{cluster}");
    }

    let taken_back = inventory(&["main", "copy", "main"], all.snapshots);
    assert_eq!(default_of(&taken_back, "restored").unwrap(), "a0");
}

#[test]
fn backup_without_a_sequence_is_ordered_by_its_time_unless_that_is_in_the_future() {
    for (at, expected) in [(4, "a1"), (6, "a0"), (FUTURE, "a1")] {
        let all = inventory(&["main"], vec![snapshot("a0", 0, 0, at), snapshot("a1", 0, 1, 5)]);
        assert_eq!(default_of(&all, "main").unwrap(), expected);
    }

    let all = inventory(&[], vec![snapshot("a0", 0, 0, FUTURE), snapshot("a1", 0, 0, 5)]);
    assert_eq!(default_of(&all, "main"), Err(SelectionError::UnknownOrder("data".into())));
}

#[test]
fn replacement_uses_only_recovery_points_with_all_their_volumes() {
    let part = |id, volume: &str, at| Snapshot {
        volume: Some(volume.into()),
        group: SnapshotGroup { first_volume: "data".into(), volume_count: 2 },
        ..snapshot(id, 0, at, at)
    };
    let all = inventory(&[], vec![part("a2", "data", 2), part("a1", "data", 1), part("b1", "wal", 1)]);
    let ids = |id, whole_group| {
        let selected = select_for(&all, &Reader::default(), Wanted { volume: "data", id, whole_group }, NOW);
        selected.map(|snapshots| Vec::from_iter(snapshots.into_iter().map(|it| it.id)))
    };

    assert_eq!(ids(None, true).unwrap(), ["a1", "b1"]);
    assert_eq!(ids(None, false).unwrap(), ["a2"]);
    for (id, problem) in [("a2", "lacks some"), ("a", "only one"), ("b1", "has no backup")] {
        assert!(ids(Some(id), true).unwrap_err().to_string().contains(problem), "{id}");
    }
}

#[test]
fn cluster_backup_from_the_future_is_selected_only_by_its_id() {
    let backup = |id, sequence, at| Snapshot { volume: None, ..snapshot(id, 0, sequence, at) };
    let selected = |all: &Inventory, id| select_cluster_backup(all, id, NOW).map(|it| it.id.clone());

    let mut all = inventory(&["main"], vec![backup("c2", 2, FUTURE), backup("c1", 1, 5)]);
    let error = SelectionError::FutureClusterBackup { future: "c2".into(), valid: "c1".into() };
    assert_eq!(selected(&all, None), Err(error));
    assert_eq!(selected(&all, Some("c2")).unwrap(), "c2");

    all.snapshots.push(backup("c3", 3, 6));
    assert_eq!(selected(&all, None).unwrap(), "c3");
}
