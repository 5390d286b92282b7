//! Sends requests to tasks, to the dashboard and to authentication servers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Incoming, SizeHint};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderValue, SET_COOKIE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use shoal_agent::mesh::{Listeners, Route, RouteOwner};
use shoal_model::ingress::{Backend, ForwardAuth, Scheme, StickyCookie};
use shoal_model::{BoxFuture, Protocol, ServiceId, TaskId};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::body::{self, Meters, PolledFrame, RequestBody, Response, ResponseBody};
use super::exchange::{Exchange, Peer, is_grpc, items, remove_hop_by_hop, set_header, value};
use super::pool::{Key, Sender};
use super::tls;
use crate::limits::admission::RemoteHost;
use crate::mesh::Shared;
use crate::mesh::client::{self, Attempt, ConnectFailure, Connector, Destination};
use crate::mesh::flows::{ConnectionGuard, DrainSignal};
use crate::mesh::stats::{PortCounters, add};
use crate::mesh::table::Table;

/// The header in which the ingress sends `KEY ADDRESS` to the dashboard: its key and the client's
/// address.
pub const DASHBOARD_CLIENT_HEADER: &str = "x-shoal-client";
/// Maximum number of times that a request is sent.
const SENDS_MAX: usize = 4;
/// Timeout for a TLS handshake with a task, and for connecting to a server that is not a task.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response that is read only to reuse its connection.
const DISCARDED_BYTES_MAX: usize = 64 << 10;

/// Connects a request to a task of a service.
struct Target<'a> {
    peer: &'a Peer,
    service: ServiceId,
    backend: &'a Backend,
    is_http2: bool,
}

struct Connection {
    sender: Sender,
    /// `None` if the connection is for one client only.
    key: Option<Key>,
    is_local: bool,
    is_new: bool,
}

impl Connector for Target<'_> {
    type Connection = Connection;
    const PROTOCOL: Protocol = Protocol::Tcp;

    fn target(&self, table: &Table) -> Option<(Arc<Route>, u16)> {
        let route = table.route(RouteOwner::Service(self.service))?;
        let preview = self.backend.is_preview.then(|| route.preview()).flatten();
        Some((preview.map_or_else(|| Arc::clone(route), Arc::new), self.backend.port))
    }

    async fn connect(
        &self,
        shared: &Arc<Shared>,
        attempt: Attempt<'_>,
    ) -> Result<Connection, ConnectFailure> {
        let (is_http2, is_tls) = (self.is_http2, self.backend.scheme == Scheme::Https);
        let key = Key { task: attempt.backend.task, port: attempt.port, is_http2, is_tls };
        // A PROXY header names one client. Other connections serve many, and so have the proxy's
        // address.
        let key = (!attempt.route.options.proxy_header).then_some(key);
        let is_local = attempt.backend.node == shared.node;
        if let Some(sender) = key.and_then(|key| shared.ingress.pool.take(key)) {
            return Ok(Connection { sender, key, is_local, is_new: false });
        }
        let nobody = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let ends = if key.is_some() { (nobody, nobody) } else { (self.peer.addr, self.peer.server) };
        let open = async {
            let (Destination::Local(stream) | Destination::Remote(stream)) =
                attempt.open::<TcpStream>(shared, ends).await?;
            let started = async {
                let tls = is_tls.then(|| tls::task_client(is_http2)).transpose()?;
                start(stream, tls.map(|config| (config, attempt.route.name.as_str())), is_http2).await
            };
            started.await.map_err(|error| ConnectFailure::Failed(error.to_string()))
        };
        Ok(Connection { sender: Box::pin(open).await?, key, is_local, is_new: true })
    }
}

/// Starts HTTP on a stream, after a TLS handshake if there are settings and a server name.
async fn start(
    stream: TcpStream,
    tls: Option<(Arc<ClientConfig>, &str)>,
    is_http2: bool,
) -> io::Result<Sender> {
    let Some((config, name)) = tls else { return Sender::start(stream, is_http2).await };
    let name = ServerName::try_from(name.to_owned())
        .unwrap_or(ServerName::IpAddress(stream.peer_addr()?.ip().into()));
    let stream =
        timeout(CONNECT_TIMEOUT, Box::pin(TlsConnector::from(config).connect(name, stream))).await??;
    Sender::start(Box::new(stream), is_http2).await
}

/// A request's use of a task, which lasts until its response has ended.
struct Lease {
    shared: Arc<Shared>,
    counted: ConnectionGuard,
    meters: Meters,
    /// The connection, if it can be reused after a complete response.
    reusable: Option<(Key, Sender)>,
    /// Makes a drain, or the daemon's stop, wait for the request.
    token: Option<Arc<()>>,
}

impl Lease {
    fn new(
        shared: &Arc<Shared>,
        counted: ConnectionGuard,
        counters: &Arc<PortCounters>,
        is_local: bool,
    ) -> Self {
        // Traffic to a remote task is counted by that task's node.
        let meters =
            Meters([Some(Arc::clone(counters)), is_local.then(|| shared.stats.task(counted.task()))]);
        meters.iter().for_each(|counters| add(&counters.open, 1));
        let token = if is_local { counted.http_token() } else { Some(Arc::clone(&shared.tunneled)) };
        Self { shared: Arc::clone(shared), counted, meters, reusable: None, token }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.meters.iter().for_each(|counters| _ = counters.open.fetch_sub(1, Relaxed));
    }
}

/// The body of a task's response.
struct TaskBody {
    incoming: Incoming,
    lease: Lease,
    has_ended: bool,
    /// Resolves when the task's node is given up. It is created when the body has to wait.
    cut: Option<BoxFuture<'static, ()>>,
}

impl Body for TaskBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let Self { incoming, lease, has_ended, cut } = &mut *self;
        let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) else {
            ready!(cut.get_or_insert_with(|| Box::pin(lease.counted.cut())).as_mut().poll(cx));
            *cut = None;
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into())));
        };
        let frame = frame.transpose().map_err(io::Error::other)?;
        match frame.as_ref().and_then(|frame| frame.data_ref()) {
            Some(data) => {
                lease.meters.iter().for_each(|counters| add(&counters.bytes_out, data.len() as u64))
            }
            None => *has_ended = true,
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl Drop for TaskBody {
    fn drop(&mut self) {
        let Lease { shared, counted, reusable, .. } = &mut self.lease;
        if let Some((key, sender)) =
            reusable.take().filter(|_| self.has_ended || self.incoming.is_end_stream())
        {
            shared.ingress.pool.put(key, sender, || counted.signal() == DrainSignal::Active);
        }
    }
}

/// Adapts a request to the protocol of the next connection.
fn prepare(request: &mut Request<RequestBody>, is_http2: bool, is_tls: bool) -> Result<(), StatusCode> {
    if is_http2 {
        let host = request.headers_mut().remove(HOST).unwrap_or(HeaderValue::from_static("localhost"));
        let uri = Uri::builder().scheme(if is_tls { "https" } else { "http" }).authority(host.as_bytes());
        let uri = uri.path_and_query(request.uri().path_and_query().map_or("/", |target| target.as_str()));
        *request.uri_mut() = uri.build().map_err(|_| StatusCode::BAD_REQUEST)?;
    } else if !request.headers().contains_key(CONTENT_LENGTH) {
        // Without these headers, the body of a GET would be dropped, and some servers reject an
        // empty POST.
        if !request.body().is_end_stream() {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        } else if matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH) {
            request.headers_mut().insert(CONTENT_LENGTH, 0.into());
        }
    }
    RequestBody::await_approval(request);
    *request.version_mut() = if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
    Ok(())
}

/// Returns a copy of a request that a task may get twice: an idempotent one without a body.
fn copy_for_retry(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    (request.method().is_idempotent() && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(RequestBody::default());
        (*copy.method_mut(), *copy.uri_mut()) = (request.method().clone(), request.uri().clone());
        (*copy.version_mut(), *copy.headers_mut()) = (request.version(), request.headers().clone());
        copy
    })
}

/// Sends a request to the next task, and to others for as long as that is safe.
async fn send(
    target: &Target<'_>,
    counters: &Arc<PortCounters>,
    mut session: Option<TaskId>,
    mut request: Request<RequestBody>,
) -> Result<(hyper::Response<Incoming>, Lease), StatusCode> {
    let shared = &target.peer.shared;
    prepare(&mut request, target.is_http2, target.backend.scheme == Scheme::Https)?;
    for _ in 0..SENDS_MAX {
        let turn = counters.rotation.next_turn_preferring(session);
        let Some((mut connection, counted)) = client::find(shared, target, counters, turn).await else {
            add(&counters.refused, 1);
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        };
        let mut lease = Lease::new(shared, counted, counters, connection.is_local);
        let (copy, started, has_body) =
            (copy_for_retry(&request), Instant::now(), !request.body().is_end_stream());
        if has_body {
            request.body_mut().meters = lease.meters.clone();
        }
        let sent = tokio::select! {
            biased;
            sent = connection.sender.send(request) => sent.map_err(|mut error| (error.take_message(), Some(error.into_error()))),
            () = async { lease.counted.cut().await } => Err((None, None)),
        };
        let (unsent, error) = match sent {
            Ok(response) => {
                if let [_, Some(task)] = &lease.meters.0 {
                    task.first_byte.record(started.elapsed());
                    add(&task.responses, 1);
                    add(&task.errors, response.status().is_server_error().into());
                }
                lease.reusable = connection.key.map(|key| (key, connection.sender));
                return Ok((response, lease));
            }
            Err(failure) => failure,
        };
        match error {
            Some(error) if error.is_user() && has_body => return Err(StatusCode::BAD_REQUEST),
            Some(error) if error.is_parse() => break,
            // The task is not marked as failed for other requests, because this one may be the
            // cause.
            _ => session = session.filter(|_| !connection.is_new),
        }
        add(&counters.retries, 1);
        request = unsent.or(copy).ok_or(StatusCode::BAD_GATEWAY)?;
    }
    Err(StatusCode::BAD_GATEWAY)
}

/// Removes a response's hop-by-hop headers, and normalizes its length.
fn detach<B>(response: &mut hyper::Response<B>) {
    let (has_no_content, headers) = (response.status() == StatusCode::NO_CONTENT, response.headers_mut());
    // HTTP/2 clients reject a repeated length, and one without content.
    let length = items(headers, CONTENT_LENGTH).next().map(value);
    match length.filter(|_| !has_no_content && !headers.contains_key(TRANSFER_ENCODING)) {
        Some(length) => headers.insert(CONTENT_LENGTH, length),
        None => headers.remove(CONTENT_LENGTH),
    };
    remove_hop_by_hop(headers);
    *response.version_mut() = Version::HTTP_11;
}

fn relay(mut response: hyper::Response<Incoming>, lease: Lease) -> Response {
    detach(&mut response);
    response.map(|incoming| TaskBody { incoming, lease, has_ended: false, cut: None }.boxed_unsync())
}

fn session_of(headers: &HeaderMap, cookie: &StickyCookie) -> Option<TaskId> {
    let cookies = String::from_utf8_lossy(headers.get(COOKIE)?.as_bytes());
    cookies.split(';').find_map(|it| it.trim().strip_prefix(&cookie.name)?.strip_prefix('=')?.parse().ok())
}

/// Sends a client's request to a service.
pub(super) async fn forward(
    peer: &Peer,
    (service, backend): (ServiceId, &Backend),
    counters: &Arc<PortCounters>,
    mut exchange: Exchange,
    body: RequestBody,
) -> Response {
    let is_http2 = exchange.upgrade.is_none() && (backend.scheme == Scheme::H2c || is_grpc(&exchange.head));
    let upgrade = exchange.upgrade.take().zip(exchange.head.extensions.remove::<OnUpgrade>());
    let session = backend.sticky.as_ref().and_then(|cookie| session_of(&exchange.head.headers, cookie));
    if backend.replaces_host {
        exchange.head.headers.insert(HOST, value(&format!("localhost:{}", backend.port)));
    }
    let target = Target { peer, service, backend, is_http2 };
    let (response, lease) =
        match send(&target, counters, session, Request::from_parts(exchange.head, body)).await {
            Ok(sent) => sent,
            Err(status) => return body::status(status),
        };
    let task = lease.counted.task();
    let mut response = match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => switch_protocols(peer, upgrade, response, Some(lease)),
        _ => relay(response, lease),
    };
    if let Some(StickyCookie { name, attributes }) = backend.sticky.as_ref().filter(|_| session != Some(task))
    {
        response.headers_mut().append(SET_COOKIE, value(&format!("{name}={task}{attributes}")));
    }
    response
}

/// Passes on a 101 response, after which the client's connection relays bytes in both directions.
fn switch_protocols(
    peer: &Peer,
    requested: Option<(HeaderValue, OnUpgrade)>,
    mut response: hyper::Response<Incoming>,
    mut lease: Option<Lease>,
) -> Response {
    let is_granted = |(protocol, _): &(HeaderValue, OnUpgrade)| {
        response
            .headers()
            .get(UPGRADE)
            .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(protocol.as_bytes()))
    };
    let Some((protocol, client)) = requested.filter(is_granted) else {
        return body::status(StatusCode::BAD_GATEWAY);
    };
    let server = hyper::upgrade::on(&mut response);
    // The connection is no longer a request, for which a drain would wait longer.
    lease.iter_mut().for_each(|lease| lease.token = None);
    let tunnel = async move {
        let Ok((client, server)) = tokio::try_join!(client, server) else { return };
        let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
        let cut = lease.as_ref().map(|lease| lease.counted.cut());
        tokio::select! {
            biased;
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            Some(()) = futures_util::future::OptionFuture::from(cut) => {}
        }
        drop(lease);
    };
    *peer.tunnel.lock() = Some(Box::pin(tunnel));
    detach(&mut response);
    response.headers_mut().extend([(CONNECTION, HeaderValue::from_static("Upgrade")), (UPGRADE, protocol)]);
    response.map(|_| ResponseBody::default())
}

async fn connect_direct(
    addr: impl ToSocketAddrs,
    tls: Option<(Arc<ClientConfig>, &str)>,
) -> io::Result<Sender> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await??;
    client::prepare(&stream)?;
    start(stream, tls, false).await
}

fn relay_direct(mut response: hyper::Response<Incoming>) -> Response {
    detach(&mut response);
    response.map(|body| body.map_err(io::Error::other).boxed_unsync())
}

/// Sends a request to an authentication server.
pub(super) async fn ask(
    peer: &Peer,
    server: &ForwardAuth,
    request: Request<RequestBody>,
) -> Result<Response, StatusCode> {
    if let Some(service) = server.service {
        let scheme = if server.is_https { Scheme::Https } else { Scheme::Http };
        let backend = &Backend { port: server.port, scheme, ..Backend::default() };
        let counters = peer.shared.ingress.site().counters.get(&service).cloned().unwrap_or_default();
        let sent = send(&Target { peer, service, backend, is_http2: false }, &counters, None, request).await;
        return sent.map(|(response, lease)| relay(response, lease));
    }
    let sent = async {
        let tls =
            if server.is_https { Some((tls::public_client().await?, server.host.as_str())) } else { None };
        let mut sender = connect_direct((server.host.as_str(), server.port), tls).await?;
        sender.send(request).await.map_err(|error| io::Error::other(error.into_error()))
    };
    sent.await.map(relay_direct).map_err(|error| {
        tracing::debug!(host = server.host, %error, "failed to reach an authentication server");
        StatusCode::SERVICE_UNAVAILABLE
    })
}

/// Reads the rest of a response in the background, so that its connection can be reused.
pub(super) fn discard(body: ResponseBody) {
    if !body.is_end_stream() {
        tokio::spawn(timeout(CONNECT_TIMEOUT, async {
            drop(Limited::new(body, DISCARDED_BYTES_MAX).collect().await)
        }));
    }
}

/// Sends a request to the dashboard. Sessions belong to one manager, so all nodes use the first
/// that responds. The API is not served, because it needs client certificates.
pub(super) async fn dashboard(
    peer: &Peer,
    listeners: &Listeners,
    mut exchange: Exchange,
    body: RequestBody,
) -> Response {
    let Some(dashboard) = &listeners.dashboard else { return body::status(StatusCode::SERVICE_UNAVAILABLE) };
    if !matches!(exchange.path(), "/" | "/ui") && !exchange.path().starts_with("/ui/") {
        return body::status(StatusCode::NOT_FOUND);
    }
    // A manager limits this node's connections as those of one client.
    let (ingress, host) = (&peer.shared.ingress, RemoteHost::of(exchange.origin()));
    let is_allowed = ingress.dashboard_rate.lock().allows(host, Instant::now());
    let Some(_permit) = ingress.dashboard_requests.take(host).filter(|_| is_allowed) else {
        return body::status(StatusCode::TOO_MANY_REQUESTS);
    };
    let client = format!("{} {}", String::from_utf8_lossy(&dashboard.key.0), exchange.origin());
    set_header(&mut exchange.head.headers, DASHBOARD_CLIENT_HEADER, &client);
    let upgrade = exchange.upgrade.take().zip(exchange.head.extensions.remove::<OnUpgrade>());
    let mut request = Request::from_parts(exchange.head, body);
    let (Ok(()), Ok(config)) = (prepare(&mut request, false, true), tls::client_trusting(&dashboard.root))
    else {
        return body::status(StatusCode::INTERNAL_SERVER_ERROR);
    };
    for addr in &dashboard.managers {
        let Ok(mut sender) = connect_direct(*addr, Some((Arc::clone(&config), "localhost"))).await else {
            continue;
        };
        return match sender.send(request).await {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                switch_protocols(peer, upgrade, response, None)
            }
            Ok(response) => relay_direct(response),
            Err(_) => body::status(StatusCode::BAD_GATEWAY),
        };
    }
    body::status(StatusCode::SERVICE_UNAVAILABLE)
}
