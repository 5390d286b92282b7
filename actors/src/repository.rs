//! The interface to the restic repository at the destination of backups. Only managers open it, so
//! workers never get its credentials or its key.

use std::sync::Arc;

use async_trait::async_trait;
use shoal_model::Timestamp;
use shoal_model::labels::Retention;
use shoal_state::backup::BackupKey;
use shoal_state::protection::Destination;
use shoal_state::storage::{DataReader, DataWriter};

/// Returns the repository at a destination, without accessing it.
pub type OpenRepository = Arc<dyn Fn(&Destination, &BackupKey) -> Box<dyn Repository> + Send + Sync>;

/// One backup of a volume, or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// restic's ID, in hexadecimal. Empty until the snapshot is stored.
    pub id: String,
    /// `None` for a backup of the cluster.
    pub volume: Option<String>,
    /// The time of the recovery point.
    pub at: Timestamp,
    /// The size of the volume or of the cluster's backup.
    pub bytes: u64,
    /// Snapshots expire only in favor of those with the same lineage.
    pub lineage: String,
    /// The first volume of the recovery point, and the number of its volumes.
    pub group: (String, usize),
}

/// Each error is a complete message. Dropping a future cancels its operation.
#[async_trait]
pub trait Repository: Send + Sync {
    /// Requires that the repository exists, and can be read and written.
    async fn check_access(&self) -> Result<(), String>;
    /// Creates the repository if it does not exist, and checks the access to it.
    async fn initialize(&self) -> Result<(), String>;
    /// Lets another key open the repository.
    async fn add_key(&self, key: &BackupKey) -> Result<(), String>;
    /// Returns the complete snapshots, the newest first.
    async fn snapshots(&self) -> Result<Vec<Snapshot>, String>;
    /// Stores a snapshot and returns the start of its ID. Nothing is stored unless `content` ends
    /// without an error.
    async fn store(&self, snapshot: &Snapshot, content: &mut dyn DataReader) -> Result<String, String>;
    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), String>;
    /// Removes the snapshots with these IDs.
    async fn forget(&self, ids: Vec<String>) -> Result<(), String>;
    /// Removes the expired snapshots of a volume, or else of the cluster.
    async fn expire(&self, volume: Option<&str>, retention: &Retention) -> Result<(), String>;
    /// Deletes unused data, checks the structure, and reads one of several parts of the data, as
    /// (number from 1, count).
    async fn verify(&self, part: (u64, u64)) -> Result<(), String>;
}
