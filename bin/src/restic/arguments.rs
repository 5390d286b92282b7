//! Derives restic's arguments from the listing that a permit already has.

use std::collections::{BTreeMap, BTreeSet};

use shoal_control::volume_protection::Snapshot;

const REPACK_GIB_MIN: u64 = 2;
const REPACK_GIB_MAX: u64 = 1024;
/// One prune rewrites at most this fraction of the volumes' size.
const REPACK_DIVISOR: u64 = 10;

/// Selects the snapshot from which restic takes unchanged files. Its own choice could be one that
/// has failed the verification.
pub(super) fn parent_argument<'a>(volume: &str, listed: impl Iterator<Item = &'a Snapshot>) -> String {
    let own = listed.filter(|it| it.volume.as_deref() == Some(volume) && it.manifest.is_some());
    let parent = own.max_by_key(|it| (it.position.term, it.position.sequence));
    parent.map_or_else(|| "--force".to_owned(), |parent| format!("--parent={}", parent.id))
}

/// Returns `ids`, followed by the IDs of their manifests.
pub(super) fn with_manifests<'a>(
    ids: &'a BTreeSet<String>,
    listed: impl Iterator<Item = &'a Snapshot>,
) -> Vec<&'a str> {
    let manifests = listed.filter(|it| ids.contains(&it.id)).filter_map(|it| it.manifest.as_ref());
    ids.iter().chain(manifests).map(String::as_str).collect()
}

/// Limits the data that a prune downloads and uploads again, because all backups wait for it. Files
/// that are entirely unused are deleted regardless.
pub(super) fn repack_argument<'a>(listed: impl Iterator<Item = &'a Snapshot>) -> String {
    let mut sizes = BTreeMap::<_, u64>::new();
    for snapshot in listed {
        let size = sizes.entry(&snapshot.volume).or_default();
        *size = snapshot.bytes.max(*size);
    }

    let gib = sizes.into_values().fold(0, u64::saturating_add) >> 30;
    format!("--max-repack-size={}G", (gib / REPACK_DIVISOR).clamp(REPACK_GIB_MIN, REPACK_GIB_MAX))
}

#[cfg(test)]
mod tests {
    use shoal_control::volume_protection::Position;

    use super::*;

    fn listed() -> [Snapshot; 3] {
        [("a", 2), ("a", 1), ("b", 3)].map(|(volume, sequence)| Snapshot {
            id: format!("f{sequence}"),
            manifest: Some(format!("m{sequence}")),
            volume: Some(volume.into()),
            bytes: 50 << 30,
            position: Position { term: 0, sequence },
            ..Snapshot::default()
        })
    }

    #[test]
    fn prune_rewrites_a_tenth_of_the_volumes() {
        assert_eq!(repack_argument(listed().iter()), "--max-repack-size=10G");
        assert_eq!(repack_argument(std::iter::empty()), "--max-repack-size=2G");
    }

    #[test]
    fn parent_is_the_last_backup_of_the_same_volume() {
        assert_eq!(parent_argument("a", listed().iter()), "--parent=f2");
        assert_eq!(parent_argument("c", listed().iter()), "--force");
    }

    #[test]
    fn backup_is_removed_with_its_manifest() {
        assert_eq!(with_manifests(&BTreeSet::from(["f1".to_owned()]), listed().iter()), ["f1", "m1"]);
    }
}
