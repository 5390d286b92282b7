//! Filters the requests to and the responses from another node's container engine.
//!
//! That node may be compromised. It must not redirect a client, serve active content at the
//! manager's address, receive the client's credentials, or exhaust the manager's memory.

use std::fmt;

use bytes::Bytes;
use hyper::body::Body;
use hyper::ext::ReasonPhrase;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue,
    TRANSFER_ENCODING, UPGRADE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response, StatusCode};
use serde::de::{DeserializeOwned, Deserializer as _, IgnoredAny, MapAccess, Visitor};

use crate::http::body::{self, BoxError};
use crate::http::error::HttpError;

/// Maximum size of a response's headers and of each body chunk.
pub(crate) const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a body that only contains an ID or an error message.
const SHORT_BODY_BYTES_MAX: usize = 8 << 10;

const REQUEST_HEADERS: [&str; 12] = [
    "accept",
    "connection",
    "content-length",
    "content-type",
    "host",
    "origin",
    "sec-websocket-key",
    "sec-websocket-protocol",
    "sec-websocket-version",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

const RESPONSE_HEADERS: [&str; 7] = [
    "api-version",
    "content-length",
    "docker-experimental",
    "ostype",
    "sec-websocket-accept",
    "sec-websocket-protocol",
    "x-docker-container-path-stat",
];

const CONTENT_TYPES: [&str; 8] = [
    "application/json",
    "application/json-seq",
    "application/jsonl",
    "application/vnd.docker.multiplexed-stream",
    "application/vnd.docker.raw-stream",
    "application/x-ndjson",
    "application/x-tar",
    "text/plain",
];

/// Keeps the first value of each allowed header.
fn retain(headers: &mut HeaderMap, allowed: &[&'static str]) {
    let first = |name: &&'static str| Some((HeaderName::from_static(name), headers.get(*name)?.clone()));
    let kept = allowed.iter().filter_map(first).collect();
    *headers = kept;
}

/// Removes cookies, credentials and other headers that the engine does not need.
pub(crate) fn filter_request(headers: &mut HeaderMap) {
    retain(headers, &REQUEST_HEADERS);
}

/// Makes a response safe to pass on. `upgrade` is the `Upgrade` header of the request.
///
/// # Errors
/// 502 for a redirect, or a protocol switch that was not requested.
pub(crate) fn filter_response<B>(
    response: &mut Response<B>,
    upgrade: Option<HeaderValue>,
) -> Result<(), HttpError> {
    let status = response.status();
    let upgrade = upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS);
    // The engine responds with 304 if a container is already started or stopped.
    let is_final = status.is_success()
        || status == StatusCode::NOT_MODIFIED
        || status.is_client_error()
        || status.is_server_error();
    if !is_final && upgrade.is_none() {
        return Err(invalid(format!("unexpected status {}", status.as_u16())));
    }
    response.extensions_mut().remove::<ReasonPhrase>();
    let headers = response.headers_mut();
    if headers.contains_key(TRANSFER_ENCODING) || upgrade.is_some() {
        headers.remove(CONTENT_LENGTH);
    }
    let claimed = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let claimed = claimed.unwrap_or_default().trim();
    let content_type = CONTENT_TYPES.into_iter().find(|known| known.eq_ignore_ascii_case(claimed));
    retain(headers, &RESPONSE_HEADERS);
    headers
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type.unwrap_or("application/octet-stream")));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
    if let Some(protocol) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
    Ok(())
}

/// Returns a 502 error for an invalid response from another node.
pub(crate) fn invalid(cause: impl fmt::Display) -> HttpError {
    HttpError::bad_gateway(format!("invalid response from the container's node: {cause}"))
}

/// Parses an engine's response with at most about `values_max` values. The limit on its size is not
/// enough, because a short value such as `{}` takes far more memory once it is parsed.
///
/// # Errors
/// 502 if the response is malformed or has more values.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8], values_max: usize) -> Result<T, HttpError> {
    if has_more_values(bytes, values_max) {
        return Err(invalid(format!("more than {values_max} values")));
    }
    // Validating UTF-8 once is faster than validating each string.
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|text| serde_json::from_str(text).ok()).ok_or_else(|| invalid("malformed JSON"))
}

/// Returns whether `json` may have more than `most` values, without parsing it.
pub(crate) fn has_more_values(json: &[u8], most: usize) -> bool {
    json.len() > most && json.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count() > most
}

/// Reads a short JSON object and returns one of its string fields.
///
/// # Errors
/// 502 if the body is too large, too slow or malformed, or lacks the field.
pub async fn read_field(
    body: impl Body<Data = Bytes, Error: Into<BoxError>>,
    name: &str,
) -> Result<String, HttpError> {
    field(&body::collect(body, SHORT_BODY_BYTES_MAX).await?, name)
}

/// Returns a string field of a JSON object without building the whole object in memory.
///
/// # Errors
/// 502 unless exactly one key matches. Case is ignored, as it is by clients written in Go.
pub(crate) fn field(json: &[u8], name: &str) -> Result<String, HttpError> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let value = reader.deserialize_map(Field(name)).ok().flatten().filter(|_| reader.end().is_ok());
    value.ok_or_else(|| invalid(format!("expected a JSON object with one field {name}")))
}

struct Field<'a>(&'a str);

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let (mut value, mut matches) = (None, 0usize);
        while let Some(key) = map.next_key::<String>()? {
            if key.eq_ignore_ascii_case(self.0) {
                value = Some(map.next_value()?);
                matches += 1;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(value.filter(|_| matches == 1))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    use super::*;

    #[test]
    fn json_field_must_occur_exactly_once() {
        assert_eq!(field(br#"{"State":{"Id":"b"},"Id":"a"} "#, "Id").unwrap(), "a");
        for json in [r#"{"Id":"a","id":"b"}"#, r#"{"Id":"a"}{"Id":"b"}"#, r#"{"Id":1}"#, "{}", "[]"] {
            assert_eq!(field(json.as_bytes(), "Id").unwrap_err().status, StatusCode::BAD_GATEWAY, "{json}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn endless_and_stalled_bodies_are_rejected() {
        let endless = stream::repeat_with(|| Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"    "))));
        let error = read_field(StreamBody::new(endless), "Id").await.unwrap_err();
        assert!(error.message.contains("8192 bytes"), "{error}");
        let stalled = stream::pending::<Result<Frame<Bytes>, BoxError>>();
        let error = read_field(StreamBody::new(stalled), "Id").await.unwrap_err();
        assert!(error.message.contains("timed out"), "{error}");
    }
}
