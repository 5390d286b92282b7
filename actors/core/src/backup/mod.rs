//! Backups of the cluster state, and the recovery that follows a restore.
//!
//! A backup is older than the containers that are running when it is restored. Each node therefore
//! stores a [`Checkpoint`]: the objects that concern it, encrypted by the leader. A restored cluster
//! first collects the checkpoints and merges them into its state. It then holds the services whose
//! data may have moved, until it finds their tasks or a user confirms them. [`Recovery`] is the
//! progress of this process.

mod checkpoint;
mod fence;
mod files;
mod recovery;
#[cfg(test)]
mod tests;

use std::fmt;

use rand::RngCore;
use serde::{Deserialize, Serialize};

pub use checkpoint::{Checkpoint, Record, ServiceRecord, report_writes};
pub use fence::{LEADERLESS_MIN, LEADERLESS_MIN_OLD_ROOT, follows_restored_cluster};
pub use files::{BackupName, Credentials, expired};
pub use recovery::{Awaited, BackupWrite, Recovery, Report, epoch, missing_volume, obstacle, releases};

/// The 256-bit secret that encrypts backups and checkpoints. It is part of the replicated state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupKey(pub [u8; 32]);

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey(…)")
    }
}

impl BackupKey {
    /// Generates a key. `rng` must be cryptographically secure.
    pub fn random(rng: &mut dyn RngCore) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self(bytes)
    }
}
