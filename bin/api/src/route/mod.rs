//! Routes requests to handlers. Requests that do not concern the swarm are proxied to the engine.
//!
//! Every listener uses the same service. A request passes through these steps:
//!
//! 1. [`middleware::count_rejections`] records the outcome.
//! 2. [`middleware::decode_path`] decodes the path, and checks and removes the API version.
//! 3. [`authorize::authorize`] identifies the client and decides whether it may send the request.
//!    For a user, the remaining steps and the response's body run in that user's share of threads.
//! 4. The router selects a route in [`table`], in [`v1`] or in an extension. On a cluster endpoint,
//!    the routes in [`cluster::routes`] take precedence.
//! 5. [`middleware::restore_request`] restores the URI that the client sent.
//! 6. [`middleware::reject_cross_site`] protects the API. Extensions have their own checks.

pub(crate) mod authorize;
mod middleware;
mod operation;
mod table;
mod v1;

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

#[cfg(test)]
pub(crate) use self::table::api as all_routes;
pub use self::table::is_own_path;
use crate::cluster;
use crate::context::Routers;
use crate::context::extract::Ctx;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::listen::Access;
use crate::http::path::RequestPath;

/// Builds the routes for all listeners.
pub(crate) fn routers(extensions: Router) -> Routers {
    let routes = table::api().into_router().layer(from_fn(middleware::reject_cross_site)).merge(extensions);
    // These layers wrap the router, because `Router::layer` would run them after routing.
    let service = ServiceBuilder::new()
        .layer(from_fn(middleware::count_rejections))
        .layer(from_fn(middleware::decode_path))
        .layer(from_fn(authorize::authorize))
        .layer(from_fn(select_endpoint))
        .service(finish(routes));
    let dry_run =
        ServiceBuilder::new().layer(from_fn(middleware::decode_path)).service(finish(table::dry_run()));
    Routers {
        api: BoxCloneSyncService::new(service),
        node: finish(table::api().into_router()),
        dry_run: BoxCloneSyncService::new(dry_run),
    }
}

/// On a cluster endpoint, sends Docker Engine requests to [`cluster::routes`]. All other requests
/// continue to the node endpoint's routes.
async fn select_endpoint(
    context: Ctx,
    path: RequestPath,
    request: Request,
    next: Next,
) -> Result<HttpResponse, HttpError> {
    static ROUTES: LazyLock<Router> = LazyLock::new(|| {
        finish(cluster::routes::all().into_router().layer(from_fn(middleware::reject_cross_site)))
    });
    if context.identity.access != Access::Cluster || is_own_path(&path) {
        return Ok(next.run(request).await);
    }
    if let Err(error) = context.api.state() {
        crate::http::body::discard(request.into_body()).await;
        return Err(error.into());
    }
    let Ok(response) = ROUTES.clone().oneshot(request).await;
    Ok(response)
}

/// Prepares `routes` for use behind [`middleware::decode_path`].
fn finish(routes: Router) -> Router {
    // `with_state` builds each handler's service now instead of for every request.
    routes.layer(from_fn(middleware::restore_request)).with_state(())
}
