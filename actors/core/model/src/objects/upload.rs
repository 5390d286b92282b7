//! Images and project files that clients upload to a stack, and that no registry has.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Digest, NodeId, Timestamp};

/// Identifies an upload in both of the engine's image stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UploadRef {
    /// The digest of the configuration, which is the image's ID in the classic store.
    pub id: Digest,
    /// The digest of the generated manifest, which is the image's ID in the containerd store.
    pub manifest: Digest,
}

impl UploadRef {
    /// Stands for an image that is not built yet. Only dry runs accept it.
    pub const PENDING: Self = Self { id: Digest([0; 32]), manifest: Digest([0; 32]) };

    /// Returns whether `digest` is the image's ID in one of the stores.
    #[must_use]
    pub fn has_digest(self, digest: Digest) -> bool {
        self.id == digest || self.manifest == digest
    }
}

/// An uncompressed layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UploadLayer {
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
}

/// An image whose content a manager has received for a stack, and has verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    pub stack: String,
    pub image: UploadRef,
    /// The architecture in the image's configuration, such as `amd64`.
    pub architecture: String,
    /// The layers, starting with the base.
    pub layers: Vec<UploadLayer>,
    /// The nodes that have reported a copy while they were managers.
    pub holders: BTreeSet<NodeId>,
    /// When a client last sent or asked for the upload. Set only by `State::apply`.
    pub renewed_at: Timestamp,
}

impl Upload {
    /// Returns the size of all layers in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.layers.iter().map(|layer| layer.size).fold(0, u64::saturating_add)
    }
}

/// A file or directory of a Compose project, of which each node makes a copy for each upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectFiles {
    pub upload: UploadRef,
    /// The path within the project, with slashes.
    pub path: String,
    /// Whether the path is a single file.
    pub is_file: bool,
    /// Whether services can write to the path, and their writes may be discarded.
    pub is_disposable: bool,
}

impl ProjectFiles {
    /// The directory of the upload that has the files.
    pub const DIRECTORY: &str = "files";
    /// The name that a single file has in [`Self::DIRECTORY`].
    pub const FILE_NAME: &str = "content";
    /// An empty file next to a single file that is data. The application's version of that file
    /// wins over the upload's.
    pub const DATA_MARKER: &str = ".shoal-data";
    /// The first bytes of an SQLite database, whose version in a volume also wins.
    pub const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
}

/// A file or directory of a Compose project that an ordinary volume follows. Its node applies the
/// project's changes, and keeps the application's. The upload has the layout of [`ProjectFiles`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkout {
    pub upload: UploadRef,
    /// The path within the project, with slashes.
    pub path: String,
    /// Whether the path is a single file.
    pub is_file: bool,
}

/// What a release does with a file that both the project and the application have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictChoice {
    /// The application's version stays.
    Keep,
    /// The application's version moves to a new volume.
    Replace,
}

impl ConflictChoice {
    /// Returns the choice called `keep` or `replace`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "keep" => Some(Self::Keep),
            "replace" => Some(Self::Replace),
            _ => None,
        }
    }
}
