//! Connects managers to the container engine of any node.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::NodeId;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::Window;
use shoal_net::transport::relay::{local_end, relay};
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_raft::RaftHandle;
use shoal_wire::{Body, Kind};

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
        let (tx, rx) = self.open_stream(node, Kind::Engine, &(), window).await?;
        Ok(self.connection_over(tx, rx, window))
    }

    async fn local_engine(&self) -> Result<EngineConnection, ApiError> {
        let none = || ApiError::NotReady("this node has no container engine".into());
        let opened = self.connector.as_ref().ok_or_else(none)?.open().await;
        opened.map_err(|error| {
            ApiError::NotReady(format!("failed to connect to this node's container engine: {error}"))
        })
    }

    pub(crate) async fn open_stream(
        &self,
        node: NodeId,
        kind: Kind,
        body: &dyn Body,
        window: Window,
    ) -> Result<(FrameSender, FrameReceiver), ApiError> {
        let known = self.raft.require()?.state().node(node).cloned();
        let node = known.ok_or_else(|| ApiError::Invalid(format!("node {node} not found")))?;

        let away = |why: String| ApiError::NotReady(format!("node {} is unreachable: {why}", node.name()));
        let told = || node.description.as_ref()?.addr.parse().ok();
        let addr = self.addresses.addr_of(node.id).or_else(told);
        let peer =
            Peer { node_id: Some(node.id), addr: addr.ok_or_else(|| away("its address is unknown".into()))? };

        let opened = self.endpoint.open_with(&peer, kind, body, ENGINE_OPEN_TIMEOUT, window).await;
        opened.map_err(|error| away(error.to_string()))
    }

    /// Turns the rest of a stream to another node into a connection.
    pub(super) fn connection_over(
        &self,
        tx: FrameSender,
        rx: FrameReceiver,
        window: Window,
    ) -> EngineConnection {
        let (first, rx) = rx.into_raw();
        let buffer_bytes = if window == Window::Small { LOG_BUFFER_BYTES } else { ENGINE_BUFFER_BYTES };

        let (connection, relayed) = local_end((tx.into_raw(), rx, first), buffer_bytes);
        self.scope.spawn(relayed);
        Box::new(connection)
    }

    /// Relays a manager's stream to this node's engine.
    pub(crate) async fn serve(&self, from: NodeId, tx: FrameSender, rx: FrameReceiver) {
        let relayed = async {
            let (first, rx) = rx.into_raw();
            match self.local_engine().await {
                Ok(engine) => relay(engine, (tx.into_raw(), rx, first)).await,
                Err(error) => tracing::info!(%error, "failed to connect a manager to the container engine"),
            }
        };
        self.while_manager(from, relayed).await;
    }

    /// Runs `work` only while `from` is in the current list of managers, because a manager's
    /// certificate stays valid after a demotion.
    pub(crate) async fn while_manager(&self, from: NodeId, work: impl Future<Output = ()>) {
        if !self.addresses.managers().iter().any(|manager| manager.node_id == from) {
            return tracing::warn!(node = %from, "rejected engine request from a node that is not a manager");
        }

        tokio::select! {
            biased;
            () = self.addresses.until_not_manager(from) => tracing::info!(node = %from, "closed the engine stream of a former manager"),
            () = work => {}
        }
    }
}
