//! Takes a snapshot of all volumes, if the engine's directory `volumes` is a btrfs subvolume.
//!
//! A snapshot is deleted as soon as its directories are open. Like a deleted file, it stays readable
//! until they are closed, and the kernel frees it even after a crash.

#![allow(clippy::disallowed_methods, reason = "only the engine writes its directory of volumes")]

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};

use super::STAGING_PREFIX;
use super::entry::{Handle, invalid};
use super::ioctl::{FileSystem, ItemKind, create_snapshot, delete_snapshot, search_items};
use super::root::Root;
use super::stamp::random_number;

/// The inode of the root directory of every subvolume.
const SUBVOLUME_INODE: u64 = 256;
/// The inode of the empty directory that a snapshot has in place of a nested subvolume.
pub(super) const PLACEHOLDER_INODE: u64 = 2;
const FLUSHES_MAX: usize = 4;
/// A flush that is this short leaves little for the snapshot to write.
const SHORT_FLUSH: Duration = Duration::from_millis(100);

/// An engine that starts after a crash takes a leftover snapshot for a volume. This prefix hides it
/// from the cluster.
fn name_prefix() -> String {
    format!("{STAGING_PREFIX}snapshot-")
}

/// The engine's directory of volumes.
pub(super) struct Subvolume {
    path: PathBuf,
    dir: File,
}

impl Subvolume {
    /// Returns `None` unless `path` is a subvolume that this process may administer.
    pub(super) fn open(path: &Path) -> Option<Self> {
        let dir = File::open(path).ok()?;
        let is_usable = FileSystem::of(&dir) == FileSystem::Btrfs
            && dir.metadata().ok()?.ino() == SUBVOLUME_INODE
            && search_items(&dir, SUBVOLUME_INODE, ItemKind::Inode, 0).is_ok();
        is_usable.then(|| Self { path: path.to_owned(), dir })
    }

    /// Returns the subvolume `volumes` of the directory `volumes/NAME/_data`. One further up could be
    /// the host's root, whose other data a snapshot would flush and hold.
    pub(super) fn of(root: &Root) -> Option<Self> {
        Self::open(root.private_path()?.parent()?.parent().filter(|it| it.ends_with("volumes"))?)
    }

    /// Returns whether a snapshot has the directory of a volume.
    pub(super) fn contains(&self, root: &Root) -> bool {
        let Some(root) = root.private_path() else { return false };
        let is_plain =
            |dir: &Path| !dir.is_symlink() && Handle::open_trusted(dir).is_ok_and(|it| is_included(&it));
        root.ancestors().nth(2) == Some(self.path.as_path()) && root.ancestors().take(2).all(is_plain)
    }

    /// Writes out dirty pages, which the snapshot would otherwise do during the pause.
    pub(super) fn flush(&self) -> io::Result<()> {
        for _ in 0..FLUSHES_MAX {
            let started = Instant::now();
            rustix::fs::syncfs(&self.dir)?;
            if started.elapsed() < SHORT_FLUSH {
                break;
            }
        }
        Ok(())
    }

    /// Fails with [`ErrorKind::TimedOut`] if the snapshot was completed after the deadline.
    pub(super) fn snapshot(&self, deadline: Option<Instant>) -> io::Result<Snapshot<'_>> {
        let name = format!("{}{:032x}", name_prefix(), random_number()?);
        create_snapshot(&self.dir, &name)?;

        let snapshot = Snapshot { subvolume: self, name };
        if deadline.is_some_and(|it| Instant::now() >= it) {
            Err(ErrorKind::TimedOut.into())
        } else {
            Ok(snapshot)
        }
    }

    /// Deletes the snapshots of a daemon that has died before it could open them.
    pub(super) fn delete_leftovers(&self) {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        for name in names.filter(|name| name.starts_with(&name_prefix())) {
            self.delete(&name);
        }
    }

    fn delete(&self, name: &str) {
        if let Err(error) = delete_snapshot(&self.dir, name) {
            tracing::warn!(path = %self.path.join(name).display(), %error, "failed to delete a snapshot");
        }
    }
}

/// Returns whether a snapshot of an entry's directory has the entry. It lacks mounts and nested
/// subvolumes. Before Linux 5.8, mounts are undetectable, so nothing counts as included.
pub(super) fn is_included(entry: &Handle) -> bool {
    rustix::fs::statx(&entry.0, "", AtFlags::EMPTY_PATH, StatxFlags::INO).is_ok_and(|status| {
        status.stx_ino > SUBVOLUME_INODE
            && status.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
            && !status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    })
}

/// A snapshot that still has a name. Dropping it deletes it.
pub(super) struct Snapshot<'a> {
    subvolume: &'a Subvolume,
    name: String,
}

impl Snapshot<'_> {
    /// Opens the snapshot's copy of the directory `root`.
    pub(super) fn open(&self, root: &Root) -> io::Result<Handle> {
        let root = root.private_path().ok_or(ErrorKind::NotFound)?;
        let relative = root.strip_prefix(&self.subvolume.path).map_err(io::Error::other)?;
        let copy = Handle::open_trusted(&self.subvolume.path.join(&self.name).join(relative))?;
        if copy.0.metadata()?.ino() != fs::metadata(root)?.ino() {
            return Err(invalid("the volume was replaced during the round"));
        }
        Ok(copy)
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        self.subvolume.delete(&self.name);
    }
}
