//! The disks and the engine of a host. The daemon checks them, and so does the CLI while the daemon
//! is down.

use serde::{Deserialize, Serialize};

use crate::problems::{Problem, ProblemKind, Severity};
use crate::units::format_size;

const ENGINE_VERSION_MIN: (u32, u32) = (20, 10);
/// The usage from which a disk is a problem, in every output.
const DISK_FULL_PERCENT: u8 = 90;
/// The usage from which that problem is critical.
const DISK_CRITICAL_PERCENT: u8 = 98;
/// A cleanup continues until the disk usage is this many percentage points below the threshold.
const MARGIN_PERCENT: u8 = 5;

/// A failed check of `shoal doctor`: a [`Problem`] of the host, or the result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Whether the node does not work correctly. Otherwise, the fault is a warning.
    pub is_error: bool,
    pub message: String,
    pub remedy: String,
}

impl Fault {
    /// Returns the fault of an engine that does not respond.
    #[must_use]
    pub fn engine_down(cause: &str) -> Self {
        Self {
            is_error: true,
            message: format!("the container engine does not respond: {cause}"),
            remedy: "Start Docker (systemctl start docker). If it is running, restart containerd and Docker"
                .to_owned(),
        }
    }
}

impl From<Problem> for Fault {
    fn from(problem: Problem) -> Self {
        Self {
            is_error: problem.severity == Severity::Critical,
            remedy: problem.remedy(),
            message: problem.cause,
        }
    }
}

/// Returns the severity of a disk that has used this share of its space or inodes, or `None` if it
/// has enough left.
#[must_use]
pub fn disk_severity(used_percent: u8) -> Option<Severity> {
    match used_percent {
        DISK_CRITICAL_PERCENT.. => Some(Severity::Critical),
        DISK_FULL_PERCENT.. => Some(Severity::Warning),
        _ => None,
    }
}

/// Returns the major and the minor number of an engine's version, such as `28.5.2`.
#[must_use]
pub fn engine_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Checks the fields `ServerVersion` and `Swarm.LocalNodeState` of an engine's `GET /info`.
#[must_use]
pub fn engine_faults(version: &str, swarm_state: &str) -> Vec<Fault> {
    let mut faults = Vec::new();

    if engine_version(version).is_some_and(|numbers| numbers < ENGINE_VERSION_MIN) {
        faults.push(Fault {
            is_error: true,
            message: format!("Docker Engine {version} is not supported"),
            remedy: "Upgrade to Docker Engine 20.10 or later".to_owned(),
        });
    }

    if !matches!(swarm_state, "" | "inactive") {
        faults.push(Fault {
            is_error: false,
            message: "the engine is also a member of a Docker Swarm, whose ports and names can clash with \
                      Shoal's"
                .to_owned(),
            remedy: "When the migration is complete, run `docker swarm leave --force` against the engine"
                .to_owned(),
        });
    }

    faults
}

#[derive(Debug, Clone)]
pub struct Disk {
    /// A directory that the daemon or its engine writes to.
    pub path: String,
    pub space: Result<DiskSpace, String>,
}

impl Disk {
    /// Describes the usage, or why it is unknown.
    #[must_use]
    pub fn summary(&self) -> String {
        let path = &self.path;
        match &self.space {
            Ok(space) => {
                let free = format_size(space.free_bytes as f64);
                format!("{path} is {}% full ({free} free)", space.used_percent())
            }
            Err(error) => format!("failed to measure {path}: {error}"),
        }
    }

    /// Reports a lack of space or inodes. A disk that cannot be measured has no problem, because
    /// the engine may run in a virtual machine, or the user may lack permission.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let Ok(space) = &self.space else { return Vec::new() };
        let path = &self.path;
        let mut problems = Vec::new();

        if let Some(severity) = disk_severity(space.used_percent()) {
            problems.push(Problem::local(ProblemKind::DiskFull, self.summary()).with_severity(severity));
        }

        let inodes = space.used_inodes_percent();
        if let Some(severity) = disk_severity(inodes) {
            let cause = format!("{path} uses {inodes}% of its inodes");
            let remedy = format!("Delete unneeded files. `du --inodes -x {path}` shows where they are");
            problems.push(
                Problem::local(ProblemKind::InodesLow, cause).with_severity(severity).with_remedy(remedy),
            );
        }

        problems
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub used_bytes: u64,
    /// Excludes the space that is reserved for root.
    pub free_bytes: u64,
    pub used_inodes: u64,
    pub free_inodes: u64,
}

impl DiskSpace {
    /// Returns the size of the disk, without the space that is reserved for root.
    #[must_use]
    pub const fn total_bytes(&self) -> u64 {
        self.used_bytes.saturating_add(self.free_bytes)
    }

    /// Returns the share of used bytes as `df` computes it.
    #[must_use]
    pub fn used_percent(&self) -> u8 {
        percent(self.used_bytes, self.free_bytes)
    }

    /// Returns 0 for a file system without a fixed number of inodes.
    #[must_use]
    pub fn used_inodes_percent(&self) -> u8 {
        percent(self.used_inodes, self.free_inodes)
    }
}

fn percent(used: u64, free: u64) -> u8 {
    let total = (u128::from(used) + u128::from(free)).max(1);
    (u128::from(used) * 100).div_ceil(total) as u8
}

/// The disk usage, in percent, at which a node starts to remove images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanupThreshold(pub u8);

impl CleanupThreshold {
    pub const DEFAULT: Self = Self(85);

    #[must_use]
    pub fn starts_at(self, used_percent: u8) -> bool {
        used_percent >= self.0
    }

    #[must_use]
    pub fn continues_at(self, used_percent: u8) -> bool {
        used_percent > self.0.saturating_sub(MARGIN_PERCENT)
    }
}
