//! Routes requests to handlers. Requests that do not concern the swarm are proxied to the engine.
//!
//! Every listener uses the same service. A request passes through these steps:
//!
//! 1. [`middleware::count_rejections`] records the outcome.
//! 2. [`middleware::decode_path`] decodes the path, and checks and removes the API version.
//! 3. [`access::layer::authorize`] identifies the client and decides whether it may send the request.
//! 4. The router selects a route in [`table`] or in an extension. On a cluster endpoint, the routes
//!    in [`cluster::routes`] take precedence.
//! 5. [`middleware::restore_request`] restores the URI that the client sent.
//! 6. [`middleware::reject_cross_site`] protects the API. Extensions have their own checks.

mod extract;
mod methods;
mod middleware;
mod path;
mod table;

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use bytes::Bytes;
use hyper::http::request::Parts;
use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

pub(crate) use self::extract::{Call, Ctx};
pub(crate) use self::methods::Routes;
pub use self::path::RequestPath;
pub(crate) use self::path::{API_MAX, API_MIN, ApiVersion, version_of};
#[cfg(test)]
pub(crate) use self::table::api as all_routes;
pub(crate) use self::table::target;
use crate::body::HttpResponse;
use crate::context::Context;
use crate::error::HttpError;
use crate::listen::Access;
use crate::{access, cluster};

/// The routes with their middleware. Each request must have an `Arc<Context>` extension.
pub(crate) type ApiService = BoxCloneSyncService<Request, HttpResponse, Infallible>;

/// Builds the service for all listeners.
pub(crate) fn service(extensions: Router) -> ApiService {
    let routes = table::api().router.layer(from_fn(middleware::reject_cross_site)).merge(extensions);
    // These layers wrap the router, because `Router::layer` would run them after routing.
    let service = ServiceBuilder::new()
        .layer(from_fn(middleware::count_rejections))
        .layer(from_fn(middleware::decode_path))
        .layer(from_fn(access::layer::authorize))
        .layer(from_fn(select_endpoint))
        .service(finish(routes));
    BoxCloneSyncService::new(service)
}

/// On a cluster endpoint, sends Docker Engine requests to [`cluster::routes`]. All other requests
/// continue to the node endpoint's routes.
async fn select_endpoint(
    context: Ctx,
    path: RequestPath,
    request: Request,
    next: Next,
) -> Result<HttpResponse, HttpError> {
    static ROUTES: LazyLock<Router> =
        LazyLock::new(|| finish(cluster::routes::all().router.layer(from_fn(middleware::reject_cross_site))));
    let first = path.segment(0);
    let is_shared = matches!(first, "swarm" | "shoal" | "ui") || table::OBJECTS.contains(&first);
    if context.access != Access::Cluster || is_shared {
        return Ok(next.run(request).await);
    }
    if let Err(error) = context.api.state() {
        crate::body::discard(request.into_body()).await;
        return Err(error.into());
    }
    let Ok(response) = ROUTES.clone().oneshot(request).await;
    Ok(response)
}

/// Handles a request of the cluster endpoint as the node endpoint does.
pub(crate) async fn as_node(path: RequestPath, mut request: Request) -> Result<HttpResponse, HttpError> {
    static ROUTES: LazyLock<Router> = LazyLock::new(|| finish(table::api().router));
    let original = std::mem::replace(request.uri_mut(), path.routing_uri()?);
    request.extensions_mut().insert(axum::extract::OriginalUri(original));
    let Ok(response) = ROUTES.clone().oneshot(request).await;
    Ok(response)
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
