//! The interface through which a node tests restored backups.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{BoxFuture, DrillId, NodeId, Secret, Task};

use super::store::{DataReader, DataWriter, VolumeError, VolumeFuture};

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

/// A user's command to run in a container on scratch volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillCommand {
    pub id: DrillId,
    /// The container. Its command is unused, and its timeout limits the repetitions of `words`.
    pub container: DrillCheck,
    /// A program and its arguments, which succeed once the container is ready. May be empty.
    pub probe: Vec<String>,
    /// The program and its arguments.
    pub words: Vec<String>,
    /// Additional variables as `KEY=VALUE`.
    pub env: Vec<Secret>,
    pub user: Option<String>,
    pub dir: Option<String>,
}

/// The stream to which a part of a command's output belongs. It is the part's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStream {
    Stdout = 1,
    Stderr = 2,
}

impl OutputStream {
    /// Small enough that no writer splits a part.
    const PART_BYTES_MAX: usize = 64 << 10;

    /// Splits output into parts.
    #[must_use]
    pub fn parts(self, bytes: &[u8]) -> Vec<Vec<u8>> {
        bytes.chunks(Self::PART_BYTES_MAX).map(|chunk| [&[self as u8][..], chunk].concat()).collect()
    }

    /// Returns the stream and the output of a part, or `None` if it is invalid.
    #[must_use]
    pub fn parse(part: &[u8]) -> Option<(Self, &[u8])> {
        let (tag, bytes) = part.split_first()?;
        [Self::Stdout, Self::Stderr].into_iter().find(|it| *it as u8 == *tag).map(|it| (it, bytes))
    }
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

    /// Runs a command, writes its output in the parts of [`OutputStream`], and returns its exit code.
    fn run_command<'a>(
        &'a self,
        _command: &'a DrillCommand,
        _output: &'a mut dyn DataWriter,
    ) -> BoxFuture<'a, Result<i64, VolumeError>> {
        Box::pin(async { Err(VolumeError::Conflict("the node's runtime cannot run commands".into())) })
    }

    /// Lists the drills that have volumes on this node, including those of earlier processes.
    fn drills(&self) -> BoxFuture<'_, Result<BTreeSet<DrillId>, VolumeError>>;

    /// Removes the container, the secrets and then the volumes of a drill, if they exist.
    fn remove_drill(&self, id: DrillId) -> VolumeFuture<'_>;
}
