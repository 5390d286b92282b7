//! Keeps the data of volumes when their node is lost.
//!
//! The volumes that tasks mount together form a [`Group`]. A *round* takes a recovery point of the
//! group on its node, the *source*, and updates one *replica* with it. Backups are made from a
//! replica. A *takeover* makes a replica or a restored backup the next generation of a volume.

mod alerts;
mod commands;
mod consistency;
mod drill;
mod emptying;
mod group;
mod mounts;
mod pause;
mod read_only;
mod revert;
mod takeover;

pub use alerts::{copy_age_max, loss_with_node, problems, unprotected_volumes, warnings};
pub use commands::{CommandExit, command_timeout, without_output};
pub use consistency::{INCONSISTENT, is_inconsistent};
pub use drill::{
    DrillError, DrillOptions, ServiceCheck, drill_checks, drill_interval, drill_node, drills_of,
    is_drilled_on, request_drill,
};
pub use emptying::{Emptying, LastFiles, kept_name};
pub use group::{Group, groups};
pub use mounts::{
    UnprotectedMount, mounts_lost_with, unconverted_files, unknown_mounts_warning, unprotected_mounts,
    unprotected_mounts_of,
};
pub use read_only::{READ_ONLY, fork, record_read_only, resume_backups};
pub use revert::{joint_takeovers, revert};
pub use takeover::{
    Promotion, TakeoverError, check_replaceable, has_inconsistent_replica, lost_time, promote, promotion,
    replace, volume_labels,
};

use crate::store::Write;
pub use crate::tables::protection::*;
pub use crate::tables::restores::*;

impl From<ProtectionWrite> for Write {
    fn from(write: ProtectionWrite) -> Self {
        Self::Protection(Box::new(write))
    }
}

impl From<RestoreWrite> for Write {
    fn from(write: RestoreWrite) -> Self {
        ProtectionWrite::Restore(write).into()
    }
}

impl ProtectionChange {
    /// Returns the write that makes this change to the record of `volume`.
    #[must_use]
    pub fn of(self, volume: &str) -> Write {
        ProtectionWrite::Volume(volume.to_owned(), self).into()
    }
}

impl Work {
    /// Returns the write that changes the status of this work.
    #[must_use]
    pub fn write(self, change: WorkChange) -> Write {
        ProtectionWrite::Work(self, change).into()
    }
}
