//! Sends requests to the engines of one or all nodes, within limits on time and size.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use shoal_model::{Node, NodeId};
use shoal_state::store::State;

use super::proxy::{self, EngineOf};
use crate::context::Context;
use crate::http::body::{self, ENGINE_BYTES_MAX};
use crate::http::error::HttpError;

/// Timeout of [`fetch`].
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a node's response to a list request.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that one engine has for pruning images or volumes.
pub(crate) const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of one node's response to [`gather`].
const NODE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of all responses to [`gather`]. Each node has an equal share, so that a large
/// response from one node cannot crowd out the others.
const TOTAL_BYTES_MAX: usize = 256 << 20;

/// An engine's status and body, or the reason why there is none.
pub(crate) type Reply = Result<(StatusCode, Bytes), HttpError>;

/// Returns the engine of `node`.
///
/// # Errors
/// 503 if the node is down or has been removed.
pub(crate) fn engine_of(context: &Context, node: NodeId) -> Result<EngineOf, HttpError> {
    if context.api.local().node_id == Some(node) {
        return Ok(EngineOf::ThisNode);
    }
    match context.api.state()?.node(node) {
        None => Err(HttpError::unavailable(format!("node {node} is no longer in the cluster"))),
        Some(known) if known.is_down() => {
            Err(HttpError::unavailable(format!("node {} is down", known.name())))
        }
        Some(_) => Ok(EngineOf::Node(node)),
    }
}

/// Builds a request for an engine. `target` is the path and query, and `json` may be empty.
pub(crate) fn request(method: Method, target: &str, json: Bytes) -> Result<Request<Body>, HttpError> {
    let mut request = Request::builder().method(method).uri(target).header(HOST, "docker");
    if !json.is_empty() {
        request = request.header(CONTENT_TYPE, "application/json");
    }
    request.body(body::full(json)).map_err(|error| HttpError::invalid(format!("invalid request: {error}")))
}

/// Sends a request to the engine of `node` and reads the response. `json` may be empty.
///
/// # Errors
/// 503 if the node is down or takes more than 10 s, 502 if the response is larger than 4 MiB.
pub(crate) async fn fetch(
    context: &Context,
    node: NodeId,
    method: Method,
    target: &str,
    json: Bytes,
) -> Reply {
    fetch_within(context, node, request(method, target, json)?, FETCH_TIMEOUT, ENGINE_BYTES_MAX).await
}

/// Like [`fetch`], with the caller's limits.
pub(crate) async fn fetch_within(
    context: &Context,
    node: NodeId,
    request: Request<Body>,
    timeout: Duration,
    bytes_max: usize,
) -> Reply {
    let exchange = async {
        let response = proxy::send_to(context, engine_of(context, node)?, request).await?;
        Ok((response.status(), body::collect(response.into_body(), bytes_max).await?))
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| {
        Err(HttpError::unavailable(format!("node {node} did not respond within {timeout:?}")))
    })
}

/// Sends a request without a body to all nodes concurrently. Nodes that are down fail at once.
pub(crate) async fn gather(
    context: &Context,
    state: &State,
    method: Method,
    target: &str,
    timeout: Duration,
) -> Vec<(Arc<Node>, Reply)> {
    gather_from(context, state, state.nodes().cloned().collect(), method, target, timeout).await
}

/// Like [`gather`], for some of the nodes.
pub(crate) async fn gather_from(
    context: &Context,
    state: &State,
    nodes: Vec<Arc<Node>>,
    method: Method,
    target: &str,
    timeout: Duration,
) -> Vec<(Arc<Node>, Reply)> {
    let bytes_max = NODE_BYTES_MAX.min(TOTAL_BYTES_MAX / state.nodes().count().max(1));
    let ask = async |node: Arc<Node>| {
        let reply = match request(method.clone(), target, Bytes::new()) {
            Ok(request) => fetch_within(context, node.id, request, timeout, bytes_max).await,
            Err(error) => Err(error),
        };
        (node, reply)
    };
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(ask(node));
    }
    join_all(calls).await
}
