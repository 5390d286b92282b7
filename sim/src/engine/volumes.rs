//! Named volumes of the simulated engine. They are created with the first container that mounts
//! them, and survive everything except the loss of the machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_model::{
    FoundCopy, ListedVolume, MountKind, MoveId, StampChange, Task, VolumeId, VolumeScope, VolumeStamp,
};
use shoal_state::protection::RecoveryPoint;
use shoal_state::storage::ScratchVolume;
use tokio::sync::Notify;

/// Identifies the content of a volume. A volume that is created again has a different identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataId {
    pub host: usize,
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedVolume {
    pub name: String,
    /// Path in the container.
    pub target: String,
    pub is_writable: bool,
    pub data: DataId,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Content {
    /// The number of the last row that was written, or 0.
    pub(super) last_row: u64,
    pub(super) stamp: Option<VolumeStamp>,
}

/// A copy of the disk that holds a host's volumes. The default is an empty disk.
#[derive(Clone, Default)]
pub struct VolumeDisk(Store);

#[derive(Clone, Default)]
pub(super) struct Store {
    pub(super) by_name: BTreeMap<String, DataId>,
    created: u64,
    pub(super) contents: BTreeMap<String, Content>,
    /// What each move has copied here, and whether its last pass was the final one.
    pub(super) staged: BTreeMap<(MoveId, String), (Content, bool)>,
    /// The move that has created each volume, if any.
    pub(super) published: BTreeMap<String, MoveId>,
    /// The last row and the recovery point of each replica.
    pub(super) replicas: BTreeMap<String, (u64, RecoveryPoint)>,
    /// The last row in each volume of a drill.
    pub(super) scratch: BTreeMap<ScratchVolume, u64>,
    pub(super) drilled_rows: Vec<u64>,
    /// Whether incoming copies fail for lack of space.
    pub(super) is_full: bool,
    /// Whether incoming rounds fail with an error that seems to be the source's.
    pub(super) blames_source: bool,
}

/// The volumes of one host. Cheap to clone.
#[derive(Clone)]
pub struct Volumes {
    host: usize,
    pub(super) store: Arc<Mutex<Store>>,
    pub(super) changed: Arc<Notify>,
}

impl Volumes {
    pub(super) fn new(host: usize) -> Self {
        Self { host, store: Arc::default(), changed: Arc::default() }
    }

    /// Creates the volume unless it exists.
    pub fn create(&self, name: &str) -> DataId {
        let Store { by_name, created, .. } = &mut *self.store.lock();
        *by_name.entry(name.to_owned()).or_insert_with(|| {
            *created += 1;
            self.changed.notify_one();
            DataId { host: self.host, number: *created }
        })
    }

    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.store.lock().by_name.contains_key(name)
    }

    /// Writes a row to a volume, and returns the number of the row before it.
    pub fn append(&self, name: &str, row: u64) -> u64 {
        std::mem::replace(&mut self.store.lock().contents.entry(name.to_owned()).or_default().last_row, row)
    }

    /// Returns the number of a volume's last row, or 0.
    #[must_use]
    pub fn last_row(&self, name: &str) -> u64 {
        self.store.lock().contents.get(name).map_or(0, |content| content.last_row)
    }

    /// Returns the number of the last row in the replica of a volume, if the host has one.
    #[must_use]
    pub fn replicated_row(&self, name: &str) -> Option<u64> {
        self.store.lock().replicas.get(name).map(|(row, _)| *row)
    }

    /// Returns the number of the last row in each volume and replica.
    #[must_use]
    pub fn last_rows(&self) -> Vec<u64> {
        let store = self.store.lock();
        let replicated = store.replicas.values().map(|(row, _)| *row);
        store.contents.values().map(|content| content.last_row).chain(replicated).collect()
    }

    #[must_use]
    pub fn disk(&self) -> VolumeDisk {
        VolumeDisk(self.store.lock().clone())
    }

    /// Replaces all volumes, including incomplete copies.
    pub fn set_disk(&self, VolumeDisk(disk): VolumeDisk) {
        let mut store = self.store.lock();
        *store = Store { created: store.created, is_full: store.is_full, ..disk };
        self.changed.notify_one();
    }

    /// Applies `change`, if any, and returns what the host had before.
    pub(super) fn restamp(&self, name: &str, change: Option<StampChange>) -> FoundCopy {
        let mut store = self.store.lock();
        let Some(DataId { host, number }) = store.by_name.get(name).copied() else {
            return FoundCopy::Missing;
        };
        let content = store.contents.entry(name.to_owned()).or_default();
        let found = FoundCopy::existing(content.stamp);
        // The name of a lineage has only the start of the ID, so the high bits have to differ.
        let id = (host as u128) << 112 | u128::from(number) << 80;
        if let Some(stamp) = change.and_then(|change| change.apply(found, VolumeId::from_u128(id))) {
            content.stamp = Some(stamp);
            self.changed.notify_one();
        }
        found
    }

    /// Returns the number of incomplete copies.
    #[must_use]
    pub fn staged(&self) -> usize {
        self.store.lock().staged.len()
    }

    /// Returns the number of volumes that belong to drills.
    #[must_use]
    pub fn scratch(&self) -> usize {
        self.store.lock().scratch.len()
    }

    /// Returns the last row of each volume that a drill has checked here, the latest last.
    #[must_use]
    pub fn drilled_rows(&self) -> Vec<u64> {
        self.store.lock().drilled_rows.clone()
    }

    pub fn blame_source(&self, is_on: bool) {
        self.store.lock().blames_source = is_on;
    }

    pub fn set_full(&self, is_full: bool) {
        self.store.lock().is_full = is_full;
    }

    /// Resolves the named volumes of a task, and creates the missing ones.
    pub(super) fn mount(&self, task: &Task) -> Vec<MountedVolume> {
        let mounts = task.spec.container.mounts.iter();
        mounts
            .filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty())
            .map(|mount| MountedVolume {
                name: mount.source.clone(),
                target: mount.target.clone(),
                is_writable: !mount.read_only,
                data: self.create(&mount.source),
            })
            .collect()
    }

    #[must_use]
    pub fn list(&self) -> BTreeMap<String, ListedVolume> {
        let store = self.store.lock();
        let stamp = |name| store.contents.get(name).and_then(|content| content.stamp);
        let listed = |name| ListedVolume { scope: VolumeScope::Local, stamp: stamp(name) };
        store.by_name.keys().map(|name| (name.clone(), listed(name))).collect()
    }

    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn wipe(&self) {
        let mut store = self.store.lock();
        *store = Store { created: store.created, ..Store::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_volume_has_different_data_id() {
        let volumes = Volumes::new(1);
        let first = volumes.create("db");
        assert_eq!(volumes.create("db"), first);
        volumes.wipe();
        assert!(!volumes.contains("db"));
        assert_ne!(volumes.create("db"), first);
    }
}
