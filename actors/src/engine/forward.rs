//! Connects managers to the TCP ports of tasks on any node.

use std::time::Duration;

use shoal_model::NodeId;
use shoal_net::transport::Window;
use shoal_net::transport::relay::relay;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::peering::printable;
use shoal_wire::Kind;
use shoal_wire::v1::{ForwardRequest, ForwardResponse};
use tokio::time::timeout;

use super::EngineConnection;
use super::relay::Engines;
use crate::error::ApiError;

/// Timeout for inspecting the container and connecting to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 1 << 10;

impl Engines {
    pub(crate) async fn connect_port(
        &self,
        node: NodeId,
        request: ForwardRequest,
    ) -> Result<EngineConnection, ApiError> {
        if node == self.node {
            self.local_port(request).await.map_err(ApiError::Conflict)
        } else {
            self.remote_port(node, request).await
        }
    }

    async fn local_port(&self, request: ForwardRequest) -> Result<EngineConnection, String> {
        let connector = self.connector.as_ref().ok_or("its node has no container engine")?;

        match timeout(CONNECT_TIMEOUT, connector.connect_port(request)).await {
            Ok(connection) => connection.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no connection within {} s", CONNECT_TIMEOUT.as_secs())),
        }
    }

    async fn remote_port(&self, node: NodeId, request: ForwardRequest) -> Result<EngineConnection, ApiError> {
        let (tx, mut rx) = self.open_stream(node, Kind::Forward, &request, Window::Large).await?;

        rx.set_limit(RESPONSE_BYTES_MAX);
        let frame = timeout(RESPONSE_TIMEOUT, rx.recv()).await.ok().and_then(Result::ok).flatten();
        match frame.and_then(|frame| frame.decode::<ForwardResponse>().ok()) {
            Some(Ok(())) => Ok(self.connection_over(tx, rx, Window::Large)),
            Some(Err(cause)) => Err(ApiError::Conflict(printable(&cause))),
            None => Err(ApiError::NotReady("its node sent no valid response".into())),
        }
    }

    /// Relays a manager's stream to a task on this node.
    pub(crate) async fn serve_forward(
        &self,
        from: NodeId,
        request: ForwardRequest,
        mut tx: FrameSender,
        rx: FrameReceiver,
    ) {
        let relayed = async {
            let connection = self.local_port(request).await;
            let response: ForwardResponse = connection.as_ref().map(|_| ()).map_err(String::clone);
            let is_sent = tx.send_message(Kind::Forward, &response).await.is_ok();

            if is_sent && let Ok(connection) = connection {
                let (first, rx) = rx.into_raw();
                relay(connection, (tx.into_raw(), rx, first)).await;
            }
        };
        self.while_manager(from, relayed).await;
    }
}
