//! Stops copies before they fill a disk.

use std::fs::File;
use std::io::{self, ErrorKind};

/// The free space is checked whenever this many bytes have been written.
const CHECK_BYTES: u64 = 4 << 20;
/// The space that a directory entry is assumed to need.
pub(super) const ENTRY_BYTES: u64 = 4096;

/// The space and inodes that are left free for the host's other users, or a share of the disk if
/// that is less.
#[derive(Clone, Copy)]
pub(crate) struct Reserve {
    bytes: u64,
    inodes: u64,
    percent: u64,
    unchecked_bytes: u64,
}

impl Reserve {
    /// For copies that a user has requested, and for temporary ones.
    pub(super) const COPY: Self =
        Self { bytes: 256 << 20, inodes: 10_000, percent: 5, unchecked_bytes: CHECK_BYTES };
    /// An archive has no known size, and must stop before the node reports a full disk.
    pub(super) const IMPORT: Self = Self { bytes: 512 << 20, ..Self::REPLICA };
    /// A replica must not take the space that the node's own tasks need to grow.
    pub(super) const REPLICA: Self = Self { bytes: 2 << 30, inodes: 20_000, percent: 10, ..Self::COPY };
    /// Uploads share their disk with Raft's log and snapshots.
    pub(crate) const UPLOAD: Self = Self { bytes: 1 << 30, percent: 10, ..Self::COPY };
    pub(super) const NONE: Self = Self { percent: 0, ..Self::COPY };

    /// Counts bytes that are about to be written to the file system of `file`.
    pub(crate) fn charge(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        self.require(file, 0)
    }

    /// Fails with [`ErrorKind::StorageFull`] unless `bytes` fit in addition to the reserve.
    pub(crate) fn require(&self, file: &File, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::fstatvfs(file)?;
        let reserved = self.bytes.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 100 * self.percent);
        let is_full = disk.f_bavail.saturating_mul(disk.f_frsize) < reserved.saturating_add(bytes)
            || disk.f_favail < self.inodes.min(disk.f_files / 100 * self.percent);
        if is_full { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id_map::IdMap;
    use crate::volume_data::archive::import_within;

    #[test]
    fn import_stops_within_a_file_that_would_use_the_reserve() {
        let mut header = tar::Header::new_gnu();
        header.set_size(4 * CHECK_BYTES);
        header.set_mode(0o644);
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_data(&mut header, "large", &vec![1u8; 4 * CHECK_BYTES as usize][..]).unwrap();
        let archive = builder.into_inner().unwrap();

        let whole_disk = Reserve { bytes: u64::MAX, percent: 100, unchecked_bytes: 0, ..Reserve::IMPORT };
        let root = tempfile::tempdir().unwrap();
        let mut unread = &archive[..];
        let error = import_within(
            &crate::volume_data::Root::private(root.path()),
            &IdMap::default(),
            whole_disk,
            &mut unread,
        )
        .unwrap_err();

        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(unread.len() as u64 > CHECK_BYTES);
    }
}
