//! The interface to the restic repository at the destination of backups. Only managers open it, so
//! workers never get its credentials or its key.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use shoal_control::volume_protection::Snapshot;
use shoal_state::backup::BackupKey;
use shoal_state::protection::Destination;
use shoal_state::storage::{DataReader, DataWriter, StreamError, VolumeError};

/// Returns the repository at a destination, without accessing it.
pub type OpenRepository = Arc<dyn Fn(&Destination, &BackupKey) -> Box<dyn Repository> + Send + Sync>;

/// The failure of an operation on a repository. Each `action` completes "failed to".
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error("failed to run restic: install it on every manager")]
    NotInstalled,
    #[error("failed to run restic: {0}")]
    NotStarted(io::Error),
    #[error("failed to {action}: {cause}")]
    Failed { action: String, cause: String },
    #[error("failed to {action}: timed out")]
    TimedOut { action: String },
    /// restic has repeated a failing request until the time was up.
    #[error("failed to {action}: {cause} (retried until it timed out)")]
    RetriesTimedOut { action: String, cause: String },
    #[error("{0}: the repository has another key, so choose another path")]
    OtherKey(Box<Self>),
    #[error("the repository has too many locks: run `restic unlock`")]
    TooManyLocks,
    #[error("restic did not report a snapshot")]
    NoSnapshot,
    /// The [`DataReader`] or [`DataWriter`] of the content has failed.
    #[error(transparent)]
    Content(StreamError),
}

impl From<RepositoryError> for VolumeError {
    fn from(error: RepositoryError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// Why snapshots are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    Incomplete,
    Expired,
}

impl Removal {
    /// Returns the action for a [`RepositoryError`].
    #[must_use]
    pub const fn action(self) -> &'static str {
        match self {
            Self::Incomplete => "remove incomplete backups",
            Self::Expired => "remove expired backups",
        }
    }
}

/// One of several equal parts of the data in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataSubset {
    /// From 1 to `count`.
    pub number: u64,
    pub count: u64,
}

impl DataSubset {
    pub const ALL: Self = Self { number: 1, count: 1 };
}

/// Stores snapshots. [`shoal_control::volume_protection::retention`] decides which ones to keep.
/// Dropping a future cancels its operation.
#[async_trait]
pub trait Repository: Send + Sync {
    /// Requires that the repository exists, and can be read and written.
    async fn check_access(&self) -> Result<(), RepositoryError>;

    /// Creates the repository if it does not exist, and checks the access to it.
    async fn initialize(&self) -> Result<(), RepositoryError>;

    /// Lets another key open the repository.
    async fn add_key(&self, key: &BackupKey) -> Result<(), RepositoryError>;

    /// Returns the snapshots that have all of their content, the newest first.
    async fn snapshots(&self) -> Result<Vec<Snapshot>, RepositoryError>;

    /// Stores a snapshot and returns the start of its ID. Nothing is stored unless `content` ends
    /// without an error.
    async fn store(
        &self,
        snapshot: &Snapshot,
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError>;

    /// Writes the content of a snapshot.
    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), RepositoryError>;

    /// Removes the snapshots with these IDs. After an error, any of them may remain.
    async fn forget(&self, ids: BTreeSet<String>, removal: Removal) -> Result<(), RepositoryError>;

    /// Checks the structure, reads a subset of the data, and then deletes unused data.
    async fn verify(&self, subset: DataSubset) -> Result<(), RepositoryError>;
}
