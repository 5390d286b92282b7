//! The manager's side of image distribution. It looks up image names in trusted engines, and relays
//! archives from a node that has the image to one that needs it.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_agent::image::{
    self, ExportedImage, HOLDERS_MAX, ImageCall, ImageExport, ImageOffer, ImageRequest, ImageUse,
    ImportError, KnownLayer, TransferLimits, UploadContent, UploadImport,
};
use shoal_agent::task::Controller;
use shoal_control::releases::prepared_image;
use shoal_control::volume_protection::images::built_image;
use shoal_model::disk_limits::BuildPhase;
use shoal_model::host::DiskSpace;
use shoal_model::{
    ContainerId, ContainerSpec, Digest, EngineImage, ImageUser, NodeId, NodeState, Reference, ResolvedImage,
    TaskId, UploadRef, resolved_image,
};
use shoal_net::transport::{Tx, Window};
use shoal_net::{FrameReceiver, FrameSender};
use shoal_raft::RaftHandle;
use shoal_state::protection::is_drilled_on;
use shoal_state::storage::{DataReader, is_moving_to, mounts};
use shoal_state::store::State;
use shoal_wire::{Kind, codec};
use tokio::time::timeout;

use super::export::{Exporter, copy, response};
use super::permits::ImagePermits;
use super::receive::{TransferStats, UploadHolders};
use super::restore::{BackedUpImages, ListingFailed};
use crate::engine::{Engines, InspectedImage};
use crate::error::ApiError;
use crate::repository::OpenRepository;
use crate::role::WhileManager;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Includes the time that the node needs to free space.
const BUILD_CHECK_TIMEOUT: Duration = Duration::from_secs(50);
const ACCEPTANCE_BYTES_MAX: usize = 64;

/// Finds images in the engines of the cluster. A worker can only look into its own engine.
pub(crate) struct Images {
    node: NodeId,
    engines: Arc<Engines>,
    raft: WhileManager<RaftHandle>,
    image_permits: ImagePermits,
    exporter: Exporter,
    stats: Arc<TransferStats>,
}

impl Images {
    pub(crate) fn new(
        engines: Arc<Engines>,
        controller: Arc<dyn Controller>,
        stats: Arc<TransferStats>,
        open_repository: Option<OpenRepository>,
    ) -> Self {
        let backups = BackedUpImages::new(engines.raft.clone(), open_repository);
        Self {
            node: engines.node,
            raft: engines.raft.clone(),
            exporter: Exporter { engines: Arc::clone(&engines), controller, backups },
            engines,
            image_permits: ImagePermits::default(),
            stats,
        }
    }

    /// Returns those of at most 1,000 `images` that `node` holds.
    pub(crate) async fn has_uploads(
        &self,
        node: NodeId,
        images: Vec<UploadRef>,
    ) -> Result<Vec<UploadRef>, String> {
        if node == self.node {
            return self.exporter.store()?.find_uploads(images).await;
        }
        Box::pin(self.call(node, ImageCall::Find(images))).await
    }

    /// Copies a recorded upload to the manager `to`, from any node that has it.
    pub(crate) async fn copy_upload(&self, to: NodeId, image: UploadRef) -> Result<(), String> {
        if to != self.node {
            return Box::pin(self.call(to, ImageCall::Fetch(image))).await;
        }

        // The record has the layers and holders, and this manager may not have applied it yet.
        let raft = self.raft.get().ok_or("this node is not a manager")?;
        Box::pin(raft.read_index()).await.map_err(|error| error.to_string())?;

        let holders =
            UploadHolders { image, exporter: self.exporter.clone(), stats: Arc::clone(&self.stats) };
        self.exporter.store()?.fetch_upload(image, &holders).await
    }

    /// Measures the disk that has this node's copies of uploads.
    pub(crate) async fn upload_disk(&self) -> Option<DiskSpace> {
        self.exporter.store().ok()?.upload_disk().await
    }

    /// Measures the disk of a node's engine for a build.
    pub(crate) async fn check_build(
        &self,
        node: NodeId,
        phase: BuildPhase,
    ) -> Result<Option<DiskSpace>, String> {
        if node == self.node {
            return self.exporter.store()?.check_build(phase).await;
        }

        let asking = timeout(BUILD_CHECK_TIMEOUT, Box::pin(self.call(node, ImageCall::CheckBuild(phase))));
        asking.await.map_err(|_| format!("no response within {} s", BUILD_CHECK_TIMEOUT.as_secs()))?
    }

    async fn call<T: DeserializeOwned>(&self, node: NodeId, call: ImageCall) -> Result<T, String> {
        let opened = self.engines.open_stream(node, Kind::ImageCall, &call, Window::Large).await;
        let (_tx, mut rx) = opened.map_err(|error| error.to_string())?;
        response(&mut rx).await
    }

    /// Verifies an untrusted upload, and stores it on this node.
    pub(crate) async fn import_upload(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> Result<UploadContent, ImportError> {
        self.exporter.store().map_err(ImportError::Failed)?.import_upload(import, archive).await
    }

    /// Reads an image from `node`. The caller must limit the size and duration of the archive.
    pub(crate) async fn export_image(
        &self,
        node: NodeId,
        export: ImageExport,
    ) -> Result<Box<dyn DataReader>, String> {
        Box::pin(self.exporter.open(node, export)).await
    }

    /// Like [`Self::export_image`], for a whole, uncompressed archive. It fails at its end if it
    /// does not match the image's ID.
    pub(crate) async fn export_verified(
        &self,
        node: NodeId,
        image: ExportedImage,
    ) -> Result<Box<dyn DataReader>, String> {
        let archive = self.export_image(node, ImageExport { image, omit: 0, compress: false }).await?;
        Ok(self.exporter.store()?.verify_image(image, archive))
    }

    /// Serves [`Kind::ImageCall`].
    pub(crate) async fn serve_call(&self, from: NodeId, call: ImageCall, mut tx: FrameSender) {
        let serve = async move {
            let sent = match call {
                ImageCall::Export(export) => return self.exporter.serve(export, tx).await,
                ImageCall::Find(images) => {
                    let found = self.has_uploads(self.node, images).await;
                    tx.send_message(Kind::ImageCall, &found).await
                }
                ImageCall::Permits(image) => {
                    let permits = self.permits_here(image).await;
                    tx.send_message(Kind::ImageCall, &permits).await
                }
                ImageCall::CheckBuild(phase) => {
                    let disk = self.check_build(self.node, phase).await;
                    tx.send_message(Kind::ImageCall, &disk).await
                }
                ImageCall::Fetch(image) => {
                    let copied = self.copy_upload(self.node, image).await;
                    tx.send_message(Kind::ImageCall, &copied).await
                }
            };
            if sent.is_ok() {
                drop(tx.finish().await);
            }
        };
        self.engines.while_manager(from, Box::pin(serve)).await;
    }

    /// Looks up an image name in the engine of `node`.
    async fn inspect_image(&self, node: NodeId, name: &str) -> Result<Option<InspectedImage>, ApiError> {
        let Some(connector) = &self.engines.connector else { return Ok(None) };
        let engine = self.engines.open(node, Window::Large).await?;
        let name = Reference::parse(name).exact();
        match timeout(INSPECT_TIMEOUT, connector.inspect_image(engine, node, &name)).await {
            Ok(inspected) => inspected.map_err(|error| ApiError::NotReady(error.to_string())),
            Err(_) => Err(ApiError::NotReady(format!("no response within {} s", INSPECT_TIMEOUT.as_secs()))),
        }
    }

    /// A node without an engine has no images.
    async fn permits_here(&self, image: ImageUse) -> Result<bool, String> {
        let Ok(store) = self.exporter.store() else { return Ok(false) };
        store.permits(image).await
    }

    /// Returns whether `node` has the image `id`, and lets `user` run it.
    async fn permits(&self, node: NodeId, id: Digest, user: &ImageUser) -> Result<bool, String> {
        if *user == ImageUser::Administrator {
            return Ok(true);
        }

        let image = ImageUse { id, user: user.clone() };
        if node == self.node {
            return self.permits_here(image).await;
        }

        let call = ImageCall::Permits(image);
        let asking = timeout(INSPECT_TIMEOUT, Box::pin(self.call(node, call))).await;
        match asking.map_err(|error| error.to_string()).flatten() {
            // Such a node has no records, and its tenants must keep their images during an upgrade.
            Err(_) if self.engines.endpoint.node_version(node).is_some_and(|it| it < ImageUse::SINCE) => {
                Ok(true)
            }
            result => result,
        }
    }

    /// Looks up an image name in the engine of `node`. One that `user` may not run counts as
    /// absent.
    pub(crate) async fn find_on(
        &self,
        node: NodeId,
        name: &str,
        user: &ImageUser,
    ) -> Result<Option<InspectedImage>, ApiError> {
        let Some(found) = self.inspect_image(node, name).await? else { return Ok(None) };
        let is_permitted = self.permits(node, found.image.id, user).await.map_err(ApiError::NotReady)?;
        Ok(is_permitted.then_some(found))
    }

    /// Like [`Self::find_on`], for this manager's engine. If it has no such image, returns the
    /// newest one among the other managers.
    pub(crate) async fn find_on_managers(&self, name: &str, user: &ImageUser) -> Option<EngineImage> {
        if let Ok(Some(own)) = self.find_on(self.node, name, user).await {
            return Some(own.image);
        }
        let state = self.raft.get()?.state();
        let others = state.nodes().filter(|node| node.manager.is_some() && node.id != self.node);
        let ready = others.filter(|node| node.status.state == NodeState::Ready);
        let lookups: Vec<_> = ready.map(|node| self.find_on(node.id, name, user)).collect();
        let found = futures_util::future::join_all(lookups).await.into_iter().flatten().flatten();
        found.max_by_key(|found| found.created).map(|found| found.image)
    }

    /// Serves [`Kind::ImageContent`].
    pub(crate) async fn serve_image(
        &self,
        from: NodeId,
        body: &[u8],
        mut tx: FrameSender,
        rx: FrameReceiver,
    ) -> Option<()> {
        let request = codec::decode::<ImageRequest>(body, tx.version())
            .ok()
            .filter(|it| it.skip.len() <= HOLDERS_MAX)?;
        let _permit = self.image_permits.acquire(from).await?;
        let (container, user) = &self.container_on(from, request.task).await?;
        let mut offer = match request.upload {
            Some(upload) if !container.uploads().any(|it| it == upload) => return None,
            Some(upload) => {
                image::offer_upload(&self.raft.get()?.state(), upload, self.node, from, &request.skip)
            }
            // An uploaded image is unrelated to other images with the same name.
            None if !container.uploaded_image.is_empty() => return None,
            None => Box::pin(self.offer_named(container, user, from, &request.skip)).await.ok()?,
        };
        if offer.is_none() {
            offer = Box::pin(self.offer_backup(container, &request)).await.ok()?;
        }

        let is_down = match request.upload {
            Some(upload) => image::is_holder_down(&self.raft.get()?.state(), upload),
            None => image::is_source_down(&self.raft.get()?.state(), container),
        };
        if offer.is_none() && is_down {
            // Close the stream without a response, which makes the receiver try again later.
            return None;
        }
        tx.send_message(Kind::ImageContent, &offer).await.ok()?;
        let Some(ImageOffer { id, size, holder, .. }) = offer else { return tx.finish().await.ok() };

        let omit = timeout(TransferLimits::IDLE, acceptance(rx)).await.ok()??;
        let image = request.upload.map_or(ExportedImage::Engine(id), ExportedImage::Upload);
        self.relay_image(holder, ImageExport { image, omit, compress: true }, size, tx.into_raw()).await;
        Some(())
    }

    async fn offer_backup(
        &self,
        container: &ContainerSpec,
        request: &ImageRequest,
    ) -> Result<Option<ImageOffer>, ListingFailed> {
        let backups = &self.exporter.backups;
        match (request.upload, built_image(container)) {
            (Some(upload), _) => backups.offer_upload(upload, &request.skip).await,
            (None, Some(image)) => backups.offer(image.id, image.size, &request.skip).await,
            (None, None) => Ok(None),
        }
    }

    /// Chooses the next node to supply the image that `container` names, among those that let
    /// `user` run it. Fails if there is none, but a node has not responded.
    async fn offer_named(
        &self,
        container: &ContainerSpec,
        user: &ImageUser,
        receiver: NodeId,
        skip: &[NodeId],
    ) -> Result<Option<ImageOffer>, String> {
        let name = match resolved_image(container) {
            Some(ResolvedImage::Engine(_)) => None,
            Some(ResolvedImage::Registry(digest)) => Some(Reference::parse(&container.image).pinned(digest)),
            Some(ResolvedImage::Unresolved) | None => Some(container.image.clone()),
        };
        let on_manager = match name {
            Some(name) => self.find_on_managers(&name, user).await,
            None => None,
        };

        let state = self.raft.get().ok_or("this node is not a manager")?.state();
        let (mut skip, mut failure) = (skip.to_vec(), None);
        while skip.len() <= HOLDERS_MAX
            && let Some(mut offer) = image::offer(&state, container, on_manager, receiver, &skip)
        {
            let permits = self.permits(offer.holder, offer.id, user).await;
            if permits != Ok(true) {
                skip.push(offer.holder);
                failure = failure.or_else(|| permits.err());
                continue;
            }

            // The receiver compares this list with the verified configuration.
            if let Ok(Some(found)) = self.inspect_image(offer.holder, &offer.id.to_string()).await {
                offer.layers =
                    found.layers.into_iter().map(|digest| KnownLayer { digest, size: None }).collect();
            }
            return Ok(Some(offer));
        }
        failure.map_or(Ok(None), Err)
    }

    /// Returns the container spec and the image's user of an active task on `node`, of a task whose
    /// volumes are moving or replicated to `node`, of a future task that `node` prepares for a release,
    /// or of a cluster container that `node` is creating.
    async fn container_on(&self, node: NodeId, id: TaskId) -> Option<(ContainerSpec, ImageUser)> {
        let raft = self.raft.get()?;
        let find = |state: State| {
            if let Some(container) = state.container(ContainerId::from_u128(id.as_u128())) {
                let is_creating = container.node == Some(node) && !container.state.exists();
                return (is_creating && container.spec.resolved_image.is_some())
                    .then(|| (container.spec.image_spec(), ImageUser::Administrator));
            }
            let Some(task) = state.task(id) else {
                return prepared_image(&state, node, id).map(|it| (it.container.clone(), it.user.clone()));
            };
            let is_own = task.node_id == Some(node) && task.occupies_node();
            let mut replicated =
                state.protection().volumes.iter().filter(|(_, it)| it.replicas.contains_key(&node));
            let mut is_standby =
                || task.is_live() && replicated.any(|(volume, _)| mounts(&state, task, volume));
            (is_own || is_standby() || is_drilled_on(&state, task, node) || is_moving_to(&state, task, node))
                .then(|| (task.spec.container.clone(), ImageUser::of(&task.spec)))
        };
        if let Some(found) = find(raft.state()) {
            return Some(found);
        }
        // This manager may not have applied the assignment yet.
        raft.read_index().await.ok()?;
        find(raft.state())
    }

    /// Copies an archive to `tx`. The stream is reset if `holder` does not send the whole archive.
    async fn relay_image(&self, holder: NodeId, export: ImageExport, size: Option<u64>, mut tx: Box<dyn Tx>) {
        let limits = TransferLimits::for_size(size);
        let relay = async {
            // The engine cannot cancel an export. Wait for the export even if the receiver has
            // disconnected, so that the request keeps its permit while the engine is working.
            let opened = timeout(limits.first_byte, self.export_image(holder, export)).await;
            let archive = opened.map_err(|_| "the engine took too long to export the image".to_owned())??;
            copy(archive, &mut *tx, limits.bytes, limits.first_byte).await
        };

        let result = timeout(limits.total, relay).await;
        match result.map_err(|error| error.to_string()).flatten() {
            Ok(()) => drop(tx.finish()),
            Err(error) => {
                tracing::info!(%holder, image = ?export.image, error, "failed to relay image");
                tx.reset();
            }
        }
    }
}

/// Returns the number of layers to omit, or `None` if the receiver already has the image.
async fn acceptance(mut rx: FrameReceiver) -> Option<u32> {
    rx.set_limit(ACCEPTANCE_BYTES_MAX);
    rx.recv().await.ok()??.decode().ok()
}
