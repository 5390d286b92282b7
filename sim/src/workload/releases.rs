//! The stacks that clients release. Each container's environment tells the checker what it is, and
//! what it has to wait for.

use rand::RngExt;
use serde::{Deserialize, Serialize};

/// The stacks of the workload.
pub const STACKS: [&str; 2] = ["shop", "blog"];
/// The stack whose database and worker have volumes.
pub const STACK_WITH_DATA: &str = "shop";

/// Precedes the name of a service or step in one release, such as `web.7`.
pub const PART_ENV: &str = "PART=";
/// Precedes the part that must have started, or succeeded if it is a migration.
pub const AFTER_ENV: &str = "AFTER=";
/// Precedes the migration that must have succeeded, unless the release has created the service.
pub const UPDATE_AFTER_ENV: &str = "UPDATE_AFTER=";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseAction {
    Deploy(Option<Defect>),
    Rollback,
    Cancel,
    /// Removes the services one by one, as `docker stack rm` does.
    Remove,
    /// Reports a restore from before all migrations, and deploys the same release again.
    Restore,
    /// Gives the database another digest of its tag.
    UpdateImage,
}

/// The reason why a release cannot succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Defect {
    /// The awaited job fails.
    Job,
    /// The `pre_start` command fails.
    PreStart,
    /// The last service crashes, and its update is rolled back or paused.
    Crash { rolls_back: bool },
    /// The worker crashes while the other services are being updated.
    Worker { rolls_back: bool },
    /// The database mounts another volume, which admission must reject.
    OtherVolume,
}

impl ReleaseAction {
    pub fn random(rng: &mut impl RngExt) -> Self {
        match rng.random_range(0..27) {
            0 => Self::Deploy(Some(Defect::Job)),
            1 => Self::Deploy(Some(Defect::PreStart)),
            2..=4 => Self::Deploy(Some(Defect::Crash { rolls_back: rng.random() })),
            5..=7 => Self::Rollback,
            8 => Self::Cancel,
            9 => Self::Remove,
            10..=12 => Self::Deploy(Some(Defect::Worker { rolls_back: rng.random() })),
            13 => Self::Deploy(Some(Defect::OtherVolume)),
            14 => Self::Restore,
            15 => Self::UpdateImage,
            _ => Self::Deploy(None),
        }
    }
}
