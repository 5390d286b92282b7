//! The interface that the real disk and its test doubles implement.

use std::io;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};

/// The pending result of a disk operation.
pub type DiskFuture<T> = BoxFuture<'static, io::Result<T>>;

/// The content of a file, in blocks of any size.
pub type FileStream = BoxStream<'static, io::Result<Bytes>>;

/// The size of the blocks in which large files are read and written. Other operations on the same
/// disk run between two blocks.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;

/// Returns a stream of content that is already in memory.
pub fn stream_of(content: impl Into<Bytes>) -> FileStream {
    stream::iter([Ok(content.into())]).boxed()
}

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

    /// Opens a file for reading in blocks. The stream is unaffected if the file is then replaced or
    /// removed. Fails with `NotFound` if the file does not exist.
    fn stream(&self, name: &str) -> DiskFuture<FileStream>;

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

    /// Appends `bytes` to a file, and creates it if needed. After a power loss, the file may be
    /// incomplete or missing until [`Disk::rename`] has completed.
    fn append(&self, name: &str, bytes: Vec<u8>) -> DiskFuture<()>;

    /// Gives a file the name `to` atomically, replacing any file of that name. The file and its
    /// name are durable on completion.
    fn rename(&self, from: &str, to: &str) -> DiskFuture<()>;

    /// Writes a small file in the background, without syncing. A later call supersedes a pending
    /// one.
    fn lazy_write(&self, name: &str, bytes: Vec<u8>);

    /// Removes a file if it exists. The removal is durable on completion.
    fn remove(&self, name: &str) -> DiskFuture<()>;
}
