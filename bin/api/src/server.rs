//! The API server's accept loops, connection limits and graceful shutdown.

use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_actors::api::NodeApi;
use shoal_net::limits::LogLimit;
use shoal_net::limits::admission::Admission;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tower::ServiceExt as _;

use super::audit::Caller;
use super::context::Context;
use super::listen::{Access, ApiListener, Socket};
use super::proxy::{Engine, EngineProxy};
use super::rejections::Rejections;
use super::route::{self, ApiService};
use super::write_timeout::{WriteLimit, WriteTimeout};
use super::{read_only, shutdown, tls};

/// Maximum size of the request line and headers. Large enough for the credentials of several
/// registries.
const HEADER_BYTES_MAX: usize = 128 << 10;
/// Maximum number of request headers.
const HEADERS_MAX: usize = 128;
/// Timeout for reading request headers, which also limits idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept, for example when out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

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
    /// The routes under `/ui` and `/shoal/v1/consul`, built with [`extension`](crate::extension). The
    /// router must not have a fallback. By default it is empty, and those paths respond with 404.
    pub extensions: Router,
    /// Whether to query the engine for a Docker Swarm, and reject changes that conflict with it.
    pub checks_swarm: bool,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            grace: shutdown::GRACE,
            rejections: Rejections::default(),
            extensions: Router::new(),
            checks_swarm: false,
        }
    }
}

/// A bidirectional byte stream.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection's permit from the connection limit. A handler that hijacks the connection must hold
/// on to it.
pub(super) type ConnectionPermit = Arc<OwnedSemaphorePermit>;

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
    let context = Arc::new(Context {
        api,
        engine: Arc::new(Engine::new(engine)),
        rejections: options.rejections,
        execs: Arc::default(),
        lookups: Arc::default(),
        engine_facts: Arc::default(),
        plan_seed: None,
        is_validating: false,
        checks_swarm: options.checks_swarm,
        journal: Arc::default(),
        rng: Arc::new(Mutex::new(StdRng::from_os_rng())),
        caller: None,
        access: Access::Full,
        stop: stop.clone(),
    });
    let keeping = tokio::spawn(Arc::clone(&context.journal).keep(Arc::clone(&context.api)));
    let service = route::service(options.extensions);
    let mut loops = JoinSet::new();
    for listener in listeners {
        let connections_max = match listener.access {
            Access::ReadOnly => options.connections_max.min(read_only::CONNECTIONS_MAX),
            _ => options.connections_max,
        };
        let accept = AcceptLoop {
            context: Arc::clone(&context),
            service: service.clone(),
            // The limit is per listener, so a flood on the TCP port cannot lock out local users.
            permits: Arc::new(Semaphore::new(connections_max)),
            admission: Arc::default(),
            rejected: Arc::default(),
            grace: options.grace,
            stop: stop.clone(),
        };
        loops.spawn(accept.run(listener));
    }
    while loops.join_next().await.is_some() {}
    keeping.abort();
}

/// Resolves when the server should stop.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a stop signal.
    let _ = stop.wait_for(|stop| *stop).await;
}

struct AcceptLoop {
    context: Arc<Context>,
    service: ApiService,
    permits: Arc<Semaphore>,
    /// Limits the number of TCP connections that have not completed the handshake.
    admission: Arc<Admission>,
    /// Rate-limits the logging of failed handshakes, which anyone on the network can trigger.
    rejected: Arc<LogLimit>,
    grace: Duration,
    stop: watch::Receiver<bool>,
}

impl AcceptLoop {
    async fn run(mut self, listener: ApiListener) {
        let mut connections = JoinSet::new();
        loop {
            let permit = tokio::select! {
                biased;
                () = stopped(&mut self.stop) => break,
                permit = Arc::clone(&self.permits).acquire_owned() => permit,
            };
            let Ok(permit) = permit else { break };
            let accepted = tokio::select! {
                biased;
                () = stopped(&mut self.stop) => break,
                Some(_) = connections.join_next() => continue,
                accepted = accept(&listener) => accepted,
            };
            let (context, stop, grace) = (Arc::clone(&self.context), self.stop.clone(), self.grace);
            let service = self.service.clone();
            match accepted {
                Ok(Accepted::Plain(stream, caller)) => {
                    let context = Arc::new(context.for_client(caller, listener.access));
                    connections.spawn(connection(stream, service, context, Arc::new(permit), stop, grace));
                }
                Ok(Accepted::Tls(stream, acceptor, peer)) => {
                    // Release the connection permit during the handshake. It is reacquired once the
                    // client has authenticated.
                    drop(permit);
                    let Some(mut ticket) = self.admission.enter(peer.ip()) else { continue };
                    let (admission, permits) = (Arc::clone(&self.admission), Arc::clone(&self.permits));
                    let (rejected, access) = (Arc::clone(&self.rejected), listener.access);
                    connections.spawn(async move {
                        let handshake =
                            shutdown::handshake_until_stopped(handshake(stream, acceptor), stop.clone());
                        let handshake = tokio::select! {
                            biased;
                            handshake = handshake => handshake,
                            () = ticket.evicted() => None,
                        };
                        let Some(handshake) = handshake else { return };
                        let (stream, caller) = match handshake {
                            Ok(accepted) => accepted,
                            Err(error) => {
                                if let Some(times) = rejected.should_log() {
                                    tracing::info!(%peer, error, times, "TLS handshake failed");
                                }
                                return;
                            }
                        };
                        admission.expect(peer.ip());
                        let Ok(permit) = permits.acquire_owned().await else { return };
                        drop(ticket);
                        let context = Arc::new(context.for_client(caller, access));
                        connection(stream, service, context, Arc::new(permit), stop, grace).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept API connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
    }
}

/// An accepted connection, before any TLS handshake.
enum Accepted {
    Plain(Box<dyn Io>, Caller),
    Tls(tokio::net::TcpStream, tokio_rustls::TlsAcceptor, SocketAddr),
}

async fn accept(listener: &ApiListener) -> io::Result<Accepted> {
    let (stream, _) = match &listener.socket {
        Socket::Unix { listener, .. } => listener.accept().await?,
        Socket::Activated(listener) => listener.accept().await?,
        Socket::Tls { listener, acceptor } => {
            let (stream, peer) = listener.accept().await?;
            stream.set_nodelay(true)?;
            return Ok(Accepted::Tls(stream, acceptor.clone(), peer));
        }
    };
    let caller = Caller::User(stream.peer_cred()?.uid());
    Ok(Accepted::Plain(Box::new(stream), caller))
}

async fn handshake(
    stream: tokio::net::TcpStream,
    acceptor: tokio_rustls::TlsAcceptor,
) -> Result<(Box<dyn Io>, Caller), String> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            let shown = stream.get_ref().1.peer_certificates();
            let name = shown.and_then(|chain| tls::common_name(chain.first()?)).unwrap_or_default();
            Ok((Box::new(stream), Caller::Certificate(name)))
        }
        Ok(Err(error)) => Err(tls::handshake_error(&error)),
        Err(_) => Err("timed out".to_owned()),
    }
}

async fn connection(
    stream: Box<dyn Io>,
    service: ApiService,
    context: Arc<Context>,
    permit: ConnectionPermit,
    stop: watch::Receiver<bool>,
    grace: Duration,
) {
    let mut builder = http1::Builder::new();
    if context.access == Access::ReadOnly {
        builder.max_buf_size(read_only::BUFFER_BYTES_MAX);
    }
    let stream = WriteTimeout::new(stream, None);
    let write_timeout = Arc::clone(&stream.timeout);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(Arc::clone(&permit));
        request.extensions_mut().insert(Arc::clone(&context));
        let write_timeout = Arc::clone(&write_timeout);
        let service = service.clone().map_response(move |response: hyper::Response<Body>| {
            *write_timeout.lock() = response.extensions().get::<WriteLimit>().map(|limit| limit.0);
            response
        });
        let (response, stop) = (service.oneshot(request.map(Body::new)), context.stop.clone());
        async move { response.await.map(|response| shutdown::close_if_stopping(response, &stop)) }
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
    let ended = shutdown::serve_until_stopped(serving, |it| it.graceful_shutdown(), stop, grace).await;
    if let Err(error) = ended {
        tracing::debug!(%error, "API connection failed");
    }
}
