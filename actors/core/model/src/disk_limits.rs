//! The shares of a disk that Shoal's own data may take.
//!
//! Each limit applies to data that no running task and no default rollback needs. As a disk fills,
//! caches shrink first, then the history of releases, and finally builds stop.

use serde::{Deserialize, Serialize};

use crate::host::DiskSpace;

/// The share of each cache, and of the history, on a disk with enough free space.
const SHARE_PERCENT: u64 = 10;
/// Their share on any other disk. Removing less data than this would not help.
const REDUCED_SHARE_PERCENT: u64 = 1;
const COPIES_PERCENT: u64 = 20;

const CACHES: Headroom = Headroom { percent_min: 15, percent_max: 50, bytes: 5 << 30 };
const HISTORY: Headroom = Headroom { percent_min: 10, percent_max: 40, bytes: 4 << 30 };
const BUILD_START: Headroom = Headroom { percent_min: 0, percent_max: 20, bytes: 4 << 30 };
const BUILD_PROGRESS: Headroom = Headroom { percent_min: 0, percent_max: 10, bytes: 2 << 30 };
/// The usage of inodes from which nothing is built.
const BUILD_INODES_PERCENT: u8 = 95;

/// An amount of free space: `bytes`, within bounds that depend on the size of the disk. A deployment
/// briefly has several copies of an image, so a small disk needs a larger share.
struct Headroom {
    percent_min: u64,
    percent_max: u64,
    bytes: u64,
}

impl Headroom {
    fn on(&self, disk: &DiskSpace) -> u64 {
        let total = disk.total_bytes();
        self.bytes.clamp(share(total, self.percent_min), share(total, self.percent_max))
    }

    fn limit(&self, disk: &DiskSpace) -> u64 {
        let percent = if disk.free_bytes < self.on(disk) { REDUCED_SHARE_PERCENT } else { SHARE_PERCENT };
        share(disk.total_bytes(), percent)
    }
}

const fn share(total_bytes: u64, percent: u64) -> u64 {
    total_bytes / 100 * percent
}

/// Returns whether the caches on a disk are reduced to their minimum.
#[must_use]
pub fn is_low(disk: &DiskSpace) -> bool {
    disk.free_bytes < CACHES.on(disk)
}

/// Returns the limit of an engine's build cache. BuildKit measures a cache mount only once, so no limit
/// other than 0 is certain to remove one that has grown.
#[must_use]
pub fn build_cache_bytes(disk: &DiskSpace) -> u64 {
    if is_low(disk) { 0 } else { cache_bytes(disk) }
}

/// Returns the limit of an engine's images of earlier releases.
#[must_use]
pub fn cache_bytes(disk: &DiskSpace) -> u64 {
    CACHES.limit(disk)
}

/// Returns the limit of the uploads that a manager keeps for earlier releases.
#[must_use]
pub fn history_bytes(disk: &DiskSpace) -> u64 {
    HISTORY.limit(disk)
}

/// Returns the limit of the set-aside copies on a disk of this size.
#[must_use]
pub const fn copies_bytes(total_bytes: u64) -> u64 {
    share(total_bytes, COPIES_PERCENT)
}

/// The progress of a build on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildPhase {
    Starting,
    Running,
}

impl BuildPhase {
    /// Returns the free space that a build needs in this phase.
    #[must_use]
    pub fn needed_bytes(self, disk: &DiskSpace) -> u64 {
        match self {
            Self::Starting => BUILD_START.on(disk),
            Self::Running => BUILD_PROGRESS.on(disk),
        }
    }

    #[must_use]
    pub fn fits(self, disk: &DiskSpace) -> bool {
        disk.free_bytes >= self.needed_bytes(disk) && disk.used_inodes_percent() < BUILD_INODES_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GB: u64 = 1_000_000_000;

    fn disk(total_bytes: u64, free_bytes: u64) -> DiskSpace {
        DiskSpace { used_bytes: total_bytes - free_bytes, free_bytes, ..DiskSpace::default() }
    }

    proptest! {
        #[test]
        fn caches_shrink_before_the_history_and_both_before_builds_stop(
            total in GB..10_000 * GB,
            free_permille in 0..=1000u64,
        ) {
            let disk = disk(total, total / 1000 * free_permille);
            let reduced = share(total, REDUCED_SHARE_PERCENT);

            prop_assert!(cache_bytes(&disk) <= history_bytes(&disk));
            prop_assert!(history_bytes(&disk) <= total / 10);
            prop_assert!(BuildPhase::Starting.fits(&disk) || history_bytes(&disk) == reduced);
            prop_assert!(BuildPhase::Running.fits(&disk) || !BuildPhase::Starting.fits(&disk));
        }
    }

    #[test]
    fn build_needs_a_share_of_a_small_disk_and_a_fixed_amount_of_a_large_one() {
        let starts = |total, free| BuildPhase::Starting.fits(&disk(total * GB, free * GB));
        assert_eq!(
            [starts(6, 1), starts(6, 2), starts(1000, 4), starts(1000, 5)],
            [false, true, false, true]
        );

        let without_inodes = DiskSpace { used_inodes: 99, free_inodes: 1, ..disk(6 * GB, 5 * GB) };
        assert!(!BuildPhase::Starting.fits(&without_inodes));
    }
}
