//! Finds the requests on the engine's socket that the relay can serve without the daemon.
//!
//! Such a request passes through the routes without its body, so that names are resolved and access is
//! audited as usual. The last step returns its target instead of sending it.

use std::sync::Arc;

use axum::body::Body;
use hyper::{Request, Uri};
use tower::ServiceExt as _;

use super::HEADERS_MAX;
use crate::context::Context;
use crate::engine::proxy::{EngineTarget, TargetQuery};
use crate::http::path::RequestPath;

/// Returns the target in this node's engine if `head` starts a long request that Shoal does not change.
pub(super) async fn local_target(context: &Arc<Context>, head: &[u8]) -> Option<Uri> {
    let mut request = parse(head)?;
    if !is_stream(&RequestPath::parse(request.uri().path()).ok()?.segments()) {
        return None;
    }

    request.extensions_mut().insert(TargetQuery);
    request.extensions_mut().insert(Arc::clone(context));

    let Ok(mut response) = context.server.routers.api.clone().oneshot(request).await;
    response.extensions_mut().remove::<EngineTarget>().map(|target| target.0)
}

/// Returns `None` unless `head` has a whole request line and all headers.
fn parse(head: &[u8]) -> Option<Request<Body>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut headers);
    if parsed.parse(head).ok()?.is_partial() {
        return None;
    }

    let request = Request::builder().method(parsed.method?).uri(parsed.path?);
    let request = parsed.headers.iter().fold(request, |request, it| request.header(it.name, it.value));
    request.body(Body::empty()).ok()
}

/// Returns whether the handler of a path forwards the request and its response unchanged, and whether
/// they can last longer than a restart of the daemon waits.
fn is_stream(segments: &[&str]) -> bool {
    matches!(
        segments,
        ["containers", _, "attach" | "logs" | "wait" | "archive" | "export" | "stats" | "stop", ..]
            | ["exec", _, "start"]
            | ["build" | "session" | "grpc" | "commit"]
            | ["images", "create" | "load"]
            | ["images", .., "get" | "push"]
    )
}
