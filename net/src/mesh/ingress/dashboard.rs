//! Sends requests to the dashboard on the managers.

use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HeaderValue, STRICT_TRANSPORT_SECURITY};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use shoal_agent::mesh::{Dashboard, Listeners};
use tokio::time::Instant;

use super::body::{self, RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::set_header;
use super::hop::{self, Tls};
use super::tls;
use super::upgrade::{Upgrade, switch_protocols};
use crate::limits::RateLimiter;
use crate::limits::admission::RemoteHost;
use crate::limits::shares::{FairLimit, FairPermit};

/// The header in which the ingress sends `KEY ADDRESS` to the dashboard: its key and the client's
/// address.
pub const DASHBOARD_CLIENT_HEADER: &str = "x-shoal-client";
/// Maximum number of one client's requests that wait for the dashboard's response.
const CLIENT_REQUESTS_MAX: usize = 32;
/// The same for all clients. It is below what a manager allows one node.
const REQUESTS_MAX: usize = 192;
/// Maximum number of one client's requests in a second.
const CLIENT_RATE_MAX: usize = 50;
/// Maximum number of all clients' requests in a second.
const RATE_MAX: usize = 500;

/// The limits for each client. A manager counts a connection for this node until it has read the
/// request's head.
pub(super) struct Limits {
    requests: Arc<FairLimit<RemoteHost>>,
    rate: Mutex<RateLimiter<RemoteHost>>,
}

impl Limits {
    pub(super) fn new() -> Self {
        Self {
            requests: Arc::new(FairLimit::new((REQUESTS_MAX, CLIENT_REQUESTS_MAX))),
            rate: Mutex::new(RateLimiter::new(Duration::from_secs(1), (RATE_MAX, CLIENT_RATE_MAX))),
        }
    }

    fn admit(&self, client: RemoteHost) -> Option<FairPermit<RemoteHost>> {
        if !self.rate.lock().allows(client, Instant::now()) {
            return None;
        }
        self.requests.take(client)
    }
}

/// Sends a request to the dashboard. Sessions belong to one manager, so all nodes use the first
/// that responds. The API is not served, because it needs client certificates.
pub(super) async fn forward(
    downstream: &Downstream,
    listeners: &Listeners,
    mut exchange: Exchange,
    body: RequestBody,
) -> Response {
    let Some(dashboard) = &listeners.dashboard else { return body::status(StatusCode::SERVICE_UNAVAILABLE) };
    if !matches!(exchange.path(), "/" | "/ui") && !exchange.path().starts_with("/ui/") {
        return body::status(StatusCode::NOT_FOUND);
    }

    let client = exchange.caller.ip;
    let Some(permit) = downstream.shared.ingress.dashboard_limits.admit(RemoteHost::of(client)) else {
        return body::status(StatusCode::TOO_MANY_REQUESTS);
    };

    let key = String::from_utf8_lossy(&dashboard.key.0);
    set_header(&mut exchange.head.headers, DASHBOARD_CLIENT_HEADER, &format!("{key} {client}"));
    let upgrade = Upgrade::take_from(&mut exchange);
    let mut request = Request::from_parts(exchange.head, body);
    hop::prepare_http1(&mut request);

    tokio::select! {
        biased;
        response = send(downstream, dashboard, request, upgrade) => response,
        () = permit.evicted() => body::status(StatusCode::TOO_MANY_REQUESTS),
    }
}

async fn send(
    downstream: &Downstream,
    dashboard: &Dashboard,
    request: Request<RequestBody>,
    upgrade: Option<Upgrade>,
) -> Response {
    let Ok(config) = tls::client_trusting(&dashboard.root) else {
        return body::status(StatusCode::INTERNAL_SERVER_ERROR);
    };
    for addr in &dashboard.managers {
        let tls = Tls { config: Arc::clone(&config), server_name: "localhost" };
        let Ok(mut sender) =
            hop::connect_direct(&downstream.shared, &addr.ip().to_string(), addr.port(), Some(tls)).await
        else {
            continue;
        };

        return match sender.send(request).await {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                switch_protocols(downstream, upgrade, response, None)
            }
            Ok(response) => require_https(hop::relay_direct(response)),
            Err(_) => body::status(StatusCode::BAD_GATEWAY),
        };
    }
    body::status(StatusCode::SERVICE_UNAVAILABLE)
}

/// Restricts browsers to HTTPS for a year. Subdomains are exempt, because they can be other
/// sites.
fn require_https(mut response: Response) -> Response {
    response.headers_mut().insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static("max-age=31536000"));
    response
}
