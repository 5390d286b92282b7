//! The disks and the engine of a host. The daemon checks them, and so does the CLI while the daemon
//! is down.

use crate::units::format_size;

const ENGINE_VERSION_MIN: (u32, u32) = (20, 10);
const DISK_WARNING_PERCENT: u8 = 90;
const DISK_ERROR_PERCENT: u8 = 98;
/// A cleanup continues until the disk usage is this many percentage points below the threshold.
const MARGIN_PERCENT: u8 = 5;

/// A failed check of `shoal doctor`.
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

    /// Reports a lack of space or inodes. A disk that cannot be measured has no fault, because the
    /// engine may run in a virtual machine, or the user may lack permission.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        let Ok(space) = &self.space else { return Vec::new() };
        let fault = |percent, message, remedy| {
            (percent >= DISK_WARNING_PERCENT).then_some(Fault {
                is_error: percent >= DISK_ERROR_PERCENT,
                message,
                remedy,
            })
        };

        let remedy = "Free space or enlarge the disk. `docker system df` shows what the engine uses";
        let of_bytes = fault(space.used_percent(), self.summary(), remedy.to_owned());

        let inodes = space.used_inodes_percent();
        let remedy = format!("Delete unneeded files. `du --inodes -x {}` shows where they are", self.path);
        let of_inodes = fault(inodes, format!("{} uses {inodes}% of its inodes", self.path), remedy);

        of_bytes.into_iter().chain(of_inodes).collect()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub used_bytes: u64,
    /// Excludes the space that is reserved for root.
    pub free_bytes: u64,
    pub used_inodes: u64,
    pub free_inodes: u64,
}

impl DiskSpace {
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
