//! The forms in which the handler of an operation can take its request.

use std::marker::PhantomData;

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::http::Extensions;
use hyper::upgrade::OnUpgrade;
use serde::de::DeserializeOwned;
use shoal_api_types::v1::{Binary, Declaration, Operation, Source, Tunnel};

use super::body;
use super::decode::decode;
use super::error::HttpError;
use super::listen::ConnectionPermit;
use super::path::RequestPath;
use super::query::Query;

/// The second argument of a handler: the operation itself, an [`Upload`], an [`Upgrade`] or a
/// [`Deferred`] one.
pub(crate) trait Input: Sized + Send + 'static {
    type Operation: Operation;

    /// Whether the body is read before the handler runs, within the usual limit.
    const IS_BUFFERED: bool;

    fn new(received: Received) -> Result<Self, HttpError>;
}

impl<O: Operation<Upload = ()> + Send + 'static> Input for O {
    type Operation = O;

    const IS_BUFFERED: bool = true;

    fn new(received: Received) -> Result<Self, HttpError> {
        O::decode(&received)
    }
}

/// An operation with the unread body of its upload.
pub(crate) struct Upload<O> {
    pub(crate) operation: O,
    pub(crate) body: Body,
}

impl<O: Operation<Upload: Binary> + Send + 'static> Input for Upload<O> {
    type Operation = O;

    const IS_BUFFERED: bool = false;

    fn new(received: Received) -> Result<Self, HttpError> {
        Ok(Self { operation: O::decode(&received)?, body: received.unread })
    }
}

/// An operation whose handler takes over the connection.
pub(crate) struct Upgrade<O> {
    pub(crate) operation: O,
    /// Resolves after the response. `None` if the client has not asked for an upgrade.
    pub(crate) connection: Option<OnUpgrade>,
    /// Counts the connection toward its listener's limit.
    pub(crate) permit: Option<ConnectionPermit>,
}

impl<O: Operation<Response = Tunnel> + Send + 'static> Input for Upgrade<O> {
    type Operation = O;

    const IS_BUFFERED: bool = true;

    fn new(mut received: Received) -> Result<Self, HttpError> {
        Ok(Self {
            operation: O::decode(&received)?,
            connection: received.extensions.remove(),
            permit: received.extensions.remove(),
        })
    }
}

/// An operation whose handler decides when to read the JSON body, and within which limit.
pub(crate) struct Deferred<O> {
    received: Received,
    operation: PhantomData<O>,
}

impl<O: Operation> Deferred<O> {
    pub(crate) fn query(&self) -> &Query {
        &self.received.query
    }

    /// Returns the length of the body, if the request declares it.
    pub(crate) fn body_bytes(&self) -> Option<u64> {
        hyper::body::Body::size_hint(&self.received.unread).upper()
    }

    pub(crate) fn take_body(&mut self) -> Body {
        std::mem::take(&mut self.received.unread)
    }

    /// Decodes the operation, given the content of its body.
    ///
    /// # Errors
    /// 400 with the name of the invalid field.
    pub(crate) fn decode(mut self, bytes: Bytes) -> Result<O, HttpError> {
        self.received.bytes = bytes;
        O::decode(&self.received)
    }
}

impl<O: Operation<Upload = ()> + Send + 'static> Input for Deferred<O> {
    type Operation = O;

    const IS_BUFFERED: bool = false;

    fn new(received: Received) -> Result<Self, HttpError> {
        Ok(Self { received, operation: PhantomData })
    }
}

/// A request for an operation, before it is decoded.
pub(crate) struct Received {
    declaration: &'static Declaration,
    path: RequestPath,
    query: Query,
    headers: HeaderMap,
    extensions: Extensions,
    /// The body, once it has been read.
    bytes: Bytes,
    unread: Body,
}

impl Received {
    /// Parses the query and, if `is_buffered`, reads the body.
    ///
    /// # Errors
    /// 400 if the query is malformed, and those of [`body::read`].
    pub(crate) async fn new(
        declaration: &'static Declaration,
        is_buffered: bool,
        path: RequestPath,
        request: Request,
    ) -> Result<Self, HttpError> {
        let (parts, mut unread) = request.into_parts();
        // Rejecting an unused query would break the connection of a client that is still sending.
        let query = Query::parse(parts.uri.query().filter(|_| is_buffered || declaration.has_query))?;

        let mut bytes = Bytes::new();
        if is_buffered {
            bytes = body::read(std::mem::take(&mut unread)).await?;
        }

        Ok(Self {
            declaration,
            path,
            query,
            headers: parts.headers,
            extensions: parts.extensions,
            bytes,
            unread,
        })
    }
}

impl Source for Received {
    type Error = HttpError;

    fn segment(&self, name: &str) -> &str {
        self.declaration.position_of(name).map_or("", |index| self.path.segment(index))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn query(&self, name: &str) -> Option<&str> {
        self.query.get(name)
    }

    fn flag(&self, name: &str) -> bool {
        self.query.flag(name)
    }

    fn body<T: DeserializeOwned>(&self) -> Result<T, HttpError> {
        decode(&self.bytes, "")
    }
}
