//! Decides whether a request is sent again, to a task or to a server outside the cluster.

use hyper::body::Body as _;
use hyper::client::conn::TrySendError;
use hyper::{Request, StatusCode};

use super::body::RequestBody;

/// Maximum number of connections that a request tries.
const ATTEMPTS_MAX: usize = 4;
/// Maximum number of times that a request reaches a server. The request may cause the failures.
const DELIVERIES_MAX: usize = 2;

/// An attempt that has ended without a response.
#[derive(Default)]
pub(super) struct Failure {
    /// The request, if no part of it was sent.
    unsent: Option<Request<RequestBody>>,
    /// `None` if the task's node was given up, or the task hangs.
    cause: Option<hyper::Error>,
    is_hang: bool,
}

impl From<TrySendError<Request<RequestBody>>> for Failure {
    fn from(mut error: TrySendError<Request<RequestBody>>) -> Self {
        Self { unsent: error.take_message(), cause: Some(error.into_error()), is_hang: false }
    }
}

impl Failure {
    /// Returns the failure of a request whose task responds to nothing.
    pub(super) fn hang() -> Self {
        Self { is_hang: true, ..Self::default() }
    }

    /// Returns the error, if the server has caused it.
    pub(super) fn server_error(&self) -> Option<&hyper::Error> {
        self.cause.as_ref().filter(|error| !error.is_user())
    }

    /// Returns whether the connection has failed, and not one of its messages.
    pub(super) fn is_disconnect(&self) -> bool {
        self.cause.as_ref().is_none_or(|error| !error.is_user() && !error.is_parse())
    }
}

/// The attempts of one request.
#[derive(Default)]
pub(super) struct Attempts {
    count: usize,
    deliveries: usize,
    has_body: bool,
    copy: Option<Request<RequestBody>>,
}

impl Attempts {
    /// Records that the request is about to be sent.
    pub(super) fn start(&mut self, request: &Request<RequestBody>) {
        self.count += 1;
        self.has_body = !request.body().is_end_stream();
        self.copy = (request.method().is_idempotent() && !self.has_body).then(|| copy_head(request));
    }

    /// Returns the request if it is safe to send it again, or else the status for its client.
    pub(super) fn retry(&mut self, failure: Failure) -> Result<Request<RequestBody>, StatusCode> {
        self.deliveries += usize::from(failure.unsent.is_none());

        match failure.cause {
            None if failure.is_hang => Err(StatusCode::GATEWAY_TIMEOUT),
            Some(error) if error.is_user() && self.has_body => Err(StatusCode::BAD_REQUEST),
            Some(error) if error.is_parse() => Err(StatusCode::BAD_GATEWAY),
            _ if self.count == ATTEMPTS_MAX || self.deliveries == DELIVERIES_MAX => {
                Err(StatusCode::BAD_GATEWAY)
            }
            _ => failure.unsent.or_else(|| self.copy.take()).ok_or(StatusCode::BAD_GATEWAY),
        }
    }
}

fn copy_head(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}
