//! Passes accepted gossip connections from the endpoint to the gossip hub.

use std::net::SocketAddr;

use shoal_model::NodeId;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::transport::Connection;
use crate::transport::endpoint::EndpointState;
use crate::transport::server::{close, identity_of};

/// An accepted gossip connection.
pub(crate) struct Inbound {
    pub(crate) connection: quinn::Connection,
    pub(crate) from: NodeId,
    pub(crate) addr: SocketAddr,
}

/// The channel through which the endpoint delivers accepted gossip connections.
pub(crate) type Inbox = mpsc::Sender<Inbound>;

impl EndpointState {
    /// Passes an accepted gossip connection to the hub, if gossip is running.
    pub(crate) fn gossip_accepted(&self, connection: &dyn Connection, addr: SocketAddr) {
        let (Some(quic), Some(identity)) = (connection.quic().cloned(), identity_of(connection)) else {
            return;
        };
        let inbox = self.inbox.lock().clone();
        let inbound = Inbound { connection: quic, from: identity.node_id, addr };
        if let Some(Err(TrySendError::Full(_))) = inbox.map(|inbox| inbox.try_send(inbound)) {
            // The peer would otherwise keep sending on a connection that is never read.
            connection.close(close::STALE, "reconnect required");
        }
    }
}
