//! Engine requests with a raw JSON body. The client library would drop the fields that it does not
//! know, and always uses its own API version.

use std::io;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use shoal_core::task::CreateFailure;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::rejected;
use crate::call::CHANGE_TIMEOUT;

const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Sends a POST request and returns the JSON body of a successful response.
pub(super) async fn post(socket: &str, target: &str, body: &Value) -> Result<Value, CreateFailure> {
    let engine = UnixStream::connect(socket).await;
    let mut engine = engine
        .map_err(|error| rejected(503, format!("failed to connect to the container engine: {error}")))?;
    let body = body.to_string();
    // With HTTP/1.0, the response is not chunked and ends with the connection.
    let request = format!(
        "POST {target} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let exchange = async {
        engine.write_all(request.as_bytes()).await?;
        let mut bytes = Vec::new();
        engine.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await?;
        io::Result::Ok(bytes)
    };
    let response = tokio::time::timeout(CHANGE_TIMEOUT, exchange).await.map_err(io::Error::from).flatten();
    parse(
        &response.map_err(|error| {
            CreateFailure::Unknown(format!("no response from the container engine: {error}"))
        })?,
    )
}

pub(super) fn parse(bytes: &[u8]) -> Result<Value, CreateFailure> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    let (Ok(httparse::Status::Complete(start)), Some(status)) = (response.parse(bytes), response.code) else {
        return Err(CreateFailure::Unknown("the container engine sent an incomplete response".into()));
    };
    let body: Value = serde_json::from_slice(&bytes[start..]).unwrap_or_default();
    if (200..300).contains(&status) {
        return Ok(body);
    }
    // API versions before 1.24 send errors as plain text.
    let text = String::from_utf8_lossy(&bytes[start..]);
    Err(rejected(status, body["message"].as_str().unwrap_or(&text).trim()))
}

/// Percent-encodes a path segment or query value.
pub(super) fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(text, ESCAPED).to_string()
}
