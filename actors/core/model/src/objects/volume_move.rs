//! The record of a move of local volumes from one node to another.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{MoveId, NodeId, Timestamp, VolumeStamp};
use crate::fields::InfoSince;
use crate::version::ShoalVersion;

/// The progress of a move.
///
/// ```text
/// Copying <> Syncing -> Sealing -> Starting -> Retiring -> Completed
///    |          |          |          |
///    |          |          |          +----------+ pinned back, in full or in part
///    |          |          |          v          v
///    +----------+----------+-----> Aborting -> Failed
/// ```
///
/// The source has the current data until `Starting`, and the target from then on. The pins change
/// in the same write as the phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    /// The data is copied while the tasks run.
    Copying,
    /// The tasks are stopped, and the remaining changes are copied and verified. An interruption
    /// returns the move to `Copying`, so that the tasks run again.
    Syncing,
    /// The source marks its copies as moved. No task starts on the target before that, so the
    /// source refuses an outdated copy even if the managers forget the move.
    Sealing,
    /// The volumes are pinned to the target, where the tasks start.
    Starting,
    /// The source renames its outdated copies.
    Retiring,
    Completed,
    /// The tasks may run on the source again, and the target discards its copies.
    Aborting,
    Failed,
}

impl MovePhase {
    /// Returns whether the move has yet to change the pins.
    #[must_use]
    pub const fn is_undecided(self) -> bool {
        matches!(self, Self::Copying | Self::Syncing | Self::Sealing)
    }

    /// Returns whether the tasks must stay stopped.
    #[must_use]
    pub const fn holds_tasks(self) -> bool {
        matches!(self, Self::Syncing | Self::Sealing)
    }

    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Failed)
    }

    pub const fn may_become(self, next: Self) -> bool {
        matches!(
            (self, next),
            (Self::Copying, Self::Syncing | Self::Aborting)
                | (Self::Syncing, Self::Copying | Self::Sealing | Self::Aborting)
                | (Self::Sealing, Self::Starting | Self::Aborting)
                | (Self::Starting, Self::Retiring | Self::Aborting | Self::Failed)
                | (Self::Retiring, Self::Completed)
                | (Self::Aborting, Self::Failed)
        )
    }

    /// Returns the name used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Syncing | Self::Sealing => "syncing",
            Self::Starting => "starting",
            Self::Retiring => "retiring",
            Self::Completed => "completed",
            Self::Aborting => "aborting",
            Self::Failed => "failed",
        }
    }
}

/// A move of the volumes that have to stay together, because the same tasks mount them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    pub id: MoveId,
    pub volumes: BTreeSet<String>,
    pub source: NodeId,
    pub target: NodeId,
    pub phase: MovePhase,
    /// The cause of a failure, or a warning about a completed move. Otherwise empty.
    pub message: String,
    /// Bytes that the target has received, by its own report.
    pub copied_bytes: u64,
    /// Raft index of the command that started the move. Set by `State::apply`.
    pub index: u64,
    pub created_at: Timestamp,
    /// The stamp of each volume on the source, whose next generation the target continues. Set by
    /// `State::apply` when the pins move.
    #[serde(with = "InfoSince::<5>")]
    pub source_stamps: BTreeMap<String, VolumeStamp>,
}

impl VolumeMove {
    /// The first version that stores [`Self::source_stamps`].
    pub const STAMPS_SINCE: ShoalVersion = ShoalVersion::new(0, 5);

    /// Returns the name that the source's copy of `volume` gets after the move.
    #[must_use]
    pub fn retired_name(&self, volume: &str) -> String {
        // The name must stay within 255 characters.
        format!("{volume:.240}.moved-{:.8}", self.id.to_string())
    }

    /// Returns the volume from which a [retired name](Self::retired_name) was derived.
    #[must_use]
    pub fn original_name(retired: &str) -> Option<&str> {
        retired.rsplit_once(".moved-").filter(|(_, id)| id.len() == 8).map(|(volume, _)| volume)
    }
}

/// A change to the volume moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveWrite {
    /// Rejected if one of the volumes is already being moved.
    Start(VolumeMove),
    /// Rejected unless the move is in phase `from`, and the change is safe. A `message` is appended
    /// to the existing one.
    Advance { id: MoveId, from: MovePhase, to: MovePhase, message: String },
    /// Adds to [`VolumeMove::copied_bytes`].
    Copied { id: MoveId, bytes: u64 },
}
