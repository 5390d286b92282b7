//! The disk as the log and a node's own files see it: a few operations on files of one folder, each durable when it is done.

pub mod corrupt;
mod file;
mod room;

use std::error::Error;
use std::io;

use futures_util::future::BoxFuture;

pub use file::FileDisk;
pub use room::with_room;

/// The outcome of a disk operation, later.
pub type DiskFuture<T> = BoxFuture<'static, io::Result<T>>;

/// Files in one private folder; a name may begin with another folder in it, which is there. Operations of one caller are done in the
/// order in which they were awaited.
///
/// [`FileDisk`] does them on a thread of its own; a simulator may keep the files in memory, lose what
/// was not synced, tear writes, be slow or full.
pub trait Disk: Send + Sync + 'static {
    /// Names of all files.
    fn list(&self) -> DiskFuture<Vec<String>>;

    /// A file's whole content. `NotFound` if there is none.
    fn read(&self, name: &str) -> DiskFuture<Vec<u8>>;

    /// `len` bytes of a file from `offset` on.
    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>>;

    /// Put `bytes` at `offset` of an existing file. They survive a power cut when this is done; until then
    /// any part of them may be there. Zeros may follow them.
    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()>;

    /// Create or replace a file as a whole: after a power cut either the old or the new content is there, and
    /// the new one when this is done.
    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()>;

    /// Remember a few bytes as the content of a file, soon, but not durably. Later notes supersede earlier.
    fn note(&self, name: &str, bytes: Vec<u8>);

    /// Remove a file, if it is there. It stays away after a power cut once this is done.
    fn remove(&self, name: &str) -> DiskFuture<()>;

    /// Do work that may take long (encoding a snapshot) aside, where there is an aside.
    fn offload(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}

/// Whether the error, or what caused it, says that there is no space, or that this process or the host has too many files open.
/// Either may pass.
#[must_use]
pub fn is_full(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.filter_map(|error| error.downcast_ref::<io::Error>()).any(|error| {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
    })
}
