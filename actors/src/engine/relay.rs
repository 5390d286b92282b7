//! Connects managers to the container engine of any node.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::NodeId;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::Window;
use shoal_net::transport::relay::relay;
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_raft::RaftHandle;
use shoal_wire::Kind;

use super::{EngineConnection, EngineConnector};
use crate::error::ApiError;
use crate::peer_addresses::PeerAddresses;
use crate::role::WhileManager;

/// Timeout for connecting to another node's engine.
const ENGINE_OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const ENGINE_BUFFER_BYTES: usize = 64 << 10;
const LOG_BUFFER_BYTES: usize = 8 << 10;

/// Access to this node's engine and, on a manager, to the engines of all other nodes.
pub(crate) struct Engines {
    pub(crate) node: NodeId,
    /// `None` if this node has no engine.
    pub(crate) connector: Option<Arc<dyn EngineConnector>>,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) raft: WhileManager<RaftHandle>,
    pub(crate) scope: Scope,
}

impl Engines {
    pub(crate) async fn open(&self, node: NodeId, window: Window) -> Result<EngineConnection, ApiError> {
        if self.node == node {
            return self.local_engine().await;
        }
        let state = self.raft.require()?.state();
        let known = state.node(node).ok_or_else(|| ApiError::Invalid(format!("node {node} not found")))?;
        self.engine_of(known, window).await
    }

    async fn local_engine(&self) -> Result<EngineConnection, ApiError> {
        let none = || ApiError::NotReady("this node has no container engine".into());
        let opened = self.connector.as_ref().ok_or_else(none)?.open().await;
        opened.map_err(|error| {
            ApiError::NotReady(format!("failed to connect to this node's container engine: {error}"))
        })
    }

    /// Connects to another node's engine.
    async fn engine_of(
        &self,
        node: &shoal_model::Node,
        window: Window,
    ) -> Result<EngineConnection, ApiError> {
        let away = |why: String| ApiError::NotReady(format!("node {} is unreachable: {why}", node.name()));
        let told = || node.description.as_ref()?.addr.parse().ok();
        let addr = self.addresses.addr_of(node.id).or_else(told);
        let peer =
            Peer { node_id: Some(node.id), addr: addr.ok_or_else(|| away("its address is unknown".into()))? };
        let opened = self.endpoint.open_with(&peer, Kind::Engine, &(), ENGINE_OPEN_TIMEOUT, window).await;
        let (tx, rx) = opened.map_err(|error| away(error.to_string()))?;
        let (first, rx) = rx.into_raw();
        let (near, far) =
            tokio::io::duplex(if window == Window::Small { LOG_BUFFER_BYTES } else { ENGINE_BUFFER_BYTES });
        self.scope.spawn(relay(far, (tx.into_raw(), rx, first)));
        Ok(Box::new(near))
    }

    /// Relays a manager's stream to this node's engine.
    pub(crate) async fn serve(&self, from: NodeId, tx: FrameSender, rx: FrameReceiver) {
        // A manager's certificate stays valid after a demotion, so also check that the caller is in
        // the current list of managers.
        if !self.addresses.managers().iter().any(|manager| manager.node_id == from) {
            return tracing::warn!(node = %from, "rejected engine request from a node that is not a manager");
        }
        match self.local_engine().await {
            Ok(engine) => {
                let (first, rx) = rx.into_raw();
                tokio::select! {
                    biased;
                    () = self.addresses.until_not_manager(from) => tracing::info!(node = %from, "closed the engine stream of a former manager"),
                    () = relay(engine, (tx.into_raw(), rx, first)) => {}
                }
            }
            Err(error) => tracing::info!(%error, "failed to connect a manager to the container engine"),
        }
    }
}
