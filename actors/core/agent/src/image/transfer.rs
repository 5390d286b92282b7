//! Decides how a node gets the image of a task, and which peer supplies it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::fields::{InfoSince, Since};
use shoal_model::{
    BoxFuture, ContainerSpec, Digest, EngineImage, NodeId, NodeState, Reference, ResolvedImage, TaskId,
    TaskState, UploadLayer, UploadRef, is_same_image, resolved_image,
};
use shoal_state::storage::DataReader;
use shoal_state::store::State;

use super::cleanup::UsageQuery;

/// Maximum number of nodes that are asked for one image.
pub const HOLDERS_MAX: usize = 16;

/// One way to get an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Use the local image with this name or ID.
    Cached(String),
    /// Pull this name from its registry.
    Pull(String),
    /// Receive the image from another node.
    Transfer,
}

/// Returns the ways to get a container's image, in the order in which a node tries them.
#[must_use]
pub fn steps(container: &ContainerSpec) -> Vec<Step> {
    let reference = Reference::parse(&container.image);
    let name = reference.exact();
    match resolved_image(container) {
        None => vec![Step::Cached(name.clone()), Step::Pull(name), Step::Transfer],
        Some(ResolvedImage::Unresolved) => vec![Step::Pull(name.clone()), Step::Cached(name), Step::Transfer],
        Some(ResolvedImage::Registry(digest)) => {
            let pinned = reference.pinned(digest);
            vec![Step::Cached(pinned.clone()), Step::Pull(pinned), Step::Transfer]
        }
        Some(ResolvedImage::Engine(image)) => {
            let pinned = image.digest.map(|digest| reference.pinned(digest));
            let cached = [Some(image.id.to_string()), pinned.clone()].into_iter().flatten().map(Step::Cached);
            // The manager's registry lookup failed or was skipped, so try pulling last.
            cached.chain([Step::Transfer]).chain(pinned.map(Step::Pull)).collect()
        }
    }
}

/// A node's request for the image of one of its tasks or cluster containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRequest {
    pub task: TaskId,
    /// Nodes that have already failed to supply the image.
    pub skip: Vec<NodeId>,
    /// Asks for this upload of the task instead of its named image.
    #[serde(with = "Since::<4>")]
    pub upload: Option<UploadRef>,
}

/// A manager's response to an [`ImageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOffer {
    /// The digest against which the receiver verifies the archive.
    pub id: Digest,
    /// The size of the image in bytes, if a trusted source has reported it.
    pub size: Option<u64>,
    /// The node that is asked for the archive. It is not trusted.
    pub holder: NodeId,
    /// The image's layers, starting with the base. Empty if they are unknown.
    #[serde(with = "InfoSince::<4>")]
    pub layers: Vec<KnownLayer>,
}

impl ImageOffer {
    /// The holder of an image that comes from the destination of backups.
    pub const BACKUP: NodeId = NodeId::from_u128(0);
}

/// A layer that a transfer may omit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownLayer {
    /// The digest of the uncompressed content.
    pub digest: Digest,
    /// The uncompressed size in bytes. It is known only for uploads.
    pub size: Option<u64>,
}

impl From<&UploadLayer> for KnownLayer {
    fn from(layer: &UploadLayer) -> Self {
        Self { digest: layer.digest, size: Some(layer.size) }
    }
}

/// Returns how many leading layers two images share. An engine can reuse no others.
pub fn shared_layers(first: impl Iterator<Item = Digest>, second: &[Digest]) -> usize {
    first.zip(second).take_while(|(a, b)| a == *b).count()
}

fn has_started(state: TaskState) -> bool {
    (TaskState::Ready..TaskState::Rejected).contains(&state)
}

fn is_ready(state: &State, id: NodeId) -> bool {
    state.node(id).is_some_and(|node| node.status.state == NodeState::Ready)
}

/// Chooses the next node to supply an upload to `receiver`. The manager `relay` comes first if it
/// has a copy, which saves a hop.
#[must_use]
pub fn offer_upload(
    state: &State,
    image: UploadRef,
    relay: NodeId,
    receiver: NodeId,
    skip: &[NodeId],
) -> Option<ImageOffer> {
    let upload = state.uploads().find(image.id);
    let mut recorded: Vec<NodeId> = upload.iter().flat_map(|upload| upload.holders.iter().copied()).collect();
    recorded.sort_by_key(|node| *node != relay);

    let managers = state.nodes().filter(|node| node.manager.is_some()).map(|node| node.id);
    let users = state
        .tasks()
        .filter(|task| has_started(task.status.state) && task.spec.container.uploads().any(|it| it == image));
    let mut holders = recorded.into_iter().chain(managers).chain(users.filter_map(|task| task.node_id));

    Some(ImageOffer {
        id: image.id,
        size: upload.map(|upload| upload.size()),
        holder: holders.find(|id| *id != receiver && !skip.contains(id) && is_ready(state, *id))?,
        layers: upload.iter().flat_map(|upload| &upload.layers).map(KnownLayer::from).collect(),
    })
}

/// Like [`is_source_down`], for the recorded holders of an upload.
#[must_use]
pub fn is_holder_down(state: &State, image: UploadRef) -> bool {
    let mut holders = state.uploads().find(image.id).into_iter().flat_map(|upload| &upload.holders);
    holders.any(|id| state.node(*id).is_some() && !is_ready(state, *id))
}

/// Chooses the next node to supply a container's image to `receiver`.
///
/// `on_manager` is the image of that name on a manager. It is ignored if the recorded image is a
/// [`ResolvedImage::Engine`].
#[must_use]
pub fn offer(
    state: &State,
    container: &ContainerSpec,
    on_manager: Option<EngineImage>,
    receiver: NodeId,
    skip: &[NodeId],
) -> Option<ImageOffer> {
    let (id, trusted) = match (resolved_image(container), on_manager) {
        (Some(ResolvedImage::Engine(image)), _) | (_, Some(image)) => (image.id, Some(image)),
        // The containerd image store keeps the registry's manifests, so the digest is also an ID.
        (Some(ResolvedImage::Registry(digest)), None) => (digest, None),
        (Some(ResolvedImage::Unresolved) | None, None) => return None,
    };
    let managers = state.nodes().filter(|node| node.manager.is_some()).map(|node| node.id);
    let users = state
        .tasks()
        .filter(|task| has_started(task.status.state) && is_same_image(&task.spec.container, container));
    let containers = state.containers().filter(|user| {
        let is_same =
            matches!(user.spec.resolved_image, Some(ResolvedImage::Engine(image)) if image.id == id);
        is_same && user.state.exists()
    });
    let mut holders = trusted
        .map(|image| image.node)
        .into_iter()
        .chain(managers)
        .chain(users.filter_map(|task| task.node_id))
        .chain(containers.filter_map(|user| user.node));
    let holder = holders.find(|id| *id != receiver && !skip.contains(id) && is_ready(state, *id))?;
    Some(ImageOffer { id, size: trusted.map(|image| image.size), holder, layers: Vec::new() })
}

/// Returns whether the node that supplied a container's image is still a member but not ready. If
/// no other node has the image, tasks then wait for that node instead of being rejected.
#[must_use]
pub fn is_source_down(state: &State, container: &ContainerSpec) -> bool {
    let Some(ResolvedImage::Engine(image)) = resolved_image(container) else { return false };
    state.node(image.node).is_some_and(|node| node.status.state != NodeState::Ready)
}

/// Size and time limits of one transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferLimits {
    /// Maximum size of the archive in bytes.
    pub bytes: u64,
    /// Timeout for the first byte from the sending node.
    pub first_byte: Duration,
    /// Maximum duration, including the time that the receiving engine takes.
    pub total: Duration,
    /// Maximum time without data once the transfer has begun.
    idle: Duration,
    /// Minimum rate, in bytes per second.
    rate_min: u32,
}

impl TransferLimits {
    /// Maximum time without data between nodes.
    pub const IDLE: Duration = Duration::from_secs(30);
    /// Minimum rate between nodes, in bytes per second.
    const RATE_MIN: u32 = 128 << 10;
    /// Lowest expected rate at which a busy engine exports an image, in bytes per second. A retry
    /// starts over, so a slower engine can never supply the image.
    const EXPORT_RATE: u64 = 1 << 20;
    const SIZE_MAX: u64 = 128 << 30;
    const BASE_TIME: Duration = Duration::from_secs(300);
    const UNKNOWN_SIZE: Self = Self {
        bytes: 16 << 30,
        first_byte: Self::IDLE,
        total: Duration::from_secs(1200),
        idle: Self::IDLE,
        rate_min: Self::RATE_MIN,
    };

    /// Returns the limits for an image of `size` bytes.
    #[must_use]
    pub fn for_size(size: Option<u64>) -> Self {
        let Some(size) = size.map(|size| size.min(Self::SIZE_MAX)) else { return Self::UNKNOWN_SIZE };
        Self {
            // An archive may hold several platforms, and has a header for every file.
            bytes: (8 * size + (256 << 20)).min(Self::SIZE_MAX),
            // The sender writes the whole archive to disk before it sends any of it.
            first_byte: Self::IDLE + Duration::from_secs(size / Self::EXPORT_RATE),
            total: Self::BASE_TIME + Duration::from_secs(size / u64::from(Self::RATE_MIN)),
            ..Self::UNKNOWN_SIZE
        }
    }

    /// Returns the limits for a client's archive of at most `bytes_max`. Its link may be so slow
    /// that one compressed block takes minutes.
    #[must_use]
    pub fn for_upload(bytes_max: u64) -> Self {
        Self {
            bytes: bytes_max.min(Self::SIZE_MAX),
            first_byte: Self::BASE_TIME,
            total: Duration::from_secs(24 * 3600),
            idle: Self::BASE_TIME,
            rate_min: 1 << 10,
        }
    }

    /// Limits the archive to a quarter of the `free` bytes on the target disk, so that concurrent
    /// transfers cannot fill it. If the image's `size` is known from a trusted source, twice that
    /// size is allowed regardless of free space.
    #[must_use]
    pub fn within(self, size: Option<u64>, free: u64) -> Self {
        let allowed = (free / 4).max(size.unwrap_or_default().saturating_mul(2));
        Self { bytes: self.bytes.min(allowed), ..self }
    }
}

/// Enforces the minimum transfer rate with a time budget. Received data adds to the budget and
/// waiting consumes it. It is capped at the time without data, so an early burst cannot make up
/// for a slow transfer later.
#[derive(Debug, Clone, Copy)]
pub struct TransferBudget {
    /// How long to wait for the next data.
    pub allowance: Duration,
    has_started: bool,
    limits: TransferLimits,
}

impl TransferBudget {
    #[must_use]
    pub fn new(limits: TransferLimits) -> Self {
        Self { allowance: limits.first_byte, has_started: false, limits }
    }

    /// Records that `bytes` arrived after a wait of `waited`.
    pub fn record(&mut self, bytes: usize, waited: Duration) {
        let TransferLimits { idle, rate_min, .. } = self.limits;
        let earned = Duration::from_secs(bytes as u64) / rate_min;
        let left = if self.has_started { self.allowance.saturating_sub(waited) } else { idle };

        self.allowance = left.saturating_add(earned).min(idle);
        self.has_started = true;
    }
}

/// An offered tar archive with an image's blobs, which may be compressed with zstd.
pub trait PendingArchive: Send {
    /// Starts the transfer. The sender may leave out the first `omit` layers.
    fn accept(self: Box<Self>, omit: u32) -> BoxFuture<'static, Result<Box<dyn DataReader>, String>>;
}

/// An offer and its archive.
pub type Transfer = (ImageOffer, Box<dyn PendingArchive>);

/// The nodes that may have one image.
pub trait ImageOffers: Send + Sync {
    /// Returns the offer of a node that is not in `skip`, or `None` if there are no more.
    fn next<'a>(&'a self, skip: &'a [NodeId]) -> BoxFuture<'a, Result<Option<Transfer>, String>>;
}

/// The offers that managers make for an image of a task.
pub struct TaskOffers<'a> {
    pub source: &'a dyn ImageSource,
    pub request: ImageRequest,
}

impl ImageOffers for TaskOffers<'_> {
    fn next<'a>(&'a self, skip: &'a [NodeId]) -> BoxFuture<'a, Result<Option<Transfer>, String>> {
        let request = ImageRequest { skip: skip.to_vec(), ..self.request };
        Box::pin(async move { self.source.offer(&request).await })
    }
}

/// Fetches images from other nodes.
pub trait ImageSource: Send + Sync + 'static {
    /// Asks a manager for the next node that has the image. Returns `None` if there are no more.
    fn offer<'a>(&'a self, request: &'a ImageRequest) -> BoxFuture<'a, Result<Option<Transfer>, String>>;

    /// Asks a manager which of these [keys](super::cleanup::keys) the cluster uses. Fails without a
    /// leader, because an outdated state may lack a service.
    fn keys_in_use(&self, query: UsageQuery) -> BoxFuture<'_, Result<BTreeSet<String>, String>>;
}
