//! Reads HTTP bodies within limits and builds responses.

use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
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
/// Size at which a chunk of a streamed list is sent.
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
    let frames = futures_util::stream::unfold(parts, |mut parts| async {
        let part = parts.recv().await?;
        Some((Ok::<_, BoxError>(Frame::data(part)), parts))
    });
    Body::new(StreamBody::new(frames))
}

pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> HttpResponse {
    match serde_json::to_vec(value) {
        Ok(mut bytes) => {
            bytes.push(b'\n');
            let mut response = Response::new(full(bytes));
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
        Err(error) => self::error(&HttpError::internal(format!("failed to encode the response: {error}"))),
    }
}

/// Streams a JSON array, serializing the items as the client reads. Each task repeats its
/// specification, so the response can be far larger than the state.
pub(crate) fn list<T, J>(
    items: Vec<T>,
    json: impl Fn(&T) -> Result<J, serde_json::Error> + Send + 'static,
) -> HttpResponse
where
    T: Send + 'static,
    J: Serialize,
{
    let started = (items.into_iter().peekable(), Some(&b"["[..]));
    let frames =
        futures_util::stream::try_unfold((started, json), |((mut items, opening), json)| async move {
            // Let other tasks on this thread run between chunks.
            tokio::task::yield_now().await;
            let Some(opening) = opening else { return Ok(None) };
            // Leave space for the last item to exceed `FRAME_BYTES`.
            let mut bytes = Vec::with_capacity(FRAME_BYTES * 2);
            bytes.extend_from_slice(opening);
            while bytes.len() < FRAME_BYTES
                && let Some(item) = items.next()
            {
                serde_json::to_writer(&mut bytes, &json(&item)?)?;
                if items.peek().is_some() {
                    bytes.push(b',');
                }
            }
            let rest = items.peek().is_some().then_some(&b""[..]);
            if rest.is_none() {
                bytes.extend_from_slice(b"]\n");
            }
            Ok::<_, BoxError>(Some((Frame::data(Bytes::from(bytes)), ((items, rest), json))))
        });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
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
    let mut response = Response::new(full(bytes));
    *response.status_mut() = error.status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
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
