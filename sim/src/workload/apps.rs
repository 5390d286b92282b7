//! Simulated applications: services with volumes or a failure policy. Each application has a fixed
//! name, so that it can be removed and deployed again.
//!
//! A container's mount paths and environment variables mark the guarantees that the container
//! expects. The checkers read these markers, so that the checks do not depend on the code under
//! test.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::labels::{AT_MOST_ONE, FAILURE_DELAY, VOLUME_BACKUP, VOLUME_BACKUP_KEEP, VOLUME_DISPOSABLE};
use shoal_model::{ContainerSpec, Mount, MountKind};

/// Mount path of a volume that belongs to one slot. The task must always find the same data there.
pub const DATA_PATH: &str = "/data";
/// Mount path of a volume that several replicas share. Another service may own the volume.
pub const SHARED_PATH: &str = "/shared";
/// Mount path of a host directory.
pub const BIND_PATH: &str = "/uploads";
const CACHE_PATH: &str = "/cache";
/// Mount path of a second volume that belongs to the slot.
const LOG_PATH: &str = "/log";

/// Marker in a container's environment: the container may overlap with its replacement during an
/// update.
pub const START_FIRST_ENV: &str = "START_FIRST=1";
/// Marker in a container's environment: no other container of the same slot may run at the same
/// time.
pub const AT_MOST_ONE_ENV: &str = "AT_MOST_ONE=1";

/// Name of a volume that exists on one host before the cluster is formed.
pub const LEGACY_VOLUME: &str = "legacy";
/// Name of a volume that exists on two hosts before the cluster is formed, so an operator has to
/// choose which of the two copies to use.
pub const TWIN_VOLUME: &str = "twin";
pub const DB_VOLUME: &str = "db";

/// The shortest interval between backups that a service can request.
const BACKUP_INTERVAL: &str = "10s";

/// The backups that an application requests.
#[derive(Debug, Clone, Copy)]
pub struct Backups {
    /// The volumes that are backed up together.
    pub volumes: &'static [&'static str],
    /// The number of latest backups to keep.
    pub last: usize,
    /// The number of hours whose latest backup is kept. It may be 0.
    pub hourly: usize,
}

impl Backups {
    /// Returns the backups that include `volume`.
    #[must_use]
    pub fn of_volume(volume: &str) -> Option<Self> {
        App::BACKED_UP.into_iter().filter_map(App::backups).find(|backups| backups.volumes.contains(&volume))
    }

    fn retention_label(self) -> String {
        match self {
            Self { last, hourly: 0, .. } => format!("last={last}"),
            Self { last, hourly, .. } => format!("last={last},hourly={hourly}"),
        }
    }
}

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
    /// A service with at-most-one execution and a short failure delay.
    Singleton,
    /// A service with at-most-one execution, the default failure delay and a volume.
    Ledger,
    /// A service whose failure delay is longer than the default.
    Patient,
    /// A service whose tasks are never replaced while their node is down.
    Anchored,
    /// One replica with a volume of which only one backup is kept.
    Notes,
    /// One replica with two volumes that are backed up together.
    Shop,
}

impl App {
    /// The applications that need a backup destination.
    pub const BACKED_UP: [Self; 2] = [Self::Notes, Self::Shop];

    /// All other applications.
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
        Self::ALL.into_iter().chain(Self::BACKED_UP).find(|app| app.name() == name)
    }

    /// Returns the maximum replica count. Applications whose volume must belong to a single slot
    /// are limited to one replica.
    #[must_use]
    pub const fn replicas_max(self) -> u64 {
        match self {
            Self::Db | Self::Sidecar | Self::Legacy | Self::Twin | Self::Cache | Self::Ledger => 1,
            Self::Notes | Self::Shop => 1,
            _ => u64::MAX,
        }
    }

    #[must_use]
    pub const fn is_at_most_one(self) -> bool {
        matches!(self, Self::Singleton | Self::Ledger)
    }

    #[must_use]
    pub const fn backups(self) -> Option<Backups> {
        match self {
            Self::Notes => Some(Backups { volumes: &["notes"], last: 1, hourly: 0 }),
            Self::Shop => Some(Backups { volumes: &["shop", "shop-log"], last: 2, hourly: 2 }),
            _ => None,
        }
    }

    /// Adds the application's mounts, labels and environment variables.
    pub(crate) fn configure(self, container: &mut ContainerSpec, labels: &mut BTreeMap<String, String>) {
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
            Self::Singleton | Self::Patient | Self::Anchored | Self::Notes | Self::Shop => None,
        });
        if let Some(backups) = self.backups() {
            for (name, target) in backups.volumes.iter().zip([DATA_PATH, LOG_PATH]) {
                container.mounts.push(volume(name, target));
            }
            labels.insert(VOLUME_BACKUP.key.to_owned(), BACKUP_INTERVAL.to_owned());
            labels.insert(VOLUME_BACKUP_KEEP.key.to_owned(), backups.retention_label());
        }
        let label = match self {
            Self::Cache => Some((VOLUME_DISPOSABLE.key, "cache")),
            Self::Singleton => Some((FAILURE_DELAY.key, "2s")),
            Self::Patient => Some((FAILURE_DELAY.key, "12s")),
            Self::Anchored => Some((FAILURE_DELAY.key, "never")),
            _ => None,
        };
        labels.extend(label.map(|(key, value)| (key.to_owned(), value.to_owned())));
        if self.is_at_most_one() {
            labels.insert(AT_MOST_ONE.key.to_owned(), "true".to_owned());
            container.env.push(AT_MOST_ONE_ENV.to_owned());
        }
    }
}

/// Returns whether the container has a mount at `path`.
#[must_use]
pub fn mounts_at(container: &ContainerSpec, path: &str) -> bool {
    container.mounts.iter().any(|mount| mount.target == path)
}

/// Returns whether the container mounts a volume that may pin it to one node.
#[must_use]
pub fn may_be_pinned(container: &ContainerSpec) -> bool {
    mounts_at(container, DATA_PATH) || mounts_at(container, SHARED_PATH)
}

fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount { kind, source: source.to_owned(), target: target.to_owned(), ..Mount::default() }
}
