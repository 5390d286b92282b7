//! Keeps some disk space in the data directory, so that the daemon can start on a full disk.
//!
//! A start has to store the node's new incarnation. Until then, the node serves no overlay traffic and
//! gets no routes.

use std::io;
use std::path::Path;

const FILE: &str = "reserve";
const BYTES: u32 = 4 << 20;

/// Releases the reserve if the disk is full, and creates it if there is ample space. Blocks.
pub(crate) fn adjust(data_dir: &Path) {
    let free = shoal_config::disk_space(data_dir).map(|space| space.free_bytes);
    if let Err(error) = free.and_then(|free| adjust_to(&data_dir.join(FILE), free)) {
        tracing::debug!(%error, "failed to adjust the reserved disk space");
    }
}

fn adjust_to(path: &Path, free_bytes: u64) -> io::Result<()> {
    match (path.exists(), free_bytes / u64::from(BYTES)) {
        (true, 0) => std::fs::remove_file(path),
        (false, 4..) => {
            let file = std::fs::File::create(path)?;
            Ok(nix::fcntl::posix_fallocate(&file, 0, BYTES.into())?)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_released_on_a_full_disk_and_returns_with_ample_space() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for (free_mib, exists) in [(100, true), (5, true), (0, false), (5, false), (100, true)] {
            adjust_to(&path, free_mib << 20).unwrap();
            assert_eq!(
                path.metadata().ok().map(|it| it.len()),
                exists.then_some(BYTES.into()),
                "{free_mib} MiB"
            );
        }
    }
}
