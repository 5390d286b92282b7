//! Reads HTTP bodies within limits and builds responses.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Body as HttpBody, Frame};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde::Serialize;
use tokio::sync::mpsc;

use super::error::HttpError;

/// Error type of streamed bodies.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type HttpResponse = Response<Body>;

/// Maximum size of a request body. Parsing it takes several times as much memory.
pub(crate) const BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum request body size for a secret or config: the largest data in base64, plus labels.
pub(crate) const CONTENT_BYTES_MAX: usize = 3 << 19;
/// Maximum size of an engine response that is read into memory.
pub(crate) const ENGINE_BYTES_MAX: usize = 4 << 20;
/// Size at which a chunk of a streamed list is sent. Smaller responses fit into a socket's buffer.
const FRAME_BYTES: usize = 64 << 10;
/// Timeout for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reading an engine's response into memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a body from bytes in memory.
pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Body::from(bytes.into())
}

/// Creates a streaming body that ends when the sender is dropped.
pub fn queued(parts: mpsc::Receiver<Bytes>) -> Body {
    let frames = stream::unfold(parts, |mut parts| async {
        let part = parts.recv().await?;
        Some((Ok::<_, BoxError>(Frame::data(part)), parts))
    });
    Body::new(StreamBody::new(frames))
}

/// A response extension that marks a large body which is held in memory. The body counts against
/// the client's limit until it has been sent.
#[derive(Debug, Clone, Copy)]
pub struct Buffered;

impl Buffered {
    /// Marks a response whose body is in memory, if the body is large.
    #[must_use]
    pub fn mark(mut response: Response<Body>) -> Response<Body> {
        if hyper::body::Body::size_hint(response.body()).lower() >= FRAME_BYTES as u64 {
            response.extensions_mut().insert(Self);
        }
        response
    }
}

/// Encodes a response in memory. Use [`list`] for lists of the state's objects.
pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> HttpResponse {
    match serde_json::to_vec(value) {
        Ok(mut bytes) => {
            bytes.push(b'\n');
            bytes.shrink_to_fit();
            Buffered::mark(json_response(status, full(bytes)))
        }
        Err(cause) => encoding_error(&cause),
    }
}

/// Streams a JSON array, taking the next items as the client reads. An unread response holds only
/// the connection's buffer and one item, provided that `items` converts shared objects lazily.
pub(crate) fn list<J: Serialize + 'static>(items: impl Iterator<Item = J> + Send + 'static) -> HttpResponse {
    try_list(items.map(Ok))
}

/// Like [`list`], for items whose conversion can fail. An error after the first chunk aborts the
/// response.
pub(crate) fn try_list<J: Serialize + 'static>(
    items: impl Iterator<Item = serde_json::Result<J>> + Send + 'static,
) -> HttpResponse {
    let mut chunks = ArrayChunks { items: Some(items), is_started: false };
    let body = match chunks.next_chunk() {
        Err(cause) => return encoding_error(&cause),
        Ok(first) if chunks.items.is_none() => full(first),
        Ok(first) => {
            let rest = stream::unfold(chunks, |mut chunks| async move {
                // Let other tasks on this thread run between chunks.
                tokio::task::yield_now().await;
                let chunk = chunks.items.is_some().then(|| chunks.next_chunk())?;
                Some((chunk, chunks))
            });
            Body::from_stream(stream::iter([Ok(first)]).chain(rest))
        }
    };
    json_response(StatusCode::OK, body)
}

/// Encodes a JSON array in chunks.
struct ArrayChunks<I> {
    /// `None` after the last chunk or an error.
    items: Option<I>,
    /// Whether an item has been written.
    is_started: bool,
}

impl<J: Serialize, I: Iterator<Item = serde_json::Result<J>>> ArrayChunks<I> {
    fn next_chunk(&mut self) -> serde_json::Result<Vec<u8>> {
        let Some(mut items) = self.items.take() else { return Ok(Vec::new()) };
        // Leave space for the last item to exceed `FRAME_BYTES`. Most lists need only a short
        // chunk.
        let mut bytes = if self.is_started { Vec::with_capacity(FRAME_BYTES * 2) } else { vec![b'['] };
        while bytes.len() < FRAME_BYTES {
            let Some(item) = items.next() else {
                bytes.extend_from_slice(b"]\n");
                return Ok(bytes);
            };
            if std::mem::replace(&mut self.is_started, true) {
                bytes.push(b',');
            }
            serde_json::to_writer(&mut bytes, &item?)?;
        }
        self.items = Some(items);
        Ok(bytes)
    }
}

fn json_response(status: StatusCode, body: Body) -> HttpResponse {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn encoding_error(cause: &serde_json::Error) -> HttpResponse {
    error(&HttpError::internal(format!("failed to encode the response: {cause}")))
}

/// Builds a response with an empty body.
pub(crate) fn empty(status: StatusCode) -> HttpResponse {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// Builds an error response in Docker's JSON format.
pub(crate) fn error(error: &HttpError) -> HttpResponse {
    let mut bytes = serde_json::json!({ "message": error.message }).to_string().into_bytes();
    bytes.push(b'\n');
    json_response(error.status, full(bytes))
}

/// Reads a whole request body of at most `BODY_BYTES_MAX` bytes.
///
/// # Errors
/// Returns an error if the body is too large, too slow or incomplete.
pub(crate) async fn read(body: Body) -> Result<Bytes, HttpError> {
    read_within(body, BODY_BYTES_MAX).await
}

/// Reads a whole request body of at most `most` bytes.
///
/// # Errors
/// 413 if the body is too large, 408 if it is too slow, and 400 if it is incomplete.
pub async fn read_within(body: Body, most: usize) -> Result<Bytes, HttpError> {
    let known = body.size_hint().lower();
    if known > most as u64 {
        return Err(HttpError::too_large(most));
    }
    let reading = Limited::new(body, most).collect();
    match tokio::time::timeout(BODY_TIMEOUT, reading).await {
        Err(_) => Err(HttpError::slow_body()),
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => Err(HttpError::too_large(most)),
        Ok(Err(error)) => Err(HttpError::invalid(format!("failed to read the request body: {error}"))),
    }
}

/// Returns a request body of any size as a stream, which fails after 30 s without data.
///
/// If the stream is dropped early, the rest is discarded for up to 30 s. A client that is still
/// sending would otherwise see a broken connection instead of the response.
pub(crate) fn streamed(body: Body) -> BoxStream<'static, io::Result<Bytes>> {
    let (parts, mut queue) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut body = body.into_data_stream();
        loop {
            let part = match tokio::time::timeout(BODY_TIMEOUT, body.next()).await {
                Ok(None) => return,
                Ok(Some(part)) => part.map_err(io::Error::other),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            };
            let has_failed = part.is_err();
            let is_dropped = parts.send(part).await.is_err();
            if has_failed {
                return;
            }
            if is_dropped {
                break;
            }
        }
        let drain = async { while let Some(Ok(_)) = body.next().await {} };
        let _ = tokio::time::timeout(BODY_TIMEOUT, drain).await;
    });
    stream::poll_fn(move |context| queue.poll_recv(context)).boxed()
}

/// Reads and drops a request body, up to 1 MiB and 30 s.
pub async fn discard(body: Body) {
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    let drain = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(BODY_TIMEOUT, drain).await;
}

/// Reads an engine's response of at most `limit` bytes.
///
/// # Errors
/// Returns 502 if the response is larger, is incomplete, or takes longer than 10 s.
pub(crate) async fn collect(
    body: impl HttpBody<Data = Bytes, Error: Into<BoxError>>,
    limit: usize,
) -> Result<Bytes, HttpError> {
    let read = async {
        // Copy the data, because a tiny frame can keep a whole read buffer alive.
        let (mut body, mut bytes) = (std::pin::pin!(body), BytesMut::new());
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| error.into().to_string())?;
            let data = frame.data_ref().map(Bytes::as_ref).unwrap_or_default();
            if bytes.len() + data.len() > limit {
                return Err(format!("larger than {limit} bytes"));
            }
            bytes.extend_from_slice(data);
        }
        Ok(bytes.freeze())
    };
    let read = tokio::time::timeout(RESPONSE_TIMEOUT, read).await.unwrap_or_else(|_| Err("timed out".into()));
    read.map_err(|cause| HttpError::bad_gateway(format!("failed to read the engine's response: {cause}")))
}

/// Converts text into a header value of at most 512 characters, replacing invalid ones with spaces.
pub(crate) fn header_text(text: &str) -> HeaderValue {
    let safe: String =
        text.chars().map(|c| if c.is_ascii_graphic() || c == ' ' { c } else { ' ' }).take(512).collect();
    HeaderValue::from_str(&safe).unwrap_or_else(|_| HeaderValue::from_static("unknown"))
}
