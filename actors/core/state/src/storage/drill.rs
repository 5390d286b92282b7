//! The interface through which a node tests restored backups.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{BoxFuture, DrillId, NodeId, Secret, Task};

use super::store::{DataReader, VolumeError, VolumeFuture};

/// A volume that holds a restored backup for the duration of one drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScratchVolume {
    pub drill: DrillId,
    pub number: usize,
}

impl ScratchVolume {
    /// Starts the names of the volumes and containers of all drills.
    pub const PREFIX: &str = "shoal-scratch-";

    /// Returns the name in the engine of `node`. Several nodes can share an engine.
    #[must_use]
    pub fn name(self, node: NodeId) -> String {
        format!("{}{node}-{}-{}", Self::PREFIX, self.drill, self.number)
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn parse(name: &str, node: NodeId) -> Option<Self> {
        let (drill, number) = name.strip_prefix(&format!("{}{node}-", Self::PREFIX))?.split_once('-')?;
        Some(Self { drill: drill.parse().ok()?, number: number.parse().ok()? })
    }
}

/// A container to start on scratch volumes, and the command that must succeed in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillCheck {
    /// Has no templates, networks, writable bind mounts or other named volumes. Its ID only serves
    /// to request the image.
    pub task: Task,
    /// The content of each of the task's grants.
    pub files: Vec<Secret>,
    pub command: String,
    /// The time from the container's start within which one run of the command must succeed.
    pub timeout: Duration,
}

/// A node's part in drills. Their resources stay until [`Self::remove_drill`] is called.
pub trait DrillRunner: Send + Sync {
    /// Creates a scratch volume from a tar archive.
    fn import_scratch<'a>(
        &'a self,
        volume: ScratchVolume,
        reader: &'a mut dyn DataReader,
    ) -> VolumeFuture<'a>;

    /// Returns why the check has failed, or `None` if it has passed. An error means that it could
    /// not run, so the backup remains untested.
    fn run_check<'a>(
        &'a self,
        id: DrillId,
        check: &'a DrillCheck,
    ) -> BoxFuture<'a, Result<Option<String>, VolumeError>>;

    /// Lists the drills that have volumes on this node, including those of earlier processes.
    fn drills(&self) -> BoxFuture<'_, Result<BTreeSet<DrillId>, VolumeError>>;

    /// Removes the container, the secrets and then the volumes of a drill, if they exist.
    fn remove_drill(&self, id: DrillId) -> VolumeFuture<'_>;
}
