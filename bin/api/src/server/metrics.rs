//! Prometheus metrics endpoint. It has its own address and no TLS, since it only exposes metrics.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use shoal_net::limits::shares::{FairLimit, FairPermit};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tower::ServiceExt as _;

use crate::http::accept::accept_until_stopped;
use crate::http::shutdown::{GRACE, close_if_stopping, serve_until_stopped};

/// Content type of the metrics response.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Maximum number of concurrent connections. Clients are unauthenticated, so at the limit the
/// longest-idle connection is closed to admit a new one.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for reading request headers, which also limits idle time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);

/// Renders the metrics in OpenMetrics text format.
type Render = Arc<dyn Fn() -> String + Send + Sync>;

/// Serves the output of `render` at `GET /metrics` until `stop` becomes true.
///
/// Calls `bound` with the actual address, which is useful with port 0.
///
/// # Errors
/// Fails if `addr` cannot be bound.
pub async fn serve_metrics(
    addr: SocketAddr,
    render: Render,
    stop: watch::Receiver<bool>,
    bound: impl FnOnce(SocketAddr),
) -> io::Result<()> {
    let listener = shoal_net::handover::listen(addr)?;
    bound(listener.local_addr()?);
    let routes = routes(render);
    let permits = Arc::new(FairLimit::anonymous(CONNECTIONS_MAX));
    accept_until_stopped("metrics", listener, stop.clone(), |(stream, _)| {
        Some(connection(stream, routes.clone(), permits.displace(), stop.clone()))
    })
    .await;
    Ok(())
}

async fn connection(stream: TcpStream, routes: Router, permit: FairPermit<()>, stop: watch::Receiver<bool>) {
    let service = service_fn(|request: Request<Incoming>| {
        permit.renew();
        let (response, stop) = (routes.clone().oneshot(request), &stop);
        async move { response.await.map(|response| close_if_stopping(response, stop)) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    let serving = pin!(serving);
    tokio::select! {
        biased;
        ended = serve_until_stopped(serving, |it| it.graceful_shutdown(), stop.clone(), GRACE) => {
            if let Err(error) = ended {
                tracing::debug!(%error, "metrics connection failed");
            }
        }
        () = permit.evicted() => tracing::debug!("closed metrics connection: connection limit reached"),
    }
}

fn routes(render: Render) -> Router {
    Router::new()
        .route("/metrics", get(async |render: State<Render>| ([(CONTENT_TYPE, OPEN_METRICS)], (render.0)())))
        .route("/", get(async || "Shoal's metrics are at /metrics\n"))
        .fallback(async || (StatusCode::NOT_FOUND, "not found: metrics are at /metrics\n"))
        .layer(from_fn(require_get))
        .with_state(render)
}

async fn require_get(request: Request, next: Next) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return (StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET\n").into_response();
    }
    next.run(request).await
}
