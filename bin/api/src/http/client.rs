//! The HTTP client for the local Docker engine.

use std::path::PathBuf;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use shoal_runtime_docker::socket::connect_engine;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use super::body::{self, ENGINE_BYTES_MAX};
use super::error::HttpError;

/// Timeout for connecting to the engine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for requests that originate in Shoal, such as `_ping` and `info`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Location of the local Docker engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineProxy {
    /// Path of the engine's Unix socket, or `None` if tasks run as plain processes.
    pub socket: Option<PathBuf>,
}

/// HTTP client for the local engine.
pub(crate) struct Engine {
    at: EngineProxy,
    // Cached so that clients see the same version while the engine restarts.
    api_version: Mutex<Option<String>>,
}

impl Engine {
    pub(crate) fn new(at: EngineProxy) -> Self {
        Self { at, api_version: Mutex::new(None) }
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.at.socket.is_some()
    }

    pub(crate) fn socket(&self) -> Option<&std::path::Path> {
        self.at.socket.as_deref()
    }

    /// Returns the API version that the engine last reported.
    pub(crate) fn api_version(&self) -> Option<String> {
        self.api_version.lock().clone()
    }

    fn away(&self, error: impl std::fmt::Display) -> HttpError {
        let socket = self.at.socket.as_ref().map(|s| s.display().to_string()).unwrap_or_default();
        HttpError::unavailable(format!("the Docker engine at {socket} is not responding: {error}"))
    }

    async fn connect(&self) -> Result<UnixStream, HttpError> {
        let Some(socket) = &self.at.socket else {
            return Err(HttpError::unavailable(
                "this node has no Docker engine: it runs tasks as plain processes, so only the \
                 Swarm endpoints are available",
            ));
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connect_engine(socket)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(self.away(error)),
            Err(_) => Err(self.away("connection timed out after 5 s")),
        }
    }

    /// Sends a request on a new connection.
    ///
    /// # Errors
    /// 503 if the engine is unavailable.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, HttpError> {
        let stream = self.connect().await?;
        let response =
            exchange(http1::Builder::new(), stream, request).await.map_err(|error| self.away(error))?;
        if let Some(version) = response.headers().get("api-version").and_then(|v| v.to_str().ok()) {
            *self.api_version.lock() = Some(version.to_owned());
        }
        Ok(response)
    }

    /// Sends a `GET` request and reads the whole response.
    ///
    /// # Errors
    /// 503 if the engine is unavailable or times out.
    pub(crate) async fn fetch(&self, path: &str) -> Result<(StatusCode, HeaderMap, Bytes), HttpError> {
        self.send_bodyless(&Method::GET, path).await
    }

    /// Sends a request without a body and reads the whole response.
    ///
    /// # Errors
    /// 503 if the engine is unavailable or times out.
    pub(crate) async fn send_bodyless(
        &self,
        method: &Method,
        path: &str,
    ) -> Result<(StatusCode, HeaderMap, Bytes), HttpError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, "docker")
            .body(body::full(Bytes::new()))
            .map_err(|error| HttpError::internal(error.to_string()))?;
        let asking = async {
            let (parts, body) = self.send(request).await?.into_parts();
            let bytes = Limited::new(body, ENGINE_BYTES_MAX)
                .collect()
                .await
                .map_err(|error| self.away(error))?
                .to_bytes();
            Ok((parts.status, parts.headers, bytes))
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, asking).await {
            Ok(result) => result,
            Err(_) => Err(self.away("request timed out after 5 s")),
        }
    }
}

/// Sends one HTTP/1 request over `stream`.
pub(crate) async fn exchange(
    mut builder: http1::Builder,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Body>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = builder.preserve_header_case(true).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "engine connection failed");
        }
    });
    sender.send_request(request).await
}
