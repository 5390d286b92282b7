//! The `compress` middleware.

use async_compression::Level;
use async_compression::tokio::bufread::GzipEncoder;
use futures_util::TryStreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
    HeaderValue, VARY,
};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use tokio_util::io::{ReaderStream, StreamReader};

use super::account::Holds;
use super::body::Response;
use super::headers::{items, value};

/// Higher levels take several times as long on the traffic threads, and save little.
const LEVEL: Level = Level::Precise(3);
/// The window, the hash tables and the output buffer of an encoder.
const ENCODER_BYTES: usize = 352 << 10;
/// The starts of the content types that are streams, or already compressed.
const SKIPPED_TYPES: [&str; 10] = [
    "application/grpc",
    "application/gzip",
    "application/zip",
    "audio/",
    "font/woff",
    "image/jpeg",
    "image/png",
    "image/webp",
    "text/event-stream",
    "video/",
];

pub(super) struct Policy<'a> {
    pub(super) bytes_min: u64,
    /// Empty for all.
    pub(super) included_types: &'a [String],
    pub(super) excluded_types: &'a [String],
}

/// Returns whether the response to a request may use gzip.
pub(super) fn is_accepted(request: &Parts) -> bool {
    let is_gzip = |item: &str| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, ""));
        let is_refused = weight.trim().strip_prefix("q=").is_some_and(|weight| weight.parse() == Ok(0.0));
        coding.trim().eq_ignore_ascii_case("gzip") && !is_refused
    };

    request.method != Method::HEAD && items(&request.headers, ACCEPT_ENCODING).any(is_gzip)
}

impl Policy<'_> {
    fn applies_to(&self, response: &Response) -> bool {
        let headers = response.headers();
        let kind = items(headers, CONTENT_TYPE).next().unwrap_or_default().to_ascii_lowercase();
        let is_listed = |types: &[String]| types.iter().any(|listed| kind.starts_with(listed));

        let is_large = response.body().size_hint().upper().is_none_or(|bytes| bytes >= self.bytes_min.max(1));
        let may_change = !headers.contains_key(CONTENT_ENCODING)
            && response.status() != StatusCode::PARTIAL_CONTENT
            && !items(headers, CACHE_CONTROL).any(|directive| directive == "no-transform");
        let has_suitable_type = !SKIPPED_TYPES.iter().any(|skipped| kind.starts_with(skipped))
            && !is_listed(self.excluded_types)
            && (self.included_types.is_empty() || is_listed(self.included_types));

        is_large && may_change && has_suitable_type
    }

    pub(super) fn apply(&self, mut response: Response, is_accepted: bool) -> Response {
        if !self.applies_to(&response) {
            return response;
        }

        let headers = response.headers_mut();
        headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        if !is_accepted {
            return response;
        }

        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(CONTENT_LENGTH);
        headers.remove(ACCEPT_RANGES);
        if let Some(tag) = headers.get_mut(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/")) {
            *tag = value(&format!("W/{}", tag.to_str().unwrap_or_default()));
        }

        response.extensions_mut().insert(Holds(ENCODER_BYTES));
        response.map(|body| {
            let encoder = GzipEncoder::with_quality(StreamReader::new(body.into_data_stream()), LEVEL);
            StreamBody::new(ReaderStream::new(encoder).map_ok(Frame::data)).boxed_unsync()
        })
    }
}
