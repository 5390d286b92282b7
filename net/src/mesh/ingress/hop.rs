//! Starts a connection to the next server, and adapts messages between it and the client's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::{Method, Request, StatusCode, Uri, Version};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use shoal_agent::mesh::Route;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::body::{RequestBody, Response};
use super::headers::{items, remove_hop_by_hop, value};
use super::pool::Sender;
use crate::mesh::Shared;

/// Timeout for a TLS handshake with a task, and for connecting to a server that is not a task.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most that the kernel holds of an upload that a server does not read.
const UNSENT_BYTES: u32 = 64 << 10;
/// The receive buffer for a task on this host. The kernel doubles the value.
const LOCAL_WINDOW_BYTES: usize = 64 << 10;

/// Keeps the kernel from growing a receive buffer to megabytes, which only a distant server needs.
pub(super) fn limit_window(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_recv_buffer_size(LOCAL_WINDOW_BYTES);
}

/// How to start TLS with a server.
pub(super) struct Tls<'a> {
    pub(super) config: Arc<ClientConfig>,
    pub(super) server_name: &'a str,
}

/// Starts HTTP on a stream, after a TLS handshake if there are settings for one.
pub(super) async fn start(stream: TcpStream, tls: Option<Tls<'_>>, is_http2: bool) -> io::Result<Sender> {
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES);
    let Some(Tls { config, server_name }) = tls else { return Sender::start(stream, is_http2).await };

    let address = ServerName::IpAddress(stream.peer_addr()?.ip().into());
    let name = ServerName::try_from(server_name.to_owned()).unwrap_or(address);
    let handshake = Box::pin(TlsConnector::from(config).connect(name, stream));
    let stream = timeout(CONNECT_TIMEOUT, handshake).await??;

    Sender::start(Box::new(stream), is_http2).await
}

/// Starts HTTP on a connection to a task of `route`.
pub(super) async fn start_with_task(
    stream: TcpStream,
    route: &Route,
    is_tls: bool,
    is_http2: bool,
) -> io::Result<Sender> {
    let mut tls = None;
    if is_tls {
        tls = Some(Tls { config: super::tls::task_client(is_http2)?, server_name: &route.name });
    }
    start(stream, tls, is_http2).await
}

/// Opens an HTTP/1 connection to a server that is not a task.
pub(super) async fn connect_direct(
    shared: &Shared,
    host: &str,
    port: u16,
    tls: Option<Tls<'_>>,
) -> io::Result<Sender> {
    let stream = timeout(CONNECT_TIMEOUT, shared.connect_external(host, port)).await??;
    start(stream, tls, false).await
}

/// Adapts a request to a connection with HTTP/1.1.
pub(super) fn prepare_http1(request: &mut Request<RequestBody>) {
    // Without these headers, the body of a GET would be dropped, and some servers reject an empty
    // POST.
    if !request.headers().contains_key(CONTENT_LENGTH) {
        if !request.body().is_end_stream() {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        } else if matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH) {
            request.headers_mut().insert(CONTENT_LENGTH, 0.into());
        }
    }

    RequestBody::await_approval(request);
    *request.version_mut() = Version::HTTP_11;
}

/// Adapts a request to a connection with HTTP/2.
pub(super) fn prepare_http2(request: &mut Request<RequestBody>, is_tls: bool) -> Result<(), StatusCode> {
    let host = request.headers_mut().remove(HOST).unwrap_or(HeaderValue::from_static("localhost"));
    let uri = Uri::builder()
        .scheme(if is_tls { "https" } else { "http" })
        .authority(host.as_bytes())
        .path_and_query(request.uri().path_and_query().map_or("/", |target| target.as_str()));
    *request.uri_mut() = uri.build().map_err(|_| StatusCode::BAD_REQUEST)?;

    RequestBody::await_approval(request);
    *request.version_mut() = Version::HTTP_2;
    Ok(())
}

/// Removes a response's hop-by-hop headers, and normalizes its length.
pub(super) fn detach<B>(response: &mut hyper::Response<B>) {
    let has_content = response.status() != StatusCode::NO_CONTENT;
    let headers = response.headers_mut();

    // HTTP/2 clients reject a repeated length, and one without content.
    let length = items(headers, CONTENT_LENGTH).next().map(value);
    match length {
        Some(length) if has_content && !headers.contains_key(TRANSFER_ENCODING) => {
            headers.insert(CONTENT_LENGTH, length)
        }
        _ => headers.remove(CONTENT_LENGTH),
    };

    remove_hop_by_hop(headers);
    *response.version_mut() = Version::HTTP_11;
}

/// Passes on the response of a server that is not a task.
pub(super) fn relay_direct(mut response: hyper::Response<Incoming>) -> Response {
    detach(&mut response);
    response.map(|body| body.map_err(io::Error::other).boxed_unsync())
}
