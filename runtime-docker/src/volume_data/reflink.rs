//! Copies of files that share their disk space. They have no names, so a crash leaves nothing
//! behind.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};

use super::ioctl::clone_range;
use super::root::Root;

/// The kernel blocks a file's users while it shares a range, for about 30 µs per extent.
const STEP_BYTES: u64 = 16 << 20;
/// Maximum number of [`Pin`]s in the process.
const PINS_MAX: u64 = 16_384;

static PINS: AtomicU64 = AtomicU64::new(0);

pub(super) fn unnamed_file(dir: &Root) -> io::Result<File> {
    dir.open()?.reopen(OFlags::TMPFILE | OFlags::RDWR)
}

/// Returns a directory for reflinks of the files in `root`, if its file system has them.
pub(super) fn directory(root: &Root) -> Option<Root> {
    // A program that watches its volume would get events for them.
    let device = |dir: &Root| Some(dir.open().ok()?.0.metadata().ok()?.dev());
    let home = Root::private(root.home());
    let dir = if device(&home) == device(root) { home } else { root.clone() };

    at_once(&unnamed_file(&dir).ok()?, &dir).map(|_| dir)
}

/// Copies a file as it is at one moment.
pub(super) fn at_once(file: &File, dir: &Root) -> Option<File> {
    let copy = unnamed_file(dir).ok()?;
    rustix::fs::ioctl_ficlone(&copy, file).ok()?;
    Some(copy)
}

/// Copies at least `size` bytes of a file without blocking its users for long.
pub(super) fn in_steps(file: &File, size: u64, dir: &Root) -> Option<File> {
    // A sparse file can be far larger than its disk.
    const STEPS_MAX: u64 = 1 << 16;
    let step = size.div_ceil(STEPS_MAX).max(1).next_multiple_of(STEP_BYTES);

    let copy = unnamed_file(dir).ok()?;
    for offset in (0..size).step_by(step as usize) {
        clone_range(file, &copy, offset, if size - offset > step { step } else { 0 }).ok()?;
    }
    (copy.metadata().ok()?.len() >= size).then_some(copy)
}

/// A copy that is kept open, so that its disk blocks are neither overwritten nor reused.
pub(super) struct Pin {
    _copy: File,
}

impl Pin {
    /// Returns `None` if pins would take more than a quarter of the process's file descriptors.
    pub(super) fn new(copy: &File) -> Option<Self> {
        let limit = getrlimit(Resource::Nofile).current.map_or(PINS_MAX, |files| PINS_MAX.min(files / 4));
        let pin = Self { _copy: copy.try_clone().ok()? };
        (PINS.fetch_add(1, Ordering::Relaxed) < limit).then_some(pin)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        PINS.fetch_sub(1, Ordering::Relaxed);
    }
}
