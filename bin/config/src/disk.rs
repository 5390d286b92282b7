//! Measures the disks that the daemon and its engine write to. These functions block.

use std::io;
use std::path::Path;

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

/// Measures the data directory, and the engine's directory if it is known.
#[must_use]
pub fn disks(data_dir: &Path, engine_dir: Option<&Path>) -> Vec<Disk> {
    let disk = |path: &Path| Disk {
        path: path.display().to_string(),
        space: disk_space(path).map_err(|error| error.to_string()),
    };
    [data_dir].into_iter().chain(engine_dir).map(disk).collect()
}
