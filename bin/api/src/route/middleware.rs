//! The steps that run around every route. [The parent module](super) lists their order.

use std::convert::Infallible;

use axum::Extension;
use axum::body::Body;
use axum::extract::{OriginalUri, Request};
use axum::middleware::Next;
use bytes::Bytes;
use hyper::Method;
use hyper::body::Body as _;

use crate::context::extract::Ctx;
use crate::http::body::HttpResponse;
use crate::http::cross_site::is_cross_site_call;
use crate::http::error::HttpError;
use crate::http::path::RequestPath;

/// Logs each request, and counts the responses that result from an [`HttpError`]. Errors from the
/// engine are not counted.
pub(super) async fn count_rejections(context: Ctx, request: Request, next: Next) -> HttpResponse {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response = next.run(request).await;
    if let Some(error) = response.extensions().get::<HttpError>() {
        context.server.rejections.count(error.status);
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
        return Err(HttpError::cross_site());
    }
    Ok(next.run(request).await)
}
