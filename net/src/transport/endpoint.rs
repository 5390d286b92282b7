//! A node's network endpoint: its transport, credentials and outgoing calls.

use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::AsyncUdpSocket;
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, Role, Timestamp};
use shoal_wire::v1::Hello;
use shoal_wire::{Body, Kind, Payload, Protocol, codec};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::limits::admission::Admission;
use crate::limits::{ConcurrencyLimit, RateLimiter};
use crate::pki::Proof;
use crate::pki::identity::{Credentials, Identity};
use crate::runtime::task_scope::Scope;
use crate::runtime::threads::Threads;
use crate::transport::access::{self, CALL_RATE_WINDOW};
use crate::transport::frame::{self, FrameReceiver, FrameSender};
use crate::transport::inbox::Inbox;
use crate::transport::keep_alive::KeepAlive;
use crate::transport::manager_keys::{Account, Attempts};
use crate::transport::pool::{DialFailure, Greeted, Key, Opened, PacketWatch, Pool, Proven, Slot, Tracked};
use crate::transport::quic::{KEEP_ALIVE, Quic};
use crate::transport::server::{self, Handler, close, response};
use crate::transport::socket::Socket;
use crate::transport::stats::{Counters, Stats, count};
use crate::transport::{Closed, Connection, Dial, ExpectedPeer, Rx, Transport, Tx, Window};

const DIAL_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Dial timeout of a node that joins. It has no retry, and many nodes may join at once.
const JOIN_DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of dials for one connection. A dial is repeated if this node's certificate was
/// renewed while the dial was in progress.
const DIALS_MAX: usize = 3;
/// Interval for retiring connections that use a replaced certificate. A connection is closed if it
/// has no streams at two consecutive checks. By the second check, either its last bytes have
/// arrived or the connection is dead. The interval must be longer than any dial that started before
/// the renewal.
const RETIRE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for retiring the mesh and overlay connections that have no streams. Their keep-alive
/// packets would otherwise add up with the number of peers that a node has ever contacted.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of nodes remembered for [`Endpoint::take_failing_data_peers`].
const FAILED_DATA_DIALS_MAX: usize = 1_024;
/// Length of the key for QUIC stateless resets.
pub const RESET_KEY_BYTES: usize = 64;

/// The underlying transport of an endpoint.
pub enum Wire {
    /// QUIC.
    Udp {
        /// The UDP socket, real or simulated.
        socket: Arc<dyn AsyncUdpSocket>,
        /// Seed for QUIC's random number generator, used by the simulator.
        rng_seed: Option<[u8; 32]>,
        /// A dedicated thread for QUIC. If `None`, QUIC runs on the caller's runtime.
        thread: Option<Threads>,
    },
    /// A custom transport, such as the simulator's links.
    Other(Arc<dyn Transport>),
}

pub struct EndpointConfig {
    pub wire: Wire,
    /// Persistent key for QUIC stateless resets. It lets peers of a restarted node drop their old
    /// connections immediately instead of waiting for the idle timeout.
    pub reset_key: Option<[u8; RESET_KEY_BYTES]>,
    /// The scope in which the endpoint spawns its tasks.
    pub scope: Scope,
    /// The wall clock for validating certificates.
    pub clock: WallClock,
}

pub type WallClock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

impl EndpointConfig {
    /// Creates only the transport, without an endpoint. It accepts no connections until it has a
    /// certificate.
    ///
    /// # Errors
    /// Fails if QUIC cannot use the socket.
    pub fn transport(self) -> Result<Arc<dyn Transport>, BindError> {
        match self.wire {
            Wire::Udp { socket, rng_seed, thread } => {
                let key = self.reset_key.as_ref();
                Ok(Arc::new(Quic::bind(socket, rng_seed, thread, key, &self.scope, self.clock)?))
            }
            Wire::Other(transport) => Ok(transport),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("failed to listen on UDP {addr}: {source}")]
    Socket { addr: SocketAddr, source: io::Error },
    /// QUIC cannot be set up on the socket.
    #[error("failed to set up QUIC: {0}")]
    Quic(#[from] io::Error),
}

/// Binds a UDP socket with a dedicated thread, so that packet processing does not delay actors. An
/// unspecified address binds both IPv4 and IPv6 if available.
///
/// # Errors
/// Fails if the address cannot be bound.
pub fn bind_udp(addr: SocketAddr) -> Result<Wire, BindError> {
    let thread = Threads::start_for_packets("quic").map_err(|source| BindError::Socket { addr, source })?;
    let _on = thread.next().enter();
    let socket = Arc::new(udp_socket(addr)?);
    Ok(Wire::Udp { socket, rng_seed: None, thread: Some(thread) })
}

/// Binds a UDP socket that is driven by the caller's current runtime.
pub(crate) fn udp_socket(addr: SocketAddr) -> Result<Socket, BindError> {
    let rejected = |source| BindError::Socket { addr, source };
    let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port()));
    let socket = if addr.ip().is_unspecified() {
        match std::net::UdpSocket::bind(both) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(rejected(error)),
            Ok(socket) => Ok(socket),
            // IPv6 is not available.
            Err(_) => std::net::UdpSocket::bind(addr),
        }
    } else {
        std::net::UdpSocket::bind(addr)
    };
    Socket::new(socket.map_err(rejected)?).map_err(rejected)
}

/// The node to call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The node ID that the peer's certificate must have. `None` accepts any manager, or any node
    /// for gossip.
    pub node_id: Option<NodeId>,
    pub addr: SocketAddr,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The message was definitely not delivered.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The last attempt to connect timed out, as it does if UDP is blocked. Nothing was delivered.
    #[error("unreachable: timed out connecting to {0}")]
    DialTimeout(SocketAddr),
    /// The call timed out. The message may have been delivered.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The connection was lost. The message may have been delivered.
    #[error("connection lost: {0}")]
    Lost(String),
    /// The peer rejected the request, or it cannot be encoded for the peer's version.
    #[error("request rejected: {0}")]
    Rejected(String),
    #[error("this node was removed from the cluster")]
    Removed,
    /// The peer denied access, for example because this node's role may not send the message.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The peer's certificate is from an unknown CA: it belongs to another cluster, or the CA was
    /// rotated.
    #[error("the certificate of {0} is signed by an unknown CA")]
    UnknownCa(SocketAddr),
}

pub(crate) struct EndpointState {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: WallClock,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) scope: Scope,
    pub(crate) tracked: Tracked,
    proven: Proven,
    pub(crate) admission: Admission,
    pub(crate) counters: Counters,
    pub(crate) rejected: server::Rejected,
    pub(crate) inbox: Mutex<Option<Inbox>>,
    /// Limits the number of partially received requests from members.
    pub(crate) unfinished: Arc<ConcurrencyLimit<Account>>,
    pub(crate) unread_responses: Arc<ConcurrencyLimit<Account>>,
    pub(crate) unverified_managers: Mutex<Attempts>,
    /// Rate limiters for members' calls, by message kind.
    calls: Mutex<BTreeMap<Kind, RateLimiter<Account>>>,
    pub(crate) gossip_muted: AtomicBool,
    pool: Pool,
    failed_data_dials: Mutex<BTreeSet<NodeId>>,
    /// Notified when connections have left the pool, to retire them.
    released: Notify,
    credentials: RwLock<Option<Arc<Credentials>>>,
    banned: RwLock<BTreeSet<NodeId>>,
    /// The last known list of managers, plus any that a manager has reported since. Empty if
    /// unknown.
    managers: RwLock<BTreeSet<NodeId>>,
    /// See [`Endpoint::set_epoch`].
    epoch: RwLock<u64>,
    /// The Shoal version that each node reported when it last connected.
    peer_versions: Mutex<BTreeMap<NodeId, ShoalVersion>>,
}

/// A node's endpoint. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint(pub(crate) Arc<EndpointState>);

impl EndpointState {
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.credentials().map(|c| *c.identity())
    }

    /// Returns the node ID in the current certificate. It changes if the node leaves and rejoins.
    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.identity().map(|us| us.node_id)
    }

    /// Records the Shoal version that `node` runs.
    pub(crate) fn runs(&self, node: NodeId, version: ShoalVersion) {
        self.peer_versions.lock().insert(node, version);
    }

    pub(crate) fn is_banned(&self, node: NodeId) -> bool {
        let banned = self.banned.read().contains(&node);
        banned && !is_injected(Bug::RemovedNodeAccepted)
    }

    /// Counts a call of `kind` and returns whether it is within the caller's rate limit.
    pub(crate) fn allows_call(&self, caller: &server::Caller, kind: Kind) -> bool {
        access::calls_max(kind).is_none_or(|most| {
            let Some(account) = self.account(caller) else { return true };
            let mut calls = self.calls.lock();
            let calls =
                calls.entry(kind).or_insert_with(|| RateLimiter::new(CALL_RATE_WINDOW, (usize::MAX, most)));
            calls.allows(account, Instant::now())
        })
    }

    pub(crate) fn credentials(&self) -> Option<Arc<Credentials>> {
        self.credentials.read().clone()
    }

    /// Checks that the dialed node may serve `protocol`. `us` is `None` while joining, when no
    /// manager list is known yet.
    fn check_may_serve(
        &self,
        protocol: Protocol,
        connection: &dyn Connection,
        us: Option<NodeId>,
    ) -> Result<(), &'static str> {
        if !access::is_answered_by_managers(protocol) || is_injected(Bug::ManagerRoleNotVerified) {
            return Ok(());
        }
        let identity = server::identity_of(connection);
        let Some(identity) = identity.filter(|identity| identity.role == Role::Manager) else {
            return Err("the peer does not have a manager certificate");
        };
        if identity.as_of < *self.epoch.read() {
            return Err("the peer was a manager before the cluster was restored from a backup");
        }
        let managers = self.managers.read();
        // A manager promoted after this node's last renewal may be missing from the list. Such a
        // manager is recognized by its certificate, which is newer than this node's certificate.
        let is_new = || self.identity().is_some_and(|own| identity.as_of > own.as_of);
        let is_known = managers.is_empty() || managers.contains(&identity.node_id);
        // A new manager can become the only one before it has received a list that includes it. It
        // then gets that list from its session with itself.
        let is_own = || {
            let certificates = self.credentials().zip(connection.certificates());
            certificates.is_some_and(|(own, shown)| shown.starts_with(own.certificate()))
        };
        if us.is_none() || !access::is_believed_by_workers(protocol) || is_known || is_new() || is_own() {
            return Ok(());
        }
        Err("the peer is not one of the cluster's managers")
    }

    fn accepts_peer(&self, slot: &Slot, protocol: Protocol) -> bool {
        !access::is_answered_by_managers(protocol)
            || is_injected(Bug::ManagerRoleNotVerified)
            || slot
                .peer
                .zip(slot.connection.as_deref())
                .is_some_and(|((node, key), connection)| self.accepts_manager(node, &key, connection))
    }

    /// Returns a pooled connection to `peer`, dialing it if necessary.
    pub(crate) async fn connection(&self, peer: &Peer, protocol: Protocol) -> Result<Greeted, CallError> {
        self.connection_with(peer, protocol, Window::Large, DIAL_TIMEOUT).await
    }

    async fn connection_with(
        &self,
        peer: &Peer,
        protocol: Protocol,
        window: Window,
        dial_timeout: Duration,
    ) -> Result<Greeted, CallError> {
        let slot = self.pool.slot(Key { node_id: peer.node_id, addr: peer.addr, protocol, window });
        let mut slot = slot.lock().await;
        if let Some(greeted) = slot.open() {
            if self.accepts_peer(&slot, protocol) {
                return Ok(greeted);
            }
            // The peer may have replaced its key since the handshake. Open streams continue.
            slot.connection = None;
            self.released.notify_one();
        }
        if let Some(failure) = slot.backoff_error() {
            return Err(match failure {
                DialFailure::Timeout => CallError::DialTimeout(peer.addr),
                DialFailure::Other(why) => CallError::Unreachable(why),
            });
        }
        let expected = match peer.node_id {
            Some(id) => ExpectedPeer::Node(id),
            None if protocol == Protocol::Gossip => ExpectedPeer::Any,
            None => ExpectedPeer::Role(Role::Manager),
        };
        let mut dials = DIALS_MAX;
        let dialled = loop {
            let credentials = self.credentials();
            let credentials =
                credentials.ok_or_else(|| CallError::Unreachable("this node has no certificate".into()))?;
            let us = credentials.identity().node_id;
            let proof = Proof::Certificate(credentials.clone());
            let dial = Dial { addr: peer.addr, protocol, expected, proof };
            let dialled = self.dial(dial, Some(us), window, dial_timeout).await;
            dials -= 1;
            let is_renewed = || self.credentials().is_some_and(|now| !Arc::ptr_eq(&now, &credentials));
            match dialled {
                // Redial if the certificate was replaced during the handshake.
                Ok(greeted) if dials > 0 && is_renewed() => greeted.connection.close(close::DONE, "renewed"),
                dialled => break dialled,
            }
        };
        let dialled = dialled.and_then(|greeted| {
            slot.connected(&greeted);
            if self.accepts_peer(&slot, protocol) {
                return Ok(greeted);
            }
            count(&self.counters.rejected_servers_total);
            greeted.connection.close(close::NOT_ALLOWED, "unregistered key");
            Err(CallError::Unreachable(format!("the key of {} is not registered for a manager", peer.addr)))
        });
        match dialled {
            Ok(greeted) => Ok(greeted),
            Err(error) => {
                if let Some(node) = peer.node_id {
                    self.proven.remove(node, peer.addr);
                }
                slot.failed(match &error {
                    CallError::DialTimeout(_) => DialFailure::Timeout,
                    other => DialFailure::Other(other.to_string()),
                });
                let mut failed = self.failed_data_dials.lock();
                if matches!(protocol, Protocol::Mesh | Protocol::Overlay)
                    && failed.len() < FAILED_DATA_DIALS_MAX
                {
                    failed.extend(peer.node_id);
                }
                Err(error)
            }
        }
    }

    async fn dial(
        &self,
        dial: Dial,
        us: Option<NodeId>,
        window: Window,
        timeout: Duration,
    ) -> Result<Greeted, CallError> {
        let addr = dial.addr;
        let result = tokio::time::timeout(timeout, self.handshake(dial, us, window)).await;
        let result = result.unwrap_or(Err(CallError::DialTimeout(addr)));
        count(if result.is_ok() { &self.counters.dialled_total } else { &self.counters.dial_failures_total });
        result
    }

    async fn handshake(&self, dial: Dial, us: Option<NodeId>, window: Window) -> Result<Greeted, CallError> {
        let unreachable = |error: &dyn std::fmt::Display| CallError::Unreachable(error.to_string());
        let (addr, protocol) = (dial.addr, dial.protocol);
        let connection = self.transport.dial_with(dial, window).await?;
        let identity = server::identity_of(&*connection);
        if let Some(identity) = identity
            && self.is_banned(identity.node_id)
        {
            connection.close(close::REMOVED, "removed");
            return Err(CallError::Unreachable(format!(
                "node {} was removed from the cluster",
                identity.node_id
            )));
        }
        if let Err(why) = self.check_may_serve(protocol, &*connection, us) {
            count(&self.counters.rejected_servers_total);
            tracing::warn!(%addr, ?identity, ?protocol, why, "rejected peer that claims to be a manager");
            connection.close(close::NOT_ALLOWED, why);
            return Err(CallError::Unreachable(format!("{addr}: {why}")));
        }
        // Only the response to the hello confirms that the peer accepted our certificate.
        let hello = Hello { node_id: us, version: ShoalVersion::CURRENT.number() };
        let hello = codec::encode(&hello, ShoalVersion::BASE).map_err(|e| unreachable(&e))?;
        let theirs = exchange(&*connection, Kind::Hello, &hello).await.map_err(|error| match error {
            rejection @ (CallError::NotAllowed(_) | CallError::Removed) => rejection,
            other => CallError::Unreachable(other.to_string()),
        })?;
        let theirs: Hello = codec::decode(&theirs, ShoalVersion::BASE).map_err(|e| unreachable(&e))?;
        let version = ShoalVersion::from_number(theirs.version);
        if let Err(error) = ShoalVersion::CURRENT.check_runs_with(version) {
            connection.close(close::NOT_ALLOWED, &error.to_string());
            return Err(CallError::NotAllowed(format!("the node at {addr} runs {version}: {error}")));
        }
        self.tracked.add(identity.map(|i| i.node_id), &connection, Opened::Locally);
        if let Some(identity) = identity {
            self.proven.add(identity.node_id, &connection);
            self.runs(identity.node_id, version);
            self.admission.expect(addr.ip());
        }
        if us.is_some() && self.node_id() != us {
            connection.close(close::DONE, server::LEFT);
            return Err(CallError::Unreachable("this node left the cluster".into()));
        }
        Ok(Greeted { connection, version: version.negotiated() })
    }
}

impl CallError {
    /// Converts the peer's close code to an error.
    pub(crate) fn from_close(code: u32, why: String) -> Self {
        if code == close::REMOVED { Self::Removed } else { Self::NotAllowed(why) }
    }
}

/// Closes the connections that have left the pool once they have no streams. They use an old
/// certificate, or were idle.
async fn retire(inner: Arc<EndpointState>) {
    loop {
        inner.released.notified().await;
        let mut unused = BTreeSet::new();
        loop {
            tokio::time::sleep(RETIRE_INTERVAL).await;
            if inner.tracked.retire(&mut unused) == 0 {
                break;
            }
        }
    }
}

async fn release_unused(inner: Arc<EndpointState>) {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        if inner.pool.release_unused(&[Protocol::Mesh, Protocol::Overlay]) {
            inner.released.notify_one();
        }
    }
}

fn lost(connection: &dyn Connection, error: impl std::fmt::Display) -> CallError {
    match connection.closed() {
        Some(Closed::ByPeer { code, why }) if code != close::DONE => CallError::from_close(code, why),
        Some(closed) => CallError::Lost(closed.to_string()),
        None => CallError::Lost(error.to_string()),
    }
}

/// Reads a stream to its end. Fails if it is longer than `most` bytes.
async fn read_to_end(rx: &mut dyn Rx, most: usize) -> Result<Vec<u8>, String> {
    let mut all = Vec::new();
    while let Some(bytes) = rx.read().await? {
        if all.len() + bytes.len() > most {
            return Err(format!("response too large: more than {most} bytes"));
        }
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

pub(crate) async fn exchange(
    connection: &dyn Connection,
    kind: Kind,
    body: &[u8],
) -> Result<Vec<u8>, CallError> {
    let bytes = frame::encode(kind, body).map_err(|e| CallError::Rejected(e.to_string()))?;
    let (mut tx, mut rx) = connection.open().await.map_err(|e| lost(connection, e))?;
    tx.write(bytes.into()).await.map_err(|e| lost(connection, e))?;
    tx.finish().map_err(|e| lost(connection, e))?;
    let most = access::response_bytes_max(kind) + 1;
    let mut reply = read_to_end(&mut *rx, most).await.map_err(|e| lost(connection, e))?;
    if reply.is_empty() {
        return Err(lost(connection, "empty response"));
    }
    let status = reply.remove(0);
    check_status(status, &reply)?;
    Ok(reply)
}

fn encode(body: &dyn Body, version: ShoalVersion) -> Result<Vec<u8>, CallError> {
    body.to_bytes(version).map_err(|error| CallError::Rejected(error.to_string()))
}

/// Sends a request in the connection's format, and reads the response.
async fn request(greeted: &Greeted, kind: Kind, body: &dyn Body) -> Result<Payload, CallError> {
    let version = greeted.version;
    let bytes = exchange(&*greeted.connection, kind, &encode(body, version)?).await?;
    Ok(Payload { bytes, version })
}

async fn open_stream(
    greeted: &Greeted,
    kind: Kind,
    body: &dyn Body,
) -> Result<(FrameSender, FrameReceiver), CallError> {
    let connection = &*greeted.connection;
    let version = greeted.version;
    let bytes =
        frame::encode(kind, &encode(body, version)?).map_err(|e| CallError::Rejected(e.to_string()))?;
    let (mut tx, mut rx) = connection.open().await.map_err(|e| lost(connection, e))?;
    tx.write(bytes.into()).await.map_err(|e| lost(connection, e))?;
    let mut first = rx.read().await.map_err(|e| lost(connection, e))?.unwrap_or_default();
    if first.is_empty() {
        return Err(lost(connection, "empty response"));
    }
    let status = first.split_to(1)[0];
    if status != response::DONE {
        let mut why = first.to_vec();
        why.extend(read_to_end(&mut *rx, 1024).await.unwrap_or_default());
        check_status(status, &why)?;
    }
    Ok((FrameSender::new(tx, version), FrameReceiver::with(rx, &first, version)))
}

fn check_status(status: u8, reply: &[u8]) -> Result<(), CallError> {
    let why = || String::from_utf8_lossy(&reply[..reply.len().min(1024)]).into_owned();
    match status {
        response::DONE => Ok(()),
        response::NOT_ALLOWED => Err(CallError::NotAllowed(why())),
        _ => Err(CallError::Rejected(why())),
    }
}

impl Endpoint {
    /// Creates an endpoint. It accepts no connections until it has a certificate.
    ///
    /// # Errors
    /// Fails if QUIC cannot use the socket.
    pub fn bind(config: EndpointConfig, handler: Arc<dyn Handler>) -> Result<Self, BindError> {
        let (scope, clock) = (config.scope.clone(), config.clock.clone());
        let inner = Arc::new(EndpointState {
            transport: config.transport()?,
            clock,
            handler,
            scope,
            tracked: Tracked::default(),
            admission: Admission::default(),
            proven: Proven::default(),
            counters: Counters::default(),
            rejected: server::Rejected::default(),
            inbox: Mutex::default(),
            unfinished: Arc::new(ConcurrencyLimit::new(access::UNFINISHED_MAX)),
            unread_responses: Arc::new(ConcurrencyLimit::new(access::UNREAD_RESPONSES_MAX)),
            unverified_managers: Mutex::default(),
            calls: Mutex::default(),
            gossip_muted: AtomicBool::new(false),
            pool: Pool::default(),
            failed_data_dials: Mutex::default(),
            released: Notify::new(),
            credentials: RwLock::default(),
            banned: RwLock::default(),
            managers: RwLock::default(),
            epoch: RwLock::default(),
            peer_versions: Mutex::default(),
        });
        inner.scope.spawn(server::accept_all(inner.clone()));
        inner.scope.spawn(retire(inner.clone()));
        inner.scope.spawn(release_unused(inner.clone()));
        Ok(Self(inner))
    }

    /// Returns the runtime of the transport's dedicated thread, if it has one.
    pub(crate) fn thread(&self) -> Option<Handle> {
        self.0.transport.thread()
    }

    /// Sets the certificate after a join or renewal, or clears it after leaving the cluster.
    ///
    /// After a renewal, open streams continue and new ones use new connections. An old connection
    /// is closed a few seconds after its last stream ends. Passing `None` closes all connections.
    pub fn set_credentials(&self, credentials: Option<Arc<Credentials>>) {
        let inner = &self.0;
        if let Err(error) = inner.transport.set_server(credentials.as_ref()) {
            tracing::error!(%error, "failed to load node certificate");
        }
        let left = credentials.is_none();
        *inner.credentials.write() = credentials;
        // New calls must not reuse connections with the old certificate, which reflects an older
        // cluster state even if the role is the same. Clear the pool only after swapping the
        // credentials, so that the pool keeps no connection dialed with the old certificate.
        inner.pool.clear();
        inner.released.notify_one();
        if left {
            inner.tracked.close(|_| true, close::DONE, server::LEFT);
            self.set_banned(BTreeSet::new());
            self.set_managers(BTreeSet::new());
            self.set_epoch(0);
        }
    }

    /// Sets the certificate for outgoing connections, without accepting incoming ones.
    pub fn set_client_credentials(&self, credentials: Arc<Credentials>) {
        *self.0.credentials.write() = Some(credentials);
    }

    /// Suppresses outgoing gossip, so that other nodes do not learn this node's address.
    pub fn set_gossip_muted(&self, muted: bool) {
        self.0.gossip_muted.store(muted, Ordering::Relaxed);
    }

    /// Returns the ID of the manager at `addr`, as proven by its certificate.
    ///
    /// # Errors
    /// If no manager of this cluster responds there.
    pub async fn identify_manager(&self, addr: SocketAddr) -> Result<NodeId, CallError> {
        let connection = self.0.connection(&Peer { node_id: None, addr }, Protocol::Join).await?.connection;
        let identity = server::identity_of(&*connection).map(|identity| identity.node_id);
        identity.ok_or_else(|| CallError::NotAllowed("the certificate has no node ID".into()))
    }

    /// Returns the identity in this node's certificate, if it has one.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.0.identity()
    }

    /// Returns this node's certificate and key, if it has them.
    #[must_use]
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.0.credentials()
    }

    /// Returns the socket's local address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.transport.local_addr()
    }

    /// Rebinds the endpoint to `addr`. Intended for a node outside a cluster, whose address no peer
    /// knows yet.
    ///
    /// # Errors
    /// Fails if the address cannot be bound. The endpoint is then unchanged.
    pub fn listen_at(&self, addr: SocketAddr) -> Result<(), BindError> {
        self.0.transport.listen_at(addr)
    }

    /// Replaces the set of banned nodes and closes their connections.
    pub fn set_banned(&self, nodes: BTreeSet<NodeId>) {
        let mut banned = self.0.banned.write();
        if *banned == nodes {
            return;
        }
        (*banned).clone_from(&nodes);
        drop(banned);
        self.0.peer_versions.lock().retain(|node, _| !nodes.contains(node));
        let gone = |id: Option<NodeId>| id.is_some_and(|id| nodes.contains(&id));
        self.0.tracked.close(gone, close::REMOVED, "the node was removed from the cluster");
    }

    /// Sets the nodes that may serve manager-only protocols. If the set is empty, any node with a
    /// manager certificate may.
    pub fn set_managers(&self, managers: BTreeSet<NodeId>) {
        *self.0.managers.write() = managers;
    }

    /// Sets the first index of a cluster that was restored from a backup. Managers with an older
    /// certificate belong to the lost cluster, and may no longer serve this node.
    pub fn set_epoch(&self, epoch: u64) {
        if std::mem::replace(&mut *self.0.epoch.write(), epoch) < epoch {
            self.0.pool.clear();
            self.0.released.notify_one();
        }
    }

    /// Returns the value set by [`Self::set_epoch`], or 0.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        *self.0.epoch.read()
    }

    /// Registers the hosts of cluster members, so that a flood of connections from unknown hosts
    /// cannot lock the members out.
    pub fn set_member_hosts(&self, hosts: impl IntoIterator<Item = IpAddr>) {
        hosts.into_iter().for_each(|host| self.0.admission.expect(host));
    }

    /// Adds a manager that another manager has reported but that is missing from the last list.
    /// Does nothing if no list is known.
    pub fn add_manager(&self, manager: NodeId) {
        let mut managers = self.0.managers.write();
        if !managers.is_empty() {
            managers.insert(manager);
        }
    }

    /// Returns the Shoal version that `node` reported when it last connected, or `None` if it has
    /// not connected since this endpoint started.
    #[must_use]
    pub fn node_version(&self, node: NodeId) -> Option<ShoalVersion> {
        self.0.peer_versions.lock().get(&node).copied()
    }

    /// Returns whether `node` is banned because it was removed from the cluster.
    #[must_use]
    pub fn is_banned(&self, node: NodeId) -> bool {
        self.0.is_banned(node)
    }

    /// Returns the address at which `node` authenticated, for as long as the authenticated
    /// connection is open. Unlike a gossiped address, this address is verified.
    #[must_use]
    pub fn proven_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.0.proven.addr_of(node)
    }

    /// Returns the nodes that the data plane failed to connect to since this method was last
    /// called. Also returns the nodes whose data connections have missed two keep-alives.
    #[must_use]
    pub fn take_failing_data_peers(&self) -> BTreeSet<NodeId> {
        let mut nodes = std::mem::take(&mut *self.0.failed_data_dials.lock());
        nodes.extend(self.0.tracked.silent_data_peers(KEEP_ALIVE * 2));
        nodes
    }

    /// Returns the nodes that may have connections to this node's tasks, or use it as their leader.
    #[must_use]
    pub fn dependent_peers(&self) -> Vec<Peer> {
        let callers =
            self.0.tracked.callers(&[Protocol::Mesh, Protocol::Overlay, Protocol::Dispatch]).into_iter();
        callers.map(|(node, addr)| Peer { node_id: Some(node), addr }).collect()
    }

    /// Closes all connections to `node` without banning it.
    pub fn close_peer(&self, node: NodeId) {
        self.0.tracked.close(|id| id == Some(node), close::STALE, "reconnect required");
    }

    /// Sends a request and waits for the response. Both are in the format of the older of the two
    /// nodes.
    ///
    /// # Errors
    /// See [`CallError`]. The call never takes longer than `timeout`.
    pub async fn call(
        &self,
        to: &Peer,
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
    ) -> Result<Payload, CallError> {
        count(&self.0.counters.calls_total);
        let result = self.try_call(to, kind, body, timeout).await;
        if result.is_err() {
            count(&self.0.counters.call_failures_total);
        }
        result
    }

    async fn try_call(
        &self,
        to: &Peer,
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
    ) -> Result<Payload, CallError> {
        let started_at = Instant::now();
        let greeted = match tokio::time::timeout(timeout, self.0.connection(to, kind.protocol())).await {
            Ok(greeted) => greeted?,
            Err(_) => return Err(CallError::DialTimeout(to.addr)),
        };
        let connection = &greeted.connection;
        let received = connection.heard();
        let left = timeout.saturating_sub(started_at.elapsed());
        match tokio::time::timeout(left, request(&greeted, kind, body)).await {
            Ok(result) => result,
            Err(_) => {
                // No packet arrived during the call. Redialing recovers faster than QUIC's own
                // probes. A host that has only just fallen silent may be busy, though, and a
                // handshake would add to its load.
                let silence = connection.last_packet().map(|at| at.elapsed());
                let is_busy = silence.is_some_and(|it| (timeout..KEEP_ALIVE * 3 / 2).contains(&it));
                if timeout >= KEEP_ALIVE / 4 && connection.heard() == received && !is_busy {
                    connection.close(close::STALE, "silent");
                }
                Err(CallError::Timeout(timeout))
            }
        }
    }

    /// Opens a bidirectional stream of frames, starting with the given request.
    ///
    /// # Errors
    /// See [`CallError`]. The call never takes longer than `timeout`.
    pub async fn open(
        &self,
        to: &Peer,
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        self.open_with(to, kind, body, timeout, Window::Large).await
    }

    /// Like [`Self::open`], but uses a connection with the given QUIC receive window size.
    ///
    /// # Errors
    /// Same as [`Self::open`].
    pub async fn open_with(
        &self,
        to: &Peer,
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
        window: Window,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        let open = async {
            let greeted = self.0.connection_with(to, kind.protocol(), window, DIAL_TIMEOUT).await?;
            open_stream(&greeted, kind, body).await
        };
        tokio::time::timeout(timeout, open).await.unwrap_or(Err(CallError::Timeout(timeout)))
    }

    /// Opens a dispatcher session. If the transport has keep-alive packets, they are sent every
    /// `keep_alive` until the returned handle is dropped.
    ///
    /// # Errors
    /// Same as [`Self::open`].
    pub async fn open_session(
        &self,
        to: &Peer,
        body: &dyn Body,
        timeout: Duration,
        keep_alive: Duration,
    ) -> Result<(FrameSender, FrameReceiver, Option<KeepAlive>), CallError> {
        let open = async {
            let greeted =
                self.0.connection_with(to, Kind::Session.protocol(), Window::Large, timeout).await?;
            let (tx, rx) = open_stream(&greeted, Kind::Session, body).await?;
            Ok((tx, rx, greeted.connection.keep_alive(keep_alive)))
        };
        tokio::time::timeout(timeout, open).await.unwrap_or(Err(CallError::Timeout(timeout)))
    }

    /// Opens a stream that carries raw bytes after the first request. Also returns any bytes that
    /// were already received.
    ///
    /// # Errors
    /// See [`CallError`]. The call never takes longer than `timeout`.
    pub async fn open_raw(
        &self,
        to: &Peer,
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
    ) -> Result<(Box<dyn Tx>, Box<dyn Rx>, Bytes), CallError> {
        let (tx, rx) = self.open(to, kind, body, timeout).await?;
        let (first, rx) = rx.into_raw();
        Ok((tx.into_raw(), rx, first))
    }

    /// Calls a manager without a client certificate. The manager's root certificate must match the
    /// digest `ca_pin`.
    ///
    /// # Errors
    /// See [`CallError`]. The call never takes longer than `timeout`.
    pub async fn join_call(
        &self,
        addr: SocketAddr,
        ca_pin: [u8; 32],
        kind: Kind,
        body: &dyn Body,
        timeout: Duration,
    ) -> Result<Payload, CallError> {
        let call = async {
            let (expected, proof) = (ExpectedPeer::Role(Role::Manager), Proof::Pinned(ca_pin));
            let dial = Dial { addr, protocol: Protocol::Join, expected, proof };
            let greeted = self.0.dial(dial, None, Window::Large, JOIN_DIAL_TIMEOUT).await?;
            let result = request(&greeted, kind, body).await;
            greeted.connection.close(close::DONE, "");
            result
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Timeout(timeout)),
        }
    }

    /// Returns the endpoint's statistics since it started.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.0.counters.read(self.0.transport.open_connections() as u64)
    }

    /// Returns whether the transport sends its own keep-alive packets on sessions.
    #[must_use]
    pub fn keeps_alive(&self) -> bool {
        self.0.transport.keeps_alive()
    }

    /// Returns the nodes that sent packets on any connection since `watch` was last used, with the
    /// time of each one's last packet. Such a node is alive, although some of its threads may be
    /// stuck.
    pub fn heard(&self, watch: &mut PacketWatch) -> BTreeMap<NodeId, Instant> {
        self.0.tracked.heard(watch)
    }

    /// Returns QUIC's round-trip time estimate for each connected node.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.0.tracked.round_trips()
    }

    /// Closes all connections, notifying the peers, and stops the endpoint's tasks.
    pub async fn shutdown(&self) {
        self.0.transport.close(close::DONE, "stopped").await;
        if !is_injected(Bug::AsyncTasksLeaked) {
            self.0.scope.abort();
        }
    }
}
