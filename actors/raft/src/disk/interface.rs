//! The interface that the real disk and its test doubles implement.

use std::io;

use futures_util::future::BoxFuture;

/// The pending result of a disk operation.
pub type DiskFuture<T> = BoxFuture<'static, io::Result<T>>;

/// Files in a private directory. A name may include an existing subdirectory. One caller's
/// operations run in the order in which they are awaited.
///
/// [`FileDisk`](super::FileDisk) runs them on a dedicated thread. The simulator's implementation
/// keeps files in memory and can simulate lost unsynced data, partial writes, and a slow or full
/// disk.
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of all files.
    fn list(&self) -> DiskFuture<Vec<String>>;

    /// Reads a whole file. Fails with `NotFound` if it does not exist.
    fn read(&self, name: &str) -> DiskFuture<Vec<u8>>;

    /// Reads `len` bytes starting at `offset`.
    fn read_at(&self, name: &str, offset: u64, len: usize) -> DiskFuture<Vec<u8>>;

    /// Returns the size of a file in bytes.
    fn size(&self, name: &str) -> DiskFuture<u64> {
        let read = self.read(name);
        Box::pin(async move { Ok(read.await?.len() as u64) })
    }

    /// Writes `bytes` at `offset` in an existing file. They are durable on completion; until then
    /// any part of them may be on disk. The file may be padded with zeros after them.
    fn write(&self, name: &str, offset: u64, bytes: Vec<u8>) -> DiskFuture<()>;

    /// Creates or replaces a file atomically. After a power loss it has either the old or the new
    /// content, and the new content is durable on completion.
    fn replace(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()>;

    /// Writes a small file in the background, without syncing. A later call supersedes a pending
    /// one.
    fn lazy_write(&self, name: &str, bytes: Vec<u8>);

    /// Removes a file if it exists. The removal is durable on completion.
    fn remove(&self, name: &str) -> DiskFuture<()>;

    /// Runs slow work, such as encoding a snapshot, on another thread if the implementation has
    /// one.
    fn offload(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}

/// Runs `work` with [`Disk::offload`] and returns its result.
///
/// # Errors
/// Returns an error if `work` panics.
pub async fn offloaded<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (tx, rx) = tokio::sync::oneshot::channel();
    disk.offload(Box::new(move || drop(tx.send(work()))));
    rx.await.map_err(|_| io::Error::other("background work was interrupted"))
}
