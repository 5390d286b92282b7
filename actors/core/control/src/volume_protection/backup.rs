//! Selects the content of one backup of a group.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use shoal_model::{NodeId, Timestamp};
use shoal_state::protection::{Consistency, Group, LastSnapshot, Lineage, Protection};
use shoal_state::storage::PointDigest;
use shoal_state::store::State;

use super::is_ready;
use super::replicas::update_failures;
use super::retention::Series;
use super::snapshot::{Snapshot, SnapshotGroup};

/// By volume, the digest of the last point that the source has sent to a replica, or `None` if it
/// cannot vouch for the replica. Empty if the repository cannot store files.
pub type SourceDigests = BTreeMap<String, Option<PointDigest>>;

/// The backup of one volume at the destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBackup {
    pub snapshot: LastSnapshot,
    /// The time as of which it is up to date.
    pub at: Timestamp,
}

/// Each list has one entry for each volume of the group, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupPlan {
    /// The last backup has the present content, and counts as the new one.
    Unchanged(Vec<StoredBackup>),
    Upload(Upload),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upload {
    /// The snapshots to store. Their time is the earliest that the node may claim.
    pub snapshots: Vec<Snapshot>,
    /// The series that the snapshots continue.
    pub series: Vec<Series>,
}

/// Returns the nodes whose replicas a backup tries to read, the best first. If none of them works,
/// it uses a copy on the source.
#[must_use]
pub fn backup_standbys(state: &State, group: &Group<'_>) -> Vec<NodeId> {
    let time_on = |node: NodeId| group.current_point_on(node).map(|point| point.at);
    let is_usable =
        |node: NodeId| is_ready(state, node) && state.node(node).is_some_and(|it| group.suits(it));

    let mut nodes = Vec::from_iter(group.holders());
    nodes.retain(|node| is_usable(*node) && time_on(*node).is_some());
    nodes
        .sort_by_key(|node| (update_failures(state, group, *node).next().is_some(), Reverse(time_on(*node))));
    nodes.truncate(group.policy.replicas);
    nodes
}

/// Returns the [`LastSnapshot::content`] of a point. The replica's node chooses `content`, so the
/// source's digest has one half of the result to itself.
#[must_use]
pub fn content_mark(content: u64, digest: Option<PointDigest>) -> u64 {
    let mut mark = content.to_be_bytes();
    if let Some(digest) = digest {
        mark[..4].copy_from_slice(&digest[..4]);
    }
    u64::from_be_bytes(mark)
}

/// Plans the backup of a group from its replicas on `node`. `listed` has the snapshots at the
/// destination, and `is_requested` specifies whether a user has requested this backup.
///
/// Returns `None` if the group has no backup policy, or `node` has no current recovery point.
#[must_use]
pub fn plan_backup(
    protection: &Protection,
    group: &Group<'_>,
    node: NodeId,
    listed: &[Snapshot],
    digests: &SourceDigests,
    is_requested: bool,
) -> Option<BackupPlan> {
    group.policy.backup.as_ref()?;
    let at = group.current_point_on(node)?.at;
    let snapshot_group =
        SnapshotGroup { first_volume: group.volumes.first()?.clone(), volume_count: group.volumes.len() };

    let mut upload = Upload { snapshots: Vec::new(), series: Vec::new() };
    let mut unchanged = Vec::new();
    for volume in &group.volumes {
        let record = protection.of(volume);
        let point = record.replicas.get(&node)?.point?;
        // Files that were copied without a pause are consistent once a round finds them unchanged.
        let is_as_good = |snapshot: &Snapshot| {
            snapshot.consistency != Consistency::Inconsistent || point.consistency != Consistency::Consistent
        };
        let mark = match digests.get(volume) {
            Some(digest) => digest.map(|digest| content_mark(point.content, Some(digest))),
            None => Some(point.content),
        };
        if let Some(last) = &record.last_snapshot
            && Some(last.content) == mark
            && listed.iter().any(|snapshot| snapshot.id.starts_with(&last.id) && is_as_good(snapshot))
        {
            unchanged.push(StoredBackup { snapshot: last.clone(), at });
        }

        let lineage = lineage_name(record.lineage_of(point.stamp));
        upload.snapshots.push(Snapshot {
            volume: Some(volume.clone()),
            at,
            lineage: lineage.clone(),
            group: snapshot_group.clone(),
            ..Snapshot::default()
        });
        upload.series.push(Series {
            volume: Some(volume.clone()),
            lineage,
            backed_up_at: record.backups.succeeded_at,
            kept_at: record.kept_point.succeeded_at,
        });
    }

    // A requested backup also uploads the data that a repair of the repository has removed.
    if unchanged.len() == group.volumes.len() && !is_requested {
        Some(BackupPlan::Unchanged(unchanged))
    } else {
        Some(BackupPlan::Upload(upload))
    }
}

/// Returns the name under which the destination knows a lineage.
pub(super) fn lineage_name(lineage: Lineage) -> String {
    format!("{:.12}-{}", lineage.id.to_string(), lineage.first)
}
