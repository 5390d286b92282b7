//! The allowlist of requests for the read-only socket.
//!
//! Allowing all `GET` requests would not be safe: they can return join tokens, the unlock key and
//! container files, and can attach to containers.

use hyper::body::Body;
use hyper::header::UPGRADE;
use hyper::{Method, Request};

use crate::http::error::HttpError;

/// Maximum number of connections. Together with [`BUFFER_BYTES_MAX`], it bounds the memory that
/// containers can occupy through this socket.
pub(crate) const CONNECTIONS_MAX: usize = 256;
/// Maximum size of a connection's read and write buffers, which also limits the size of request
/// headers.
pub(crate) const BUFFER_BYTES_MAX: usize = 16 << 10;

/// Checks that a request is allowed on the read-only socket. `segments` is its decoded path without
/// the API version.
///
/// # Errors
/// 403 unless the request lists or inspects objects, or reads logs, statistics or events.
pub(crate) fn check<B: Body>(request: &Request<B>, segments: &[&str]) -> Result<(), HttpError> {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(UPGRADE)
        && request.body().is_end_stream();
    if reads && segments.iter().all(|segment| is_plain(segment)) && is_listed(segments) {
        return Ok(());
    }
    Err(HttpError::forbidden(
        "this request is not allowed on a read-only Docker socket: mount the socket without :ro for full access",
    ))
}

/// Returns whether a path segment is free of special characters. The engine decodes and normalizes
/// paths itself, so it could route other segments differently.
pub(crate) fn is_plain(segment: &str) -> bool {
    !matches!(segment, "" | "." | "..")
        && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-:@".contains(&byte))
}

fn is_listed(segments: &[&str]) -> bool {
    matches!(
        segments,
        ["_ping" | "version" | "info" | "events"]
            | ["containers", "json"]
            | ["containers", _, "json" | "logs" | "stats"]
            | ["images", .., "json"]
            | ["networks" | "volumes" | "nodes" | "services" | "tasks"]
            | ["networks" | "volumes" | "nodes" | "services" | "tasks", _]
            | ["services" | "tasks", _, "logs"]
    )
}
