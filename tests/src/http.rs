//! A minimal blocking HTTP client for Unix sockets and other streams.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use httparse::Status;
use serde_json::Value;

/// Maximum response size in bytes.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Maximum number of response headers.
const HEADERS_MAX: usize = 128;

#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    /// Response headers, with lowercase names.
    pub head: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the body as JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("invalid JSON: {}", self.text()))
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn is_chunked(&self) -> bool {
        self.header("transfer-encoding").is_some_and(|encoding| encoding.contains("chunked"))
    }
}

/// An HTTP client for an API on a Unix socket.
#[derive(Debug, Clone)]
pub struct Api {
    socket: PathBuf,
    limit: Duration,
}

impl Api {
    /// Creates a client for `socket` with the request timeout `limit`.
    pub fn new(socket: &Path, limit: Duration) -> Self {
        Self { socket: socket.to_owned(), limit }
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// Returns an error if the connection fails, the request times out or the response is not valid
    /// HTTP.
    pub fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<HttpResponse> {
        let stream = UnixStream::connect(&self.socket)
            .with_context(|| format!("failed to connect to {}", self.socket.display()))?;
        stream.set_write_timeout(Some(self.limit))?;
        exchange(stream, |stream, left| stream.set_read_timeout(Some(left)), self.limit, method, path, body)
            .with_context(|| format!("{method} {path} on {} failed", self.socket.display()))
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// Fails like [`Self::call`], or if the status is not 200.
    pub fn get(&self, path: &str) -> Result<Value> {
        let response = self.call("GET", path, None)?;
        ensure!(response.status == 200, "GET {path} returned {}: {}", response.status, response.text());
        response.json()
    }

    /// Sends a POST request and parses the JSON response. `Value::Null` stands for an empty body in
    /// both directions.
    ///
    /// # Errors
    /// Fails like [`Self::call`], or if the status is not 2xx.
    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        // Send no body for `Null`. A server that leaves a body unread resets the connection, which
        // can lose the response.
        let response = self.call("POST", path, Some(body).filter(|body| !body.is_null()))?;
        ensure!(
            (200..300).contains(&response.status),
            "POST {path} returned {}: {}",
            response.status,
            response.text()
        );
        if response.body.is_empty() { Ok(Value::Null) } else { response.json() }
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Fails like [`Self::call`], or if the status is not 2xx.
    pub fn delete(&self, path: &str) -> Result<()> {
        let response = self.call("DELETE", path, None)?;
        ensure!(
            (200..300).contains(&response.status),
            "DELETE {path} returned {}: {}",
            response.status,
            response.text()
        );
        Ok(())
    }
}

/// Performs one HTTP exchange on `stream`. `arm` sets the timeout of the next read.
///
/// # Errors
/// Returns an error if the stream fails, ends early, times out or carries invalid HTTP.
pub fn exchange<S: Read + Write>(
    stream: S,
    arm: impl Fn(&S, Duration) -> std::io::Result<()>,
    limit: Duration,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<HttpResponse> {
    exchange_text(stream, arm, limit, method, path, &body.map(Value::to_string).unwrap_or_default())
}

/// Like [`exchange`], with a body that need not be JSON.
pub fn exchange_text<S: Read + Write>(
    mut stream: S,
    arm: impl Fn(&S, Duration) -> std::io::Result<()>,
    limit: Duration,
    method: &str,
    path: &str,
    body: &str,
) -> Result<HttpResponse> {
    let deadline = Instant::now() + limit;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: lab\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    stream.flush()?;
    let mut bytes = Vec::new();
    let mut chunk = [0; 16 * 1024];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        ensure!(!left.is_zero(), "no response within {limit:?}");
        arm(&stream, left)?;
        let read = match stream.read(&mut chunk) {
            Ok(0) => break,
            Ok(read) => read,
            // Retry a read that was interrupted because this process was suspended and resumed.
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                bail!("no response within {limit:?}")
            }
            Err(error) => return Err(error.into()),
        };
        bytes.extend_from_slice(&chunk[..read]);
        ensure!(bytes.len() as u64 <= RESPONSE_BYTES_MAX, "the response exceeds {RESPONSE_BYTES_MAX} bytes");
        // Some servers ignore `Connection: close`, so stop as soon as the response is complete.
        if complete(&bytes) {
            break;
        }
    }
    parse(&bytes)
}

/// Percent-encodes `text` for a query string.
pub fn encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded += &format!("%{byte:02X}");
        }
    }
    encoded
}

/// Parses the status line and the headers. Returns the response without its body, and the remaining
/// bytes.
fn parse_head(bytes: &[u8]) -> Result<(HttpResponse, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(bytes).map_err(|error| anyhow!("invalid response headers: {error}"))?;
    let (Status::Complete(length), Some(status)) = (parsed, response.code) else {
        bail!("truncated response headers");
    };
    let head = response
        .headers
        .iter()
        .map(|header| (header.name.to_ascii_lowercase(), String::from_utf8_lossy(header.value).into_owned()))
        .collect();
    Ok((HttpResponse { status, head, body: Vec::new() }, &bytes[length..]))
}

/// Returns whether `bytes` is a complete response, based on its content length or final chunk.
fn complete(bytes: &[u8]) -> bool {
    let Ok((response, body)) = parse_head(bytes) else { return false };
    match response.header("content-length").and_then(|length| length.parse::<usize>().ok()) {
        Some(length) => body.len() >= length,
        None => response.is_chunked() && body.ends_with(b"0\r\n\r\n"),
    }
}

fn parse(bytes: &[u8]) -> Result<HttpResponse> {
    let (response, body) = parse_head(bytes)?;
    let body = if response.is_chunked() { unchunk(body)? } else { body.to_vec() };
    Ok(HttpResponse { body, ..response })
}

/// Decodes a body with chunked transfer encoding.
fn unchunk(mut rest: &[u8]) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let Ok(Status::Complete((start, size))) = httparse::parse_chunk_size(rest) else {
            bail!("invalid or truncated chunk size");
        };
        if size == 0 {
            return Ok(body);
        }
        let (chunk, after) = rest[start..]
            .split_at_checked(size.try_into()?)
            .context("truncated chunk in the response body")?;
        body.extend_from_slice(chunk);
        rest = after.strip_prefix(b"\r\n").context("a chunk in the response body does not end with CRLF")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunked_response_is_decoded() {
        let response = parse(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n\r\n",
        )
        .unwrap();
        assert_eq!((response.status, response.text().as_str()), (200, "abcde"));
    }

    #[test]
    fn truncated_response_is_rejected() {
        assert!(parse(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nff\r\nabc").is_err());
        assert!(parse(b"HTTP/1.1 200 OK\r\nContent").is_err());
    }

    #[test]
    fn response_is_complete_at_content_length() {
        assert!(!complete(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab"));
        assert!(complete(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc"));
    }
}
