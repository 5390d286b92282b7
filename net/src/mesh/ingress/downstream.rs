//! The client's side of a connection.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper::header::HeaderValue;
use parking_lot::Mutex;
use shoal_model::BoxFuture;

use super::headers::value;
use super::ledger::Ledger;
use super::login::LatestLogin;
use crate::mesh::Shared;

/// The addresses and transport of a client's connection.
pub(super) struct Peer {
    pub(super) addr: SocketAddr,
    /// The local address of the connection.
    pub(super) server: SocketAddr,
    pub(super) is_tls: bool,
    /// Whether the peer uses TLS, to this node or to the sender of a PROXY header.
    pub(super) is_secure: bool,
    /// The IP address in `addr`, formatted once for all requests.
    pub(super) ip_header: HeaderValue,
    /// The port in `server`, formatted once for all requests.
    pub(super) port_header: HeaderValue,
}

impl Peer {
    pub(super) fn new(addr: SocketAddr, server: SocketAddr, is_tls: bool) -> Self {
        Self {
            addr,
            server,
            is_tls,
            is_secure: is_tls,
            ip_header: value(&addr.ip().to_string()),
            port_header: server.port().into(),
        }
    }
}

/// The state that the requests of one connection share.
pub(super) struct Downstream {
    pub(super) shared: Arc<Shared>,
    pub(super) peer: Peer,
    pub(super) ledger: Arc<Ledger>,
    pub(super) login: LatestLogin,
    /// Relays the protocol to which the connection was upgraded.
    pub(super) tunnel: Mutex<Option<BoxFuture<'static, ()>>>,
}
