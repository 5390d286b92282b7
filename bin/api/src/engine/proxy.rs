//! Transparent proxy to container engines.
//!
//! Bodies are streamed in both directions. A hijacked connection (`attach`, `exec`, `/session`,
//! `/grpc`) becomes a raw pipe that preserves half-closes.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, EXPECT, HOST, HeaderValue, UPGRADE, USER_AGENT};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{HeaderMap, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use shoal_model::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

use super::remote;
use crate::context::Context;
use crate::context::exec_streams::ExecStream;
use crate::http::body::{self, HttpResponse};
use crate::http::client::exchange;
use crate::http::error::HttpError;
use crate::http::listen::ConnectionPermit;
use crate::http::query::escape;

/// Time that a hijacked connection stays open after the engine has closed its side.
const LINGER: Duration = Duration::from_secs(10);
/// Time between the response to an upgrade and the first output, for the Docker SDK for Python. It
/// discards output that it reads together with the headers, and a relay can deliver both at once.
const PYTHON_OUTPUT_DELAY: Duration = Duration::from_millis(25);
/// Hop-by-hop headers, which must not be forwarded.
const HOP_BY_HOP: [&str; 5] = ["connection", "keep-alive", "proxy-connection", "te", "upgrade"];

/// The engine that a request is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineOf {
    ThisNode,
    Node(NodeId),
    /// Like `Node`, but with small buffers for reading the logs of many tasks at once.
    LogsOf(NodeId),
}

/// Sends a request to `engine` on a new connection.
///
/// # Errors
/// 503 if the node or its engine is unavailable, 502 if another node responds with a redirect or an
/// unrequested protocol switch.
pub async fn send_to(
    context: &Context,
    engine: EngineOf,
    mut request: Request<Body>,
) -> Result<Response<Incoming>, HttpError> {
    let (node, connection) = match engine {
        EngineOf::ThisNode => return context.server.engine.send(request).await,
        EngineOf::Node(node) => (node, context.api.engine_of(node).await?),
        EngineOf::LogsOf(node) => (node, context.api.log_engine_of(node).await?),
    };
    remote::filter_request(request.headers_mut());
    let upgrade = request.headers().get(UPGRADE).cloned();
    let mut builder = http1::Builder::new();
    builder.max_buf_size(remote::BUFFER_BYTES_MAX);
    let mut response = exchange(builder, connection, request).await.map_err(|error| {
        HttpError::unavailable(format!("the container engine on node {node} is not responding: {error}"))
    })?;
    remote::filter_response(&mut response, upgrade)?;
    Ok(response)
}

/// Forwards a request to the local engine.
///
/// # Errors
/// 503 if the engine is unavailable.
pub(crate) async fn forward(
    context: &Arc<Context>,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    forward_to(context, EngineOf::ThisNode, request).await
}

/// Forwards a request to the engine of any node.
///
/// # Errors
/// 503 if the node or its engine is unavailable.
pub(crate) async fn forward_to(
    context: &Arc<Context>,
    engine: EngineOf,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    if request.extensions().get::<TargetQuery>().is_some() {
        return Ok(describe_target(engine, request));
    }
    if opens_stream(&request) {
        return forward_upgrade(context, engine, request).await;
    }
    let (mut parts, incoming) = request.into_parts();
    strip(&mut parts.headers);
    let request = Request::from_parts(parts, incoming);
    Ok(relay_response(send_to(context, engine, strip_origin(request)).await?))
}

/// A request extension that asks for the request's [`EngineTarget`], instead of sending it.
#[derive(Clone)]
pub(crate) struct TargetQuery;

/// A response extension with the path and query that a request has in this node's engine.
#[derive(Clone)]
pub(crate) struct EngineTarget(pub(crate) Uri);

fn describe_target(engine: EngineOf, request: Request<Body>) -> HttpResponse {
    let mut response = Response::new(Body::empty());

    if engine == EngineOf::ThisNode {
        response.extensions_mut().insert(EngineTarget(strip_origin(request).uri().clone()));
    } else {
        // The request will come again, and must be audited only then.
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
    }
    response
}

/// Returns whether forwarding a request hijacks its connection.
pub(crate) fn opens_stream(request: &Request<Body>) -> bool {
    request.headers().contains_key(UPGRADE) && request.extensions().get::<TargetQuery>().is_none()
}

/// Forwards a request whose body has already been read to the local engine.
///
/// # Errors
/// 503 if the engine is unavailable.
pub(crate) async fn forward_read(
    context: &Arc<Context>,
    parts: hyper::http::request::Parts,
    bytes: Bytes,
) -> Result<HttpResponse, HttpError> {
    forward_read_to(context, EngineOf::ThisNode, parts, bytes).await
}

/// Like [`forward_read`], for the engine of any node.
pub(crate) async fn forward_read_to(
    context: &Context,
    engine: EngineOf,
    mut parts: hyper::http::request::Parts,
    bytes: Bytes,
) -> Result<HttpResponse, HttpError> {
    strip(&mut parts.headers);
    Ok(relay_response(send_to(context, engine, strip_origin(with_body(parts, bytes))).await?))
}

/// Rebuilds a request with another body.
pub(crate) fn with_body(mut parts: hyper::http::request::Parts, bytes: Bytes) -> Request<Body> {
    parts.headers.remove(hyper::header::TRANSFER_ENCODING);
    parts.headers.insert(hyper::header::CONTENT_LENGTH, HeaderValue::from(bytes.len()));
    Request::from_parts(parts, body::full(bytes))
}

/// Returns `uri` with another value for the parameter `filters`.
pub(crate) fn with_filters(uri: &Uri, filters: &str) -> Result<Uri, HttpError> {
    let filters = format!("filters={}", escape(filters));
    let pairs = uri.query().unwrap_or_default().split('&');
    let mut pairs: Vec<&str> = pairs.filter(|it| !it.is_empty() && !it.starts_with("filters=")).collect();
    pairs.push(&filters);
    let uri = format!("{}?{}", uri.path(), pairs.join("&"));
    uri.parse().map_err(|error| HttpError::invalid(format!("invalid query: {error}")))
}

/// A request extension that is dropped when the request's hijacked connection has closed.
#[derive(Clone)]
pub(crate) struct CloseSignal {
    pub(crate) _sender: tokio::sync::mpsc::Sender<()>,
}

async fn forward_upgrade(
    context: &Arc<Context>,
    engine: EngineOf,
    mut request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let client = hyper::upgrade::on(&mut request);
    let permit = request.extensions_mut().remove::<ConnectionPermit>();
    let signal = request.extensions_mut().remove::<CloseSignal>();
    let exec = request.extensions_mut().remove::<Arc<ExecStream>>();
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let is_python = agent.contains("docker-sdk-python/") || agent.contains("docker-py/");
    let (mut parts, incoming) = request.into_parts();
    // Send the whole body first, because only raw bytes follow the engine's 101 response.
    let bytes = body::read(incoming).await?;
    let upgrade = parts.headers.get(UPGRADE).cloned();
    strip(&mut parts.headers);
    parts.headers.remove(hyper::header::TRANSFER_ENCODING);
    parts.headers.insert(hyper::header::CONTENT_LENGTH, HeaderValue::from(bytes.len()));
    parts.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if let Some(upgrade) = upgrade {
        parts.headers.insert(UPGRADE, upgrade);
    }
    let request = strip_origin(Request::from_parts(parts, body::full(bytes)));
    let mut response = send_to(context, engine, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        exec.iter().for_each(|exec| exec.complete());
        return Ok(relay_response(response));
    }
    let engine = hyper::upgrade::on(&mut response);
    let spliced = splice(client, engine, Arc::clone(context), exec, (permit, signal));
    tokio::spawn(async move {
        if is_python {
            tokio::time::sleep(PYTHON_OUTPUT_DELAY).await;
        }
        spliced.await;
    });
    let (parts, _) = response.into_parts();
    Ok(Response::from_parts(parts, body::full(Bytes::new())))
}

/// Removes the scheme and host from the request URI, as the engine expects.
fn strip_origin<B>(mut request: Request<B>) -> Request<B> {
    if let Some(path) = request.uri().path_and_query().cloned()
        && request.uri().authority().is_some()
    {
        *request.uri_mut() = path.into();
    }
    request.headers_mut().entry(HOST).or_insert(HeaderValue::from_static("docker"));
    request
}

fn strip(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    // This server has already handled `Expect: 100-continue`.
    headers.remove(EXPECT);
}

fn relay_response(response: Response<Incoming>) -> HttpResponse {
    let (mut parts, body) = response.into_parts();
    for name in HOP_BY_HOP {
        parts.headers.remove(name);
    }
    Response::from_parts(parts, Body::new(body))
}

/// Connects both ends of a hijacked connection until they close, the credentials are revoked or
/// the server stops.
async fn splice(
    client: OnUpgrade,
    engine: OnUpgrade,
    context: Arc<Context>,
    exec: Option<Arc<ExecStream>>,
    guards: (Option<ConnectionPermit>, Option<CloseSignal>),
) {
    let ends = async { Ok::<(Upgraded, Upgraded), hyper::Error>((client.await?, engine.await?)) };
    match ends.await {
        Ok((client, engine)) => {
            // A cut is recorded when the pipe is dropped, which must precede the client's close.
            let mut client = TokioIo::new(client);
            tokio::select! {
                biased;
                () = context.identity.connection.revoked() => {}
                () = pipe(&mut client, TokioIo::new(engine), exec) => {}
                () = context.stopped() => {}
            }
        }
        Err(error) => tracing::debug!(%error, "failed to upgrade connection"),
    }
    drop(guards);
}

/// Copies data in both directions. A half-close by the client is forwarded while the engine's
/// output continues. Once the engine closes, the client has `LINGER` to finish.
async fn pipe(
    client: impl AsyncRead + AsyncWrite,
    engine: impl AsyncRead + AsyncWrite,
    exec: Option<Arc<ExecStream>>,
) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (from_engine, mut to_engine) = tokio::io::split(engine);
    let up = async {
        // An error means that a peer disconnected, which is normal here.
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
    };
    let down = async {
        // Unlike `copy`, this delivers the bytes that precede an error.
        let copied = tokio::io::copy_buf(&mut BufReader::new(from_engine), &mut to_client).await;

        let is_cut = copied.is_err_and(|error| error.kind() == ErrorKind::ConnectionAborted);
        if let Some(exec) = exec.filter(|_| !is_cut) {
            exec.complete();
        }
        let _ = to_client.shutdown().await;
    };
    let (mut up, mut down) = (std::pin::pin!(up), std::pin::pin!(down));
    tokio::select! {
        biased;
        () = down.as_mut() => {
            let _ = tokio::time::timeout(LINGER, up).await;
        }
        () = up.as_mut() => down.await,
    }
}
