//! Checks a suspected task with a request of the proxy's own.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hyper::header::{HOST, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode};
use shoal_agent::mesh::Route;
use shoal_agent::traffic::ProbeFailure;
use shoal_model::TaskId;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::body::RequestBody;
use super::hop;
use crate::mesh::Shared;
use crate::mesh::client::{Attempt, ConnectFailure, Destination, LAST_CONNECT_TIMEOUT};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the task's node waits, so that a full accept queue is not taken for a silent node.
const CONNECT_TIMEOUT: Duration = LAST_CONNECT_TIMEOUT.saturating_add(Duration::from_secs(1));

/// How a task expects its requests. The probe is always `GET /`, so no client can make it expensive.
#[derive(Debug, Clone, Default)]
pub(in crate::mesh) struct HttpProbe {
    pub(super) host: Option<HeaderValue>,
    pub(super) is_http2: bool,
    pub(super) is_tls: bool,
}

/// Connects to a port of a task, and sends a request if `http` is set. A task that is about to stop
/// passes.
pub(in crate::mesh) async fn probe(
    shared: &Shared,
    route: &Route,
    task: TaskId,
    port: u16,
    http: Option<&HttpProbe>,
) -> Result<(), ProbeFailure> {
    let backend = route.backends.get(task).ok_or(ProbeFailure::Failed)?;
    let attempt = Attempt { route, backend, port, within: CONNECT_TIMEOUT };
    let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));

    let started = Instant::now();
    let stream = match attempt.open::<TcpStream>(shared, (unspecified, unspecified)).await {
        Ok(Destination::Local(stream) | Destination::Remote(stream)) => stream,
        Err(ConnectFailure::Draining) => return Ok(()),
        Err(ConnectFailure::Failed(_)) if started.elapsed() >= LAST_CONNECT_TIMEOUT => {
            return Err(ProbeFailure::TimedOut);
        }
        Err(ConnectFailure::Failed(_)) => return Err(ProbeFailure::Failed),
        Err(ConnectFailure::Silent(_)) => return Err(ProbeFailure::Unreachable),
    };
    let Some(http) = http else { return Ok(()) };

    match timeout(RESPONSE_TIMEOUT, request_root(stream, route, http)).await {
        Ok(Some(status)) if status.is_server_error() => Err(ProbeFailure::ServerError),
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(ProbeFailure::Failed),
        Err(_) => Err(ProbeFailure::TimedOut),
    }
}

async fn request_root(stream: TcpStream, route: &Route, http: &HttpProbe) -> Option<StatusCode> {
    let mut request = Request::new(RequestBody::default());
    let host = http.host.clone().unwrap_or(HeaderValue::from_static("localhost"));
    request.headers_mut().insert(HOST, host);
    request.headers_mut().insert(USER_AGENT, HeaderValue::from_static("shoal-probe"));

    if http.is_http2 {
        hop::prepare_http2(&mut request, http.is_tls).ok()?;
    }

    let mut sender = hop::start_with_task(stream, route, http.is_tls, http.is_http2).await.ok()?;
    Some(sender.send(request).await.ok()?.status())
}
