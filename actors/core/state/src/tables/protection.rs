//! The replicas and backups of volumes, and the destination of backups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::fields::{InfoSince, ManagersSince, Since};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    FoundCopy, NodeId, RestoreId, Secret, ServiceId, StampChange, Timestamp, VolumeClaim, VolumeId,
    VolumeStamp,
};

use super::backup::BackupKey;
use super::restores::{Restore, RestoreWrite};
use crate::difference::Difference;

/// Whether all files of a recovery point are from one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// Version 0.3 does not record it.
    #[default]
    Unknown,
    /// The containers were paused or stopped, or no file has changed.
    Consistent,
    /// Containers could write during the copy.
    Inconsistent,
}

impl Consistency {
    /// Returns `None` if it is unknown.
    #[must_use]
    pub const fn is_consistent(self) -> Option<bool> {
        match self {
            Self::Unknown => None,
            Self::Consistent => Some(true),
            Self::Inconsistent => Some(false),
        }
    }
}

impl From<bool> for Consistency {
    fn from(is_consistent: bool) -> Self {
        if is_consistent { Self::Consistent } else { Self::Inconsistent }
    }
}

/// A state of a volume. The volumes of one group have points with the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    pub stamp: VolumeStamp,
    /// The point has all writes before this time.
    pub at: Timestamp,
    /// Stays the same for as long as the points of a replica have the same files.
    pub content: u64,
    /// The disk space that the files use.
    pub bytes: u64,
    /// Whether the volume has anything but empty directories.
    pub has_files: bool,
    /// How long the containers were paused for this point.
    pub pause: Duration,
    #[serde(default, with = "InfoSince::<4>")]
    pub consistency: Consistency,
    /// Set while the volume may have been emptied by accident. The replica's node keeps the files
    /// from this time as another volume.
    #[serde(default, with = "InfoSince::<4>")]
    pub kept_at: Option<Timestamp>,
}

/// The generations of a volume in which each has continued the data of the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub id: VolumeId,
    pub first: u64,
    pub last: u64,
}

impl Lineage {
    #[must_use]
    pub fn contains(self, stamp: VolumeStamp) -> bool {
        stamp.id == self.id && (self.first..=self.last).contains(&stamp.generation)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Can end with the output of a command. See [`Self::summary`].
    pub message: String,
    /// Whether the disk of the node that receives the copy is the cause.
    pub is_disk_fault: bool,
}

/// The cause of an attempt's wait. New variants must be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    Node,
    Commands,
    Transfers,
    Deletion,
}

impl Wait {
    /// Completes "waiting for".
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Node => "other copies on its node",
            Self::Commands => "its commands and the recovery point",
            Self::Transfers => "other transfers to the destination",
            Self::Deletion => "the deletion of old backups",
        }
    }
}

/// The state of work that is repeated, such as the updates of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkStatus {
    /// The time of a request that has not been carried out yet.
    pub requested_at: Option<Timestamp>,
    /// The time as of which the last successful attempt is up to date.
    pub succeeded_at: Option<Timestamp>,
    /// The failure of the last attempt. A new request clears it.
    pub failure: Option<Failure>,
    /// Bytes that the current attempt has copied. It is 0 during the first seconds.
    pub copied_bytes: u64,
    /// Set once the current attempt has waited for some seconds.
    #[serde(with = "InfoSince::<4>")]
    pub waits_for: Option<Wait>,
}

/// A node's copy of a volume that no task uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The node has this point or a later one. `None` until the first copy is complete.
    pub point: Option<RecoveryPoint>,
    /// The point, for as long as the node does not find it. Its disk may only be unmounted.
    pub missing_point: Option<RecoveryPoint>,
    pub updates: WorkStatus,
    /// The fetching of the images that the node needs after a promotion.
    pub images: WorkStatus,
}

/// The data that replaces a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeoverData {
    /// The node's replica, which must have at least this version.
    Replica(VolumeStamp),
    /// The node's volume with this name, into which a backup has been restored.
    Restored(String),
}

/// A promotion or a restore that has changed the pins, and that its node has yet to carry out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    pub node: NodeId,
    pub data: TakeoverData,
    /// The stamp that the data gets.
    pub stamp: VolumeStamp,
    /// The name under which nodes keep the volume's earlier data.
    pub replaced_name: String,
    /// The data to go back to after a failure. `None` if the volume had lost it.
    #[serde(with = "InfoSince::<4>")]
    pub previous: Option<PreviousData>,
    /// Set if this takeover goes back to `previous`: the failure of the one that it reverts.
    #[serde(with = "Since::<4>")]
    pub reverts: Option<String>,
    /// The host directories of this takeover and of those that end together with it, by volume.
    /// Paths that depend on the node are left out, and get their data when a task starts.
    #[serde(with = "InfoSince::<4>")]
    pub directories: BTreeMap<String, String>,
}

impl Takeover {
    /// Returns the change that completes a revert if the previous data is still in place. It leaves
    /// any other data as it is.
    #[must_use]
    pub fn reclaim(&self) -> Option<StampChange> {
        let previous = self.reverts.as_ref().and(self.previous)?.stamp;
        let claim = VolumeClaim { stamp: Some(self.stamp), origin: Some(FoundCopy::Stamped(previous)) };
        Some(StampChange::Use(claim, previous.used_at))
    }
}

/// The data that a volume had before a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousData {
    pub node: NodeId,
    pub stamp: VolumeStamp,
    /// The first generation of its lineage.
    pub first_generation: u64,
}

/// The newest backup of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSnapshot {
    /// restic's ID.
    pub id: String,
    /// Derived from the [`RecoveryPoint::content`] that it has, and from its digest if it has one.
    pub content: u64,
    /// Whether the volume is known to have had no files.
    #[serde(with = "InfoSince::<4>")]
    pub is_empty: bool,
}

/// A user's request for a drill. Fields that are not set have the values of a scheduled one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRequest {
    /// The service in whose container `command` runs.
    pub service: ServiceId,
    pub command: Option<String>,
    pub timeout: Option<Duration>,
    pub node: Option<NodeId>,
}

/// The result of a drill whose checks have run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillResult {
    /// The time of the request, or `None` for a scheduled drill.
    pub requested_at: Option<Timestamp>,
    /// restic's ID of the tested snapshot.
    pub backup: String,
    pub backup_at: Timestamp,
    /// `None` if all checks have passed.
    pub failure: Option<Failure>,
}

/// The tests of a volume's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drills {
    /// An attempt succeeds if it has a result, even that of a failed check.
    pub status: WorkStatus,
    pub request: Option<DrillRequest>,
    pub last: Option<DrillResult>,
}

impl Drills {
    /// The first version that stores and runs drills.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 4);
}

/// The copies of one volume that protect it from the loss of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeProtection {
    /// The last known size of the volume.
    pub bytes: u64,
    /// An entry for the volume's own node is the copy from which backups are made.
    pub replicas: BTreeMap<NodeId, Replica>,
    pub lineage: Option<Lineage>,
    pub backups: WorkStatus,
    pub last_snapshot: Option<LastSnapshot>,
    pub takeover: Option<(Takeover, WorkStatus)>,
    /// The nodes whose copy a takeover has made obsolete, and the name that each copy will get.
    pub superseded: BTreeMap<NodeId, String>,
    #[serde(with = "ManagersSince::<4>")]
    pub drills: Drills,
    /// The failure of the last promotion or restore, if it was reverted.
    #[serde(with = "InfoSince::<4>")]
    pub reverted: Option<String>,
    /// The recovery point before the last automatic image update: a backup that does not expire, or
    /// else a set-aside copy of a replica.
    #[serde(with = "ManagersSince::<5>")]
    pub kept_point: WorkStatus,
}

impl VolumeProtection {
    /// Returns the lineage of the data with this stamp. Data that a user has put in place of other
    /// data starts a new one.
    #[must_use]
    pub fn lineage_of(&self, stamp: VolumeStamp) -> Lineage {
        let new = Lineage { id: stamp.id, first: stamp.generation, last: stamp.generation };
        self.lineage.filter(|known| known.contains(stamp)).unwrap_or(new)
    }
}

/// The location of a restic repository, and the credentials for it. Unused fields are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// An absolute path, or restic's notation for S3 or SFTP.
    pub url: String,
    pub access_key_id: String,
    pub secret_access_key: Secret,
    pub region: String,
    /// The root certificates of an S3 server, as PEM.
    pub ca: String,
    pub ssh_key: Secret,
    /// The keys of an SFTP server, in the format of OpenSSH's `known_hosts`.
    pub known_hosts: String,
}

/// The destination of backups, and the state of the work that concerns all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offsite {
    pub destination: Destination,
    /// The newest backup key that is known to open the repository.
    pub key: BackupKey,
    pub verify_interval: Duration,
    /// When the destination was last set.
    pub changed_at: Timestamp,
    /// The uploads of the cluster's own backups.
    pub uploads: WorkStatus,
    pub verification: WorkStatus,
    /// The removal of expired backups.
    #[serde(with = "InfoSince::<4>")]
    pub retention: WorkStatus,
    /// Whether the repository is known to have another writer.
    #[serde(with = "ManagersSince::<4>")]
    pub is_read_only: bool,
}

/// Identifies a [`WorkStatus`]. Each name is that of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    Replica(String, NodeId),
    Images(String, NodeId),
    Backup(String),
    Takeover(String),
    Upload,
    Verification,
    Retention,
    Drill(String),
    Restore(RestoreId),
    KeptPoint(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkChange {
    Requested,
    Copied(u64),
    Failed(Failure),
    /// `request` is the [`WorkStatus::requested_at`] at the start of the attempt. A later request
    /// stays.
    Succeeded {
        at: Timestamp,
        request: Option<Timestamp>,
    },
    Waits(Option<Wait>),
}

/// A change to the record of one volume. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProtectionChange {
    Measured(u64),
    /// Adds a replica without a point, or records that an existing one has lost its point.
    ResetReplica(NodeId),
    RemoveReplica(NodeId),
    /// Rejected unless the volume is still pinned to `source`, with the point's generation.
    Replicated {
        source: NodeId,
        target: NodeId,
        point: RecoveryPoint,
    },
    BackedUp(LastSnapshot),
    /// Gives all pins to the takeover's node. Rejected unless its stamp is newer than their claims.
    /// With `continues`, the other replicas are updated from the new data. Otherwise they are kept
    /// as volumes.
    TakeOver {
        takeover: Takeover,
        continues: bool,
    },
    /// Ends the takeover that has this stamp.
    TakenOver(VolumeStamp),
    /// Records that a node no longer has a superseded copy under the volume's name.
    Superseded(NodeId),
    /// Records whether a node has found its replica.
    Checked {
        node: NodeId,
        is_found: bool,
    },
    /// Replaces any earlier request.
    DrillRequested(DrillRequest),
    /// Ends the request that the result names. A later one stays.
    Drilled(DrillResult),
}

/// A change to replicas and backups. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProtectionWrite {
    Volume(String, ProtectionChange),
    /// Ignored if the work no longer exists.
    Work(Work, WorkChange),
    /// Sets the destination. The record of earlier backups is dropped if the URL changes.
    SetDestination {
        destination: Destination,
        key: BackupKey,
        verify_interval: Duration,
    },
    RemoveDestination,
    /// Records that the repository can be opened with this key.
    KeyAdded(BackupKey),
    /// Sets [`Offsite::is_read_only`].
    ReadOnly(bool),
    /// Sets [`Protection::forked_at`].
    Forked,
    Restore(RestoreWrite),
}

impl ProtectionWrite {
    pub(crate) const fn concerns_restores(&self) -> bool {
        matches!(self, Self::Restore(_) | Self::Work(Work::Restore(_) | Work::KeptPoint(_), _))
    }

    pub(crate) const fn concerns_drills(&self) -> bool {
        matches!(
            self,
            Self::Work(Work::Drill(_), _)
                | Self::Volume(_, ProtectionChange::DrillRequested(_) | ProtectionChange::Drilled(_))
        )
    }
}

/// A part of [`Protection`] in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ProtectionRecord {
    Offsite(Arc<Offsite>),
    Volume(String, Arc<VolumeProtection>),
    ForkedAt(Timestamp),
    Restore(Arc<Restore>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protection {
    pub offsite: Option<Arc<Offsite>>,
    pub volumes: OrdMap<String, Arc<VolumeProtection>>,
    /// When a manager last continued without the others, which may still run as another cluster.
    pub forked_at: Option<Timestamp>,
    pub restores: OrdMap<RestoreId, Arc<Restore>>,
}

impl Protection {
    /// See [`Offsite::is_read_only`].
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.offsite.as_ref().is_some_and(|offsite| offsite.is_read_only)
    }

    /// Records that the uploads so far were those of the cluster of which this one is a copy. The
    /// requested one asks the repository for its writer.
    pub(crate) fn disown_uploads(&mut self, now: Timestamp) {
        if let Some(offsite) = &mut self.offsite {
            Arc::make_mut(offsite).uploads = WorkStatus { requested_at: Some(now), ..WorkStatus::default() };
        }
    }

    /// Returns the record of a volume, which is empty if nothing is known.
    #[must_use]
    pub fn of(&self, volume: &str) -> Arc<VolumeProtection> {
        self.volumes.get(volume).cloned().unwrap_or_default()
    }

    #[must_use]
    pub fn replica(&self, volume: &str, node: NodeId) -> Option<&Replica> {
        self.volumes.get(volume)?.replicas.get(&node)
    }

    #[must_use]
    pub fn takeover(&self, volume: &str) -> Option<&Takeover> {
        Some(&self.volumes.get(volume)?.takeover.as_ref()?.0)
    }

    pub fn unfinished_restores(&self) -> impl Iterator<Item = &Arc<Restore>> {
        self.restores.values().filter(|restore| restore.result.is_none())
    }

    /// Returns the unfinished restore that creates or replaces a volume.
    #[must_use]
    pub fn restore_of(&self, volume: &str) -> Option<&Arc<Restore>> {
        self.unfinished_restores().find(|restore| restore.volumes.contains_key(volume))
    }

    #[must_use]
    pub fn status(&self, work: &Work) -> Option<&WorkStatus> {
        Some(match work {
            Work::Replica(volume, node) => &self.replica(volume, *node)?.updates,
            Work::Images(volume, node) => &self.replica(volume, *node)?.images,
            Work::Backup(volume) => &self.volumes.get(volume)?.backups,
            Work::Drill(volume) => &self.volumes.get(volume)?.drills.status,
            Work::Takeover(volume) => &self.volumes.get(volume)?.takeover.as_ref()?.1,
            Work::Restore(id) => &self.restores.get(id)?.status,
            Work::KeptPoint(volume) => &self.volumes.get(volume)?.kept_point,
            Work::Upload => &self.offsite.as_ref()?.uploads,
            Work::Verification => &self.offsite.as_ref()?.verification,
            Work::Retention => &self.offsite.as_ref()?.retention,
        })
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, ProtectionRecord> {
        let Self { offsite, volumes, forked_at, restores } = self;
        let mut list = Difference::new();
        list.option(offsite, &other.offsite, ProtectionRecord::Offsite);
        list.map(volumes, &other.volumes, |name, it| ProtectionRecord::Volume(name.clone(), it.clone()));
        list.option(forked_at, &other.forked_at, ProtectionRecord::ForkedAt);
        list.map(restores, &other.restores, |_, it| ProtectionRecord::Restore(it.clone()));
        list
    }

    /// Adds a record from a snapshot.
    pub(crate) fn restore(&mut self, record: ProtectionRecord) {
        match record {
            ProtectionRecord::Offsite(offsite) => self.offsite = Some(offsite),
            ProtectionRecord::Volume(name, volume) => _ = self.volumes.insert(name, volume),
            ProtectionRecord::ForkedAt(at) => self.forked_at = Some(at),
            ProtectionRecord::Restore(restore) => _ = self.restores.insert(restore.id, restore),
        }
    }
}
