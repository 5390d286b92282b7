//! Services with volumes or a failure policy. Each has a fixed name, so that it can be removed and
//! deployed again.
//!
//! A container states what it expects of the cluster in its mount paths and its environment. The
//! checkers read these markers instead of asking the code under test.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_core::failure_policy::{AT_MOST_ONE_LABEL, DELAY_LABEL};
use shoal_core::model::{ContainerSpec, Mount, MountKind};
use shoal_core::storage::DISPOSABLE_LABEL;

/// Mount path of a volume that belongs to one slot. The task must always find the same data there.
pub const DATA_PATH: &str = "/data";
/// Mount path of a volume that several replicas share with its owner, while there is one.
pub const SHARED_PATH: &str = "/shared";
/// Mount path of a host directory.
pub const BIND_PATH: &str = "/uploads";
const CACHE_PATH: &str = "/cache";

/// Environment entry of a container that may overlap with its replacement during an update.
pub const START_FIRST_ENV: &str = "START_FIRST=1";
/// Environment entry of a container that must never overlap with another one of its slot.
pub const AT_MOST_ONE_ENV: &str = "AT_MOST_ONE=1";

/// Exists on one host before the cluster is formed.
pub const LEGACY_VOLUME: &str = "legacy";
/// Exists on two hosts before the cluster is formed, so an operator has to choose.
pub const TWIN_VOLUME: &str = "twin";
pub const DB_VOLUME: &str = "db";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum App {
    /// One replica with a volume.
    Db,
    /// One replica that shares the volume of [`App::Db`].
    Sidecar,
    /// A job that uses the volume of [`App::Db`], one task at a time.
    Backup,
    /// Several replicas that read the volume of [`App::Db`].
    Readers,
    /// Several replicas with a volume name that is templated by slot.
    Shards,
    /// One replica that mounts [`LEGACY_VOLUME`].
    Legacy,
    /// One replica that mounts [`TWIN_VOLUME`].
    Twin,
    /// Several replicas with a writable bind mount.
    Uploads,
    /// One replica with a disposable volume.
    Cache,
    /// At-most-one execution with a short delay.
    Singleton,
    /// At-most-one execution with the default delay and a volume.
    Ledger,
    /// A longer delay than the default.
    Patient,
    /// Never replaced while its node is down.
    Anchored,
}

impl App {
    pub const ALL: [Self; 13] = [
        Self::Db,
        Self::Sidecar,
        Self::Backup,
        Self::Readers,
        Self::Shards,
        Self::Legacy,
        Self::Twin,
        Self::Uploads,
        Self::Cache,
        Self::Singleton,
        Self::Ledger,
        Self::Patient,
        Self::Anchored,
    ];

    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|app| app.name() == name)
    }

    /// With more replicas than this, a volume would no longer belong to one slot.
    #[must_use]
    pub const fn replicas_max(self) -> u64 {
        match self {
            Self::Db | Self::Sidecar | Self::Legacy | Self::Twin | Self::Cache | Self::Ledger => 1,
            _ => u64::MAX,
        }
    }

    #[must_use]
    pub const fn is_at_most_one(self) -> bool {
        matches!(self, Self::Singleton | Self::Ledger)
    }

    /// Adds the mounts, labels and markers of the application.
    pub(super) fn configure(self, container: &mut ContainerSpec, labels: &mut BTreeMap<String, String>) {
        let volume = |name: &str, target: &str| mount(MountKind::Volume, name, target);
        container.mounts.extend(match self {
            Self::Db | Self::Sidecar | Self::Backup => Some(volume(DB_VOLUME, DATA_PATH)),
            Self::Readers => Some(Mount { read_only: true, ..volume(DB_VOLUME, SHARED_PATH) }),
            Self::Shards => Some(volume("shard-{{.Task.Slot}}", DATA_PATH)),
            Self::Legacy => Some(volume(LEGACY_VOLUME, DATA_PATH)),
            Self::Twin => Some(volume(TWIN_VOLUME, DATA_PATH)),
            Self::Ledger => Some(volume("ledger", DATA_PATH)),
            Self::Cache => Some(volume("cache", CACHE_PATH)),
            Self::Uploads => Some(mount(MountKind::Bind, "/srv/uploads", BIND_PATH)),
            Self::Singleton | Self::Patient | Self::Anchored => None,
        });
        let label = match self {
            Self::Cache => Some((DISPOSABLE_LABEL, "cache")),
            Self::Singleton => Some((DELAY_LABEL, "2s")),
            Self::Patient => Some((DELAY_LABEL, "12s")),
            Self::Anchored => Some((DELAY_LABEL, "never")),
            _ => None,
        };
        labels.extend(label.map(|(key, value)| (key.to_owned(), value.to_owned())));
        if self.is_at_most_one() {
            labels.insert(AT_MOST_ONE_LABEL.to_owned(), "true".to_owned());
            container.env.push(AT_MOST_ONE_ENV.to_owned());
        }
    }
}

/// Whether the container mounts something at this path.
#[must_use]
pub fn mounts_at(container: &ContainerSpec, path: &str) -> bool {
    container.mounts.iter().any(|mount| mount.target == path)
}

/// Whether a volume may keep the container on one node.
#[must_use]
pub fn may_be_pinned(container: &ContainerSpec) -> bool {
    mounts_at(container, DATA_PATH) || mounts_at(container, SHARED_PATH)
}

fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount {
        kind,
        source: source.to_owned(),
        target: target.to_owned(),
        read_only: false,
        propagation: None,
        no_copy: false,
        volume_labels: BTreeMap::new(),
        volume_driver: None,
        tmpfs_size_bytes: 0,
        tmpfs_mode: 0,
    }
}
