//! The operations on a node's own images that transfers, uploads and backups need.

use serde::{Deserialize, Serialize};
use shoal_model::disk_limits::BuildPhase;
use shoal_model::fields::VariantSince;
use shoal_model::host::DiskSpace;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, Digest, ImageUser, UploadLayer, UploadRef};
use shoal_state::storage::DataReader;

use super::transfer::ImageOffers;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportedImage {
    Upload(UploadRef),
    /// Any other image, by its ID in either image store.
    Engine(Digest),
}

/// A manager's request about the images of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageCall {
    /// Returns `()`, followed by the archive.
    Export(ImageExport),
    /// Returns those of the uploads that the node holds.
    Find(Vec<UploadRef>),
    /// Makes a manager fetch a recorded upload, and returns `()`.
    Fetch(UploadRef),
    /// Returns whether the node has the image, and lets the user run it.
    Permits(#[serde(with = "VariantSince::<5>")] ImageUse),
    /// Returns the result of [`ImageStore::check_build`].
    CheckBuild(#[serde(with = "VariantSince::<5>")] BuildPhase),
}

/// An image in a node's engine, and the party that would run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUse {
    /// The image's ID in either image store.
    pub id: Digest,
    pub user: ImageUser,
}

impl ImageUse {
    /// The first version whose nodes record the owners of their images.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 5);
}

/// A manager's request for an image of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageExport {
    pub image: ExportedImage,
    /// The number of leading layers that the receiver has.
    pub omit: u32,
    /// Whether to compress the archive with zstd.
    pub compress: bool,
}

/// The conditions for an untrusted upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadImport {
    /// The digest of the configuration.
    pub id: Digest,
    /// The layers of an upload of the same owner that the node holds. The archive may omit the
    /// leading layers that it shares with them.
    pub present: Vec<UploadLayer>,
    /// Maximum size of the uncompressed archive.
    pub bytes_max: u64,
}

/// The description of a verified upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadContent {
    pub image: UploadRef,
    pub architecture: String,
    pub layers: Vec<UploadLayer>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// The sender is at fault.
    #[error("{0}")]
    Invalid(String),
    #[error("the archive is larger than {0} bytes")]
    TooLarge(u64),
    #[error("the archive lacks a layer of its image: send all layers")]
    MissingLayers,
    /// The node or its disk is at fault.
    #[error("{0}")]
    Failed(String),
}

/// The images in a node's engine, and the uploads that it holds outside of it.
pub trait ImageStore: Send + Sync {
    /// Returns those of the `images` that the node holds.
    fn find_uploads(&self, images: Vec<UploadRef>) -> BoxFuture<'_, Result<Vec<UploadRef>, String>>;

    /// Measures the disk that has the node's copies of uploads. Returns `None` if it has none.
    fn upload_disk(&self) -> BoxFuture<'_, Option<DiskSpace>>;

    /// Measures the engine's disk for a build, or returns `None` if the node cannot access it. When
    /// the build is starting, the node becomes a build node, and first frees space.
    fn check_build(&self, phase: BuildPhase) -> BoxFuture<'_, Result<Option<DiskSpace>, String>>;

    /// Returns whether the engine has the image, and its [owners](super::owners) include the user.
    fn permits(&self, image: ImageUse) -> BoxFuture<'_, Result<bool, String>>;

    /// Receives an upload from one of the nodes that `offers` names, unless this one holds it.
    fn fetch_upload<'a>(
        &'a self,
        image: UploadRef,
        offers: &'a dyn ImageOffers,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Verifies and stores an upload of any architecture. It is removed again unless the cluster
    /// records it within [`UPLOAD_GRACE`](super::cleanup::UPLOAD_GRACE).
    fn import_upload(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>>;

    /// Verifies a complete archive against `id`, and loads the image without tags. `size` must come
    /// from a trusted source. Returns the image's ID in this engine.
    fn import_image(
        &self,
        id: Digest,
        size: Option<u64>,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<String, String>>;

    /// Passes an uncompressed archive through. It fails at its end unless it has all of `image`.
    fn verify_image(&self, image: ExportedImage, archive: Box<dyn DataReader>) -> Box<dyn DataReader>;

    /// Returns once the archive is ready to be read.
    fn export_image(&self, export: ImageExport) -> BoxFuture<'_, Result<Box<dyn DataReader>, String>>;
}
