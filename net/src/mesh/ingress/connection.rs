//! Serves one client connection: its PROXY header, TLS, HTTP and an upgraded protocol.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::body::{Response, ResponseBody};
use super::downstream::{Downstream, Peer};
use super::watchdog::{Activity, TICK, Tracked, Verdict, Watchdog};
use super::{handler, proxy_header};
use crate::host::addresses::canonical;
use crate::mesh::Shared;
use crate::mesh::client::{Client, Open};
use crate::mesh::permits::ConnectionPermit;

/// The limit for the PROXY header, and again for the TLS handshake.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's head, and of the unsent data of a stream or socket.
const BUFFER_BYTES: usize = 64 << 10;
const STREAMS_MAX: u32 = 128;

/// Serves a client until its connection ends or is evicted.
pub(in crate::mesh) async fn serve(shared: Arc<Shared>, client: Client, mut permit: ConnectionPermit) {
    let served = tokio::select! {
        biased;
        served = serve_client(shared, client) => served,
        () = permit.evicted() => Ok(()),
    };

    if let Err(error) = served {
        tracing::trace!(%error, "ingress connection failed");
    }
}

async fn serve_client(shared: Arc<Shared>, client: Client) -> io::Result<()> {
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
    let downstream = Arc::new(Downstream { shared, peer, tunnel: Mutex::default() });
    if !downstream.peer.is_tls {
        return Box::pin(serve_http(downstream, stream)).await;
    }

    let config = downstream.shared.ingress.tls_config().ok_or(io::ErrorKind::Unsupported)?;
    let stream = timeout(START_TIMEOUT, Box::pin(TlsAcceptor::from(config).accept(stream))).await??;
    Box::pin(serve_http(downstream, Box::new(stream))).await
}

/// Runs the streams of an HTTP/2 connection. Each can open a connection to a task, so it counts as
/// one of its client's connections.
#[derive(Clone)]
struct Streams(Arc<Downstream>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let Downstream { shared, peer, .. } = &*self.0;
        // Dropping the future resets the stream.
        let Some(mut permit) = shared.permits.connection(peer.addr.ip().into()) else { return };

        let stream = Box::pin(stream);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = permit.evicted() => {}
            }
        });
    }
}

async fn serve_http(
    downstream: Arc<Downstream>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<()> {
    let activity = Arc::<Activity>::default();
    let service = service_fn(|request: Request<Incoming>| {
        let downstream = Arc::clone(&downstream);
        let tracked = Tracked::start(&activity);
        Box::pin(async move {
            let response = respond(&downstream, request).await;
            Ok::<_, Infallible>(response.map(|body| tracked.with(body)))
        })
    });

    let mut builder = Builder::new(Streams(Arc::clone(&downstream)));
    builder.http1().max_buf_size(BUFFER_BYTES).title_case_headers(true).header_read_timeout(None);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(BUFFER_BYTES as u32)
        .max_send_buf_size(BUFFER_BYTES);

    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let mut watchdog = Watchdog::default();
    loop {
        tokio::select! {
            biased;
            served = connection.as_mut() => break served.map_err(io::Error::other)?,
            () = sleep(TICK) => match watchdog.tick(&activity, *downstream.shared.retired.borrow()) {
                Verdict::Continue => {}
                Verdict::Finish => connection.as_mut().graceful_shutdown(),
                Verdict::Close => return Err(io::ErrorKind::TimedOut.into()),
            },
        }
    }

    let tunnel = downstream.tunnel.lock().take();
    if let Some(tunnel) = tunnel {
        tunnel.await;
    }
    Ok(())
}

/// Returns the response to a request, adapted to its connection.
async fn respond(downstream: &Downstream, request: Request<Incoming>) -> Response {
    let version = request.version();
    let is_head = request.method() == Method::HEAD;
    let mut response = handler::respond(downstream, request).await;

    // hyper omits the body only for HTTP/1.
    if is_head && version == Version::HTTP_2 {
        *response.body_mut() = ResponseBody::default();
    }

    // Closing an idle connection instead would race with its next request.
    if version < Version::HTTP_2 && *downstream.shared.retired.borrow() {
        response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    response
}
