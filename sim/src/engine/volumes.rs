//! Named volumes of the simulated engine. They are created with the first container that mounts
//! them, and survive everything except the loss of the machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_model::{MountKind, MoveId, Task, VolumeScope};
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

#[derive(Default)]
pub(super) struct Store {
    pub(super) by_name: BTreeMap<String, DataId>,
    created: u64,
    /// The content of each volume: the number of rows that were appended to it.
    pub(super) rows: BTreeMap<String, u64>,
    /// The rows that each move has copied here, and whether its last pass was the final one.
    pub(super) staged: BTreeMap<(MoveId, String), (u64, bool)>,
    /// The move that has created each volume, if any.
    pub(super) published: BTreeMap<String, MoveId>,
    /// Whether incoming copies fail for lack of space.
    pub(super) is_full: bool,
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

    /// Appends a row to a volume, and returns its new number of rows.
    pub fn append(&self, name: &str) -> u64 {
        let mut store = self.store.lock();
        let rows = store.rows.entry(name.to_owned()).or_default();
        *rows += 1;
        *rows
    }

    /// Returns the number of incomplete copies.
    #[must_use]
    pub fn staged(&self) -> usize {
        self.store.lock().staged.len()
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
    pub fn list(&self) -> BTreeMap<String, VolumeScope> {
        self.store.lock().by_name.keys().map(|name| (name.clone(), VolumeScope::Local)).collect()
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
