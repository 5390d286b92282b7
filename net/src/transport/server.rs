//! Accepts connections, authenticates and authorizes peers, and dispatches their requests to the
//! handler.

use std::borrow::Cow;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, KeyDigest, NodeId, Role};
use shoal_wire::v1::Hello;
use shoal_wire::{Body, Kind, Protocol, codec};
use tokio::runtime::Handle;

use crate::limits::{ConcurrencyLimit, LogLimit};
use crate::pki::identity::{Credentials, Identity, key_digest};
use crate::transport::endpoint::EndpointState;
use crate::transport::frame::{Frame, FrameReceiver, FrameSender};
use crate::transport::manager_keys::KeyCheck;
use crate::transport::peer::PeerConnection;
use crate::transport::pool::Opened;
use crate::transport::stats::count;
use crate::transport::{Connection, IncomingConnection, PresentedCertificate, Stream, Tx, access};

/// Timeout for the TLS handshake, and again for the caller's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a caller to read a response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size above which a response counts against [`access::UNREAD_RESPONSES_MAX`] until it is read.
const LARGE_RESPONSE_BYTES: usize = 16 << 10;
const HELLO_BYTES_MAX: usize = 1 << 10;
/// Maximum lifetime of a connection without a certificate. Long enough to join the cluster.
const ANONYMOUS_LIFETIME_MAX: Duration = Duration::from_secs(15);

/// QUIC application error codes for closing a connection.
pub(crate) mod close {
    pub(crate) const DONE: u32 = 0;
    pub(crate) const REMOVED: u32 = 1;
    pub(crate) const NOT_ALLOWED: u32 = 2;
    pub(crate) const STALE: u32 = 3;
}

/// Status byte that precedes a response body.
pub(crate) mod response {
    pub(crate) const DONE: u8 = 0;
    pub(crate) const REJECTED: u8 = 1;
    pub(crate) const NOT_ALLOWED: u8 = 2;
}

#[derive(Debug, Clone)]
pub struct Caller {
    /// Identity from the verified certificate, or `None` if the caller has no certificate.
    pub identity: Option<Identity>,
    /// Digest of the certificate's public key.
    pub key: Option<KeyDigest>,
    pub addr: SocketAddr,
    /// The older of the caller's Shoal version and this node's, which is the format of all bodies.
    pub version: ShoalVersion,
    /// Whether the certificate is from a root that a CA rotation is replacing. Set only for
    /// [`Kind::Restore`], whose caller has no recorded key.
    pub has_old_root: bool,
}

impl Caller {
    /// Decodes the body of one of this caller's requests.
    ///
    /// # Errors
    /// Fails if the body is malformed.
    pub fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, Rejection> {
        codec::decode(body, self.version).map_err(|error| Rejection::new(error.to_string()))
    }

    /// Encodes a response for this caller.
    ///
    /// # Errors
    /// Fails if the response is too large, or has a field that the caller's version does not know.
    pub fn encode(&self, response: &dyn Body) -> Result<Vec<u8>, Rejection> {
        response.to_bytes(self.version).map_err(|error| Rejection::new(error.to_string()))
    }

    fn role(&self) -> Option<Role> {
        self.identity.as_ref().map(|i| i.role)
    }
}

/// Reason for rejecting a call. The text is sent to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection(pub String);

impl Rejection {
    pub fn new(why: impl Into<String>) -> Self {
        Self(why.into())
    }
}

/// Handles calls and streams. The server has already checked that the caller may send the message
/// kind.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request and returns the response body.
    fn call(&self, from: Caller, kind: Kind, body: Vec<u8>)
    -> BoxFuture<'static, Result<Vec<u8>, Rejection>>;

    /// Serves a bidirectional stream of frames until the future completes.
    fn stream(
        &self,
        from: Caller,
        kind: Kind,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()>;

    /// Authenticates a connection from another cluster. The connection counts as unauthenticated
    /// until the future completes, and the future has a time limit. To serve the connection, the
    /// handler must move it to another task. Dropping it closes it.
    fn peer(&self, _connection: PeerConnection) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Checks whether `key` belongs to the manager `node`. Called before sending a request that
    /// only managers may respond to, and for incoming connections between managers.
    fn check_manager(&self, _node: NodeId, _key: &KeyDigest) -> KeyCheck {
        KeyCheck::Accepted
    }

    /// Returns whether `key` is not among the keys recorded for `node`. Such a caller does not
    /// count against that node's limits.
    fn is_impostor(&self, _node: NodeId, _key: &KeyDigest) -> bool {
        false
    }
}

/// Close reason sent to peers when this node leaves the cluster.
pub(crate) const LEFT: &str = "left the cluster";

const REMOVED: &str = "the node was removed from the cluster";

/// Rate limits for logging rejections.
#[derive(Debug, Default)]
pub(crate) struct Rejected {
    callers: LogLimit,
    messages: LogLimit,
    calls: LogLimit,
}

/// Returns whether `kind` opens a stream rather than a single call. The match has no wildcard, so
/// that a new kind cannot be forgotten.
pub(crate) const fn is_stream(kind: Kind) -> bool {
    match kind {
        Kind::Session
        | Kind::Packets
        | Kind::Engine
        | Kind::Forward
        | Kind::ImageCall
        | Kind::ImageContent
        | Kind::ContainerCall
        | Kind::Restore
        | Kind::VolumeCall
        | Kind::Logs
        | Kind::VolumeData
        | Kind::Discovery
        | Kind::Feed => true,
        Kind::Hello
        | Kind::Join
        | Kind::Renew
        | Kind::Reissue
        | Kind::Reauthenticate
        | Kind::RaftAppend
        | Kind::RaftVote
        | Kind::RaftSnapshot
        | Kind::Propose
        | Kind::ReadIndex
        | Kind::AddVoter
        | Kind::RemoveVoter
        | Kind::SessionRenew
        | Kind::StateDigest
        | Kind::ToNode
        | Kind::FromNode
        | Kind::Routes
        | Kind::Attach
        | Kind::Stopping
        | Kind::Restarting
        | Kind::Input
        | Kind::Metrics
        | Kind::Problems
        | Kind::Wake
        | Kind::ContainerRecords
        | Kind::Gossip
        | Kind::Probe
        | Kind::PeerStatus
        | Kind::Elected
        | Kind::Instance
        | Kind::Clock
        | Kind::Diagnose
        | Kind::ImagesInUse
        | Kind::DialBack
        | Kind::Traffic
        | Kind::History => false,
        // The `peer` module serves these.
        Kind::PeerRedeem
        | Kind::PeerAuthenticate
        | Kind::PeerHeartbeat
        | Kind::PeerExports
        | Kind::PeerRequest => false,
    }
}

pub(crate) fn identity_of(connection: &dyn Connection) -> Option<Identity> {
    match connection.presented() {
        PresentedCertificate::Identity(identity) => Some(identity),
        PresentedCertificate::Nothing | PresentedCertificate::NoIdentity => None,
    }
}

pub(crate) fn key_of(connection: &dyn Connection) -> Option<KeyDigest> {
    key_digest(&connection.certificates()?)
}

pub(crate) async fn accept_all(inner: Arc<EndpointState>) {
    while let Some(incoming) = inner.transport.accept(&inner.admission).await {
        let task = serve(inner.clone(), incoming);
        inner.scope.spawn(task);
    }
}

async fn serve(inner: Arc<EndpointState>, incoming: IncomingConnection) {
    let (us, before) = (inner.node_id(), inner.credentials());
    let from = incoming.from.ip();
    let Some(ticket) = inner.admission.enter(from) else {
        return count(&inner.counters.shed_callers_total);
    };
    let met = tokio::select! {
        biased;
        met = authenticate(&inner, incoming) => met,
        () = ticket.evicted() => return count(&inner.counters.shed_callers_total),
    };
    let (connection, protocol, caller) = match met {
        None => return,
        Some(Accepted::Node(connection, protocol, caller)) => (connection, protocol, caller),
        Some(Accepted::PeerCluster(connection)) => {
            return tokio::select! {
                biased;
                () = inner.handler.peer(connection) => {}
                () = tokio::time::sleep(ANONYMOUS_LIFETIME_MAX) => {}
                () = ticket.evicted() => {}
            };
        }
    };
    // A caller without a certificate keeps its admission ticket and still counts as
    // unauthenticated.
    let ticket = match caller.role() {
        Some(role) => {
            inner.admission.expect(from);
            connection.trust(access::allowance(Some(role), protocol));
            None
        }
        None => Some(ticket),
    };
    let is_impostor = inner.account(&caller).is_some_and(|account| account.is_impostor);
    let opened = if is_impostor { Opened::ByImpostor } else { Opened::ByPeer };
    inner.tracked.add(caller.identity.as_ref().map(|i| i.node_id), &connection, opened);
    // Check the ban again. If the node was removed since its admission, this connection was not
    // tracked yet and so was not closed with the node's other connections.
    if caller.identity.as_ref().is_some_and(|caller| inner.is_banned(caller.node_id)) {
        count(&inner.counters.rejected_callers_total);
        return connection.close(close::REMOVED, REMOVED);
    }
    // The trusted roots may have been replaced since the caller's certificate was verified.
    let roots = |credentials: Option<Arc<Credentials>>| credentials.map(|own| own.root().to_vec());
    if caller.identity.is_some()
        && roots(before) != roots(inner.credentials())
        && !connection.certificates().is_some_and(|certificates| inner.is_trusted(&certificates))
    {
        count(&inner.counters.rejected_callers_total);
        return connection.close(close::STALE, "reconnect required");
    }
    // This node left the cluster during the handshake and may have rejoined with a new ID. The
    // caller expects the old ID.
    if inner.node_id() != us {
        count(&inner.counters.rejected_callers_total);
        return connection.close(close::DONE, LEFT);
    }
    if protocol == Protocol::Gossip {
        inner.gossip_accepted(&*connection, caller.addr);
    }
    if protocol == Protocol::Mesh {
        // Serve these streams on the QUIC thread, so that bulk data never waits for an actor.
        let (thread, scope) = (inner.transport.thread(), inner.scope.clone());
        let _on = thread.as_ref().map(Handle::enter);
        scope.spawn(async move { serve_streams(&inner, &*connection, protocol, &caller).await });
        return;
    }
    let serving = serve_streams(&inner, &*connection, protocol, &caller);
    let Some(ticket) = ticket else { return serving.await };
    let why = tokio::select! {
        biased;
        () = serving => return,
        () = tokio::time::sleep(ANONYMOUS_LIFETIME_MAX) => "time limit for unauthenticated connections exceeded",
        () = ticket.evicted() => "too many unauthenticated connections",
    };
    connection.close(close::DONE, why);
}

enum Accepted {
    /// A member, or a node that wants to join.
    Node(Arc<dyn Connection>, Protocol, Caller),
    /// A caller that claims to be another cluster. It never becomes a [`Caller`], so it cannot reach
    /// the handlers for members.
    PeerCluster(PeerConnection),
}

/// Completes the TLS handshake, then identifies and authorizes the peer.
async fn authenticate(inner: &EndpointState, incoming: IncomingConnection) -> Option<Accepted> {
    let handshake = tokio::time::timeout(HELLO_TIMEOUT, incoming.handshake).await;
    let connection = match handshake.unwrap_or_else(|_| Err("timed out".into())) {
        Ok(connection) => connection,
        Err(error) => {
            count(&inner.counters.handshake_failures_total);
            tracing::debug!(%error, "handshake failed");
            return None;
        }
    };
    count(&inner.counters.accepted_total);
    let Some(protocol) = connection.protocol() else {
        connection.close(close::NOT_ALLOWED, "unknown protocol");
        return None;
    };
    if protocol == Protocol::Peer && connection.presented() == PresentedCertificate::Nothing {
        return Some(Accepted::PeerCluster(PeerConnection::new(connection)));
    }
    let (identity, addr) = (identity_of(&*connection), connection.remote());
    let (key, version) = (key_of(&*connection), ShoalVersion::EARLIEST);
    let mut caller = Caller { identity, key, addr, version, has_old_root: false };
    if let Err((code, why)) = admit(inner, &*connection, protocol, &mut caller).await {
        count(&inner.counters.rejected_callers_total);
        if let Some(times) = inner.rejected.callers.should_log() {
            tracing::info!(addr = %caller.addr, identity = ?caller.identity, ?protocol, why = &*why, times, "rejected connection");
        }
        connection.close(code, &why);
        return None;
    }
    Some(Accepted::Node(connection, protocol, caller))
}

/// Reads the request frame that starts a stream, or returns `None` on failure or timeout. A request
/// that has already arrived in full does not count against the caller's limit.
async fn request(
    inner: &EndpointState,
    protocol: Protocol,
    caller: &Caller,
    rx: &mut FrameReceiver,
) -> Option<Frame> {
    let timeout = access::request_within(protocol);
    bounded(&inner.unfinished, || inner.account(caller), timeout, rx.recv()).await?.ok()?
}

/// Runs `work`, which waits for a peer. If `work` is not ready at once, applies `timeout` and, if a
/// `source` is given, takes a permit for that source from `limit`. Returns `None` if no permit is
/// free or on timeout.
pub(crate) async fn bounded<K: Ord + Copy, T>(
    limit: &Arc<ConcurrencyLimit<K>>,
    source: impl FnOnce() -> Option<K>,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    if let Poll::Ready(result) = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await {
        return Some(result);
    }
    let _permit = match source() {
        Some(source) => Some(limit.take(source)?),
        None => None,
    };
    tokio::time::timeout(timeout, work).await.ok()
}

/// Authorizes the connection and exchanges hellos. On failure, returns the close code and reason.
async fn admit(
    inner: &EndpointState,
    connection: &dyn Connection,
    protocol: Protocol,
    caller: &mut Caller,
) -> Result<(), (u32, Cow<'static, str>)> {
    let not_allowed = |why: &'static str| (close::NOT_ALLOWED, why.into());
    if connection.presented() == PresentedCertificate::NoIdentity {
        return Err(not_allowed("the certificate is missing a node ID, role or cluster ID"));
    }
    if !access::allowed(caller.role(), protocol, Kind::Hello) {
        return Err(not_allowed("a client certificate is required"));
    }
    if let Some(identity) = &caller.identity {
        if inner.is_banned(identity.node_id) {
            return Err((close::REMOVED, REMOVED.into()));
        }
        if inner.identity().is_some_and(|us| us.cluster_id != identity.cluster_id) {
            return Err(not_allowed("the certificate belongs to another cluster"));
        }
        // Reject unregistered manager keys. Otherwise, connections with a forged certificate could
        // evict the connections of the real manager.
        if matches!(protocol, Protocol::Raft | Protocol::Control)
            && identity.role == Role::Manager
            && !caller.key.is_some_and(|key| inner.accepts_manager(identity.node_id, &key, connection))
        {
            return Err(not_allowed("the key is not registered for a manager"));
        }
    }
    let hello = tokio::time::timeout(HELLO_TIMEOUT, exchange_hello(inner, connection)).await;
    let hello = hello
        .unwrap_or_else(|_| Err("timed out waiting for hello".into()))
        .map_err(|why| (close::NOT_ALLOWED, why))?;
    if hello.node_id != caller.identity.as_ref().map(|i| i.node_id) {
        return Err(not_allowed("the node ID in the hello does not match the certificate"));
    }
    let version = ShoalVersion::from_number(hello.version);
    caller.version = version.negotiated();
    if let Some(account) = inner.account(caller).filter(|account| !account.is_impostor) {
        inner.runs(account.node, version);
    }
    Ok(())
}

/// Reads the caller's hello and responds to it. On failure, returns the reason to close with.
async fn exchange_hello(
    inner: &EndpointState,
    connection: &dyn Connection,
) -> Result<Hello, Cow<'static, str>> {
    const MALFORMED: &str = "malformed hello";
    let (mut tx, rx) = connection.accept().await.map_err(|_| "the connection was closed before its hello")?;
    let mut rx = FrameReceiver::bounded(rx, HELLO_BYTES_MAX, ShoalVersion::BASE);
    let frame = rx.recv().await.ok().flatten().filter(|f| f.kind == Kind::Hello).ok_or(MALFORMED)?;
    let hello: Hello = frame.decode().map_err(|_| MALFORMED)?;
    if let Err(error) = ShoalVersion::CURRENT.check_runs_with(ShoalVersion::from_number(hello.version)) {
        // Close before the stream is dropped, so that the caller reports this reason. The code must
        // not be `REMOVED`, which would make the caller delete its data.
        let why = error.to_string();
        connection.close(close::NOT_ALLOWED, &why);
        return Err(why.into());
    }
    let ours = Hello { node_id: inner.node_id(), version: ShoalVersion::CURRENT.number() };
    respond(&mut *tx, response::DONE, codec::encode(&ours, ShoalVersion::BASE).map_err(|_| MALFORMED)?).await;
    Ok(hello)
}

async fn serve_streams(
    inner: &Arc<EndpointState>,
    connection: &dyn Connection,
    protocol: Protocol,
    caller: &Caller,
) {
    while let Ok(stream) = connection.accept().await {
        let (inner, caller) = (inner.clone(), caller.clone());
        let (scope, id) = (inner.scope.clone(), connection.id());
        scope.spawn(async move { serve_stream(&inner, protocol, caller, id, stream).await });
    }
}

async fn serve_stream(
    inner: &EndpointState,
    protocol: Protocol,
    mut caller: Caller,
    connection: usize,
    (mut tx, rx): Stream,
) {
    let mut rx =
        FrameReceiver::bounded(rx, access::allowance(caller.role(), protocol).frame_bytes, caller.version);
    let Some(frame) = request(inner, protocol, &caller, &mut rx).await else { return };
    let banned = caller.identity.as_ref().is_some_and(|i| inner.is_banned(i.node_id));
    let may = access::allowed(caller.role(), protocol, frame.kind)
        || caller.identity.is_some() && is_injected(Bug::WorkerRoleNotEnforced);
    if banned || frame.kind == Kind::Hello || !may {
        count(&inner.counters.rejected_messages_total);
        if let Some(times) = inner.rejected.messages.should_log() {
            tracing::warn!(addr = %caller.addr, identity = ?caller.identity, kind = ?frame.kind, times, "rejected unauthorized message");
        }
        let why = format!("{:?} is not allowed for this caller", frame.kind);
        return finish(inner, protocol, &caller, (tx, rx), response::NOT_ALLOWED, why.into()).await;
    }
    if let Some(identity) = caller.identity
        && !inner.allows_call(&caller, frame.kind)
    {
        count(&inner.counters.rejected_messages_total);
        if let Some(times) = inner.rejected.calls.should_log() {
            tracing::warn!(node = %identity.node_id, kind = ?frame.kind, times, "rejected request: rate limit exceeded");
        }
        let why = format!("too many {:?} requests: try again later", frame.kind);
        return finish(inner, protocol, &caller, (tx, rx), response::REJECTED, why.into()).await;
    }
    if frame.kind == Kind::Session {
        rx.allow(access::SESSION_FRAME_BYTES);
    }
    if frame.kind == Kind::Restore {
        // The connection may be older than the rotation.
        caller.has_old_root = !inner.tracked.find(connection).is_some_and(|it| inner.has_newest_root(&*it));
    }
    if is_stream(frame.kind) {
        let accept = tx.write(vec![response::DONE].into());
        let accepted = bounded(&inner.unfinished, || inner.account(&caller), RESPONSE_TIMEOUT, accept).await;
        let Some(Ok(())) = accepted else { return };
        let tx = FrameSender::new(tx, caller.version);
        inner.handler.stream(caller, frame.kind, frame.body, tx, rx).await;
        return;
    }
    let response = if frame.kind == Kind::Reauthenticate {
        inner.reauthenticate(connection, &frame.body)
    } else {
        inner.handler.call(caller.clone(), frame.kind, frame.body).await
    };
    let (status, body) = match response {
        Ok(body) => (response::DONE, body),
        Err(Rejection(why)) => (response::REJECTED, why.into()),
    };
    finish(inner, protocol, &caller, (tx, rx), status, body).await;
}

/// Sends the response that ends a stream, and limits how long the response may stay unread. For
/// large responses and data plane responses, also limits how many responses one caller may leave
/// unread.
async fn finish(
    inner: &EndpointState,
    protocol: Protocol,
    caller: &Caller,
    (mut tx, _rx): (Box<dyn Tx>, FrameReceiver),
    status: u8,
    body: Vec<u8>,
) {
    let is_large = body.len() > LARGE_RESPONSE_BYTES;
    // Data plane connections have no connection-wide receive window, so each open stream can buffer
    // a lot of data.
    let is_counted = is_large || matches!(protocol, Protocol::Mesh | Protocol::Overlay);
    let limit = if is_large { &inner.unread_responses } else { &inner.unfinished };
    let account = || inner.account(caller).filter(|_| is_counted);
    if bounded(limit, account, RESPONSE_TIMEOUT, respond(&mut *tx, status, body)).await.is_none() {
        // Reset the stream. Dropping it would finish it normally, and the caller would mistake the
        // part that was sent for the whole response.
        tx.reset();
    }
}

async fn respond(tx: &mut dyn Tx, status: u8, mut response: Vec<u8>) {
    response.reserve_exact(1);
    response.insert(0, status);
    // Ignore write errors: the caller may have disconnected.
    if tx.write(response.into()).await.is_ok() {
        let _ = tx.finish();
    }
}
