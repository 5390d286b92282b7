//! The checks that a node makes before a restore, a promotion or a move stops any task.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_model::{MountKind, Task, VolumeStamp};

use super::store::VolumeError;
use crate::store::State;
use crate::tables::protection::{Consistency, RecoveryPoint};

/// The requirements for the node that gets the data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    pub replacements: Vec<Replacement>,
    /// The host directories that must accept data, by volume.
    pub directories: BTreeMap<String, TargetDirectory>,
    /// The sources of other bind mounts that must exist.
    pub host_paths: BTreeSet<String>,
}

/// A host directory that is about to get the data of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetDirectory {
    pub path: String,
    /// The space that it needs, if it is empty.
    pub bytes: u64,
}

/// A volume that is about to get other data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub volume: String,
    /// The oldest acceptable version of the node's replica, if that is the new data.
    pub replica: Option<VolumeStamp>,
    pub accepts_inconsistent: bool,
}

impl Preflight {
    /// Returns the checks for a node that gets `volumes`, and has yet to run `tasks`.
    #[must_use]
    pub fn new<'a>(state: &State, volumes: &BTreeSet<String>, tasks: impl Iterator<Item = &'a Task>) -> Self {
        let tasks: Vec<_> = tasks.filter(|task| task.is_live()).collect();
        let directory = |name: &String| {
            let path = state.volume(name)?.directory()?.to_owned();
            // The size that a lost node has reported must not prevent a recovery.
            let bytes = if tasks.is_empty() { 0 } else { state.protection().of(name).bytes };
            Some((name.clone(), TargetDirectory { path, bytes }))
        };
        let directories: BTreeMap<String, TargetDirectory> = volumes.iter().filter_map(directory).collect();

        let mounts = tasks.iter().flat_map(|task| &task.spec.container.mounts);
        let required = mounts.filter(|mount| mount.kind == MountKind::Bind && !mount.create_source);
        // A template can have another value on the new node.
        let paths = required.map(|mount| mount.source.clone()).filter(|path| !path.contains("{{"));
        let arrives = |path: &str| directories.values().any(|it| Path::new(path).starts_with(&it.path));
        let host_paths = paths.filter(|path| !arrives(path)).collect();

        Self { replacements: Vec::new(), directories, host_paths }
    }
}

impl Replacement {
    /// Checks the point of the node's replica, which can differ from the one that the managers know.
    ///
    /// # Errors
    /// [`VolumeError::Conflict`] if the replica is needed, and is missing, older or inconsistent.
    pub fn check_replica(&self, point: Option<RecoveryPoint>) -> Result<(), VolumeError> {
        let Some(expected) = self.replica else { return Ok(()) };
        let problem = match point {
            None => "is missing",
            Some(it) if it.stamp.id != expected.id || it.stamp.version() < expected.version() => {
                "has other data"
            }
            Some(it) if it.consistency == Consistency::Inconsistent && !self.accepts_inconsistent => {
                "is not consistent: pass --force to start on it"
            }
            Some(_) => return Ok(()),
        };
        Err(VolumeError::Conflict(format!("the replica of volume {} {problem}", self.volume)))
    }
}
