//! Transport abstraction for connections and streams. Production uses QUIC, and the simulator uses
//! in-memory links to run thousands of nodes in one process.

pub mod access;
pub(crate) mod arrivals;
mod congestion;
pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod inbox;
pub(crate) mod keep_alive;
pub(crate) mod manager_keys;
pub mod peer;
pub(crate) mod pool;
pub(crate) mod quic;
mod reauthentication;
pub mod relay;
pub(crate) mod server;
pub(crate) mod socket;
pub(crate) mod stats;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use shoal_model::{BoxFuture, NodeId, Role, Timestamp};
use shoal_wire::Protocol;
use tokio::time::Instant;

use crate::limits::admission::Admission;
use crate::pki::identity::{ANY_NODE, Credentials, Identity, node_name, role_name};
use crate::pki::{Proof, tls};
use crate::transport::access::ConnectionLimits;
use crate::transport::endpoint::{BindError, CallError};
use crate::transport::keep_alive::KeepAlive;

/// The identity that the peer's certificate must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpectedPeer {
    /// A specific node.
    Node(NodeId),
    /// Any node of this role.
    Role(Role),
    /// Any node of the cluster.
    Any,
}

impl ExpectedPeer {
    /// Returns the name that the certificate must contain.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Node(id) => node_name(*id),
            Self::Role(role) => role_name(*role).to_owned(),
            Self::Any => ANY_NODE.to_owned(),
        }
    }
}

/// Maximum number of open streams per side of a connection. Further opens wait.
pub const STREAMS_MAX: usize = 16_384;

/// How much unread data the other end may send on each stream of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Window {
    /// 1.25 MB, for throughput.
    Large,
    /// 32 KiB, to limit buffering when there are many streams with slow readers.
    Small,
}

/// Parameters for opening a connection.
#[derive(Debug, Clone)]
pub struct Dial {
    pub addr: SocketAddr,
    pub protocol: Protocol,
    pub expected: ExpectedPeer,
    pub proof: Proof,
}

/// The peer's verified certificate, if it presented one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PresentedCertificate {
    /// No certificate.
    Nothing,
    /// A certificate that names no node, role or cluster.
    NoIdentity,
    Identity(Identity),
}

/// Reason why a connection was closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Closed {
    /// The peer closed the connection with this code and reason.
    ByPeer { code: u32, why: String },
    /// The connection failed or was closed locally.
    Broken(String),
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ByPeer { code, why } => write!(f, "closed by peer: {why} (code {code})"),
            Self::Broken(why) => f.write_str(why),
        }
    }
}

/// The sending half of a stream. Dropping it finishes the stream.
pub trait Tx: fmt::Debug + Send {
    /// Writes `bytes`, waiting while the peer's receive window is full.
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>>;
    /// Signals the end of the stream.
    ///
    /// # Errors
    /// Returns an error if the stream is already closed.
    fn finish(&mut self) -> Result<(), String>;
    /// Aborts the stream, so that the peer's reads fail.
    fn reset(&mut self);
    /// Completes when the peer stops the stream or the connection is lost. Does not complete if the
    /// peer reads the stream to its end.
    fn stopped(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    /// Returns how many bytes all streams of the connection may have in flight.
    fn congestion_window(&self) -> usize {
        usize::MAX
    }
}

/// The receiving half of a stream.
pub trait Rx: fmt::Debug + Send {
    /// Reads the next bytes in order, or `None` at the end of the stream. Cancel safe.
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>>;
}

pub type Stream = (Box<dyn Tx>, Box<dyn Rx>);

/// A connection to another node. Closing it ends all of its streams.
pub trait Connection: fmt::Debug + Send + Sync + 'static {
    /// Returns an ID that is unique among the transport's connections.
    fn id(&self) -> usize;
    /// Returns the peer's address.
    fn remote(&self) -> SocketAddr;
    /// Returns the negotiated protocol, or `None` if the two sides have none in common.
    fn protocol(&self) -> Option<Protocol>;
    fn presented(&self) -> PresentedCertificate;
    /// Returns the peer's certificate chain as concatenated DER, if it presented one.
    fn certificates(&self) -> Option<Vec<u8>>;
    /// Returns a channel binding secret that only the two ends share, or `None` after the
    /// connection is closed.
    fn binding(&self) -> Option<[u8; 32]>;
    /// Opens a stream, waiting while the stream limit is reached.
    fn open(&self) -> BoxFuture<'_, Result<Stream, Closed>>;
    /// Accepts the next stream opened by the peer.
    fn accept(&self) -> BoxFuture<'_, Result<Stream, Closed>>;
    /// Raises the peer's limits to the given allowance after authentication. The initial limits are
    /// minimal.
    fn trust(&self, _limits: ConnectionLimits) {}
    /// Closes the connection and sends the code and reason to the peer.
    fn close(&self, code: u32, why: &str);
    /// Returns the close reason, or `None` while the connection is open.
    fn closed(&self) -> Option<Closed>;
    /// Returns whether this side still holds a stream of the connection.
    fn is_used(&self) -> bool;
    /// Returns a counter that increases when packets arrive from the peer, which shows that it is
    /// alive.
    fn heard(&self) -> u64;
    /// Returns the arrival time of the peer's last packet, if known. Only an increase in
    /// [`Connection::heard`] proves that a packet arrived.
    fn last_packet(&self) -> Option<Instant> {
        None
    }
    /// Returns the round-trip time, if the transport measures it.
    fn round_trip(&self) -> Option<Duration> {
        None
    }
    /// Starts sending keep-alive packets on an outgoing dispatcher connection. Returns `None` if the
    /// transport has none.
    fn keep_alive(&self, _interval: Duration) -> Option<KeepAlive> {
        None
    }
    /// Returns the underlying QUIC connection, which gossip needs for datagrams.
    fn quic(&self) -> Option<&quinn::Connection> {
        None
    }
}

/// An incoming connection before its handshake. No work is done until `handshake` is awaited.
pub struct IncomingConnection {
    pub from: SocketAddr,
    pub handshake: BoxFuture<'static, Result<Arc<dyn Connection>, String>>,
}

/// Dials and accepts connections.
pub trait Transport: Send + Sync + 'static {
    /// Returns the local listening address.
    ///
    /// # Errors
    /// Returns an error if the address cannot be read from the socket.
    fn local_addr(&self) -> io::Result<SocketAddr>;
    /// Rebinds the transport to `addr`.
    ///
    /// # Errors
    /// Returns an error if `addr` cannot be bound. The old address stays in use.
    fn listen_at(&self, addr: SocketAddr) -> Result<(), BindError> {
        let source =
            io::Error::new(io::ErrorKind::Unsupported, "this transport cannot change its listen address");
        Err(BindError::Socket { addr, source })
    }
    /// Sets the certificate for incoming connections. `None` stops accepting new ones.
    ///
    /// # Errors
    /// Returns an error if the credentials are unusable.
    fn set_server(&self, credentials: Option<&Arc<Credentials>>) -> Result<(), String>;
    /// Waits for the next incoming connection, or returns `None` once the transport is closed.
    /// While `admission` is under load, clients must validate their address first.
    fn accept<'a>(&'a self, admission: &'a Admission) -> BoxFuture<'a, Option<IncomingConnection>>;
    /// Opens a connection. The caller must apply a timeout.
    fn dial(&self, dial: Dial) -> BoxFuture<'_, Result<Arc<dyn Connection>, CallError>>;
    /// Like [`Self::dial`], with a choice of receive window size. Transports without flow control
    /// ignore the window size.
    fn dial_with(
        &self,
        dial: Dial,
        _window: Window,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, CallError>> {
        self.dial(dial)
    }
    /// Returns the transport's dedicated I/O thread, if any. Tasks that forward a lot of data
    /// should run there too.
    fn thread(&self) -> Option<tokio::runtime::Handle> {
        None
    }
    /// Returns whether the transport supports [`Connection::keep_alive`]. If not, only application
    /// messages show that the peer is alive.
    fn keeps_alive(&self) -> bool {
        false
    }
    /// Returns the number of open connections.
    fn open_connections(&self) -> usize;
    /// Closes all connections and waits briefly for the code and reason to reach the peers.
    fn close<'a>(&'a self, code: u32, why: &'a str) -> BoxFuture<'a, ()>;
}

/// Verifies a server certificate as a TLS client would, for transports without TLS.
///
/// # Errors
/// Returns the verifier's error message.
pub fn verify_server(
    proof: &Proof,
    expected: ExpectedPeer,
    server: &Credentials,
    now: Timestamp,
) -> Result<(), String> {
    tls::verify_server(proof, &expected.name(), &server.shown(), now).map_err(|error| error.to_string())
}

/// Verifies a client certificate as a TLS server would, for transports without TLS.
///
/// # Errors
/// Returns the verifier's error message.
pub fn verify_client(server: &Credentials, client: &Credentials, now: Timestamp) -> Result<(), String> {
    tls::verify_client(server, &client.shown(), now).map_err(|error| error.to_string())
}
