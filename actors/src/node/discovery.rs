//! Implements `Discovery`, the interface between the Consul API and the node.

use shoal_model::{BoxFuture, NodeId};
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::auth::Sender;
use shoal_state::discovery::{Request, RequestError, Response};
use tokio::sync::watch;

use super::Node;
use super::manager::Manager;
use crate::discovery::{AgentInfo, Discovery, mux};

impl Discovery for Node {
    fn request(&self, request: Request) -> BoxFuture<'_, Result<Response, RequestError>> {
        Box::pin(async move {
            let member =
                self.require_member().map_err(|error| RequestError::Unavailable(error.to_string()))?;
            member.components.discovery.request(request).await
        })
    }

    fn agent(&self) -> watch::Receiver<AgentInfo> {
        self.0.agent_info.subscribe()
    }
}

impl Manager {
    /// Serves the requests that another node forwards, until the stream ends or this manager stops.
    pub(super) async fn serve_discovery(&self, node: NodeId, tx: FrameSender, rx: FrameReceiver) {
        let Some(_permit) = self.discovery_streams.take(node) else { return };
        tokio::select! {
            biased;
            () = self.discovery.stopped() => {}
            () = mux::serve(tx, rx, |request| self.discovery.request(Sender::Worker(node), request)) => {}
        }
    }
}
