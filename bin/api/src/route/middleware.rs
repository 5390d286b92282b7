//! The steps that run around every route. [The parent module](super) lists their order.

use std::convert::Infallible;

use axum::Extension;
use axum::body::Body;
use axum::extract::{OriginalUri, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect};
use bytes::Bytes;
use hyper::Method;
use hyper::body::Body as _;

use super::RequestPath;
use super::extract::Ctx;
use crate::body::{self, HttpResponse};
use crate::cross_site::is_cross_site_call;
use crate::error::HttpError;
use crate::listen::Access;
use crate::read_only;

/// Logs each request, and counts the responses that result from an [`HttpError`]. Errors from the
/// engine are not counted.
pub(super) async fn count_rejections(context: Ctx, request: Request, next: Next) -> HttpResponse {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response = next.run(request).await;
    if let Some(error) = response.extensions().get::<HttpError>() {
        context.rejections.count(error.status);
    }
    tracing::debug!(%method, path = uri.path(), status = response.status().as_u16(), "answered");
    response
}

/// Attaches the [`RequestPath`] and replaces the URI with its canonical form for routing.
pub(super) async fn decode_path(mut request: Request, next: Next) -> Result<HttpResponse, HttpError> {
    let path = RequestPath::parse(request.uri().path())?;
    path.check_version()?;
    let original = std::mem::replace(request.uri_mut(), path.routing_uri()?);
    request.extensions_mut().insert(OriginalUri(original));
    request.extensions_mut().insert(path);
    Ok(next.run(request).await)
}

/// Enforces the listener's [`Access`] level. It runs before routing, so it covers all routes and
/// the engine proxy.
pub(super) async fn check_access(
    context: Ctx,
    path: RequestPath,
    request: Request,
    next: Next,
) -> Result<HttpResponse, HttpError> {
    let segments = path.segments();
    match context.access {
        Access::Full | Access::Cluster => {}
        Access::ReadOnly => {
            if let Err(error) = read_only::check(&request, &segments) {
                // Read the body first, or a client that is still sending would see a broken pipe
                // instead of the error.
                body::discard(request.into_body()).await;
                return Err(error);
            }
        }
        Access::Page => match segments[..] {
            ["ui", ..] => {}
            [] | [""] if request.method() == Method::GET => return Ok(Redirect::to("/ui/").into_response()),
            _ => {
                return Err(HttpError::forbidden(
                    "this address serves only the dashboard (at /ui/), not the API",
                ));
            }
        },
    }
    Ok(next.run(request).await)
}

/// Hides the effects of routing: handlers and the engine get the URI that the client sent, and a
/// `HEAD` response gets no `Content-Length` that its handler did not set.
pub(super) async fn restore_request(
    Extension(OriginalUri(uri)): Extension<OriginalUri>,
    mut request: Request,
    next: Next,
) -> HttpResponse {
    *request.uri_mut() = uri;
    let is_head = request.method() == Method::HEAD;
    let mut response = next.run(request).await;
    if is_head && response.body().is_end_stream() {
        // axum adds the header for every body of known size.
        *response.body_mut() = Body::from_stream(futures_util::stream::empty::<Result<Bytes, Infallible>>());
    }
    response
}

/// Rejects API requests that a page on another site makes through the user's browser.
pub(super) async fn reject_cross_site(request: Request, next: Next) -> Result<HttpResponse, HttpError> {
    if is_cross_site_call(request.headers()) {
        return Err(HttpError::forbidden("cross-site browser requests to the API are not allowed"));
    }
    Ok(next.run(request).await)
}
