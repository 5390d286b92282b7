//! Routes requests to handlers. Requests that do not concern the swarm are proxied to the engine.
//!
//! Every listener uses the same service. A request passes through these steps:
//!
//! 1. [`middleware::count_rejections`] records the outcome.
//! 2. [`middleware::decode_path`] decodes the path, and checks and removes the API version.
//! 3. [`middleware::check_access`] decides whether the listener allows the request.
//! 4. The router selects a route in [`table`] or in the dashboard.
//! 5. [`middleware::restore_request`] restores the URI that the client sent.
//! 6. [`middleware::reject_cross_site`] protects the API. The dashboard has its own checks.

mod extract;
mod middleware;
mod path;
mod table;

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::from_fn;
use bytes::Bytes;
use hyper::http::request::Parts;
use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

pub use self::path::RequestPath;
pub(crate) use self::path::{API_MAX, API_MIN, ApiVersion, version_of};
use crate::body::HttpResponse;
use crate::context::Context;

/// The routes with their middleware. Each request must have an `Arc<Context>` extension.
pub(crate) type ApiService = BoxCloneSyncService<Request, HttpResponse, Infallible>;

/// Builds the service for all listeners.
pub(crate) fn service(dashboard: Router) -> ApiService {
    let routes = table::api().layer(from_fn(middleware::reject_cross_site)).merge(dashboard);
    // These layers wrap the router, because `Router::layer` would run them after routing.
    let service = ServiceBuilder::new()
        .layer(from_fn(middleware::count_rejections))
        .layer(from_fn(middleware::decode_path))
        .layer(from_fn(middleware::check_access))
        .service(finish(routes));
    BoxCloneSyncService::new(service)
}

/// Handles a request as part of a dry run. `context` must be backed by a `PlannedCluster`.
pub(crate) async fn planned(context: &Context, head: Parts, bytes: Bytes) -> HttpResponse {
    static ROUTES: LazyLock<Router> = LazyLock::new(|| finish(table::dry_run()));
    let mut request = Request::from_parts(head, Body::from(bytes));
    request.extensions_mut().insert(Arc::new(context.clone()));
    let service = ServiceBuilder::new().layer(from_fn(middleware::decode_path)).service(ROUTES.clone());
    let Ok(response) = BoxCloneSyncService::new(service).oneshot(request).await;
    response
}

/// Prepares `routes` for use behind [`middleware::decode_path`].
fn finish(routes: Router) -> Router {
    // `with_state` builds each handler's service now instead of for every request.
    routes.layer(from_fn(middleware::restore_request)).with_state(())
}
