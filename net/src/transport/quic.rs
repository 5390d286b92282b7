//! QUIC transport, built on quinn.

use parking_lot::Mutex;
use std::future::{Future as _, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{
    AckFrequencyConfig, AsyncUdpSocket, ClientConfig, ConnectionError, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, TransportErrorCode, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use rustls::pki_types::CertificateDer;
use shoal_model::BoxFuture;
use shoal_wire::Protocol;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::host::addresses::canonical;
use crate::limits::admission::Admission;
use crate::pki::Proof;
use crate::pki::identity::{Credentials, Identity};
use crate::pki::tls::{self, Clock};
use crate::runtime::task_scope::{Scope, ScopedRuntime};
use crate::runtime::threads::Threads;
use crate::transport::arrivals::{Arrival, ArrivalSocket, Arrivals};
use crate::transport::endpoint::{BindError, CallError, RESET_KEY_BYTES, udp_socket};
use crate::transport::keep_alive::{self, KeepAlive};
use crate::transport::{
    Closed, Connection, Dial, IncomingConnection, PresentedCertificate, Rx, Stream, Transport, Tx, Window,
    access, congestion,
};

const INITIAL_RTT: Duration = Duration::from_millis(50);
/// Idle timeout after which a connection detects a dead peer. The failure detector does not wait
/// for this timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// QUIC's own keep-alive interval for connections to managers. Metrics are sent more often, and a
/// session has a [`KeepAlive`].
const DISPATCH_KEEP_ALIVE: Duration = Duration::from_millis(3_500);
/// Idle timeout for incoming connections. QUIC uses the lower of the two ends' timeouts. This value
/// is longer than the clients' timeouts, so that each client's own timeout applies.
const SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(130);
/// Idle timeout for gossip connections. Peers are chosen at random, so a connection is not used in
/// every round. The timeout spans several rounds, because dialing again costs far more than keeping
/// a connection open.
const GOSSIP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum concurrent unidirectional streams. Only gossip uses them, for messages too large for a
/// datagram.
const UNI_STREAMS_MAX: u32 = 64;
/// Initial stream limit, raised on demand. QUIC allocates memory for every permitted stream, and
/// most connections use only a few.
const INITIAL_STREAMS: usize = 256;
/// Receive window for unauthenticated clients. Like `UNAUTHENTICATED_STREAMS`, it is just enough for the
/// hello and a certificate request.
const UNAUTHENTICATED_BYTES: u32 = 64 << 10;
const UNAUTHENTICATED_STREAMS: usize = access::allowance(None, Protocol::Join).streams;
/// The largest UDP payload, for paths with jumbo frames. quinn passes ten packets to the kernel at
/// once, which must fit into 64 KiB.
const PAYLOAD_BYTES_MAX: u16 = 6_500;
const BULK_ACK_DELAY_MAX: Duration = Duration::from_millis(2);
/// Receive window per stream. Bounds both buffered data and throughput (125 MB/s at a 10 ms round
/// trip).
pub(crate) const STREAM_BYTES: u32 = 1_250_000;
const SMALL_STREAM_BYTES: u32 = 32 << 10;
/// TLS exporter label for the channel binding secret.
const BINDING: &[u8] = b"EXPORTER-shoal-connection";
/// The TLS `unknown_ca` alert code.
const UNKNOWN_CA: u8 = 48;
/// The TLS alert of a server that supports none of the offered ALPN names.
const NO_APPLICATION_PROTOCOL: u8 = 120;
/// Maximum number of chunks per read.
const CHUNKS_MAX: usize = 64;

/// Congestion control algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Congestion {
    /// quinn's default.
    Standard,
    /// Keeps queues short. See [`congestion`].
    Bulk,
}

fn transport(idle: Duration, keep_alive: Option<Duration>, control: Congestion) -> TransportConfig {
    let mut config = TransportConfig::default();
    if control == Congestion::Bulk {
        config.congestion_controller_factory(Arc::new(congestion::Factory));
        let mut acks = AckFrequencyConfig::default();
        acks.ack_eliciting_threshold(VarInt::from_u32(congestion::ACK_THRESHOLD))
            .max_ack_delay(Some(BULK_ACK_DELAY_MAX));
        config.ack_frequency_config(Some(acks));
    }
    config
        .max_idle_timeout(idle.try_into().ok())
        .keep_alive_interval(keep_alive)
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(VarInt::from_u32(STREAM_BYTES))
        // Only the dialing side opens streams.
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        // A small buffer is enough: only gossip and sessions send datagrams, which are read immediately.
        .datagram_receive_buffer_size(Some(UNAUTHENTICATED_BYTES as usize));
    config
}

/// Returns the configuration for incoming connections. Limits are tight because, until
/// [`Connection::trust`], the client may have a spoofed address and no certificate.
fn server_transport_config(control: Congestion) -> TransportConfig {
    let mut config = transport(SERVER_IDLE_TIMEOUT, None, control);
    config
        .receive_window(VarInt::from_u32(UNAUTHENTICATED_BYTES))
        .max_concurrent_bidi_streams(VarInt::from_u32(UNAUTHENTICATED_STREAMS as u32));
    config
}

/// Returns a configuration that lets a restarted endpoint send stateless resets for its old
/// connections. The endpoint uses `key` to recognize the IDs of those connections, and ignores all
/// other connection IDs.
fn endpoint_config_with_reset_key(key: &[u8; RESET_KEY_BYTES]) -> quinn::EndpointConfig {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    let derived = hmac::sign(&key, b"connection ids");
    let ids = derived.as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let mut config = quinn::EndpointConfig::new(Arc::new(key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config
}

fn client_config(
    crypto: quinn::crypto::rustls::QuicClientConfig,
    protocol: Protocol,
    bulk: Congestion,
    window: Window,
) -> ClientConfig {
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(match protocol {
        Protocol::Gossip => {
            let mut config = transport(GOSSIP_IDLE_TIMEOUT, None, Congestion::Standard);
            config
                .receive_window(VarInt::from_u32(access::GOSSIP_UNREAD_BYTES))
                .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX));
            config
        }
        Protocol::Dispatch => {
            let mut config = transport(IDLE_TIMEOUT, Some(DISPATCH_KEEP_ALIVE), Congestion::Standard);
            // Make the leader acknowledge keep-alives immediately. With a delayed acknowledgement,
            // the leader would wake twice: to receive the keep-alive and again to acknowledge it.
            let mut acks = AckFrequencyConfig::default();
            acks.ack_eliciting_threshold(VarInt::from_u32(0));
            config.ack_frequency_config(Some(acks));
            config
        }
        // A join may wait for its turn for longer than the idle timeout.
        Protocol::Raft | Protocol::Control | Protocol::Join => {
            transport(IDLE_TIMEOUT, Some(KEEP_ALIVE), Congestion::Standard)
        }
        Protocol::Peer => {
            let mut config = transport(IDLE_TIMEOUT, None, Congestion::Standard);
            config.receive_window(VarInt::from_u32(access::PEER_UNREAD_BYTES));
            config
        }
        Protocol::Mesh if window == Window::Small => {
            let mut config = transport(IDLE_TIMEOUT, Some(KEEP_ALIVE), Congestion::Standard);
            config.stream_receive_window(VarInt::from_u32(SMALL_STREAM_BYTES));
            config
        }
        Protocol::Mesh => transport(IDLE_TIMEOUT, Some(KEEP_ALIVE), bulk),
        Protocol::Overlay => {
            let mut discovery = MtuDiscoveryConfig::default();
            discovery.upper_bound(PAYLOAD_BYTES_MAX);

            let mut config = transport(IDLE_TIMEOUT, Some(KEEP_ALIVE), bulk);
            config.mtu_discovery_config(Some(discovery));
            config
        }
    }));
    config
}

fn closed(error: ConnectionError) -> Closed {
    match error {
        ConnectionError::ApplicationClosed(close) => Closed::ByPeer {
            code: u32::try_from(close.error_code.into_inner()).unwrap_or(u32::MAX),
            why: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        ConnectionError::ConnectionClosed(close) => Closed::Broken(close.to_string()),
        other => Closed::Broken(other.to_string()),
    }
}

/// A QUIC endpoint.
pub(crate) struct Quic {
    endpoint: quinn::Endpoint,
    arrivals: Arc<Arrivals>,
    runtime: Arc<ScopedRuntime>,
    clock: Clock,
    bulk: Congestion,
    /// The dedicated thread that runs all QUIC tasks, if any.
    thread: Option<Handle>,
}

impl Quic {
    pub(crate) fn bind(
        socket: Arc<dyn AsyncUdpSocket>,
        rng_seed: Option<[u8; 32]>,
        thread: Option<Threads>,
        reset_key: Option<&[u8; RESET_KEY_BYTES]>,
        scope: &Scope,
        clock: Clock,
    ) -> io::Result<Self> {
        let mut quic = reset_key.map_or_else(quinn::EndpointConfig::default, endpoint_config_with_reset_key);
        quic.rng_seed(rng_seed);

        // Simulated endpoints keep quinn's defaults.
        let bulk = if rng_seed.is_some() { Congestion::Standard } else { Congestion::Bulk };
        if bulk == Congestion::Bulk {
            quic.max_udp_payload_size(PAYLOAD_BYTES_MAX).map_err(io::Error::other)?;
        }

        let on = thread.as_ref().map(|thread| thread.next().clone());
        let runtime = Arc::new(ScopedRuntime { scope: scope.clone(), thread });
        let arrivals = Arc::<Arrivals>::default();
        let socket = Arc::new(ArrivalSocket { socket, arrivals: Arc::clone(&arrivals) });
        let endpoint = quinn::Endpoint::new_with_abstract_socket(quic, None, socket, runtime.clone())?;
        Ok(Self { endpoint, arrivals, runtime, clock, bulk, thread: on })
    }

    async fn connect(&self, dial: Dial, window: Window) -> Result<Arc<dyn Connection>, CallError> {
        let unreachable = |error: &dyn std::fmt::Display| CallError::Unreachable(error.to_string());
        let crypto = match &dial.proof {
            Proof::Certificate(credentials) => tls::client(credentials, dial.protocol, &self.clock),
            Proof::Pinned(_) | Proof::PeerRoots(_) => tls::anonymous(&dial.proof, dial.protocol, &self.clock),
        };
        let crypto = crypto.map_err(|error| unreachable(&error))?;
        let config = client_config(crypto, dial.protocol, self.bulk, window);
        let connecting = self.endpoint.connect_with(config, dial.addr, &dial.expected.name());
        let connection = connecting.map_err(|error| unreachable(&error))?.await;
        // Do not trust close codes here. An on-path attacker can forge them until the peer's
        // certificate is verified.
        let connection = connection.map_err(|error| match error {
            // A transport error is raised locally. The peer's alerts arrive as a connection close
            // instead.
            ConnectionError::TransportError(error)
                if error.code == TransportErrorCode::crypto(UNKNOWN_CA) =>
            {
                CallError::UnknownCa(dial.addr)
            }
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL) =>
            {
                CallError::Unreachable(format!(
                    "the node at {} does not support the protocol {}: install this node's version there",
                    dial.addr,
                    dial.protocol.alpn().join(" or ")
                ))
            }
            error => CallError::Unreachable(closed(error).to_string()),
        })?;
        Ok(Arc::new(QuicConnection::new(connection, &self.arrivals, Arc::clone(&self.runtime), 0)))
    }
}

impl Transport for Quic {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    fn listen_at(&self, addr: SocketAddr) -> Result<(), BindError> {
        let _on = self.thread.as_ref().map(Handle::enter);
        let socket =
            ArrivalSocket { socket: Arc::new(udp_socket(addr)?), arrivals: Arc::clone(&self.arrivals) };
        Ok(self.endpoint.rebind_abstract(Arc::new(socket))?)
    }

    fn set_server(&self, credentials: Option<&Arc<Credentials>>) -> Result<(), String> {
        let Some(credentials) = credentials else {
            self.endpoint.set_server_config(None);
            return Ok(());
        };
        let crypto = tls::server(credentials, &self.clock).map_err(|error| error.to_string())?;
        let mut config = ServerConfig::with_crypto(Arc::new(crypto));
        // The client's protocol is not known yet, so one configuration serves all protocols.
        config.transport_config(Arc::new(server_transport_config(self.bulk)));
        self.endpoint.set_server_config(Some(config));
        Ok(())
    }

    fn accept<'a>(&'a self, admission: &'a Admission) -> BoxFuture<'a, Option<IncomingConnection>> {
        Box::pin(async move {
            loop {
                let incoming = self.endpoint.accept().await?;
                if admission.is_under_load() && incoming.may_retry() && !incoming.remote_address_validated() {
                    // Fails only if a retry is not permitted, which was checked above.
                    let _ = incoming.retry();
                    continue;
                }
                let from = canonical(incoming.remote_address());
                let (arrivals, runtime) = (Arc::clone(&self.arrivals), Arc::clone(&self.runtime));
                let handshake = Box::pin(async move {
                    let connection = incoming.await.map_err(|error| error.to_string())?;
                    let connection =
                        QuicConnection::new(connection, &arrivals, runtime, UNAUTHENTICATED_STREAMS);
                    Ok(Arc::new(connection) as Arc<dyn Connection>)
                });
                return Some(IncomingConnection { from, handshake });
            }
        })
    }

    fn dial(&self, dial: Dial) -> BoxFuture<'_, Result<Arc<dyn Connection>, CallError>> {
        self.dial_with(dial, Window::Large)
    }

    fn dial_with(&self, dial: Dial, window: Window) -> BoxFuture<'_, Result<Arc<dyn Connection>, CallError>> {
        Box::pin(self.connect(dial, window))
    }

    fn thread(&self) -> Option<Handle> {
        self.thread.clone()
    }

    fn keeps_alive(&self) -> bool {
        true
    }

    fn open_connections(&self) -> usize {
        self.endpoint.open_connections()
    }

    fn close<'a>(&'a self, code: u32, why: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.endpoint.close(VarInt::from_u32(code), why.as_bytes());
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
        })
    }
}

/// Current and maximum limit on the streams that the peer may open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StreamLimit {
    now: usize,
    most: usize,
}

impl StreamLimit {
    /// Returns the raised limit for `open` streams, or `None` if the limit stays the same. Keeps
    /// half the limit free, so that a burst of new streams does not have to wait until the peer
    /// learns of a higher limit.
    fn grown(self, open: usize) -> Option<Self> {
        let Self { now, most } = self;
        (open * 2 >= now && now < most).then(|| Self { now: (now * 2).min(most), most })
    }
}

/// Token held by both halves of each stream. Its reference count gives the number of open stream
/// halves.
type Half = Arc<()>;

fn held(half: &Half) -> usize {
    Arc::strong_count(half) - 1
}

#[derive(Debug)]
struct QuicConnection {
    connection: quinn::Connection,
    arrival: Arrival,
    runtime: Arc<ScopedRuntime>,
    /// Counts the streams opened by the peer.
    theirs: Half,
    ours: Half,
    stream_limit: Mutex<StreamLimit>,
    is_background: bool,
}

impl QuicConnection {
    /// Wraps a connection on which the peer may open `streams` bidirectional streams.
    fn new(
        connection: quinn::Connection,
        arrivals: &Arc<Arrivals>,
        runtime: Arc<ScopedRuntime>,
        streams: usize,
    ) -> Self {
        let arrival = Arrival::of(arrivals, connection.remote_address());
        let mut wrapped = Self {
            connection,
            arrival,
            runtime,
            theirs: Half::default(),
            ours: Half::default(),
            stream_limit: Mutex::new(StreamLimit { now: streams, most: streams }),
            is_background: false,
        };

        // This protocol carries the copies of images and volumes.
        wrapped.is_background = wrapped.protocol() == Some(Protocol::Mesh);
        wrapped
    }

    fn set_stream_limit(&self, stream_limit: StreamLimit) {
        self.connection.set_max_concurrent_bi_streams(VarInt::from_u32(stream_limit.now as u32));
    }

    fn raise_stream_limit(&self) {
        let open = held(&self.theirs).div_ceil(2);
        let mut stream_limit = self.stream_limit.lock();
        if let Some(grown) = stream_limit.grown(open) {
            self.set_stream_limit(grown);
            *stream_limit = grown;
        }
    }

    fn stream(&self, (tx, rx): (quinn::SendStream, quinn::RecvStream), half: &Half) -> Stream {
        (
            Box::new(QuicTx {
                stream: tx,
                connection: self.connection.clone(),
                is_background: self.is_background,
                _half: half.clone(),
            }),
            Box::new(QuicRx { stream: rx, _half: half.clone() }),
        )
    }
}

impl Connection for QuicConnection {
    fn id(&self) -> usize {
        self.connection.stable_id()
    }

    fn remote(&self) -> SocketAddr {
        canonical(self.connection.remote_address())
    }

    fn protocol(&self) -> Option<Protocol> {
        let data =
            self.connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
        Protocol::from_alpn(&data.protocol?)
    }

    fn presented(&self) -> PresentedCertificate {
        let Some(certificates) = self.connection.peer_identity() else {
            return PresentedCertificate::Nothing;
        };
        let first =
            certificates.downcast::<Vec<CertificateDer<'static>>>().ok().and_then(|all| all.first().cloned());
        match first.map(|certificate| Identity::of(&certificate)) {
            Some(Ok(identity)) => PresentedCertificate::Identity(identity),
            _ => PresentedCertificate::NoIdentity,
        }
    }

    fn certificates(&self) -> Option<Vec<u8>> {
        let certificates =
            self.connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        Some(certificates.iter().flat_map(|certificate| certificate.iter().copied()).collect())
    }

    fn binding(&self) -> Option<[u8; 32]> {
        let mut secret = [0; 32];
        self.connection.export_keying_material(&mut secret, BINDING, &[]).ok()?;
        Some(secret)
    }

    fn round_trip(&self) -> Option<Duration> {
        Some(self.connection.rtt())
    }

    fn open(&self) -> BoxFuture<'_, Result<Stream, Closed>> {
        Box::pin(async move { Ok(self.stream(self.connection.open_bi().await.map_err(closed)?, &self.ours)) })
    }

    fn accept(&self) -> BoxFuture<'_, Result<Stream, Closed>> {
        Box::pin(async move {
            let stream = self.stream(self.connection.accept_bi().await.map_err(closed)?, &self.theirs);
            self.raise_stream_limit();
            Ok(stream)
        })
    }

    fn trust(&self, access::ConnectionLimits { streams, unread_bytes, .. }: access::ConnectionLimits) {
        let stream_limit = StreamLimit { now: streams.min(INITIAL_STREAMS), most: streams };
        *self.stream_limit.lock() = stream_limit;
        self.set_stream_limit(stream_limit);
        match self.protocol() {
            Some(Protocol::Gossip) => {
                self.connection.set_max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX));
            }
            Some(Protocol::Dispatch) => keep_alive::discard_all(&self.runtime, self.connection.clone()),
            _ => {}
        }
        self.connection.set_receive_window(unread_bytes.map_or(VarInt::MAX, VarInt::from_u32));
    }

    fn close(&self, code: u32, why: &str) {
        self.connection.close(VarInt::from_u32(code), why.as_bytes());
    }

    fn closed(&self) -> Option<Closed> {
        self.connection.close_reason().map(closed)
    }

    fn is_used(&self) -> bool {
        held(&self.ours) + held(&self.theirs) > 0
    }

    fn heard(&self) -> u64 {
        // These frames are counted after decryption, so they cannot be spoofed. Every packet
        // contains one of these frames, or is followed by a packet that contains one.
        let frames = self.connection.stats().frame_rx;
        frames.acks + frames.ping + frames.stream + frames.datagram
    }

    fn last_packet(&self) -> Option<Instant> {
        self.arrival.last(self.connection.remote_address())
    }

    fn keep_alive(&self, interval: Duration) -> Option<KeepAlive> {
        Some(KeepAlive::start(&self.runtime, self.connection.clone(), interval))
    }

    fn quic(&self) -> Option<&quinn::Connection> {
        Some(&self.connection)
    }
}

#[derive(Debug)]
struct QuicTx {
    stream: quinn::SendStream,
    connection: quinn::Connection,
    is_background: bool,
    _half: Half,
}

impl Tx for QuicTx {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
        // Repeated, because quinn builds a new controller when the peer's address changes.
        if self.is_background {
            congestion::move_to_background(&self.connection);
        }

        Box::pin(async move { self.stream.write_chunk(bytes).await.map_err(|error| error.to_string()) })
    }

    fn finish(&mut self) -> Result<(), String> {
        self.stream.finish().map_err(|error| error.to_string())
    }

    fn reset(&mut self) {
        // Fails only if the stream is already finished or reset.
        let _ = self.stream.reset(VarInt::from_u32(0));
    }

    fn congestion_window(&self) -> usize {
        self.connection.congestion_state().window().try_into().unwrap_or(usize::MAX)
    }

    fn stopped(&self) -> BoxFuture<'static, ()> {
        let stopped = self.stream.stopped();
        Box::pin(async move {
            if let Ok(None) = stopped.await {
                std::future::pending::<()>().await;
            }
        })
    }
}

#[derive(Debug)]
struct QuicRx {
    stream: quinn::RecvStream,
    _half: Half,
}

impl Rx for QuicRx {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(poll_fn(|cx| {
            // Each chunk is one packet's data. Read in batches, because reading one chunk costs
            // about as much as reading a full buffer.
            let mut chunks = [const { Bytes::new() }; CHUNKS_MAX];
            let read = std::pin::pin!(self.stream.read_chunks(&mut chunks)).poll(cx);
            read.map(|read| match read {
                Ok(Some(count)) => Ok(Some(joined(&chunks[..count]))),
                Ok(None) => Ok(None),
                Err(error) => Err(error.to_string()),
            })
        }))
    }
}

/// Concatenates the chunks. A single chunk is returned without copying.
fn joined(chunks: &[Bytes]) -> Bytes {
    match chunks {
        [one] => one.clone(),
        several => several.concat().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::STREAMS_MAX;

    #[test]
    fn stream_limit_doubles_when_half_used_until_it_reaches_the_maximum() {
        let grown =
            |open, now, most| StreamLimit { now, most }.grown(open).map(|stream_limit| stream_limit.now);
        assert_eq!(grown(0, 256, STREAMS_MAX), None);
        assert_eq!(grown(127, 256, STREAMS_MAX), None);
        assert_eq!(grown(128, 256, STREAMS_MAX), Some(512));
        assert_eq!(grown(STREAMS_MAX - 2, STREAMS_MAX - 1, STREAMS_MAX), Some(STREAMS_MAX));
        assert_eq!(grown(STREAMS_MAX, STREAMS_MAX, STREAMS_MAX), None);
        assert_eq!(grown(4, 4, 4), None, "a limit at its maximum should not grow");
    }

    /// Returns a server and a client that trusts it as `localhost`.
    fn endpoints() -> (quinn::Endpoint, quinn::Endpoint) {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap().der().clone();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();

        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut config = ServerConfig::with_single_cert(vec![certificate], key.into()).unwrap();
        config.transport_config(Arc::new(server_transport_config(Congestion::Bulk)));

        let addr = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut client = quinn::Endpoint::client(addr).unwrap();
        client.set_default_client_config(ClientConfig::with_root_certificates(Arc::new(roots)).unwrap());
        (quinn::Endpoint::server(config, addr).unwrap(), client)
    }

    #[tokio::test]
    async fn copy_stays_in_the_background_when_the_peer_moves() {
        let (server, client) = endpoints();
        let dialled = client.connect(server.local_addr().unwrap(), "localhost").unwrap();
        let connection = server.accept().await.unwrap().await.unwrap();
        let (mut requests, _responses) = dialled.await.unwrap().open_bi().await.unwrap();

        requests.write_all(b"1").await.unwrap();
        let (stream, mut received) = connection.accept_bi().await.unwrap();
        let mut tx = QuicTx { stream, connection, is_background: true, _half: Half::default() };
        tx.write(Bytes::from_static(b"before")).await.unwrap();

        client.rebind(std::net::UdpSocket::bind("127.0.0.2:0").unwrap()).unwrap();
        requests.write_all(b"2").await.unwrap();
        received.read_exact(&mut [0; 2]).await.unwrap();
        assert_eq!(tx.connection.remote_address(), client.local_addr().unwrap());

        tx.write(Bytes::from_static(b"after")).await.unwrap();
        assert!(congestion::is_background(&tx.connection));
    }
}
