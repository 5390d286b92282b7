//! HTTP connections to tasks, and the idle ones among them.
//!
//! A connection carries one request at a time, even with HTTP/2, so that the mesh counts, drains
//! and balances requests like its own connections.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread::ThreadId;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::header::UPGRADE;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use shoal_model::{HttpServer, TaskId};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::body::RequestBody;
use super::spelling;

/// How long a connection stays idle. It is shorter than the keep-alive timeouts of servers, which
/// start at 2 s, because a request that meets a server's close cannot always be repeated.
const IDLE_MAX: Duration = Duration::from_millis(1_500);
/// Maximum size of a response's head, and of the data that is buffered for a client.
const BUFFER_BYTES_MAX: usize = 128 << 10;
/// The size of a read grows between these limits, as this fraction of the response so far. A client
/// that reads nothing thus gets only small buffers. The limits are just below hyper's buffer sizes,
/// because hyper doubles a buffer that a read has filled.
const READ_BYTES_MIN: usize = 8_000;
const READ_BYTES_MAX: usize = 65_000;
const READ_DIVISOR: usize = 8;
/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 512;

/// A stream that discards what is written after its peer has closed it. A server can reject an
/// upload and close the connection, and its response must still be read.
struct ServerStream<S> {
    stream: S,
    /// The number of bytes read since the latest write.
    received: usize,
}

fn unless_closed<T>(result: io::Result<T>, otherwise: impl FnOnce() -> T) -> io::Result<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
            Ok(otherwise())
        }
        result => result,
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ServerStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = (self.received / READ_DIVISOR).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let before = buffer.filled().len();
        let read = Pin::new(&mut (&mut self.stream).take(limit as u64)).poll_read(cx, buffer);

        self.received = self.received.saturating_add(buffer.filled().len() - before);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ServerStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.received = 0;
        Pin::new(&mut self.stream).poll_write(cx, data).map(|result| unless_closed(result, || data.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.received = 0;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        written.map(|result| unless_closed(result, || parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx).map(|result| unless_closed(result, || ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Ends the connection of an abandoned request. hyper would keep its unsent data for as long as the
/// server does not read.
struct CloseOnDrop<'a>(Option<&'a AbortHandle>);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.abort();
        }
    }
}

pub(super) enum Sender {
    Http1(http1::SendRequest<RequestBody>, AbortHandle),
    Http2(http2::SendRequest<RequestBody>),
}

impl Sender {
    /// Starts HTTP on a stream. The connection ends after this value and its last response are
    /// dropped.
    pub(super) async fn start(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
    ) -> io::Result<Self> {
        if is_http2 { Self::start_http2(stream).await } else { Self::start_http1(stream).await }
    }

    async fn start_http1(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<Self> {
        let mut builder = http1::Builder::new();
        builder.title_case_headers(true).max_buf_size(BUFFER_BYTES_MAX).max_headers(HEADERS_MAX);
        // Browsers and other proxies accept these mistakes. The client gets a well-formed response.
        builder
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .ignore_invalid_headers_in_responses(true);

        let stream = TokioIo::new(ServerStream { stream, received: 0 });
        let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
        Ok(Self::Http1(sender, tokio::spawn(connection.with_upgrades()).abort_handle()))
    }

    async fn start_http2(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<Self> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(2 * BUFFER_BYTES_MAX as u32)
            .max_send_buf_size(BUFFER_BYTES_MAX)
            .max_header_list_size(BUFFER_BYTES_MAX as u32);

        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Self::Http2(sender))
    }

    fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender, _) => sender.is_ready(),
            Self::Http2(sender) => sender.is_ready(),
        }
    }

    /// Sends a request. The error has the request if no part of it was sent.
    #[expect(clippy::result_large_err, reason = "hyper's error returns the request for a retry")]
    pub(super) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> Result<hyper::Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender, connection) => {
                if request.headers().contains_key(UPGRADE) {
                    spelling::apply(request.extensions_mut());
                }

                request.body().hand_to(connection);
                let mut guard = CloseOnDrop(Some(connection));
                let sent = sender.try_send_request(request).await;
                guard.0.take();
                sent
            }
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }
}

/// Identifies interchangeable connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) task: TaskId,
    pub(super) port: u16,
    pub(super) is_http2: bool,
    pub(super) is_tls: bool,
}

/// Like [`Key`], for a server outside the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ExternalKey {
    pub(super) server: HttpServer,
    pub(super) verifies: bool,
}

struct Idle {
    sender: Sender,
    since: Instant,
    /// The thread that drives the connection. Using it from another would cost two wakeups.
    thread: ThreadId,
}

pub(super) struct Pool<K = Key>(Mutex<BTreeMap<K, Vec<Idle>>>);

impl<K> Default for Pool<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone> Pool<K> {
    pub(super) fn first_key(&self) -> Option<K> {
        self.0.lock().keys().next().cloned()
    }

    /// Takes the most recently used connection, so that the others expire when the load falls.
    pub(super) fn take(&self, key: &K) -> Option<Sender> {
        let now = Instant::now();
        let thread = std::thread::current().id();

        let mut pool = self.0.lock();
        let idle = pool.get_mut(key)?;
        let mut fresh = idle.iter().enumerate().rev().take_while(|(_, it)| now - it.since < IDLE_MAX);
        let (position, _) = fresh.find(|(_, it)| it.thread == thread && it.sender.is_ready())?;
        Some(idle.remove(position).sender)
    }

    /// Keeps a connection if `is_wanted` agrees. It is called under the lock, so that a concurrent
    /// [`Self::close`] cannot miss the connection.
    pub(super) fn put(&self, key: K, sender: Sender, is_wanted: impl FnOnce() -> bool) {
        let idle = Idle { sender, since: Instant::now(), thread: std::thread::current().id() };
        let mut pool = self.0.lock();
        if is_wanted() {
            pool.entry(key).or_default().push(idle);
        }
    }

    pub(super) fn close(&self, is_closed: impl Fn(&K) -> bool) {
        let now = Instant::now();
        self.0.lock().retain(|key, idle| {
            idle.retain(|it| now - it.since < IDLE_MAX);
            !idle.is_empty() && !is_closed(key)
        });
    }
}
