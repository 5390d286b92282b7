//! A temporary directory that speeds up the restore of many small files.
//!
//! `restic dump` makes one request after another for each file. `restic restore` downloads whole
//! packs in parallel, but writes only to a disk. A manager without the space uses the former.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use shoal_runtime_docker::backup::Footprint;
use tokio::sync::{Mutex, OwnedMutexGuard};

const ENTRIES_MIN: u64 = 100;
/// The average size of restic's chunks. Larger files need no more requests than an archive does.
const AVERAGE_BYTES_MAX: u64 = 1 << 20;
/// The disk also has the Raft log, and may get the restored volume.
const FREE_SPACE_DIVISOR: u64 = 4;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// An interrupted restic can still be creating files.
const REMOVAL_DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_secs(15)];

/// The directory, which one restore uses at a time.
#[derive(Clone)]
pub(super) struct Staging(Arc<Mutex<PathBuf>>);

/// The use of the directory. Dropping it deletes the files.
pub(super) struct Staged {
    pub(super) path: PathBuf,
    lock: Option<OwnedMutexGuard<PathBuf>>,
}

fn is_worthwhile(needed: Footprint, free: Footprint) -> bool {
    needed.entries >= ENTRIES_MIN
        && needed.bytes / needed.entries <= AVERAGE_BYTES_MAX
        && needed.bytes <= free.bytes / FREE_SPACE_DIVISOR
        && needed.entries <= free.entries / FREE_SPACE_DIVISOR
}

fn free_space(dir: &Path) -> Option<Footprint> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    // btrfs has no fixed number of inodes.
    let entries = if disk.f_files == 0 { u64::MAX } else { disk.f_favail };
    Some(Footprint { entries, bytes: disk.f_bavail.saturating_mul(disk.f_frsize) })
}

fn remove_in_background(dir: OwnedMutexGuard<PathBuf>) {
    let _ = std::thread::Builder::new().spawn(move || {
        for delay in REMOVAL_DELAYS {
            std::thread::sleep(delay);
            match fs::remove_dir_all(&*dir) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(path = %dir.display(), %error, "failed to remove temporary files");
                }
                _ => break,
            }
        }
    });
}

impl Staging {
    /// Deletes the files of an earlier daemon in `dir`.
    pub(super) fn new(dir: PathBuf) -> Self {
        let dir = Arc::new(Mutex::new(dir));
        if let Ok(lock) = Arc::clone(&dir).try_lock_owned()
            && lock.exists()
        {
            remove_in_background(lock);
        }
        Self(dir)
    }

    /// Returns `None` if the files should be streamed instead.
    pub(super) async fn reserve(&self, needed: Footprint) -> Option<Staged> {
        // Only root can read and delete files regardless of their permissions.
        let unlimited = Footprint { entries: u64::MAX, bytes: u64::MAX };
        if !rustix::process::geteuid().is_root() || !is_worthwhile(needed, unlimited) {
            return None;
        }

        // The previous volume of the same restore may still be being deleted.
        let lock = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.0).lock_owned()).await.ok()?;
        if !is_worthwhile(needed, free_space(lock.parent()?)?) {
            return None;
        }

        // Other users must not reach it, because it can have set-ID files.
        let path = lock.join(format!("{:016x}", rand::random::<u64>()));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).ok()?;
        Some(Staged { path, lock: Some(lock) })
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(lock) = self.lock.take() {
            remove_in_background(lock);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_small_files_that_fit_easily_are_staged() {
        let free = Footprint { entries: 100_000, bytes: 8 << 30 };
        let is_staged = |entries, bytes| is_worthwhile(Footprint { entries, bytes }, free);

        assert!(is_staged(10_000, 1 << 30));
        assert!(!is_staged(0, 0) && !is_staged(10, 1 << 20) && !is_staged(200, 1 << 30));
        assert!(!is_staged(10_000, 3 << 30) && !is_staged(50_000, 1 << 30));
    }
}
