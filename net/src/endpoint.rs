//! A node's endpoint: its socket, its certificate, the calls that it makes.

use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::AsyncUdpSocket;
use shoal_core::model::{NodeId, Role, Timestamp};
use shoal_core::planted::{Bug, is_planted};
use shoal_core::release::Release;
use shoal_wire::codec::MESSAGE_BYTES_MAX;
use shoal_wire::v1::Hello;
use shoal_wire::{Kind, Protocol, codec};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::access::{self, CALLS_WITHIN};
use crate::admission::Admission;
use crate::frame::{self, FrameReceiver, FrameSender};
use crate::gossip::Inbox;
use crate::identity::{Credentials, Identity};
use crate::limit::{Limit, Rate};
use crate::pool::{Key, Opened, PacketWatch, Pool, Proven, Tracked};
use crate::quic::{KEEP_ALIVE, Quic};
use crate::server::{self, Handler, answer, close};
use crate::socket::Socket;
use crate::stats::{Counters, Stats, count};
use crate::task_scope::Scope;
use crate::threads::Threads;
use crate::transport::{Closed, Connection, Dial, Expected, Proof, Rx, Transport, Tx};

const DIAL_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Dials for one connection, where the certificate is renewed during each.
const DIALS_MAX: usize = 3;
/// A connection under a replaced certificate is closed if it has no stream at two checks this far apart: its last bytes
/// have arrived by then, or it is dead. Longer than a dial that began before the renewal.
const RETIRE_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of nodes remembered for [`Endpoint::take_failing_data_peers`].
const FAILED_DATA_DIALS_MAX: usize = 1_024;
/// Length of the secret behind QUIC's stateless resets.
pub const RESET_KEY_BYTES: usize = 64;

/// The transport below an endpoint.
pub enum Wire {
    /// QUIC.
    Udp {
        /// The UDP socket, real or simulated.
        socket: Arc<dyn AsyncUdpSocket>,
        /// Seed of QUIC's own randomness, in the simulator.
        rng_seed: Option<[u8; 32]>,
        /// Runs all of QUIC; if there is none, the thread that uses it does.
        thread: Option<Threads>,
    },
    /// Another one, such as the simulator's links.
    Other(Arc<dyn Transport>),
}

pub struct EndpointConfig {
    pub wire: Wire,
    /// A secret that survives restarts, for QUIC's stateless resets: the peers of a restarted node drop their old
    /// connections at once. Without it they wait for the idle timeout.
    pub reset_key: Option<[u8; RESET_KEY_BYTES]>,
    /// All of the endpoint's tasks run here.
    pub scope: Scope,
    /// The wall clock, for certificates.
    pub clock: WallClock,
}

pub type WallClock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

impl EndpointConfig {
    /// The transport alone, without an endpoint on it. It accepts nobody until it has a certificate.
    ///
    /// # Errors
    /// If QUIC cannot use the socket.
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
    #[error("cannot listen on UDP {addr}: {source}")]
    Socket { addr: SocketAddr, source: io::Error },
    /// QUIC cannot be set up on the socket.
    #[error("QUIC: {0}")]
    Quic(#[from] io::Error),
}

/// A real UDP socket, with a thread of its own, so that packets hold up no actor. An unspecified address takes IPv4 and
/// IPv6 both, where the machine has both.
///
/// # Errors
/// If the address cannot be bound.
pub fn bind_udp(addr: SocketAddr) -> Result<Wire, BindError> {
    let thread = Threads::start("quic", 1).map_err(|source| BindError::Socket { addr, source })?;
    let _on = thread.next().enter();
    let socket = Arc::new(udp_socket(addr)?);
    Ok(Wire::Udp { socket, rng_seed: None, thread: Some(thread) })
}

/// A socket that is read by the thread whose runtime the caller has entered.
pub(crate) fn udp_socket(addr: SocketAddr) -> Result<Socket, BindError> {
    let refused = |source| BindError::Socket { addr, source };
    let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port()));
    let socket = if addr.ip().is_unspecified() {
        match std::net::UdpSocket::bind(both) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(refused(error)),
            Ok(socket) => Ok(socket),
            // No IPv6 here.
            Err(_) => std::net::UdpSocket::bind(addr),
        }
    } else {
        std::net::UdpSocket::bind(addr)
    };
    Socket::new(socket.map_err(refused)?).map_err(refused)
}

/// The node to call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// Its certificate must name this node. None takes any manager; for gossip, any node.
    pub node_id: Option<NodeId>,
    pub addr: SocketAddr,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The message certainly did not arrive.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No answer in time. The message may have arrived.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The connection broke. The message may have arrived.
    #[error("connection lost: {0}")]
    Lost(String),
    #[error("refused: {0}")]
    Refused(String),
    #[error("this node was removed from the cluster")]
    Removed,
    /// This role may not send it, or this node is not welcome.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The certificate of the other end is of a root that this node does not know: of another cluster, or the root was replaced.
    #[error("the certificate of {0} is of an authority that is not known here")]
    UnknownAuthority(SocketAddr),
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
    pub(crate) refused: server::Refused,
    pub(crate) inbox: Mutex<Option<Inbox>>,
    /// Requests of members of which a part has come.
    pub(crate) unfinished: Arc<Limit<NodeId>>,
    /// Calls of members, of the kinds that are counted.
    calls: Mutex<BTreeMap<Kind, Rate<NodeId>>>,
    pub(crate) gossip_muted: AtomicBool,
    pool: Pool,
    failed_data_dials: Mutex<BTreeSet<NodeId>>,
    /// Notified when the certificate was replaced: connections under the old one are to be closed.
    renewed: Notify,
    credentials: RwLock<Option<Arc<Credentials>>>,
    banned: RwLock<BTreeSet<NodeId>>,
    /// The cluster's managers as last listed, and those that a manager named since. Empty: unknown.
    managers: RwLock<BTreeSet<NodeId>>,
    /// What each node runs, as it said when it was last connected.
    releases: Mutex<BTreeMap<NodeId, Release>>,
}

/// A node's endpoint. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint(pub(crate) Arc<EndpointState>);

impl EndpointState {
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.credentials().map(|c| *c.identity())
    }

    /// The id in its certificate; another one after it left and joined again.
    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.identity().map(|us| us.node_id)
    }

    /// Remember what a node runs.
    pub(crate) fn runs(&self, node: NodeId, release: Release) {
        self.releases.lock().insert(node, release);
    }

    pub(crate) fn is_banned(&self, node: NodeId) -> bool {
        let banned = self.banned.read().contains(&node);
        banned && !is_planted(Bug::RemovedNotRefused)
    }

    /// Whether the node may make one more call of this kind now.
    pub(crate) fn allows_call(&self, node: NodeId, kind: Kind) -> bool {
        access::calls_max(kind).is_none_or(|most| {
            let mut calls = self.calls.lock();
            let calls = calls.entry(kind).or_insert_with(|| Rate::new(CALLS_WITHIN, (usize::MAX, most)));
            calls.allows(node, Instant::now())
        })
    }

    pub(crate) fn credentials(&self) -> Option<Arc<Credentials>> {
        self.credentials.read().clone()
    }

    /// Whether the dialled node may answer on this protocol. `us` is none for a node that joins: it knows no list yet.
    fn may_answer(
        &self,
        protocol: Protocol,
        identity: Option<Identity>,
        us: Option<NodeId>,
    ) -> Result<(), &'static str> {
        if !access::is_answered_by_managers(protocol) || is_planted(Bug::AnybodyAssigns) {
            return Ok(());
        }
        let Some(identity) = identity.filter(|identity| identity.role == Role::Manager) else {
            return Err("its certificate is no manager's");
        };
        let managers = self.managers.read();
        // One that was made a manager since this node's last renewal may be missing in its list, and has the newer certificate.
        let is_new = || self.identity().is_some_and(|own| identity.as_of > own.as_of);
        let is_known = managers.is_empty() || managers.contains(&identity.node_id);
        if us.is_none() || !access::is_believed_by_workers(protocol) || is_known || is_new() {
            return Ok(());
        }
        Err("it is none of the cluster's managers")
    }

    /// An open connection, dialled if need be.
    pub(crate) async fn connection(
        &self,
        peer: &Peer,
        protocol: Protocol,
    ) -> Result<Arc<dyn Connection>, CallError> {
        let slot = self.pool.slot(Key { node_id: peer.node_id, addr: peer.addr, protocol });
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.open() {
            return Ok(connection);
        }
        if let Some(why) = slot.backs_off() {
            return Err(CallError::Unreachable(why));
        }
        let expected = match peer.node_id {
            Some(id) => Expected::Node(id),
            None if protocol == Protocol::Gossip => Expected::Any,
            None => Expected::Role(Role::Manager),
        };
        let mut dials = DIALS_MAX;
        let dialled = loop {
            let credentials = self.credentials();
            let credentials =
                credentials.ok_or_else(|| CallError::Unreachable("this node has no certificate".into()))?;
            let us = credentials.identity().node_id;
            let proof = Proof::Certificate(credentials.clone());
            let dialled = self.dial(Dial { addr: peer.addr, protocol, expected, proof }, Some(us)).await;
            dials -= 1;
            let is_renewed = || self.credentials().is_some_and(|now| !Arc::ptr_eq(&now, &credentials));
            match dialled {
                // What begins now must not be under a certificate that was replaced meanwhile.
                Ok(connection) if dials > 0 && is_renewed() => connection.close(close::DONE, "renewed"),
                dialled => break dialled,
            }
        };
        match dialled {
            Ok(connection) => {
                slot.connected(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                if let Some(node) = peer.node_id {
                    self.proven.remove(node, peer.addr);
                }
                slot.failed(error.to_string());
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

    async fn dial(&self, dial: Dial, us: Option<NodeId>) -> Result<Arc<dyn Connection>, CallError> {
        let addr = dial.addr;
        let result = tokio::time::timeout(DIAL_TIMEOUT, self.shake_hands(dial, us)).await;
        let result =
            result.unwrap_or_else(|_| Err(CallError::Unreachable(format!("{addr} does not answer"))));
        count(if result.is_ok() { &self.counters.dialled_total } else { &self.counters.dial_failures_total });
        result
    }

    async fn shake_hands(&self, dial: Dial, us: Option<NodeId>) -> Result<Arc<dyn Connection>, CallError> {
        let unreachable = |error: &dyn std::fmt::Display| CallError::Unreachable(error.to_string());
        let (addr, protocol) = (dial.addr, dial.protocol);
        let connection = self.transport.dial(dial).await?;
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
        if let Err(why) = self.may_answer(protocol, identity, us) {
            count(&self.counters.refused_answerers_total);
            tracing::warn!(%addr, ?identity, ?protocol, why, "a node poses as a manager: it is not asked");
            connection.close(close::NOT_ALLOWED, why);
            return Err(CallError::Unreachable(format!("{addr}: {why}")));
        }
        // Only the answer tells that the other end took our certificate.
        let hello = Hello { node_id: us, minor: Release::THIS.number() };
        let hello = codec::encode(&hello).map_err(|e| unreachable(&e))?;
        let theirs = exchange(&*connection, Kind::Hello, &hello).await.map_err(|error| match error {
            refusal @ (CallError::NotAllowed(_) | CallError::Removed) => refusal,
            other => CallError::Unreachable(other.to_string()),
        })?;
        let theirs: Hello = codec::decode(&theirs).map_err(|e| unreachable(&e))?;
        self.tracked.add(identity.map(|i| i.node_id), &connection, Opened::Here);
        if let Some(identity) = identity {
            self.proven.add(identity.node_id, &connection);
            self.runs(identity.node_id, Release::from_number(theirs.minor));
            self.admission.expect(addr.ip());
        }
        if us.is_some() && self.node_id() != us {
            connection.close(close::DONE, server::LEFT);
            return Err(CallError::Unreachable("this node left the cluster".into()));
        }
        Ok(connection)
    }
}

impl CallError {
    /// The error that the peer's close code stands for.
    pub(crate) fn from_close(code: u32, why: String) -> Self {
        if code == close::REMOVED { Self::Removed } else { Self::NotAllowed(why) }
    }
}

/// After each renewal, close the connections under replaced certificates once they have no streams.
async fn retire(inner: Arc<EndpointState>) {
    loop {
        inner.renewed.notified().await;
        let mut unused = BTreeSet::new();
        loop {
            tokio::time::sleep(RETIRE_EVERY).await;
            if inner.tracked.retire(&mut unused) == 0 {
                break;
            }
        }
    }
}

fn lost(connection: &dyn Connection, error: impl std::fmt::Display) -> CallError {
    match connection.closed() {
        Some(Closed::Told { code, why }) if code != close::DONE => CallError::from_close(code, why),
        Some(closed) => CallError::Lost(closed.to_string()),
        None => CallError::Lost(error.to_string()),
    }
}

/// All that comes until the other end has finished.
async fn read_to_end(rx: &mut dyn Rx, most: usize) -> Result<Vec<u8>, String> {
    let mut all = Vec::new();
    while let Some(bytes) = rx.read().await? {
        if all.len() + bytes.len() > most {
            return Err(format!("an answer of more than {most} bytes"));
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
    let bytes = frame::encode(kind, body).map_err(|e| CallError::Refused(e.to_string()))?;
    let (mut tx, mut rx) = connection.open().await.map_err(|e| lost(connection, e))?;
    tx.write(bytes.into()).await.map_err(|e| lost(connection, e))?;
    tx.finish().map_err(|e| lost(connection, e))?;
    let mut reply = read_to_end(&mut *rx, MESSAGE_BYTES_MAX + 1).await.map_err(|e| lost(connection, e))?;
    if reply.is_empty() {
        return Err(lost(connection, "an empty answer"));
    }
    let status = reply.remove(0);
    check_status(status, &reply)?;
    Ok(reply)
}

fn check_status(status: u8, reply: &[u8]) -> Result<(), CallError> {
    let why = || String::from_utf8_lossy(&reply[..reply.len().min(1024)]).into_owned();
    match status {
        answer::DONE => Ok(()),
        answer::NOT_ALLOWED => Err(CallError::NotAllowed(why())),
        _ => Err(CallError::Refused(why())),
    }
}

impl Endpoint {
    /// Set up an endpoint. It accepts nobody until it has a certificate.
    ///
    /// # Errors
    /// If QUIC cannot use the socket.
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
            refused: server::Refused::default(),
            inbox: Mutex::default(),
            unfinished: Arc::new(Limit::new(access::UNFINISHED_MAX)),
            calls: Mutex::default(),
            gossip_muted: AtomicBool::new(false),
            pool: Pool::default(),
            failed_data_dials: Mutex::default(),
            renewed: Notify::new(),
            credentials: RwLock::default(),
            banned: RwLock::default(),
            managers: RwLock::default(),
            releases: Mutex::default(),
        });
        inner.scope.spawn(server::accept_all(inner.clone()));
        inner.scope.spawn(retire(inner.clone()));
        Ok(Self(inner))
    }

    /// The thread that moves the bytes of its connections, if they have one of their own.
    pub(crate) fn thread(&self) -> Option<Handle> {
        self.0.transport.thread()
    }

    /// Set the certificate (joined, renewed), or drop it (left). After a renewal open streams go on, and new ones use
    /// connections under the new certificate; an old connection is closed some seconds after its last stream. Without a
    /// certificate every connection is closed.
    pub fn set_credentials(&self, credentials: Option<Arc<Credentials>>) {
        let inner = &self.0;
        if let Err(error) = inner.transport.set_server(credentials.as_ref()) {
            tracing::error!(%error, "the certificate cannot be used");
        }
        let left = credentials.is_none();
        *inner.credentials.write() = credentials;
        // New calls must not use connections under the old certificate: even with the same role it proves less, since it
        // was made from an older state. Cleared after the change, so that no dial with the old one is kept.
        inner.pool.clear();
        inner.renewed.notify_one();
        if left {
            inner.tracked.close(|_| true, close::DONE, server::LEFT);
            self.set_banned(BTreeSet::new());
            self.set_managers(BTreeSet::new());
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
        let connection = self.0.connection(&Peer { node_id: None, addr }, Protocol::Join).await?;
        let identity = server::identity_of(&*connection).map(|identity| identity.node_id);
        identity.ok_or_else(|| CallError::NotAllowed("the certificate has no node ID".into()))
    }

    /// From its certificate; none without one.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.0.identity()
    }

    /// Its certificate and key; none without one.
    #[must_use]
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.0.credentials()
    }

    /// Address of the socket.
    ///
    /// # Errors
    /// If the system does not say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.transport.local_addr()
    }

    /// Listen there from now on: for a node that is in no cluster, whose address nobody knows.
    ///
    /// # Errors
    /// If the address cannot be bound: nothing has changed.
    pub fn listen_at(&self, addr: SocketAddr) -> Result<(), BindError> {
        self.0.transport.listen_at(addr)
    }

    /// Refuse these nodes from now on, and close what they have open.
    pub fn set_banned(&self, nodes: BTreeSet<NodeId>) {
        let mut banned = self.0.banned.write();
        if *banned == nodes {
            return;
        }
        (*banned).clone_from(&nodes);
        drop(banned);
        self.0.releases.lock().retain(|node, _| !nodes.contains(node));
        let gone = |id: Option<NodeId>| id.is_some_and(|id| nodes.contains(&id));
        self.0.tracked.close(gone, close::REMOVED, "the node was removed from the cluster");
    }

    /// Set the cluster's managers: other nodes may not answer where only managers may. Empty: any with a manager's
    /// certificate may.
    pub fn set_managers(&self, managers: BTreeSet<NodeId>) {
        *self.0.managers.write() = managers;
    }

    /// Members are at these addresses: however many strangers call, they are let in.
    pub fn expect_from(&self, hosts: impl IntoIterator<Item = IpAddr>) {
        hosts.into_iter().for_each(|host| self.0.admission.expect(host));
    }

    /// Add a manager that another one named, and the last list did not.
    pub fn add_manager(&self, manager: NodeId) {
        let mut managers = self.0.managers.write();
        if !managers.is_empty() {
            managers.insert(manager);
        }
    }

    /// Which release a node runs, as it said when it was last connected; none if it was not since this one's start.
    #[must_use]
    pub fn release_of(&self, node: NodeId) -> Option<Release> {
        self.0.releases.lock().get(&node).copied()
    }

    /// Whether a node is refused because it was removed.
    #[must_use]
    pub fn is_banned(&self, node: NodeId) -> bool {
        self.0.is_banned(node)
    }

    /// The address at which a node answered with its certificate, while that connection is open. Addresses from gossip are
    /// not proven.
    #[must_use]
    pub fn proven_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.0.proven.addr_of(node)
    }

    /// The nodes that the data plane failed to connect to since the last call, and those whose data
    /// connections have missed two keep-alives.
    #[must_use]
    pub fn take_failing_data_peers(&self) -> BTreeSet<NodeId> {
        let mut nodes = std::mem::take(&mut *self.0.failed_data_dials.lock());
        nodes.extend(self.0.tracked.silent_data_peers(KEEP_ALIVE * 2));
        nodes
    }

    /// Close all connections with a node; it may come again.
    pub fn close_peer(&self, node: NodeId) {
        self.0.tracked.close(|id| id == Some(node), close::STALE, "come again");
    }

    /// Send a message and wait for its answer.
    ///
    /// # Errors
    /// As [`CallError`] says; always within `timeout`.
    pub async fn call(
        &self,
        to: &Peer,
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        count(&self.0.counters.calls_total);
        let result = self.try_call(to, kind, &body, timeout).await;
        if result.is_err() {
            count(&self.0.counters.call_failures_total);
        }
        result
    }

    async fn try_call(
        &self,
        to: &Peer,
        kind: Kind,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let began = Instant::now();
        let connection = match tokio::time::timeout(timeout, self.0.connection(to, kind.protocol())).await {
            Ok(connection) => connection?,
            Err(_) => return Err(CallError::Unreachable(format!("{} does not answer", to.addr))),
        };
        let received = connection.heard();
        let left = timeout.saturating_sub(began.elapsed());
        match tokio::time::timeout(left, exchange(&*connection, kind, body)).await {
            Ok(result) => result,
            Err(_) => {
                // No packet came meanwhile: the next call dials anew, which heals faster than QUIC's own probes.
                if timeout >= KEEP_ALIVE / 4 && connection.heard() == received {
                    connection.close(close::STALE, "silent");
                }
                Err(CallError::Timeout(timeout))
            }
        }
    }

    /// Open a stream of frames.
    ///
    /// # Errors
    /// As [`CallError`] says; always within `timeout`.
    pub async fn open(
        &self,
        to: &Peer,
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        let open = async {
            let connection = self.0.connection(to, kind.protocol()).await?;
            let bytes = frame::encode(kind, &body).map_err(|e| CallError::Refused(e.to_string()))?;
            let (mut tx, mut rx) = connection.open().await.map_err(|e| lost(&*connection, e))?;
            tx.write(bytes.into()).await.map_err(|e| lost(&*connection, e))?;
            let mut first = rx.read().await.map_err(|e| lost(&*connection, e))?.unwrap_or_default();
            if first.is_empty() {
                return Err(lost(&*connection, "an empty answer"));
            }
            let status = first.split_to(1)[0];
            if status != answer::DONE {
                let mut why = first.to_vec();
                why.extend(read_to_end(&mut *rx, 1024).await.unwrap_or_default());
                check_status(status, &why)?;
            }
            Ok((FrameSender::new(tx), FrameReceiver::with(rx, &first)))
        };
        match tokio::time::timeout(timeout, open).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Timeout(timeout)),
        }
    }

    /// Open a stream whose bytes are the caller's own after the first message. Returns those that have come already, too.
    ///
    /// # Errors
    /// As [`CallError`] says; always within `timeout`.
    pub async fn open_raw(
        &self,
        to: &Peer,
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<(Box<dyn Tx>, Box<dyn Rx>, Bytes), CallError> {
        let (tx, rx) = self.open(to, kind, body, timeout).await?;
        let (first, rx) = rx.into_raw();
        Ok((tx.into_raw().1, rx, first))
    }

    /// Call a manager without a certificate; its root certificate is pinned by its digest.
    ///
    /// # Errors
    /// As [`CallError`] says; always within `timeout`.
    pub async fn join_call(
        &self,
        addr: SocketAddr,
        ca_pin: [u8; 32],
        kind: Kind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let call = async {
            let (expected, proof) = (Expected::Role(Role::Manager), Proof::Pinned(ca_pin));
            let connection =
                self.0.dial(Dial { addr, protocol: Protocol::Join, expected, proof }, None).await?;
            let result = exchange(&*connection, kind, &body).await;
            connection.close(close::DONE, "");
            result
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Timeout(timeout)),
        }
    }

    /// Figures since the start.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.0.counters.read(self.0.transport.open_lines() as u64)
    }

    /// Close the connections that this node has opened for sessions and does not use: packets pass on them all the time.
    pub fn close_unused_for_sessions(&self) {
        self.0.pool.close_unused(Protocol::Dispatch);
    }

    /// Whether packets pass in sessions by themselves, and not only messages.
    #[must_use]
    pub fn keeps_alive(&self) -> bool {
        self.0.transport.keeps_alive()
    }

    /// The nodes from which packets came since `watch` was last used, on whatever connection, and when the last one did. They live, though
    /// perhaps not all of their threads.
    pub fn heard(&self, watch: &mut PacketWatch) -> BTreeMap<NodeId, Instant> {
        self.0.tracked.heard(watch)
    }

    /// How long a packet takes to each connected node and back, as QUIC measures it.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.0.tracked.round_trips()
    }

    /// Close everything, and tell the peers so.
    pub async fn shutdown(&self) {
        self.0.transport.close(close::DONE, "stopped").await;
        if !is_planted(Bug::TasksLeftAtStop) {
            self.0.scope.abort();
        }
    }
}
