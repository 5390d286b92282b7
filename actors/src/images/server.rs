//! The manager's side of image distribution. It looks up image names in trusted engines, and relays
//! archives from a node that has the image to one that needs it.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::image::{self, HOLDERS_MAX, ImageOffer, ImageRequest, TransferLimits};
use shoal_model::{
    ContainerId, ContainerSpec, EngineImage, NodeId, NodeState, Reference, ResolvedImage, TaskId,
    resolved_image,
};
use shoal_net::transport::{Tx, Window};
use shoal_net::{FrameReceiver, FrameSender};
use shoal_raft::RaftHandle;
use shoal_state::protection::is_drilled_on;
use shoal_state::storage::{is_moving_to, mounts};
use shoal_state::store::State;
use shoal_wire::{Kind, codec};
use tokio::time::timeout;

use super::permits::ImagePermits;
use crate::engine::{Engines, InspectedImage};
use crate::error::ApiError;
use crate::role::WhileManager;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Finds images in the engines of the cluster. A worker can only look into its own engine.
pub(crate) struct Images {
    node: NodeId,
    engines: Arc<Engines>,
    raft: WhileManager<RaftHandle>,
    image_permits: ImagePermits,
}

impl Images {
    pub(crate) fn new(node: NodeId, engines: Arc<Engines>, raft: WhileManager<RaftHandle>) -> Self {
        Self { node, engines, raft, image_permits: ImagePermits::default() }
    }

    /// Looks up an image name in the engine of `node`.
    pub(crate) async fn inspect_image(
        &self,
        node: NodeId,
        name: &str,
    ) -> Result<Option<InspectedImage>, ApiError> {
        let Some(connector) = &self.engines.connector else { return Ok(None) };
        let engine = self.engines.open(node, Window::Large).await?;
        let name = Reference::parse(name).exact();
        match timeout(INSPECT_TIMEOUT, connector.inspect_image(engine, node, &name)).await {
            Ok(inspected) => inspected.map_err(|error| ApiError::NotReady(error.to_string())),
            Err(_) => Err(ApiError::NotReady(format!("no response within {} s", INSPECT_TIMEOUT.as_secs()))),
        }
    }

    /// Returns the image with this name in this manager's engine. If there is none, returns the
    /// newest image with this name among the other managers.
    pub(crate) async fn find_on_managers(&self, name: &str) -> Option<EngineImage> {
        if let Ok(Some(own)) = self.inspect_image(self.node, name).await {
            return Some(own.image);
        }
        let state = self.raft.get()?.state();
        let others = state.nodes().filter(|node| node.manager.is_some() && node.id != self.node);
        let ready = others.filter(|node| node.status.state == NodeState::Ready);
        let lookups: Vec<_> = ready.map(|node| self.inspect_image(node.id, name)).collect();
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
        let container = &self.container_on(from, request.task).await?;
        let reference = Reference::parse(&container.image);
        let on_manager = match resolved_image(container) {
            Some(ResolvedImage::Engine(_)) => None,
            Some(ResolvedImage::Registry(digest)) => self.find_on_managers(&reference.pinned(digest)).await,
            Some(ResolvedImage::Unresolved) | None => self.find_on_managers(&container.image).await,
        };
        let state = self.raft.get()?.state();
        let offer = image::offer(&state, container, on_manager, from, &request.skip);
        if offer.is_none() && image::is_source_down(&state, container) {
            // Close the stream without a response, which makes the receiver try again later.
            return None;
        }
        tx.send_message(Kind::ImageContent, &offer).await.ok()?;
        let Some(ImageOffer { id, size, holder }) = offer else { return tx.finish().await.ok() };
        // The receiver closes the stream if it already has an image with this ID.
        let (early, mut rx) = rx.into_raw();
        if early.is_empty() {
            timeout(TransferLimits::IDLE, rx.read()).await.ok()?.ok()??;
        }
        self.relay_image(holder, &id.to_string(), size, tx.into_raw()).await;
        Some(())
    }

    /// Returns the container spec of an active task on `node`, of a task whose volumes are moving
    /// or replicated to `node`, or of a cluster container that `node` is creating.
    async fn container_on(&self, node: NodeId, id: TaskId) -> Option<ContainerSpec> {
        let raft = self.raft.get()?;
        let find = |state: State| {
            if let Some(container) = state.container(ContainerId::from_u128(id.as_u128())) {
                let is_creating = container.node == Some(node) && !container.state.exists();
                return (is_creating && container.spec.resolved_image.is_some())
                    .then(|| container.spec.image_spec());
            }
            let task = state.task(id)?;
            let is_own = task.node_id == Some(node) && task.occupies_node();
            let mut replicated =
                state.protection().volumes.iter().filter(|(_, it)| it.replicas.contains_key(&node));
            let mut is_standby =
                || task.is_live() && replicated.any(|(volume, _)| mounts(&state, task, volume));
            (is_own || is_standby() || is_drilled_on(&state, task, node) || is_moving_to(&state, task, node))
                .then(|| task.spec.container.clone())
        };
        if let Some(found) = find(raft.state()) {
            return Some(found);
        }
        // This manager may not have applied the assignment yet.
        raft.read_index().await.ok()?;
        find(raft.state())
    }

    /// Copies an archive to `tx`. The stream is reset if `holder` does not send the whole archive.
    async fn relay_image(&self, holder: NodeId, name: &str, size: Option<u64>, mut tx: Box<dyn Tx>) {
        let limits = TransferLimits::for_size(size);
        let result = timeout(limits.total, self.copy_image(holder, name, limits, &mut *tx)).await;
        match result.map_err(|error| error.to_string()).flatten() {
            Ok(()) => drop(tx.finish()),
            Err(error) => {
                tracing::info!(%holder, image = name, error, "failed to relay image");
                tx.reset();
            }
        }
    }

    async fn copy_image(
        &self,
        holder: NodeId,
        name: &str,
        limits: TransferLimits,
        tx: &mut dyn Tx,
    ) -> Result<(), String> {
        let connector = self.engines.connector.as_ref().ok_or("this manager has no container engine")?;
        let engine = self.engines.open(holder, Window::Large).await.map_err(|error| error.to_string())?;
        // The engine cannot cancel an export. Wait for the export even if the receiver has
        // disconnected, so that the request keeps its permit while the engine is working.
        let export = timeout(limits.first_byte, connector.save_image(engine, name)).await;
        let mut archive = export.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let mut sent = 0;
        while let Some(bytes) =
            timeout(limits.first_byte, archive.read()).await.map_err(|error| error.to_string())??
        {
            sent += bytes.len() as u64;
            if sent > limits.bytes {
                return Err(format!("the archive is larger than {} bytes", limits.bytes));
            }
            tx.write(bytes.into()).await?;
        }
        Ok(())
    }
}
