//! Serves one client connection: its PROXY header, TLS, HTTP and an upgraded protocol.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use super::account::Account;
use super::body::{ChargedBody, Response, ResponseBody};
use super::downstream::{Downstream, Peer};
use super::ledger::{Ledger, UPLOAD_WINDOW_BYTES};
use super::login::LatestLogin;
use super::socket::Socket;
use super::watchdog::{TICK, Verdict, Watchdog};
use super::{handler, hello, proxy_header};
use crate::host::addresses::canonical;
use crate::mesh::client::{Client, Open};
use crate::mesh::permits::ConnectionPermit;
use crate::mesh::stats::add;
use crate::mesh::{CLOSING_PERIOD, Shared};

/// The limit for the PROXY header, and again for the TLS handshake.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's head, and of the unsent data of an HTTP/1 connection.
const BUFFER_BYTES: usize = 64 << 10;
/// The unsent data above which an HTTP/2 stream waits.
const STREAM_BUFFER_BYTES: usize = 12 << 10;
const STREAMS_MAX: u32 = 128;

/// Serves a client until its connection ends or is evicted.
pub(in crate::mesh) async fn serve(shared: Arc<Shared>, client: Client, permit: ConnectionPermit) {
    let budget = &shared.ingress.budget;
    let Some(ledger) = Ledger::open(budget, client.from.ip(), permit) else {
        return add(&client.counters.refused, 1);
    };

    let served = tokio::select! {
        biased;
        () = ledger.enforce(budget) => Ok(()),
        served = serve_client(Arc::clone(&shared), client, Arc::clone(&ledger)) => served,
    };

    if let Err(error) = served {
        tracing::trace!(%error, "ingress connection failed");
    }
}

async fn serve_client(shared: Arc<Shared>, client: Client, ledger: Arc<Ledger>) -> io::Result<()> {
    let Client { mut stream, mut from, server, counters } = client;
    let _open = Open::new(&counters);

    let site = shared.ingress.site();
    let Some(listeners) = site.config.listeners.clone() else { return Ok(()) };
    let may_have_header = listeners.accepts_proxy_protocol && site.trust.is_proxy(from.ip());
    drop(site);

    // Without this, the kernel would hide a slow client's progress behind megabytes of unsent data.
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(2 * BUFFER_BYTES as u32);

    let mut is_secure = false;
    if may_have_header && let Some(client) = timeout(START_TIMEOUT, proxy_header::read(&mut stream)).await?? {
        from = canonical(client.addr);
        is_secure = client.is_secure;
    }

    let mut peer = Peer::new(from, server, server.port() == listeners.https_port);
    peer.is_secure |= is_secure;
    ledger.transfer(peer.addr.ip());
    let downstream = Arc::new(Downstream {
        shared,
        peer,
        ledger,
        login: LatestLogin::default(),
        tunnel: Mutex::default(),
    });
    if !downstream.peer.is_tls {
        return Box::pin(serve_http(downstream, stream)).await;
    }

    let Some(stream) = Box::pin(hello::accept(&downstream, stream, START_TIMEOUT)).await? else {
        return Ok(());
    };
    Box::pin(serve_http(downstream, stream)).await
}

/// Runs the streams of an HTTP/2 connection. hyper calls it right after the service.
#[derive(Clone)]
struct Streams(Arc<Ledger>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.0.start_stream(tokio::spawn(stream).abort_handle());
    }
}

fn builder(ledger: &Arc<Ledger>) -> Builder<Streams> {
    let mut builder = Builder::new(Streams(Arc::clone(ledger)));
    builder.http1().max_buf_size(BUFFER_BYTES).title_case_headers(true).header_read_timeout(None);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(BUFFER_BYTES as u32)
        .initial_connection_window_size(UPLOAD_WINDOW_BYTES as u32)
        .max_send_buf_size(STREAM_BUFFER_BYTES);
    builder
}

/// Polls `work`, sends what it has written, and updates the connection's charge.
fn take_turn<F: Future + ?Sized>(
    work: Pin<&mut F>,
    socket: &Socket<impl AsyncWrite + Unpin>,
    ledger: &Ledger,
    cx: &mut Context<'_>,
) -> Poll<io::Result<F::Output>> {
    let output = work.poll(cx);
    ledger.record(socket.end_turn(cx)?);
    output.map(Ok)
}

pub(super) async fn serve_http(
    downstream: Arc<Downstream>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<()> {
    let ledger = &downstream.ledger;
    let socket = Socket::new(stream);
    let service = service_fn(|request: Request<Incoming>| {
        if request.version() == Version::HTTP_2 {
            socket.start_batching();
        }

        let downstream = Arc::clone(&downstream);
        let account = ledger.start_request(!request.body().is_end_stream());
        Box::pin(async move {
            let response = respond(&downstream, &account, request).await;
            Ok::<_, Infallible>(ChargedBody::wrap(response, account))
        })
    });

    let builder = builder(ledger);
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(socket.clone()), service));
    let mut watchdog = Watchdog::default();
    let mut closing = pin!(closing_time(&downstream.shared).fuse());
    loop {
        tokio::select! {
            biased;
            () = sleep(TICK) => match watchdog.tick(ledger.activity(), *downstream.shared.retired.borrow()) {
                Verdict::Continue => downstream.login.close_expired(),
                Verdict::Finish => connection.as_mut().graceful_shutdown(),
                Verdict::Close => return Err(io::ErrorKind::TimedOut.into()),
            },
            () = &mut closing => connection.as_mut().graceful_shutdown(),
            served = poll_fn(|cx| take_turn(connection.as_mut(), &socket, ledger, cx)) => {
                break served?.map_err(io::Error::other)?;
            }
        }
    }

    let tunnel = downstream.tunnel.lock().take();
    if let Some(mut tunnel) = tunnel {
        ledger.start_tunnel();
        poll_fn(|cx| take_turn(tunnel.as_mut(), &socket, ledger, cx)).await?;
    }
    Ok(())
}

/// Resolves when the clients of a stopping node must move to another node. By then, the ports are
/// closed, and busy HTTP/1 connections have ended with a response.
async fn closing_time(shared: &Shared) {
    let _ = shared.presence.subscribe().wait_for(|presence| presence.rejects_clients()).await;
    sleep(CLOSING_PERIOD / 2).await;
}

/// Returns the response to a request, adapted to its connection.
async fn respond(downstream: &Downstream, account: &Arc<Account>, request: Request<Incoming>) -> Response {
    let version = request.version();
    let is_head = request.method() == Method::HEAD;
    let mut response = handler::respond(downstream, account, request).await;

    // hyper omits the body only for HTTP/1.
    if is_head && version == Version::HTTP_2 {
        *response.body_mut() = ResponseBody::default();
    }

    // Closing an idle connection instead would race with its next request.
    let is_last = *downstream.shared.retired.borrow() || downstream.shared.presence().rejects_clients();
    if version < Version::HTTP_2 && is_last {
        response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    response
}
