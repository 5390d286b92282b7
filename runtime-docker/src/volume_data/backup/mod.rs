//! Turns a replica into the files of a backup, and those into a volume again.
//!
//! 1. The replica's node reads all files, and sends a [`Manifest`] (`serve`).
//! 2. The leader compares it with the digest that the volume's own node has computed.
//! 3. restic reads a file system with the manifest's entries (`view`, `mount`). The leader fetches
//!    only the files that restic opens, and checks each against the manifest (`remote`).
//! 4. The manifest is stored too. A restore takes all metadata from it, because `restic dump` omits
//!    some, and checks the contents again (`restore`).
//!
//! Backups that are one tar archive are read by `tar_backup`.

mod content;
mod inodes;
mod manifest;
mod mount;
mod remote;
mod restore;
mod serve;
mod tar_backup;
#[cfg(test)]
mod tests;
mod view;

use std::io;

pub use self::manifest::Manifest;
pub use self::mount::{MountRoot, mount};
pub use self::remote::{Fetcher, RemoteFiles, request_archive};
pub use self::restore::{Footprint, Selection};
pub(super) use self::serve::serve;
pub use self::tar_backup::{ArchiveFilter, list_archive};

/// The failure to store or to read the files of a backup.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("the data differs from the volume's")]
    Differs,
    #[error("the volume has too many files")]
    TooManyFiles,
    #[error("the backup has no such file or directory")]
    NoSuchPath,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for FilesError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

impl From<FilesError> for io::Error {
    fn from(error: FilesError) -> Self {
        Self::other(error)
    }
}
