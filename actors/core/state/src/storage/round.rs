//! The interface through which nodes take recovery points and keep them as replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::fields::InfoSince;
use shoal_model::labels::{Labels, PointCommands};
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, FoundCopy, MoveId, NodeId, TaskId, VolumeClaim, VolumeStamp};

use super::backup_files::{PathMove, PathOutcome, PointDigest};
use super::preflight::Preflight;
use super::store::{DataReader, DataWriter, VolumeError, VolumeFuture};
use crate::tables::protection::{Lineage, RecoveryPoint, Takeover};

/// One attempt to take a recovery point of a group of volumes, and to update one replica with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    pub target: NodeId,
    /// Sorted by name.
    pub volumes: Vec<RoundVolume>,
    /// The longest pause of the containers. `None` copies without one.
    pub pause: Option<Duration>,
    /// The commands of the tasks. Only the source gets them.
    pub commands: BTreeMap<TaskId, PointCommands>,
    /// The cluster's minimum version, or `None` from a leader that runs 0.3.
    #[serde(with = "InfoSince::<4>")]
    pub min_version: Option<ShoalVersion>,
}

impl Round {
    /// Returns the version of the records for a target that runs `receiver`. It stores them in
    /// journals, which it must still be able to apply after a downgrade.
    #[must_use]
    pub fn format(&self, receiver: ShoalVersion) -> ShoalVersion {
        receiver.min(self.min_version.unwrap_or(ShoalVersion::BASE))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundVolume {
    pub name: String,
    /// The stamp that the source has last reported.
    pub stamp: VolumeStamp,
    pub lineage: Lineage,
    /// Whether the managers count on a recovery point on the target.
    pub has_point: bool,
    /// Whether any replica of the lineage has files. If so, no new replica starts from a group
    /// that has none.
    pub has_files: bool,
}

/// How a round treats the recovery point that its target already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaUse {
    Update,
    /// The source's data does not continue that of the point, which is therefore kept as a volume.
    SetAside,
}

impl RoundVolume {
    /// Requires that the source has the data which this round is meant to copy, and that it is not
    /// older than the target's `point`. Both nodes check this.
    ///
    /// # Errors
    /// [`VolumeError::Conflict`] for a missing, recreated, moved or older volume.
    pub fn check_source(
        &self,
        found: FoundCopy,
        point: Option<VolumeStamp>,
    ) -> Result<VolumeStamp, VolumeError> {
        let fault =
            |fault: &dyn std::fmt::Display| VolumeError::Conflict(format!("volume {} {fault}", self.name));
        VolumeClaim::to(FoundCopy::Stamped(self.stamp)).check(found).map_err(|it| fault(&it))?;

        let stamp = found.stamp().filter(|it| it.generation == self.stamp.generation);
        let stamp = stamp.ok_or_else(|| fault(&"has been taken over during the round"))?;

        if point.is_some_and(|point| point.id == stamp.id && point.version() > stamp.version()) {
            return Err(fault(&"is older than its replica, which is kept: see `shoal volume failover`"));
        }
        Ok(stamp)
    }

    /// Selects the use of the target's `point`. `own` is the target's volume of the same name.
    ///
    /// # Errors
    /// [`VolumeError::Conflict`] if the target has a later generation than the source.
    pub fn check_target(
        &self,
        own: FoundCopy,
        point: Option<VolumeStamp>,
    ) -> Result<ReplicaUse, VolumeError> {
        let is_later = |it: VolumeStamp| it.id == self.stamp.id && it.generation > self.stamp.generation;
        if own.stamp().into_iter().chain(point).any(is_later) {
            return Err(VolumeError::Conflict(format!("the target has newer data of volume {}", self.name)));
        }

        Ok(if point.is_none_or(|it| self.lineage.contains(it)) {
            ReplicaUse::Update
        } else {
            ReplicaUse::SetAside
        })
    }
}

/// A replica that does not change while this value exists. Rounds continue, and are applied later.
pub trait ReplicaArchive: Send {
    fn point(&self) -> RecoveryPoint;

    /// Writes the replica as a tar archive.
    fn export<'a>(self: Box<Self>, writer: &'a mut dyn DataWriter) -> VolumeFuture<'a>;

    /// Sends the list of its files, and then the data that the leader requests.
    fn serve<'a>(
        self: Box<Self>,
        _reader: &'a mut dyn DataReader,
        _writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a> {
        has_no_files()
    }
}

fn has_no_files<'a, T>() -> ReplicaFuture<'a, T> {
    Box::pin(async { Err(VolumeError::Conflict("the node's volumes have no single files".into())) })
}

pub type ReplicaFuture<'a, T> = BoxFuture<'a, Result<T, VolumeError>>;

/// The replicas on a node, and its part as the source of other nodes' replicas. Dropping a future
/// cancels its operation.
pub trait ReplicaStore: Send + Sync + 'static {
    /// Returns the disk space that a volume uses, in bytes.
    fn measure<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, u64>;

    /// Returns whether this node's replica of a volume has a recovery point.
    fn has_point<'a>(&'a self, volume: &'a str) -> ReplicaFuture<'a, bool>;

    /// Takes a recovery point, and sends it to the node that calls [`Self::receive_round`], in a
    /// format that the version `receiver` reads.
    fn send_round<'a>(
        &'a self,
        round: &'a Round,
        receiver: ShoalVersion,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> VolumeFuture<'a>;

    /// Updates the replicas of all volumes atomically and durably, and returns their points.
    /// Returns `None` instead if a point on which the managers count no longer exists.
    fn receive_round<'a>(
        &'a self,
        round: &'a Round,
        reader: &'a mut dyn DataReader,
        writer: &'a mut dyn DataWriter,
    ) -> ReplicaFuture<'a, Option<Vec<RecoveryPoint>>>;

    /// Opens the replicas of several volumes, as of the same round. The names must be sorted.
    fn open<'a>(&'a self, volumes: &'a [String]) -> ReplicaFuture<'a, Vec<Box<dyn ReplicaArchive>>>;

    /// Starts the staged copy of a move from the replica, so that the source only sends the
    /// changes.
    fn seed<'a>(&'a self, id: MoveId, volume: &'a str) -> VolumeFuture<'a>;

    /// Copies the replicas, as of the same round, to new volumes. `names` has the name of each copy.
    /// An existing copy with files stays as it is.
    fn keep<'a>(&'a self, names: &'a BTreeMap<String, String>) -> VolumeFuture<'a>;

    /// Fails if a takeover or the start of its tasks is bound to fail. Changes no volume.
    fn preflight<'a>(&'a self, preflight: &'a Preflight) -> VolumeFuture<'a>;

    /// Turns a replica or a restored volume into `volume`, with these labels. An existing volume is
    /// renamed. Succeeds if that has already happened.
    fn take_over<'a>(&'a self, volume: &'a str, takeover: &'a Takeover, labels: Labels) -> VolumeFuture<'a>;

    /// Removes a replica, if there is one. With `keeps_data`, it becomes a volume with another
    /// name.
    fn remove<'a>(&'a self, volume: &'a str, keeps_data: bool) -> VolumeFuture<'a>;

    /// Notes that the leader has told `target` to fetch a point of a volume.
    fn expect_round(&self, _volume: &str, _target: NodeId) {}

    /// Returns the digests of the last points of a volume that this node has sent to `target`, the
    /// newest last. Returns none while `target` is more than one round behind.
    fn sent_digests(&self, _volume: &str, _target: NodeId) -> Vec<PointDigest> {
        Vec::new()
    }

    /// Forgets those digests, and makes the next round compare all data with that on `target`.
    fn distrust(&self, _volume: &str, _target: NodeId) {}

    /// Moves restored data into a volume. It runs to completion even if the future is dropped.
    fn move_path(&self, _request: PathMove) -> ReplicaFuture<'_, PathOutcome> {
        has_no_files()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::VolumeId;

    use super::*;

    fn stamp() -> impl Strategy<Value = VolumeStamp> {
        (0..2u128, 0..4u64, 0..3u64, any::<bool>()).prop_map(|(id, generation, sequence, is_sealed)| {
            VolumeStamp { generation, sequence, is_sealed, ..VolumeStamp::new(VolumeId::from_u128(id)) }
        })
    }

    proptest! {
        #[test]
        fn point_is_overwritten_only_by_later_data_of_its_lineage(
            expected in stamp(), found in proptest::option::of(stamp()), point in stamp(), first in 0..4u64,
        ) {
            let lineage = Lineage { id: expected.id, first: first.min(expected.generation), last: expected.generation };
            let volume = RoundVolume { name: "data".into(), stamp: expected, lineage, has_point: true, has_files: true };
            let source = volume.check_source(FoundCopy::existing(found), Some(point));
            if let (Ok(new), Ok(ReplicaUse::Update)) = (source, volume.check_target(FoundCopy::Missing, Some(point))) {
                prop_assert!(new.id == point.id && new.version() >= point.version() && !new.is_sealed);
                prop_assert!(point.generation >= lineage.first && new.generation == expected.generation);
            }
        }
    }

    #[test]
    fn round_uses_new_records_only_if_its_target_cannot_run_an_old_version() {
        let (old, new) = (ShoalVersion::BASE, ShoalVersion::CURRENT);
        for (min_version, receiver, expected) in
            [(None, new, old), (Some(old), new, old), (Some(new), old, old), (Some(new), new, new)]
        {
            let target = NodeId::from_u128(1);
            let round =
                Round { target, volumes: Vec::new(), pause: None, commands: BTreeMap::new(), min_version };
            assert_eq!(round.format(receiver), expected);
        }
    }
}
