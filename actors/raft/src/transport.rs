//! Transport for Raft messages between managers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_wire::{Body, Kind, Payload};
use tokio::time::Instant;

/// A request, which the transport encodes once it knows the receiver's version.
pub type SharedBody = Arc<dyn Body + Send>;

/// Error returned when a request gets no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request was definitely not delivered.
    #[error("{0}")]
    Unreachable(String),
    /// The request timed out. It may have been delivered.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The connection failed. The request may have been delivered.
    #[error("{0}")]
    Failed(String),
    /// The other manager rejected the request.
    #[error("request rejected: {0}")]
    Rejected(String),
}

/// Request-response transport between managers.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a request to `addr` and returns the response. The peer must authenticate as `target`.
    fn send(
        &self,
        target: NodeId,
        addr: String,
        kind: Kind,
        body: SharedBody,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Payload, TransportError>>;

    /// Returns the Shoal version of a node, if this process has had contact with it.
    fn node_version(&self, _node: NodeId) -> Option<ShoalVersion> {
        None
    }

    /// Returns when the last packet from a node arrived, or `None` if none has arrived since the
    /// previous call. A transport that implements this must also exchange packets while idle.
    fn last_packet(&self, _node: NodeId) -> Option<Instant> {
        None
    }
}
