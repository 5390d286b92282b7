//! Resource usage of the whole host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::kernel_files::{self, KernelFiles, number};

/// Returns the CPU time used since boot, excluding idle, I/O wait and steal time.
pub(super) fn cpu_time(files: &mut KernelFiles) -> Option<Duration> {
    let text = files.read("proc/stat")?;
    let fields: Vec<&str> = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace().collect();
    // Sum the user, nice, system, irq and softirq fields. Idle (3) and iowait (4) are skipped.
    kernel_files::cpu_time(&fields, &[0, 1, 2, 5, 6])
}

/// Returns the memory in use in bytes: `MemTotal` minus `MemAvailable`.
pub(super) fn memory_bytes(files: &mut KernelFiles) -> Option<u64> {
    let text = files.read("proc/meminfo")?;
    let kib = number(&text, "MemTotal:")?.saturating_sub(number(&text, "MemAvailable:")?);
    Some(kib.saturating_mul(1024))
}

/// Returns the used fraction of the fullest disk that holds one of these directories, or `None` if
/// none can be queried.
pub(in crate::metrics) fn disk_usage(dirs: &[PathBuf]) -> Option<f32> {
    dirs.iter().filter_map(|dir| used_fraction(dir)).reduce(f32::max)
}

/// Returns the used fraction as `df` computes it, excluding blocks reserved for root.
fn used_fraction(dir: &Path) -> Option<f32> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    let used = disk.f_blocks.saturating_sub(disk.f_bfree) as f32;
    Some(used / (used + disk.f_bavail as f32)).filter(|part| part.is_finite())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_is_that_of_the_fullest_disk_and_ignores_missing_paths() {
        let dirs = ["/", "/none/such", "/proc", "/tmp"].map(PathBuf::from);
        let used = disk_usage(&dirs).unwrap();
        assert!(used > 0.0 && used <= 1.0, "{used}");
        // Other processes write to the disk between the two measurements.
        assert!(dirs.iter().filter_map(|dir| used_fraction(dir)).all(|part| part <= used + 0.01));
        assert_eq!(disk_usage(&dirs[1..3]), None);
    }
}
