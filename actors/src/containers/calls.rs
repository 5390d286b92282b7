//! Sends a manager's [`ContainerCall`] to a node and returns the node's result.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::attach::AttachRequest;
use shoal_agent::container_reports::ContainerCopy;
use shoal_agent::image::TransferLimits;
use shoal_agent::task::{CreateFailure, EngineCreated};
use shoal_control::containers::sanitize_response;
use shoal_model::{
    Attachment, AttachmentId, ClusterContainer, ContainerState, CreateRequest, NodeId, NodeState,
    ResolvedImage, sanitize_text,
};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_raft::RaftHandle;
use shoal_state::store::State;
use shoal_wire::v1::{ContainerCall, ContainerReply, CreateCall, Outcome};
use shoal_wire::{Kind, codec};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::engine::{IDLE_TIMEOUT, KEEPALIVE_INTERVAL, LocalContainers};
use super::unavailable;
use crate::clock::Clock;
use crate::error::{ApiError, propose_error};
use crate::metrics::definitions::ContainerMetrics;
use crate::peer_addresses::PeerAddresses;

const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a create or remove call, not counting an image transfer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_BYTES_MAX: usize = 128 << 10;

/// Waits until `condition` returns a value for the local copy of the cluster state. Never returns
/// if Raft stops.
pub(super) async fn wait_for<T>(raft: &RaftHandle, condition: impl Fn(&State) -> Option<T>) -> T {
    let mut applied = raft.applied();
    loop {
        applied.borrow_and_update();
        if let Some(value) = condition(&raft.state()) {
            return value;
        }
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// A manager's operations on the cluster containers of all nodes.
pub(crate) struct ClusterContainers {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    /// Executes the calls to this node.
    pub(crate) local: Arc<LocalContainers>,
    pub(crate) metrics: ContainerMetrics,
    /// Permits for creating containers.
    pub(crate) creates: Arc<Semaphore>,
    /// Runs the creations, which continue if their client disconnects.
    pub(crate) scope: Scope,
}

impl ClusterContainers {
    /// Asks the node to which a container is assigned to create the container.
    pub(crate) async fn create_on_node(
        &self,
        container: &Arc<ClusterContainer>,
        request: CreateRequest,
    ) -> Result<EngineCreated, CreateFailure> {
        let node = container.node.ok_or_else(|| unavailable("the container has no node"))?;
        let call = {
            let state = self.raft.state();
            let volumes = container.spec.volumes.iter().filter_map(|name| state.cluster_volume(name));
            CreateCall {
                container: Arc::clone(container),
                request,
                volumes: volumes.map(|volume| (**volume).clone()).collect(),
                obsolete: state
                    .obsolete_copies_of(container.id)
                    .map(|copy| ContainerCopy::from(&**copy))
                    .collect(),
            }
        };
        let size = match container.spec.resolved_image {
            Some(ResolvedImage::Engine(image)) => Some(image.size),
            _ => None,
        };
        let within = TransferLimits::for_size(size).total + CHANGE_TIMEOUT;
        let interruption = wait_for(&self.raft, |state| {
            let current = state.container(container.id).filter(|it| it.generation == container.generation);
            if current.is_none_or(|current| current.state != ContainerState::Creating) {
                return Some("the container was removed while it was being created".to_owned());
            }
            let down = state.node(node).filter(|node| node.status.state == NodeState::Down)?;
            Some(format!("node {} failed while it was creating the container", down.name()))
        });
        let reply = tokio::select! {
            biased;
            why = interruption => Err(CreateFailure::Unknown(why)),
            reply = self.call_node(node, ContainerCall::Create(Box::new(call)), within) => reply,
        };
        match reply? {
            ContainerReply::Created(response) => sanitize_response(response),
            _ => Err(CreateFailure::Unknown("unexpected response type from the node".into())),
        }
    }

    /// Removes an obsolete copy of a cluster container from the node that has the copy.
    pub(crate) async fn remove_on_node(&self, copy: &ClusterContainer) -> Result<(), ApiError> {
        let Some(node) = copy.node else { return Ok(()) };
        self.finish_on_node(node, ContainerCall::Remove(copy.into()), CHANGE_TIMEOUT).await.map(drop)
    }

    /// Has another node change the attachments of its containers.
    pub(crate) async fn attach_on(
        &self,
        node: NodeId,
        request: AttachRequest,
    ) -> Result<Vec<Arc<Attachment>>, ApiError> {
        let ids = self.finish_on_node(node, ContainerCall::Attach(request), ATTACH_TIMEOUT).await?;
        self.raft.read_index().await.map_err(propose_error)?;
        // The node is untrusted, so ignore any ID in its reply that does not refer to one of that
        // node's own attachments.
        let state = self.raft.state();
        Ok(ids.iter().filter_map(|id| state.attachment(*id)).filter(|it| it.node == node).cloned().collect())
    }

    pub(crate) async fn sync(&self, node: NodeId) -> Result<(), ApiError> {
        self.finish_on_node(node, ContainerCall::Sync, SYNC_TIMEOUT).await?;
        self.raft.read_index().await.map(drop).map_err(propose_error)
    }

    async fn finish_on_node(
        &self,
        node: NodeId,
        call: ContainerCall,
        within: Duration,
    ) -> Result<Vec<AttachmentId>, ApiError> {
        match self.call_node(node, call, within).await {
            Ok(ContainerReply::Finished(Outcome::Done(ids))) => Ok(ids),
            Ok(ContainerReply::Finished(Outcome::Rejected(rejected))) => Err(rejected.into()),
            Ok(ContainerReply::Finished(Outcome::Conflict(why))) => {
                Err(ApiError::Conflict(sanitize_text(&why)))
            }
            Ok(ContainerReply::Finished(Outcome::Unavailable(why))) => {
                Err(ApiError::NotReady(sanitize_text(&why)))
            }
            Ok(_) => Err(ApiError::Internal("unexpected response type from the node".into())),
            Err(failure) => Err(ApiError::NotReady(failure.to_string())),
        }
    }

    /// Sends a call to a node and waits for the reply. Fails with [`CreateFailure::Rejected`] only
    /// if the node has not received the call.
    async fn call_node(
        &self,
        node: NodeId,
        call: ContainerCall,
        within: Duration,
    ) -> Result<ContainerReply, CreateFailure> {
        let known = self.raft.state().node(node).cloned();
        let known = known.ok_or_else(|| unavailable(format!("node {node} not found")))?;
        let away = |why: &str| sanitize_text(&format!("node {} is unreachable: {why}", known.name()));
        let reply = if node == self.node {
            timeout(within, Box::pin(self.local.handle_call(call))).await.map(Ok)
        } else {
            let described = || known.description.as_ref()?.addr.parse().ok();
            let addr = self.addresses.addr_of(node).or_else(described);
            let addr = addr.ok_or_else(|| unavailable(away("its address is unknown")))?;
            let peer = Peer { node_id: Some(node), addr };
            // Send the call separately, after the stream is open. The frame that opens a stream is
            // limited to a few kilobytes, and a call can be larger.
            let opened = self.endpoint.open(&peer, Kind::ContainerCall, &(), OPEN_TIMEOUT).await;
            let (tx, rx) = opened.map_err(|error| unavailable(away(&error.to_string())))?;
            let body = codec::encode(&call, tx.version());
            let body =
                body.map_err(|error| unavailable(format!("failed to call node {}: {error}", known.name())))?;
            timeout(within, exchange((tx, rx), body, within)).await
        };
        let late = || format!("no result within {} s", within.as_secs());
        reply.map_err(|_| late()).flatten().map_err(|why| CreateFailure::Unknown(away(&why)))
    }
}

async fn exchange(
    (mut tx, mut rx): (FrameSender, FrameReceiver),
    call: Vec<u8>,
    within: Duration,
) -> Result<ContainerReply, String> {
    let silent = |_| format!("no response within {} s", IDLE_TIMEOUT.as_secs());
    let sent = timeout(IDLE_TIMEOUT, tx.send(Kind::ContainerCall, call)).await.map_err(silent)?;
    sent.map_err(|error| error.to_string())?;
    rx.set_limit(REPLY_BYTES_MAX);
    for _ in 0..=within.as_millis() / KEEPALIVE_INTERVAL.as_millis() {
        let frame = timeout(IDLE_TIMEOUT, rx.recv()).await.map_err(silent)?;
        let frame = frame.map_err(|error| error.to_string())?.ok_or("the node closed the stream")?;
        match frame.decode().map_err(|error| error.to_string())? {
            ContainerReply::Working => {}
            reply => return Ok(reply),
        }
    }
    Err("the node sent too many keep-alive messages".into())
}
