//! API client: encodes requests, decodes responses and errors, and implements dry runs.

mod operations;
pub(crate) mod planning;

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api_types::Node;
use shoal_api_types::v1::{EXPIRY_HEADER, PRE_START_NOTICE};
pub(crate) use shoal_stack::api::{encode, filters};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::planning::Planning;
use crate::connection::{Connection, Follower, STALE, can_fail_over};
use crate::error::{CliError, ClientError, Outcome, rejected};
use crate::host::Host;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of an error that is returned instead of a stream.
const ERROR_BYTES_MAX: usize = 1 << 20;
const UPLOAD_CHUNK_BYTES: u64 = 256 << 10;

#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) body: Bytes,
}

/// Client for a node's API. Also works with a Docker engine's API.
#[derive(Clone)]
pub struct Client {
    connection: Arc<Connection>,
    follower: Arc<Follower>,
    response_timeout: Duration,
    /// If set, requests are planned as a dry run and change nothing.
    planning: Option<Arc<Planning>>,
    /// Whether the warning about stale data was printed. It is printed only once.
    has_warned: Arc<AtomicBool>,
    /// The same for the warning about expiring credentials.
    has_warned_of_expiry: Arc<AtomicBool>,
    /// The printed warnings about specs, which the status of a task can repeat.
    spec_warnings: Arc<parking_lot::Mutex<BTreeSet<String>>>,
}

impl From<Connection> for Client {
    fn from(connection: Connection) -> Self {
        let connection = Arc::new(connection);
        Self {
            follower: Arc::new(Follower::new(&connection)),
            connection,
            response_timeout: RESPONSE_TIMEOUT,
            planning: None,
            has_warned: Arc::default(),
            has_warned_of_expiry: Arc::default(),
            spec_warnings: Arc::default(),
        }
    }
}

impl Client {
    /// Creates a client for a host that needs no TLS credentials.
    #[must_use]
    pub fn new(host: Host) -> Self {
        Connection::new(host, Vec::new(), None).into()
    }

    /// Returns a copy of this client in dry-run mode.
    #[must_use]
    pub(crate) fn planning(&self, planning: Arc<Planning>) -> Self {
        Self { planning: Some(planning), ..self.clone() }
    }

    /// Returns whether this client is in dry-run mode.
    pub(crate) fn is_planning(&self) -> bool {
        self.planning.is_some()
    }

    /// Returns the warnings in a response, and records them as printed.
    pub(crate) fn take_warnings(&self, response: &Value) -> Vec<String> {
        let warnings: Vec<_> = shoal_stack::api::warnings(response).collect();
        self.spec_warnings.lock().extend(warnings.iter().cloned());
        warnings
    }

    /// Prints a warning, unless the dry run of the same request has printed it.
    pub(crate) fn warn_once(&self, warning: &str) {
        if self.spec_warnings.lock().insert(warning.to_owned()) {
            print_status!("{}", warning_line(warning));
        }
    }

    /// Returns the certificates of a TLS connection.
    pub(crate) fn tls_files(&self) -> Option<&crate::connection::tls::TlsFiles> {
        self.connection.tls_files.as_deref()
    }

    /// Returns whether [`Self::take_warnings`] has returned a warning.
    pub(crate) fn has_printed(&self, warning: &str) -> bool {
        self.spec_warnings.lock().contains(warning)
    }

    /// Sets the response timeout.
    #[must_use]
    pub(crate) fn with_timeout(mut self, response_timeout: Duration) -> Self {
        self.response_timeout = response_timeout;
        self
    }

    /// Lets the client fail over to any current manager, also to one that was not selected.
    pub(crate) fn follow_managers(&self) {
        self.follower.require();
    }

    /// Returns the host in use, which changes after a failover.
    #[must_use]
    pub fn host(&self) -> Host {
        self.connection.host()
    }

    /// Returns whether a manager can take over from the host in use once the `leaving` nodes are gone.
    pub(crate) async fn can_fail_over(&self, leaving: &[Node]) -> bool {
        Box::pin(can_fail_over(&self.connection, leaving)).await
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status or invalid JSON.
    pub async fn get(&self, path: &str) -> Result<Value, ClientError> {
        let response = self.send(Method::GET, path, &[], Bytes::new()).await?;
        self.json(&response)
    }

    /// Returns the error for a stream that has ended early. A node closes a user's streams without
    /// a message, so another request asks for the reason.
    pub(crate) async fn interrupted(&self, stream: &str) -> CliError {
        let host = self.host().to_string();
        match self.get("/_ping").await {
            Err(error @ ClientError::Rejected { .. }) => {
                CliError::Failed(format!("the {stream} was closed: {error}"))
            }
            _ => CliError::Failed(format!("failed to read the {stream}: lost the connection to {host}")),
        }
    }

    /// Sends a GET request and deserializes the JSON response.
    pub(crate) async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Outcome<T> {
        let response = self.send(Method::GET, path, &[], Bytes::new()).await?;
        Ok(serde_json::from_slice(&response.body).map_err(|e| self.invalid_response(e))?)
    }

    /// Posts JSON and parses the response. An empty response body is returned as `Value::Null`.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status or invalid JSON.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        self.post_with(path, &[], body).await
    }

    /// Like `post`, with additional headers.
    pub(crate) async fn post_with(
        &self,
        path: &str,
        headers: &[(&str, String)],
        body: &Value,
    ) -> Result<Value, ClientError> {
        let mut all = vec![("content-type", "application/json".to_owned())];
        all.extend_from_slice(headers);
        let response = self.send(Method::POST, path, &all, json_bytes(body)).await?;
        if response.body.iter().all(u8::is_ascii_whitespace) { Ok(Value::Null) } else { self.json(&response) }
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Returns an error if the node is unreachable or returns an error status.
    pub async fn delete(&self, path: &str) -> Result<(), ClientError> {
        self.send(Method::DELETE, path, &[], Bytes::new()).await.map(|_| ())
    }

    /// Sends a request and reads the whole response. In dry-run mode, a write request is not
    /// applied but gets the response that it would have received.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<ApiResponse, ClientError> {
        match &self.planning {
            Some(planning) => planning.send(self, method, path, headers, body).await,
            None => self.send_direct(method, path, headers, body).await,
        }
    }

    /// Sends a request directly to the node, bypassing dry-run mode.
    pub(crate) async fn send_direct(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<ApiResponse, ClientError> {
        let request = self.request(method, path, headers, body)?;
        self.accept(Box::pin(self.follower.fetch(&self.connection, request, self.response_timeout)).await?)
    }

    /// Sends a request whose response is streamed or upgrades the connection.
    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        let response = self.relay(method, path, headers, body).await?;
        let status = response.status();
        if is_error(status) {
            let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect();
            let body = timeout(self.response_timeout, body).await.ok().and_then(Result::ok);
            return Err(rejected(status, &body.unwrap_or_default().to_bytes()));
        }
        self.print_warnings(&response);
        Ok(response)
    }

    /// Sends a request whose body is read from `input`. There is no timeout, because the body can
    /// be of any size.
    async fn upload(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        mut input: impl Read + Send + 'static,
    ) -> Result<ApiResponse, ClientError> {
        let (chunks, mut queue) = mpsc::channel(4);
        // The runtime would wait for a blocking task, which never ends if the input stalls.
        std::thread::spawn(move || {
            loop {
                let mut chunk = Vec::new();
                let frame = match (&mut input).take(UPLOAD_CHUNK_BYTES).read_to_end(&mut chunk) {
                    Ok(0) => return,
                    read => read.map(|_| Frame::data(Bytes::from(chunk))),
                };
                if chunks.blocking_send(frame).is_err() {
                    return;
                }
            }
        });
        let body = StreamBody::new(futures_util::stream::poll_fn(move |context| queue.poll_recv(context)));
        self.accept(self.connection.upload(self.request(method, path, headers, body)?).await?)
    }

    /// Forwards a request and returns the node's response, even if it has an error status.
    pub(crate) async fn relay(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        self.connection.open(self.request(method, path, headers, body)?, self.response_timeout).await
    }

    fn request<B>(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: B,
    ) -> Result<Request<B>, ClientError> {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        request.body(body).map_err(|e| self.invalid_response(e))
    }

    /// Converts an error status into a `ClientError`.
    fn accept(&self, response: Response<Bytes>) -> Result<ApiResponse, ClientError> {
        if is_error(response.status()) {
            return Err(rejected(response.status(), response.body()));
        }
        self.print_warnings(&response);
        Ok(ApiResponse { body: response.into_body() })
    }

    fn print_warnings<B>(&self, response: &Response<B>) {
        if let Some(why) = response.headers().get(STALE).and_then(|why| why.to_str().ok())
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            print_status!("warning: this node's data may be stale: {why}");
        }
        if let Some(warning) = response.headers().get(EXPIRY_HEADER).and_then(|it| it.to_str().ok())
            && !self.has_warned_of_expiry.swap(true, Ordering::Relaxed)
        {
            print_status!("warning: {warning}");
        }
    }

    pub(crate) fn json<T: DeserializeOwned>(&self, response: &ApiResponse) -> Result<T, ClientError> {
        serde_json::from_slice(&response.body).map_err(|e| self.invalid_response(e))
    }

    fn invalid_response(&self, why: impl ToString) -> ClientError {
        ClientError::InvalidResponse { host: self.host().to_string(), why: why.to_string() }
    }
}

/// Encodes a JSON body. Null stands for an empty one.
fn json_bytes(body: &Value) -> Bytes {
    if body.is_null() { Bytes::new() } else { Bytes::from(body.to_string()) }
}

fn is_error(status: StatusCode) -> bool {
    status.is_client_error() || status.is_server_error()
}

fn warning_line(warning: &str) -> String {
    if warning.ends_with(PRE_START_NOTICE) { warning.to_owned() } else { format!("warning: {warning}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_of_a_response_counts_as_printed_in_every_copy_of_the_client() {
        let client = Client::new("unix:///absent".parse().unwrap());
        let watcher = client.clone();

        assert_eq!(client.take_warnings(&serde_json::json!({"Warnings": ["a"]})), ["a"]);
        assert_eq!(["a", "b"].map(|it| watcher.has_printed(it)), [true, false]);
    }

    #[test]
    fn announcement_of_migrations_is_not_shown_as_a_warning() {
        let notice = format!("web: {PRE_START_NOTICE}");
        let response = serde_json::json!({"Warnings": [notice, "a"]});

        let lines = shoal_stack::api::warnings(&response).map(|it| warning_line(&it));
        assert_eq!(Vec::from_iter(lines), [notice.as_str(), "warning: a"]);
    }
}
