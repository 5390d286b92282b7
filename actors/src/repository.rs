//! The interface to the restic repository at the destination of backups. Only managers open it, so
//! workers never get its credentials or its key.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use shoal_control::volume_protection::{Access, Claim, ImageSnapshot, Inventory, Position, Snapshot, Writer};
use shoal_model::{Digest, NodeId};
use shoal_state::backup::BackupKey;
use shoal_state::protection::{Destination, READ_ONLY};
use shoal_state::storage::{
    DataReader, DataWriter, FileListing, PointDigest, StreamError, VolumeError, VolumePath,
};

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
    #[error("the replica's data differs from the volume's: check the disk of the replica's node")]
    ReplicaDiffers,
    #[error("the backup has no such file or directory: see `shoal volume files`")]
    NoSuchPath,
    #[error("the repository stores only whole archives")]
    OnlyArchives,
    #[error("{}", READ_ONLY)]
    ReadOnly,
    #[error("another cluster is taking over the destination at the same time: stop it, and try again")]
    ContestedTakeover,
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

/// Proves that the repository has named this cluster as its writer. Every change of a backup or a
/// key requires one. Acquire another after each long wait.
#[derive(Debug)]
pub struct WritePermit {
    position: Position,
    snapshots: Vec<Snapshot>,
    former_snapshots: Vec<Snapshot>,
    images: Vec<ImageSnapshot>,
}

impl WritePermit {
    /// Lists the repository, and claims it if it has no writer and no backups of another cluster.
    ///
    /// # Errors
    /// Returns [`RepositoryError::ReadOnly`] if `writer` may not write.
    pub async fn acquire(repository: &dyn Repository, writer: &Writer) -> Result<Self, RepositoryError> {
        let mut inventory = repository.inventory().await?;
        if let Access::Adopt(claim) = inventory.access(writer) {
            repository.add_claim(&claim).await?;
            inventory = repository.inventory().await?;
        }

        let Access::Write(position) = inventory.access(writer) else { return Err(RepositoryError::ReadOnly) };
        let (snapshots, former_snapshots) =
            inventory.snapshots.into_iter().partition(|it| it.position.term == position.term);
        Ok(Self { position, snapshots, former_snapshots, images: inventory.images })
    }

    /// Returns the position of the next backup.
    #[must_use]
    pub const fn position(&self) -> Position {
        self.position
    }

    /// Returns the snapshots of the writer's term. No others count as its backups.
    #[must_use]
    pub fn snapshots(&self) -> &[Snapshot] {
        &self.snapshots
    }

    /// Returns the snapshots from before the last takeover.
    #[must_use]
    pub fn former_snapshots(&self) -> &[Snapshot] {
        &self.former_snapshots
    }

    /// Returns the images of all terms.
    #[must_use]
    pub fn images(&self) -> &[ImageSnapshot] {
        &self.images
    }

    pub fn all_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().chain(&self.former_snapshots)
    }
}

/// Makes `writer` the writer of a repository. The former one gets no further permit.
///
/// # Errors
/// Returns an error if the repository fails, or if another cluster claims it at the same time.
pub async fn take_over(repository: &dyn Repository, writer: &Writer) -> Result<(), RepositoryError> {
    let Some(claim) = repository.inventory().await?.takeover(writer) else { return Ok(()) };
    repository.add_claim(&claim).await?;

    match repository.inventory().await?.access(writer) {
        Access::Write(_) => Ok(()),
        Access::Adopt(_) | Access::Read => Err(RepositoryError::ContestedTakeover),
    }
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
    async fn add_key(&self, permit: &WritePermit, key: &BackupKey) -> Result<(), RepositoryError>;

    /// Lists the snapshots and the claims, without writing anything.
    async fn inventory(&self) -> Result<Inventory, RepositoryError>;

    /// Stores a claim. Use [`WritePermit::acquire`] or [`take_over`], which check its effect.
    async fn add_claim(&self, claim: &Claim) -> Result<(), RepositoryError>;

    /// Stores a snapshot at the permit's position, and returns the start of its ID. Nothing is stored
    /// unless `content` ends without an error.
    async fn store(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError>;

    /// Writes the content of a snapshot. That of a volume is a tar archive.
    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), RepositoryError>;

    /// Removes the permit's snapshots with these IDs. After an error, any of them may remain.
    async fn forget(
        &self,
        permit: &WritePermit,
        ids: BTreeSet<String>,
        removal: Removal,
    ) -> Result<(), RepositoryError>;

    /// Deletes unused data. Like [`Self::forget`], it fails during any other change.
    async fn prune(&self, permit: &WritePermit) -> Result<(), RepositoryError>;

    /// Checks the structure, and reads a subset of the data. Snapshots may be stored meanwhile, but
    /// nothing may be deleted.
    async fn verify(&self, permit: &WritePermit, subset: DataSubset) -> Result<(), RepositoryError>;

    /// Returns the operations on the files in volumes.
    ///
    /// # Errors
    /// [`RepositoryError::OnlyArchives`] if it does not interpret the content of snapshots.
    fn files(&self) -> Result<&dyn FileRepository, RepositoryError> {
        Err(RepositoryError::OnlyArchives)
    }

    /// Returns the operations on images, unless it cannot hold any.
    fn images(&self) -> Option<&dyn ImageRepository> {
        None
    }
}

/// Stores and reads the archives of images. Data that several archives have is stored once.
#[async_trait]
pub trait ImageRepository: Send + Sync {
    async fn store_image(
        &self,
        permit: &WritePermit,
        image: Digest,
        content: &mut dyn DataReader,
    ) -> Result<ImageSnapshot, RepositoryError>;

    async fn load_image(
        &self,
        snapshot: &ImageSnapshot,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError>;
}

/// The connection to a node that serves one replica.
pub struct ServedReplica<'a> {
    pub reader: &'a mut dyn DataReader,
    pub writer: &'a mut dyn DataWriter,
    /// The content must have one of these.
    pub digests: Vec<PointDigest>,
    /// Whether every version that a manager may run can restore a backup that is not one archive.
    pub allows_files: bool,
}

/// The snapshot of a replica.
pub struct StoredReplica {
    /// The start of its ID.
    pub id: String,
    /// The one of [`ServedReplica::digests`] that it has. The newest, if it has too many files to tell.
    pub digest: Option<PointDigest>,
}

/// The restore of one file or directory.
pub struct PathRestore {
    pub snapshot: Snapshot,
    pub path: VolumePath,
    pub node: NodeId,
    /// The new volume that receives the data.
    pub name: String,
    /// The existing volume into which the data is then moved.
    pub target: Option<PathTarget>,
}

pub struct PathTarget {
    pub volume: String,
    /// The name of a new volume for the data that is replaced. `None` replaces nothing.
    pub replaced_name: Option<String>,
}

/// Stores and reads the single files of volumes. Dropping a future cancels its operation.
#[async_trait]
pub trait FileRepository: Send + Sync {
    /// Stores a snapshot. It is listed only if all of its content has passed the verification.
    async fn store_replica(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        replica: ServedReplica<'_>,
    ) -> Result<StoredReplica, RepositoryError>;

    /// Writes a tar archive with one file or directory of a snapshot, and its parents.
    async fn load_path(
        &self,
        snapshot: &Snapshot,
        path: &VolumePath,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError>;

    /// Offers all entries of a snapshot to `listing`.
    async fn list_files(
        &self,
        snapshot: &Snapshot,
        listing: FileListing,
    ) -> Result<FileListing, RepositoryError>;
}
