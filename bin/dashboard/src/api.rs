//! Requests to this node's API on behalf of the user, who is authorized for each one.

use std::marker::PhantomData;

use async_trait::async_trait;
use axum::body::Body;
use http_body_util::BodyExt as _;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use shoal_api::extension::{Context, HttpError, read_body};
use shoal_api_types::v1::{Binary, Lines, Operation};
use shoal_stack::api::{Request, Transport, plain};
use shoal_stack::{Cause, Error};
use tokio::sync::Semaphore;

use crate::visit::Visit;

const ERROR_BYTES_MAX: usize = 64 << 10;

/// Limits the number of stack files that administrators process at once, each of which can take seconds.
pub(crate) static STACK_PERMITS: Semaphore = Semaphore::const_new(2);

impl Visit {
    /// Calls one of Shoal's operations.
    pub(crate) async fn call<O>(&self, operation: O) -> Result<O::Response, HttpError>
    where
        O: Operation<Upload = (), Response: DeserializeOwned>,
    {
        let Request { method, path, body, .. } = Request::of(&operation);
        call(&self.context, method, &path, &body).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, HttpError> {
        call(&self.context, Method::GET, path, &Value::Null).await
    }

    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: impl Serialize,
    ) -> Result<T, HttpError> {
        call(&self.context, Method::POST, path, &json!(body)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), HttpError> {
        call::<Value>(&self.context, Method::DELETE, path, &Value::Null).await.map(drop)
    }
}

/// Sends a JSON request, and removes the prefix for Docker clients from its error.
async fn call<T: DeserializeOwned>(
    context: &Context,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<T, HttpError> {
    let response = context.call(method, path, Some(body).filter(|body| !body.is_null())).await;
    response.map_err(|error| HttpError { message: plain(&error.message).to_owned(), ..error })
}

/// The transport for `shoal-stack`. It collects the warnings.
pub(crate) struct Client<'a> {
    context: &'a Context,
    warnings: Mutex<Vec<String>>,
}

impl<'a> Client<'a> {
    pub(crate) fn new(context: &'a Context) -> Self {
        Self { context, warnings: Mutex::default() }
    }

    pub(crate) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }
}

#[async_trait]
impl Transport for Client<'_> {
    async fn request(&self, request: &Request) -> Result<Value, Error> {
        // In-process requests may complete without waiting, and a large stack needs many of them.
        tokio::task::yield_now().await;
        let response = call(self.context, request.method.clone(), &request.path, &request.body).await;
        response.map_err(|HttpError { status, message }| Error::Rejected { status: status.as_u16(), message })
    }

    fn warn(&self, warning: String) {
        self.warnings.lock().push(warning);
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        // The caller notices that it has no result.
        let _ = self.context.run_blocking(&STACK_PERMITS, work).await;
    }
}

pub(crate) fn http_error(error: impl Into<Error>) -> HttpError {
    let error = error.into();
    let status = match &error {
        Error::Rejected { status, .. } => StatusCode::from_u16(*status).unwrap_or(StatusCode::BAD_GATEWAY),
        Error::File { cause: Cause::Denied, .. } => StatusCode::FORBIDDEN,
        Error::File { .. } | Error::Failed(_) => StatusCode::BAD_REQUEST,
        Error::Transport(_) => StatusCode::BAD_GATEWAY,
    };
    HttpError { status, message: error.to_string() }
}

/// Calls one of Shoal's operations that has no request body, and returns the unread file.
pub(crate) async fn fetch_file(
    context: &Context,
    operation: impl Operation<Upload = (), Response: Binary>,
) -> Result<Body, HttpError> {
    let Request { method, path, .. } = Request::of(&operation);
    send(context, method, &path, Body::empty()).await
}

/// A response with one JSON value on each line.
pub(crate) struct LineReader<T> {
    body: Body,
    buffer: Vec<u8>,
    line: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> LineReader<T> {
    pub(crate) async fn next(&mut self) -> Result<T, HttpError> {
        let interrupted =
            || HttpError::internal("failed to read the operation's progress: its result is unknown");
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                return serde_json::from_slice(self.buffer.drain(..=end).as_slice())
                    .map_err(|_| interrupted());
            }

            let frame = self.body.frame().await.and_then(Result::ok).ok_or_else(interrupted)?;
            self.buffer.extend(frame.into_data().unwrap_or_default());
        }
    }
}

/// Calls one of Shoal's operations that responds with JSON Lines.
pub(crate) async fn call_for_lines<T>(
    context: &Context,
    operation: impl Operation<Upload = (), Response = Lines<T>>,
) -> Result<LineReader<T>, HttpError> {
    let Request { method, path, body } = Request::of(&operation);
    let body = send(context, method, &path, body.to_string().into()).await?;
    Ok(LineReader { body, buffer: Vec::new(), line: PhantomData })
}

/// Like `Context::call`, for a request or a response that is not JSON. Returns the response's body.
pub(crate) async fn send(
    context: &Context,
    method: Method,
    path: &str,
    body: Body,
) -> Result<Body, HttpError> {
    let request = hyper::Request::builder().method(method).uri(path).body(body);
    let (mut head, body) =
        context.send(request.map_err(|error| HttpError::invalid(error.to_string()))?).await.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    if let Some(error) = head.extensions.remove() {
        return Err(error);
    }
    // The Consul API's errors are plain text.
    let message = String::from_utf8_lossy(&read_body(body, ERROR_BYTES_MAX).await?).into_owned();
    Err(HttpError { status: head.status, message })
}
