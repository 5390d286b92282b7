//! Serves one client connection: its PROXY header, TLS, HTTP, its time limits and an upgraded
//! protocol.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::body::{Activity, ResponseBody, Tracked};
use super::exchange::Peer;
use super::{handler, tls};
use crate::host::addresses::canonical;
use crate::mesh::Shared;
use crate::mesh::client::{Client, Open};
use crate::mesh::permits::ConnectionPermit;

/// The limit for the PROXY header and the TLS handshake, and again for the head of the first
/// request.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be without a request. Load balancers usually close theirs after 60 s,
/// and must be the first to do so.
const IDLE_TIMEOUT: Duration = Duration::from_secs(80);
/// How long a client may read none of its responses.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a retired proxy serves an HTTP/2 connection before it asks the client to open another.
const RETIREMENT_DELAY: Duration = Duration::from_secs(600);
/// Maximum size of a request's head, and of the unsent data of a stream or socket.
const BUFFER_BYTES: usize = 64 << 10;
const STREAMS_MAX: u32 = 128;
const PROXY_HEADER_BYTES_MAX: usize = 1_024;

/// Serves a client until its connection ends or is evicted.
pub(in crate::mesh) async fn serve(shared: Arc<Shared>, client: Client, mut permit: ConnectionPermit) {
    let Client { mut stream, mut from, server, counters } = client;
    let (_open, site) = (Open::new(&counters), shared.ingress.site());
    let Some(listeners) = site.config.listeners.clone() else { return };
    let may_have_header = listeners.accepts_proxy_protocol && site.trusts(from.ip());
    drop(site);
    // Without this, the kernel would hide a slow client's progress behind megabytes of unsent data.
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(2 * BUFFER_BYTES as u32);
    let served = async {
        if may_have_header {
            from = timeout(START_TIMEOUT, read_proxy_header(&mut stream)).await??.map_or(from, canonical);
        }
        let peer = Peer::new(Arc::clone(&shared), from, server, server.port() == listeners.https_port);
        if !peer.is_tls {
            return Box::pin(serve_http(peer, stream)).await;
        }
        let config = shared.ingress.tls.get_or_init(|| {
            let config = tls::server(Arc::clone(&shared.ingress.site));
            config.inspect_err(|error| tracing::error!(%error, "failed to set up TLS for the ingress")).ok()
        });
        let acceptor = TlsAcceptor::from(config.clone().ok_or(io::ErrorKind::Unsupported)?);
        let stream = timeout(START_TIMEOUT, Box::pin(acceptor.accept(stream))).await??;
        Box::pin(serve_http(peer, Box::new(stream))).await
    };
    tokio::select! {
        biased;
        served = served => served.unwrap_or_else(|error| tracing::trace!(%error, "ingress connection failed")),
        () = permit.evicted() => {}
    }
}

/// Reads a PROXY protocol header if the connection starts with one, and returns its client.
async fn read_proxy_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut buffer = vec![0; PROXY_HEADER_BYTES_MAX];
    loop {
        let count = stream.peek(&mut buffer).await?;
        let start = &buffer[..count.min(6)];
        if !b"PROXY ".starts_with(start) && !v2::PROTOCOL_PREFIX.starts_with(start) {
            return Ok(None);
        }
        let (length, client) = match HeaderResult::parse(&buffer[..count]) {
            HeaderResult::V1(Ok(header)) => (
                header.header.len(),
                match header.addresses {
                    v1::Addresses::Tcp4(it) => Some((it.source_address, it.source_port).into()),
                    v1::Addresses::Tcp6(it) => Some((it.source_address, it.source_port).into()),
                    v1::Addresses::Unknown => None,
                },
            ),
            HeaderResult::V2(Ok(header)) => (
                header.len(),
                match header.addresses {
                    v2::Addresses::IPv4(it) => Some((it.source_address, it.source_port).into()),
                    v2::Addresses::IPv6(it) => Some((it.source_address, it.source_port).into()),
                    v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
                },
            ),
            // A header is sent in one packet, so this is rare. The socket stays readable meanwhile.
            partial if partial.is_incomplete() && (1..buffer.len()).contains(&count) => {
                sleep(Duration::from_millis(20)).await;
                continue;
            }
            _ => return Err(io::Error::other("invalid PROXY protocol header")),
        };
        return stream.read_exact(&mut buffer[..length]).await.map(|_| client);
    }
}

/// Runs the streams of an HTTP/2 connection. Each can open a connection to a task, so it counts as
/// one of its client's connections.
#[derive(Clone)]
struct Streams(Arc<Peer>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        // Dropping the future resets the stream.
        let Some(mut permit) = self.0.shared.permits.connection(self.0.addr.ip().into()) else { return };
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
    peer: Peer,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<()> {
    let (peer, activity) = (Arc::new(peer), Arc::<Activity>::default());
    let service = service_fn(|request: hyper::Request<_>| {
        let (peer, tracked, version) = (Arc::clone(&peer), Tracked::start(&activity), request.version());
        Box::pin(async move {
            let is_head = request.method() == Method::HEAD;
            let mut response = handler::respond(&peer, request).await;
            // hyper omits the body only for HTTP/1.
            if is_head && version == Version::HTTP_2 {
                *response.body_mut() = ResponseBody::default();
            }
            // Closing an idle connection instead would race with its next request.
            if version < Version::HTTP_2 && *peer.shared.retired.borrow() {
                response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response.map(|body| tracked.with(body)))
        })
    });
    let mut builder = Builder::new(Streams(Arc::clone(&peer)));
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
            () = sleep(START_TIMEOUT) => match watchdog.tick(&activity, *peer.shared.retired.borrow()) {
                Verdict::Continue => {}
                Verdict::Finish => connection.as_mut().graceful_shutdown(),
                Verdict::Close => return Err(io::ErrorKind::TimedOut.into()),
            },
        }
    }
    let tunnel = peer.tunnel.lock().take();
    if let Some(tunnel) = tunnel {
        tunnel.await;
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Continue,
    /// Starts a graceful shutdown.
    Finish,
    Close,
}

/// Applies the time limits with one timer for each connection, instead of several for each request.
#[derive(Debug, Default)]
struct Watchdog {
    progress: u64,
    unchanged_for: Duration,
    retired_for: Duration,
}

impl Watchdog {
    /// Must be called every [`START_TIMEOUT`].
    fn tick(&mut self, activity: &Activity, is_retired: bool) -> Verdict {
        let progress = activity.progress.load(Relaxed);
        let has_changed = std::mem::replace(&mut self.progress, progress) != progress;
        self.unchanged_for = if has_changed { Duration::ZERO } else { self.unchanged_for + START_TIMEOUT };
        self.retired_for += START_TIMEOUT * is_retired.into();
        let is_idle = activity.requests.load(Relaxed) == 0;
        let is_stalled = activity.blocked.load(Relaxed) > 0 && self.unchanged_for >= STALL_TIMEOUT;
        if progress == 0 || is_stalled || is_idle && self.unchanged_for > IDLE_TIMEOUT {
            Verdict::Close
        } else if is_idle && self.unchanged_for == IDLE_TIMEOUT || self.retired_for == RETIREMENT_DELAY {
            Verdict::Finish
        } else {
            Verdict::Continue
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::body::ResponseBody;
    use super::*;

    /// Returns the seconds after which the connection is closed, within an hour.
    fn lifetime(activity: &Activity) -> Option<u64> {
        let mut watchdog = Watchdog::default();
        (1..360).find(|_| watchdog.tick(activity, false) == Verdict::Close).map(|ticks| ticks * 10)
    }

    #[test]
    fn connection_is_closed_unless_it_waits_for_a_task() {
        let activity = Arc::default();
        assert_eq!(lifetime(&activity), Some(10), "without a request");
        let request = Tracked::start(&activity);
        assert_eq!(lifetime(&activity), None, "while the task works");
        let response = request.with(ResponseBody::default());
        assert_eq!(lifetime(&activity), Some(130), "while the client does not read");
        drop(response);
        assert_eq!(lifetime(&activity), Some(100), "between requests");
    }
}
