//! HTTP client that opens one connection per request, over a Unix socket, TLS or plain TCP.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_stack::api::plain;
pub(crate) use shoal_stack::api::{encode, filters};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::error::Outcome;
use crate::host::Host;
use crate::planning::Planning;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Response header that marks possibly stale data. Its value is the reason.
const STALE: &str = "shoal-stale";
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error returned by a failed API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot reach the node at {host}: {why}\n{hint}")]
    Unreachable { host: String, why: String, hint: &'static str },
    /// The node returned an error status.
    #[error("{message}")]
    Rejected {
        /// HTTP status.
        status: u16,
        message: String,
    },
    #[error("unexpected response from the node at {host}: {why}")]
    InvalidResponse { host: String, why: String },
}

impl ClientError {
    /// Returns whether the status was 404.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: 404, .. })
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }
}

#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) body: Bytes,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) trait RequestBody:
    Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static
{
}
impl<T: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static> RequestBody for T {}

/// Client for a node's API. Also works with a Docker engine's API.
#[derive(Clone)]
pub struct Client {
    host: Host,
    tls: Option<Arc<ClientConfig>>,
    response_timeout: Duration,
    /// If set, requests are planned as a dry run and change nothing.
    planning: Option<Arc<Planning>>,
    /// Whether the warning about stale data was printed. It is printed only once.
    has_warned: Arc<AtomicBool>,
}

impl Client {
    /// Creates a client for the API at `host`. `tls` is only required for a TLS host.
    #[must_use]
    pub fn new(host: Host, tls: Option<Arc<ClientConfig>>) -> Self {
        Self { host, tls, response_timeout: RESPONSE_TIMEOUT, planning: None, has_warned: Arc::default() }
    }

    /// Returns a copy of this client in dry-run mode.
    #[must_use]
    pub(crate) fn planning(&self, planning: Arc<Planning>) -> Self {
        Self { planning: Some(planning), ..self.clone() }
    }

    /// Returns whether this client is in dry-run mode.
    pub(crate) fn is_planning(&self) -> bool {
        self.planning.is_some()
    }

    /// Sets the response timeout.
    #[must_use]
    pub(crate) fn with_timeout(mut self, response_timeout: Duration) -> Self {
        self.response_timeout = response_timeout;
        self
    }

    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status or invalid JSON.
    pub async fn get(&self, path: &str) -> Result<Value, ClientError> {
        let response = self.send(Method::GET, path, &[], Bytes::new()).await?;
        self.json(&response)
    }

    /// Sends a GET request and deserializes the JSON response.
    pub(crate) async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Outcome<T> {
        let response = self.send(Method::GET, path, &[], Bytes::new()).await?;
        Ok(serde_json::from_slice(&response.body).map_err(|e| self.invalid_response(e))?)
    }

    /// Posts JSON and parses the response. An empty response body is returned as `Value::Null`.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status or invalid JSON.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        self.post_with(path, &[], body).await
    }

    /// Like `post`, with additional headers.
    pub(crate) async fn post_with(
        &self,
        path: &str,
        headers: &[(&str, String)],
        body: &Value,
    ) -> Result<Value, ClientError> {
        let body = if body.is_null() { Bytes::new() } else { Bytes::from(body.to_string()) };
        let mut all = vec![("content-type", "application/json".to_owned())];
        all.extend_from_slice(headers);
        let response = self.send(Method::POST, path, &all, body).await?;
        if response.body.iter().all(u8::is_ascii_whitespace) { Ok(Value::Null) } else { self.json(&response) }
    }

    /// Posts `body` as JSON and deserializes the response.
    pub(crate) async fn post_as<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl serde::Serialize,
    ) -> Outcome<T> {
        let response = self.post(path, &serde_json::json!(body)).await?;
        Ok(serde_json::from_value(response).map_err(|error| self.invalid_response(error))?)
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status.
    pub async fn delete(&self, path: &str) -> Result<(), ClientError> {
        self.send(Method::DELETE, path, &[], Bytes::new()).await.map(|_| ())
    }

    /// Sends a request and reads the whole response. In dry-run mode, a write request is not
    /// applied but gets the response that it would have received.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<ApiResponse, ClientError> {
        match &self.planning {
            Some(planning) => planning.send(self, method, path, headers, body).await,
            None => self.send_direct(method, path, headers, body).await,
        }
    }

    /// Sends a request directly to the node, bypassing dry-run mode.
    pub(crate) async fn send_direct(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<ApiResponse, ClientError> {
        self.send_with_timeout(method, path, headers, body, async |response| {
            Ok(ApiResponse { body: self.whole(self.accepted(response).await?).await? })
        })
        .await
    }

    /// Sends a request whose response is streamed or upgrades the connection.
    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        self.send_with_timeout(method, path, headers, body, async |response| self.accepted(response).await)
            .await
    }

    /// Sends a PUT request with a streamed body. There is no timeout, because the body can be of any
    /// size.
    pub(crate) async fn upload(&self, path: &str, body: impl RequestBody) -> Result<(), ClientError> {
        let request = Request::put(path).header("host", self.authority()).body(body);
        let request = request.map_err(|e| self.invalid_response(e))?;
        let stream = timeout(DIAL_TIMEOUT, self.dial()).await.map_err(|e| self.unreachable(e))??;
        self.accepted(self.exchange(stream, request).await?).await.map(drop)
    }

    /// Forwards a request and returns the node's response, even if it has an error status.
    pub(crate) async fn relay(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        self.send_with_timeout(method, path, headers, body, async |response| Ok(response)).await
    }

    /// Sends a request and passes the response to `take`. The response timeout covers both the
    /// request and `take`.
    async fn send_with_timeout<T>(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
        take: impl AsyncFnOnce(Response<Incoming>) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut request = Request::builder().method(method).uri(path).header("host", self.authority());
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(body)).map_err(|e| self.invalid_response(e))?;
        let stream = match timeout(DIAL_TIMEOUT, self.dial()).await {
            Ok(dialled) => dialled?,
            Err(_) => return Err(self.unreachable("connection timed out after 5 s")),
        };
        let taken = async { take(self.exchange(stream, request).await?).await };
        match timeout(self.response_timeout, taken).await {
            Ok(taken) => taken,
            Err(_) => {
                let seconds = self.response_timeout.as_secs();
                Err(self.unreachable(format!(
                    "the request was sent, but there was no response within {seconds} s"
                )))
            }
        }
    }

    /// Sends a request on `stream` and returns once the response headers have arrived.
    async fn exchange(
        &self,
        stream: Box<dyn Stream>,
        request: Request<impl RequestBody>,
    ) -> Result<Response<Incoming>, ClientError> {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|e| self.unreachable(e))?;
        // The connection task ends when the response is complete.
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.map_err(|e| self.unreachable(with_source(&e)))
    }

    /// Converts an error status into a `ClientError`, and warns once about stale data.
    async fn accepted(&self, response: Response<Incoming>) -> Result<Response<Incoming>, ClientError> {
        let status = response.status();
        if status.is_client_error() || status.is_server_error() {
            return Err(rejected(status, &self.whole(response).await?));
        }
        if let Some(why) = response.headers().get(STALE).and_then(|why| why.to_str().ok())
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            print_status!("warning: this node's data may be stale: {why}");
        }
        Ok(response)
    }

    async fn whole(&self, response: Response<Incoming>) -> Result<Bytes, ClientError> {
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(body.map_err(|e| self.invalid_response(e))?.to_bytes())
    }

    async fn dial(&self) -> Result<Box<dyn Stream>, ClientError> {
        match &self.host {
            Host::Unix(path) => {
                let stream = UnixStream::connect(path).await.map_err(|e| self.connect_error(&e))?;
                Ok(Box::new(stream))
            }
            Host::Plain(addr) => {
                Ok(Box::new(TcpStream::connect(addr).await.map_err(|e| self.connect_error(&e))?))
            }
            Host::Tls(addr) => {
                let tls =
                    self.tls.clone().ok_or_else(|| self.unreachable("no TLS certificates were specified"))?;
                let host = addr.rsplit_once(':').map_or(addr.as_str(), |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                let name = ServerName::try_from(host).map_err(|e| self.unreachable(e))?;
                let stream = TcpStream::connect(addr).await.map_err(|e| self.connect_error(&e))?;
                let connector = tokio_rustls::TlsConnector::from(tls);
                Ok(Box::new(connector.connect(name, stream).await.map_err(|e| self.unreachable(e))?))
            }
        }
    }

    fn authority(&self) -> String {
        match &self.host {
            Host::Unix(_) => "shoal".to_owned(),
            Host::Tls(addr) | Host::Plain(addr) => addr.clone(),
        }
    }

    pub(crate) fn json<T: DeserializeOwned>(&self, response: &ApiResponse) -> Result<T, ClientError> {
        serde_json::from_slice(&response.body).map_err(|e| self.invalid_response(e))
    }

    fn invalid_response(&self, why: impl ToString) -> ClientError {
        ClientError::InvalidResponse { host: self.host.to_string(), why: why.to_string() }
    }

    fn unreachable(&self, why: impl ToString) -> ClientError {
        let hint = "Is `node` running there? Use --host or SHOAL_HOST to select another node, or run \
             `shoal up` to start a local cluster.";
        ClientError::Unreachable { host: self.host.to_string(), why: why.to_string(), hint }
    }

    fn connect_error(&self, error: &std::io::Error) -> ClientError {
        let hint = match error.kind() {
            std::io::ErrorKind::PermissionDenied => {
                "You do not have permission to use this socket: run as root or as a member of the \
                 socket's group."
            }
            _ => return self.unreachable(error),
        };
        ClientError::Unreachable { host: self.host.to_string(), why: error.to_string(), hint }
    }
}

/// Formats an error with its source, where hyper keeps the cause (a rejected certificate, a reset).
fn with_source(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

pub(crate) fn rejected(status: StatusCode, body: &[u8]) -> ClientError {
    let message =
        serde_json::from_slice::<Value>(body).ok().and_then(|v| v["message"].as_str().map(str::to_owned));
    let message = message.unwrap_or_else(|| {
        let text = String::from_utf8_lossy(body);
        let text: String = text.trim().chars().take(400).collect();
        if text.is_empty() { format!("the node returned {status}") } else { text }
    });
    ClientError::Rejected { status: status.as_u16(), message: plain(&message).to_owned() }
}
