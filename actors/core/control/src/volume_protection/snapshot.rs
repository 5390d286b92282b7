//! The snapshots at the destination of backups.

use std::collections::BTreeSet;

use shoal_model::{Digest, Timestamp};
use shoal_state::protection::{Consistency, RecoveryPoint};

/// One backup of a volume, or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// restic's ID, in hexadecimal. Empty until the snapshot is stored.
    pub id: String,
    /// `None` for a backup of the cluster.
    pub volume: Option<String>,
    /// The time of the recovery point.
    pub at: Timestamp,
    /// The size of the volume or of the cluster's backup.
    pub bytes: u64,
    pub consistency: Consistency,
    /// Whether the volume is known to have had no files.
    pub is_empty: bool,
    /// Snapshots expire only in favor of those with the same lineage.
    pub lineage: String,
    /// Assigned when the snapshot is stored.
    pub position: Position,
    pub group: SnapshotGroup,
    /// The ID of restic's snapshot with the list of the files. `None` if the content is one archive.
    pub manifest: Option<String>,
    /// The [`ImageSnapshot::key`] of each image that a backup of the cluster needs.
    pub images: BTreeSet<String>,
}

/// The archive of an image that no registry has. All backups of the cluster share it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageSnapshot {
    /// restic's ID, or its start.
    pub id: String,
    pub image: Digest,
}

impl ImageSnapshot {
    /// Older versions of restic report no more of a new snapshot's ID.
    const KEY_CHARS: usize = 8;

    #[must_use]
    pub fn key(&self) -> &str {
        self.id.get(..Self::KEY_CHARS).unwrap_or(&self.id)
    }
}

/// Orders the backups in a repository without a clock. Those of version 0.3 have the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The term of the [`Claim`](super::Claim) under which the backup was stored.
    pub term: u64,
    /// Higher than that of every backup that the repository had at the time.
    pub sequence: u64,
}

impl Snapshot {
    /// Adds the properties of the recovery point that is stored.
    #[must_use]
    pub fn of_point(self, point: &RecoveryPoint) -> Self {
        Self { bytes: point.bytes, consistency: point.consistency, is_empty: !point.has_files, ..self }
    }
}

/// Identifies the volumes that are backed up together. A backup of the cluster has the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotGroup {
    /// The name that sorts first.
    pub first_volume: String,
    pub volume_count: usize,
}
