//! Measures the disks that the daemon and its engine write to. These functions block.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use shoal_model::host::{Disk, DiskSpace};

/// Measures the file system that contains `path`.
///
/// # Errors
/// Fails if the path does not exist or cannot be reached.
// The width of the fields differs between platforms.
#[allow(clippy::useless_conversion)]
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = nix::sys::statvfs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size().into());
    Ok(DiskSpace {
        used_bytes: bytes(disk.blocks().saturating_sub(disk.blocks_free()).into()),
        free_bytes: bytes(disk.blocks_available().into()),
        used_inodes: disk.files().saturating_sub(disk.files_free()).into(),
        free_inodes: disk.files_available().into(),
    })
}

/// Measures the data directory, the engine's directory if it is known, and the engine's volumes if
/// they have their own file system.
#[must_use]
pub fn disks(data_dir: &Path, engine_dir: Option<&Path>) -> Vec<Disk> {
    let disk = |path: &Path| Disk {
        path: path.display().to_string(),
        space: disk_space(path).map_err(|error| error.to_string()),
    };
    let volumes = engine_dir.and_then(separate_volumes);
    [data_dir].into_iter().chain(engine_dir).chain(volumes.as_deref()).map(disk).collect()
}

fn separate_volumes(engine_dir: &Path) -> Option<PathBuf> {
    let volumes = engine_dir.join("volumes");
    let is_separate = volumes.metadata().ok()?.dev() != engine_dir.metadata().ok()?.dev();
    is_separate.then_some(volumes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_measured_only_on_their_own_file_system() {
        let engine = tempfile::tempdir().unwrap();
        let volumes = engine.path().join("volumes");

        for (target, count) in [(".", 2), ("/proc", 3)] {
            std::os::unix::fs::symlink(target, &volumes).unwrap();
            assert_eq!(disks(Path::new("/"), Some(engine.path())).len(), count);
            std::fs::remove_file(&volumes).unwrap();
        }
    }
}
