//! Engine requests that are written directly to the socket, for the cases that bollard does not
//! cover: it drops JSON fields that it does not know, always uses its own API version, hides why a
//! connection failed, and holds 35 KiB of buffers for each open request.
//!
//! Requests use HTTP/1.0, so a response is never chunked and ends when the connection closes.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::call::CHANGE_TIMEOUT;
use crate::socket::connect_engine;

const RESPONSE_BYTES_MAX: usize = 1 << 20;
const HEADERS_MAX: usize = 64;

/// A request to a Docker Engine.
pub struct Request<'a> {
    pub method: &'static str,
    /// The percent-encoded path and query.
    pub target: &'a str,
    pub body: Option<&'a Value>,
    /// Maximum size of the response, including its headers. The default is 1 MiB.
    pub response_bytes_max: usize,
    /// Time limit for the whole exchange. The default is two minutes.
    pub timeout: Option<Duration>,
}

/// A response with complete headers. The body is cut short if the engine stopped while sending it.
pub struct Response {
    pub status: u16,
    pub body: Vec<u8>,
}

/// The failure of a [`Request`]. The engine may have executed the request, unless the error is
/// `InvalidTarget` or `Connect`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid request path: expected visible ASCII characters")]
    InvalidTarget,
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("the engine closed the connection")]
    Incomplete,
}

impl<'a> Request<'a> {
    /// Creates a `GET` request with the default limits.
    #[must_use]
    pub fn get(target: &'a str) -> Self {
        let (response_bytes_max, timeout) = (RESPONSE_BYTES_MAX, Some(CHANGE_TIMEOUT));
        Self { method: "GET", target, body: None, response_bytes_max, timeout }
    }

    /// Creates a `POST` request with the default limits.
    #[must_use]
    pub fn post(target: &'a str, body: Option<&'a Value>) -> Self {
        Self { method: "POST", body, ..Self::get(target) }
    }

    /// Sends the request to the engine at `socket` and reads the response, whatever its status.
    ///
    /// # Errors
    /// The connection fails, a limit is exceeded, or the response has no complete header.
    pub async fn send(self, socket: impl AsRef<Path>) -> Result<Response, Error> {
        let exchange = async {
            let engine = self.open(socket.as_ref()).await?;
            let mut bytes = Vec::new();
            engine.take((self.response_bytes_max as u64).saturating_add(1)).read_to_end(&mut bytes).await?;
            if bytes.len() > self.response_bytes_max {
                return Err(Error::TooLarge(self.response_bytes_max));
            }
            Response::parse(bytes)
        };
        match self.timeout {
            Some(limit) => tokio::time::timeout(limit, exchange).await.map_err(|_| Error::TimedOut(limit))?,
            None => exchange.await,
        }
    }

    /// Sends the request and returns the connection, from which the caller reads an endless
    /// response. The limits do not apply.
    pub(crate) async fn open(&self, socket: &Path) -> Result<UnixStream, Error> {
        let Self { method, target, .. } = self;
        if !target.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::InvalidTarget);
        }
        let mut engine = connect_engine(socket).await.map_err(Error::Connect)?;
        let body = self.body.map(Value::to_string).unwrap_or_default();
        let content_type = if body.is_empty() { "" } else { "Content-Type: application/json\r\n" };
        let request = format!(
            "{method} {target} HTTP/1.0\r\nHost: docker\r\n{content_type}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        engine.write_all(request.as_bytes()).await?;
        Ok(engine)
    }
}

impl Response {
    pub(crate) fn parse(mut bytes: Vec<u8>) -> Result<Self, Error> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let (Ok(httparse::Status::Complete(length)), Some(status)) = (head.parse(&bytes), head.code) else {
            return Err(Error::Incomplete);
        };
        bytes.drain(..length);
        Ok(Self { status, body: bytes })
    }

    /// Parses the body. Returns `None` if it is not a complete JSON value of this type.
    #[must_use]
    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.body).ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    const CREATED: &str = "HTTP/1.0 201 Created\r\n\r\n[1]";

    /// Sends `request` to an engine that responds with `response`, or never if it is `None`.
    /// Returns the result and what the engine received.
    async fn exchange(request: Request<'_>, response: Option<&str>) -> (Result<Response, Error>, String) {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("engine.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = async {
            let ((mut stream, _), mut received) = (listener.accept().await.unwrap(), String::new());
            if let Some(response) = response {
                stream.write_all(response.as_bytes()).await.unwrap();
                stream.shutdown().await.unwrap();
            }
            stream.read_to_string(&mut received).await.unwrap();
            received
        };
        tokio::join!(request.send(&socket), engine)
    }

    #[tokio::test]
    async fn request_sends_its_body_and_returns_the_response() {
        let body = serde_json::json!({"Future": 1});
        let (response, received) = exchange(Request::post("/a?b=c", Some(&body)), Some(CREATED)).await;
        let response = response.unwrap();
        assert_eq!((response.status, response.json::<Vec<u8>>()), (201, Some(vec![1])));
        assert_eq!(
            received,
            "POST /a?b=c HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\n\
             Content-Length: 12\r\n\r\n{\"Future\":1}"
        );
    }

    #[tokio::test]
    async fn response_must_fit_the_size_and_time_limits() {
        let within = |response_bytes_max| Request { response_bytes_max, ..Request::get("/") };
        assert!(exchange(within(CREATED.len()), Some(CREATED)).await.0.is_ok());
        let (large, _) = exchange(within(CREATED.len() - 1), Some(CREATED)).await;
        assert!(matches!(large, Err(Error::TooLarge(_))));
        let hurried = Request { timeout: Some(Duration::from_millis(50)), ..Request::get("/") };
        assert!(matches!(exchange(hurried, None).await.0, Err(Error::TimedOut(_))));
    }

    #[tokio::test]
    async fn unsent_requests_have_their_own_errors() {
        assert!(matches!(Request::get("/").send("/nonexistent").await, Err(Error::Connect(_))));
        let injected = Request::get("/ HTTP/1.0\r\nA: b").send("/nonexistent").await;
        assert!(matches!(injected, Err(Error::InvalidTarget)));
    }
}
