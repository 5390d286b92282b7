//! Extractors for the route tables. They reject requests with errors in Docker's format.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{FromRequest, FromRequestParts, Request};
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::http::Extensions;
use hyper::http::request::Parts;

use crate::context::Context;
use crate::http::body::{self, BODY_BYTES_MAX, CONTENT_BYTES_MAX};
use crate::http::error::HttpError;
use crate::http::path::RequestPath;
use crate::http::query::Query;

/// Extracts the context of the request's connection.
pub(crate) type Ctx = Extension<Arc<Context>>;

fn extension<T: Clone + Send + Sync + 'static>(extensions: &Extensions) -> Result<T, HttpError> {
    let missing = || HttpError::internal(format!("the request has no {}", std::any::type_name::<T>()));
    extensions.get().cloned().ok_or_else(missing)
}

impl<S: Sync> FromRequestParts<S> for RequestPath {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        extension(&parts.extensions)
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        Self::parse(parts.uri.query())
    }
}

/// A request with its query parsed and its body read, within the size limit for its path.
pub(crate) struct Call {
    pub(crate) context: Arc<Context>,
    pub(crate) path: RequestPath,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl<S: Sync> FromRequest<S> for Call {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        let (parts, body) = request.into_parts();
        let context: Arc<Context> = extension(&parts.extensions)?;
        let path: RequestPath = extension(&parts.extensions)?;
        let query = Query::parse(parts.uri.query())?;
        let limit = match path.segment(0) {
            // The request that contains the dry run has already been read within its own limit.
            _ if context.dry_run.is_some() => usize::MAX,
            "secrets" | "configs" => CONTENT_BYTES_MAX,
            _ => BODY_BYTES_MAX,
        };
        let body = body::read_within(body, limit).await?;
        Ok(Self { context, path, query, headers: parts.headers, body })
    }
}
