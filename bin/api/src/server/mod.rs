//! The API server's listeners, connection limits and graceful shutdown.

mod engine_streams;
pub(crate) mod metrics;
mod remote_api;

use parking_lot::Mutex;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::future::Either;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use shoal_actors::api::NodeApi;
use shoal_net::handover::receive_connection;
use shoal_net::limits::LogLimit;
use shoal_net::limits::admission::{Admission, AdmissionPermit};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tower::ServiceExt as _;

use crate::access::read_only;
use crate::context::exec_streams::ExecStreams;
use crate::context::{Caller, Context, ServerState};
use crate::http::accept::{HandshakeError, Listener, accept_tls, accept_until_stopped};
use crate::http::client::{Engine, EngineProxy};
use crate::http::lenient::LenientQueries;
use crate::http::listen::{Access, ApiListener, ConnectionPermit, Socket};
use crate::http::rejections::Rejections;
use crate::http::shutdown;
use crate::http::write_timeout::{WriteLimit, WriteTimeout};
use crate::route;

/// Maximum size of the request line and headers. Large enough for the credentials of several
/// registries.
const HEADER_BYTES_MAX: usize = 128 << 10;
/// Maximum number of request headers.
const HEADERS_MAX: usize = 128;
/// Timeout for reading request headers, which also limits idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// Time from the TLS handshake until a client must have authenticated. It covers the read that
/// verifies a credential.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Frees the connections of clients that have disappeared, which count towards their user's limit.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10))
    .with_retries(6);

/// Options for the API server.
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// Maximum number of connections per listener, including hijacked ones. Further connections
    /// wait.
    pub connections_max: usize,
    /// Grace period for running requests and streams at shutdown.
    pub grace: Duration,
    /// Counters of rejected requests.
    pub rejections: Rejections,
    /// The routes under `/ui` and `/shoal/v1/consul`, built with [`extension`](crate::extension).
    /// The router must not have a fallback. By default it is empty, and those paths respond with
    /// 404.
    pub extensions: Router,
    /// Whether to query the engine for a Docker Swarm, and reject changes that conflict with it.
    pub checks_swarm: bool,
    /// The address on which a manager serves the TLS API once it is enabled. `None` never serves
    /// it.
    pub remote_ip: Option<IpAddr>,
    /// Whether the requests of users run on other threads, where they cannot delay other clients.
    /// Without it, the order of all work is deterministic.
    pub isolates_users: bool,
    /// The directory that records the `exec` streams in progress, so that the next server knows which
    /// ones were cut. If `None`, only this server does.
    pub exec_directory: Option<PathBuf>,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            grace: shutdown::GRACE,
            rejections: Rejections::default(),
            extensions: Router::new(),
            checks_swarm: false,
            remote_ip: None,
            isolates_users: false,
            exec_directory: None,
        }
    }
}

/// A bidirectional byte stream.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Serves the API on `listeners` until `stop` becomes true or its sender is dropped, then shuts
/// down gracefully.
///
/// ```no_run
/// use std::sync::Arc;
///
/// use shoal_actors::api::NodeApi;
/// use shoal_api::{ApiListener, EngineProxy, ServeOptions, serve};
///
/// # async fn example(node: Arc<dyn NodeApi>) -> Result<(), Box<dyn std::error::Error>> {
/// let listener = ApiListener::bind(&"unix:///run/shoal.sock".parse()?, None).await?;
/// let engine = EngineProxy { socket: Some("/var/run/docker.sock".into()) };
/// let (stop, stopped) = tokio::sync::watch::channel(false);
/// let server = tokio::spawn(serve(vec![listener], node, engine, ServeOptions::default(), stopped));
/// stop.send(true)?;
/// server.await?;
/// # Ok(())
/// # }
/// ```
pub async fn serve(
    listeners: Vec<ApiListener>,
    api: Arc<dyn NodeApi>,
    engine: EngineProxy,
    options: ServeOptions,
    stop: watch::Receiver<bool>,
) {
    let state = ServerState {
        logged_tasks: Default::default(),
        forwards: Default::default(),
        log_searches: Default::default(),
        upload_turns: Default::default(),
        user_threads: options.isolates_users.then(Default::default),
        node: api,
        engine: Engine::new(engine),
        routers: route::routers(options.extensions),
        rejections: options.rejections,
        checks_swarm: options.checks_swarm,
        remote_ip: options.remote_ip,
        cluster_sockets: listeners.iter().filter_map(ApiListener::cluster_socket).collect(),
        authenticator: Arc::default(),
        journal: Arc::default(),
        execs: Default::default(),
        exec_streams: Arc::new(ExecStreams::open(options.exec_directory)),
        lookups: Default::default(),
        engine_facts: Default::default(),
        unread: Default::default(),
        plan_queue: Default::default(),
        rng: Mutex::new(rand::make_rng()),
    };
    let context = Arc::new(Context::new(state, stop));
    let keeping = tokio::spawn(Arc::clone(&context.server.journal).keep(Arc::clone(&context.api)));
    let server = Server { context, connections_max: options.connections_max, grace: options.grace };
    let mut loops: JoinSet<()> =
        listeners.into_iter().map(|listener| server.clone().listen(listener)).collect();
    if let Some(ip) = options.remote_ip {
        loops.spawn(remote_api::run(server, ip));
    }
    while loops.join_next().await.is_some() {}
    keeping.abort();
}

/// The settings and state that all listeners share.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) context: Arc<Context>,
    connections_max: usize,
    grace: Duration,
}

impl Server {
    /// Returns a server whose listeners, requests and streams end on another signal.
    pub(crate) fn stopping_on(&self, stop: watch::Receiver<bool>) -> Self {
        Self { context: Arc::new(Context { stop, ..Context::clone(&self.context) }), ..self.clone() }
    }

    /// Serves `listener` until the server stops.
    pub(crate) async fn listen(self, listener: ApiListener) {
        let connections_max = match listener.access {
            Access::ReadOnly => self.connections_max.min(read_only::CONNECTIONS_MAX),
            _ => self.connections_max,
        };
        let clients = Arc::new(Clients {
            server: self,
            access: listener.access,
            // The limit is per listener, so a flood on the TCP port cannot lock out local users.
            permits: Arc::new(Semaphore::new(connections_max)),
            admission: Admission::for_users(),
            rejected: LogLimit::default(),
        });
        let listener = LimitedListener { listener, permits: Arc::clone(&clients.permits) };
        let stop = clients.server.context.stop.clone();
        accept_until_stopped("API", listener, stop, |accepted| match accepted {
            Accepted::Plain(stream, caller, permit) => {
                let context = Arc::new(clients.server.context.for_client(caller, None, clients.access));
                Some(Either::Left(connection(
                    stream,
                    context,
                    Arc::new(permit.into()),
                    Reuse::KeepAlive,
                    clients.server.grace,
                )))
            }
            Accepted::Tls(client) => {
                let ticket = clients.admit(client.peer.ip())?;
                Some(Either::Right(Either::Left(Arc::clone(&clients).serve_tls(client, ticket))))
            }
            Accepted::Relayed(relay, permit) => {
                Some(Either::Right(Either::Right(Arc::clone(&clients).serve_relayed(relay, permit))))
            }
        })
        .await;
    }
}

/// The state that the connections of one listener share.
struct Clients {
    server: Server,
    access: Access,
    permits: Arc<Semaphore>,
    /// Limits the number of TCP connections that have not authenticated.
    admission: Admission,
    /// Rate-limits the logging of failed handshakes, which anyone on the network can trigger.
    rejected: LogLimit,
}

impl Clients {
    /// Admits a connection that has not authenticated yet. A node that serves the dashboard's host
    /// name gets the higher limits, because it connects for many clients, and limits each of them
    /// itself.
    fn admit(&self, from: IpAddr) -> Option<AdmissionPermit> {
        self.admission.enter(from).or_else(|| {
            let state = self.server.context.api.state().ok()?;
            let settings = state.ingress().enabled().filter(|it| it.dashboard_host.is_some())?;
            let nodes = state.nodes().filter(|node| settings.runs_on(node));
            let mut addresses =
                nodes.filter_map(|node| node.description.as_ref()?.addr.parse::<SocketAddr>().ok());
            addresses.find(|addr| addr.ip() == from.to_canonical())?;
            self.admission.expect(from);
            self.admission.enter(from)
        })
    }

    /// Serves the connection that `relay` passes. It passes none if the client is this process.
    async fn serve_relayed(self: Arc<Self>, relay: UnixStream, permit: OwnedSemaphorePermit) {
        let Ok(mut received) = receive_connection(relay).await else { return };
        let Ok(peer) = received.client.peer_cred() else { return };
        let context = Arc::new(self.server.context.for_client(Caller::Local(peer.uid()), None, self.access));

        let mut reuse = Reuse::KeepAlive;
        if let Some(sender) = received.sender.take() {
            if let Some(target) = Box::pin(engine_streams::local_target(&context, &received.peek())).await {
                return drop(sender.give_back(&target.to_string()).await);
            }
            reuse = Reuse::Never;
        }

        let permit = Arc::new(permit.into());
        connection(Box::new(received.client), context, permit, reuse, self.server.grace).await;
    }

    /// Serves a TLS connection. Until the client has authenticated, with a certificate from the
    /// administrators' CA or in a request, it holds `ticket` and can be evicted.
    async fn serve_tls(self: Arc<Self>, client: TlsClient, mut ticket: AdmissionPermit) {
        let TlsClient { stream, peer, acceptor, verifies_clients } = client;
        let stream = match accept_tls(&acceptor, stream, &ticket, self.server.context.stop.clone()).await {
            Ok(stream) => stream,
            Err(HandshakeError::Busy | HandshakeError::Stopped) => return,
            Err(error) => {
                if let Some(times) = self.rejected.should_log() {
                    tracing::info!(%peer, %error, times, "TLS handshake failed");
                }
                return;
            }
        };
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let caller = Caller::of_certificate(certificate, verifies_clients);
        let context = Arc::new(self.server.context.for_client(caller, Some(peer.ip()), self.access));
        let permit = ConnectionPermit::default();
        let mut serving = pin!(connection(
            stream,
            Arc::clone(&context),
            Arc::clone(&permit),
            Reuse::KeepAlive,
            self.server.grace
        ));
        if !context.is_authenticated() {
            tokio::select! {
                biased;
                () = context.identity.connection.authenticated() => {}
                () = context.identity.connection.evicted(&mut ticket) => return,
                () = tokio::time::sleep(AUTHENTICATION_TIMEOUT) => return,
                () = &mut serving => return,
            }
        }
        let Ok(acquired) = Arc::clone(&self.permits).acquire_owned().await else { return };
        permit.get_or_init(|| acquired);
        self.admission.expect(peer.ip());
        drop(ticket);
        serving.await;
    }
}

/// An accepted connection, before any TLS handshake.
enum Accepted {
    Plain(Box<dyn Io>, Caller, OwnedSemaphorePermit),
    Tls(TlsClient),
    Relayed(UnixStream, OwnedSemaphorePermit),
}

struct TlsClient {
    stream: tokio::net::TcpStream,
    peer: SocketAddr,
    acceptor: tokio_rustls::TlsAcceptor,
    verifies_clients: bool,
}

/// A listener that leaves clients in its backlog while it is at its connection limit.
struct LimitedListener {
    listener: ApiListener,
    permits: Arc<Semaphore>,
}

impl Listener for LimitedListener {
    type Connection = Accepted;

    async fn next_connection(&self) -> io::Result<Accepted> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(io::Error::other)?;
        let (stream, _) = match &self.listener.socket {
            Socket::Unix { listener, .. } => listener.accept().await?,
            Socket::Activated(listener) => listener.accept().await?,
            Socket::Relayed { listener, .. } => {
                return Ok(Accepted::Relayed(listener.accept().await?.0, permit));
            }
            &Socket::Tls { ref listener, ref acceptor, verifies_clients } => {
                let (stream, peer) = listener.accept().await?;
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
                // The permit is released, and acquired again once the client has authenticated.
                return Ok(Accepted::Tls(TlsClient {
                    stream,
                    peer,
                    acceptor: acceptor.clone(),
                    verifies_clients,
                }));
            }
        };
        let caller = Caller::Local(stream.peer_cred()?.uid());
        Ok(Accepted::Plain(Box::new(stream), caller, permit))
    }
}

/// Whether a connection serves several requests.
#[derive(Clone, Copy)]
enum Reuse {
    KeepAlive,
    /// Only the first request of a connection can be returned to the relay.
    Never,
}

async fn connection(
    stream: Box<dyn Io>,
    context: Arc<Context>,
    permit: ConnectionPermit,
    reuse: Reuse,
    grace: Duration,
) {
    let (connection, stop) = (Arc::clone(&context.identity.connection), context.stop.clone());
    let mut builder = http1::Builder::new();
    if context.identity.access == Access::ReadOnly {
        builder.max_buf_size(read_only::BUFFER_BYTES_MAX);
    }
    let stream = WriteTimeout::new(LenientQueries::new(stream), None);
    let write_timeout = Arc::clone(&stream.timeout);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(Arc::clone(&permit));
        request.extensions_mut().insert(Arc::clone(&context));
        let write_timeout = Arc::clone(&write_timeout);
        let service =
            context.server.routers.api.clone().map_response(move |response: hyper::Response<Body>| {
                *write_timeout.lock() = response.extensions().get::<WriteLimit>().map(|limit| limit.0);
                response
            });
        let (response, stop) = (service.oneshot(request.map(Body::new)), context.stop.clone());
        async move {
            response.await.map(|response| match reuse {
                Reuse::KeepAlive => shutdown::close_if_stopping(response, &stop),
                Reuse::Never => shutdown::close_after(response),
            })
        }
    });
    let serving = builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(HEADER_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .preserve_header_case(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let serving = pin!(serving);
    let ended = tokio::select! {
        biased;
        () = connection.revoked() => Ok(()),
        ended = shutdown::serve_until_stopped(serving, |it| it.graceful_shutdown(), stop, grace) => ended,
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "API connection failed");
    }
}
