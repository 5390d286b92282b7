//! The route tables of the Docker API.
//!
//! A literal segment takes precedence over a parameter, regardless of the method. A route such as
//! `/services/create` therefore repeats the methods of `/services/{id}`, so that a service can be
//! named `create`.

use axum::Router;
use axum::extract::{FromRequest as _, Request};
use hyper::{Method, Uri};
use shoal_model::ContentKind;

use super::v1;
use crate::context::extract::{Call, Ctx};
use crate::engine::proxy;
use crate::handlers::containers::Host;
use crate::handlers::{
    container_views, containers, contents, events, forward, logs, networks, nodes, prune, services, swarm,
    system, tasks, volumes,
};
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::path::{RequestPath, target};
use crate::http::query::Query;
use crate::http::routes::{Routes, delete, get, post};

/// First path segments of the endpoints in [`object_routes`].
const OBJECTS: [&str; 5] = ["nodes", "services", "tasks", "secrets", "configs"];

/// Returns whether only Shoal serves `path`, so that the request must never reach an engine.
#[must_use]
pub fn is_own_path(path: &RequestPath) -> bool {
    let first = path.segment(0);
    matches!(first, "swarm" | "shoal" | "ui") || OBJECTS.contains(&first)
}

/// Returns all routes of the API.
pub(crate) fn api() -> Routes {
    let tables = [engine_routes, swarm_routes, object_routes, log_routes, v1::plannable, v1::others];
    let routes = tables.into_iter().fold(Routes::new(unmatched), |routes, add| add(routes));
    // The only route that also handles `HEAD`.
    let ping = async |context: Ctx, method: Method| system::ping(&context, &method).await;
    routes.route("/_ping", get(ping).head(ping))
}

/// Returns the routes that a dry run can use. None of them forwards the request to the engine.
pub(super) fn dry_run() -> Router {
    let network = delete(async |context: Ctx, path: RequestPath| {
        let removed = networks::remove_cluster_network(&context, path.id()).await?;
        removed.ok_or_else(|| HttpError::not_found(format!("network {} not found", path.id())))
    });
    v1::plannable(object_routes(Routes::new(unmatched_in_dry_run)))
        .route("/networks/{id}", network.clone())
        .route(
            "/networks/create",
            network.post(async |c: Call| networks::create_cluster_network(&c.context, &c.body).await),
        )
        .into_router()
}

/// Adds the engine's endpoints that Shoal extends. Their handlers may forward the request.
fn engine_routes(routes: Routes) -> Routes {
    let network = get(async |context: Ctx, path: RequestPath, request: Request| {
        networks::inspect(&context, request, path.id()).await
    })
    .delete(async |context: Ctx, path: RequestPath, request: Request| {
        networks::remove(&context, request, path.id()).await
    });
    routes
        .route("/version", get(async |context: Ctx, uri: Uri| system::version(&context, target(&uri)).await))
        .route("/info", get(async |context: Ctx, uri: Uri| system::info(&context, target(&uri)).await))
        .route("/events", get(async |context: Ctx, request: Request| events::stream(&context, request).await))
        .route(
            "/networks",
            get(async |context: Ctx, uri: Uri, query: Query| {
                networks::list(&context, target(&uri), &query).await
            }),
        )
        .route("/networks/{id}", network.clone())
        .route(
            "/networks/prune",
            network.clone().post(async |context: Ctx, query: Query| prune::networks(&context, &query).await),
        )
        .route(
            "/networks/create",
            network.post(async |context: Ctx, request: Request| networks::create(&context, request).await),
        )
        .route(
            "/networks/{id}/connect",
            post(async |context: Ctx, path: RequestPath, request: Request| {
                containers::connect(&context, Host::LOCAL, request, path.id()).await
            }),
        )
        .route(
            "/networks/{id}/disconnect",
            post(async |context: Ctx, path: RequestPath, request: Request| {
                containers::disconnect(&context, Host::LOCAL, request, path.id()).await
            }),
        )
        .route(
            "/volumes/{name}",
            delete(async |context: Ctx, path: RequestPath, request: Request| {
                volumes::remove(&context, path.id(), request).await
            }),
        )
        .route(
            "/containers/create",
            post(async |context: Ctx, request: Request| containers::create(&context, request).await),
        )
        .route(
            "/containers/{id}/rename",
            post(async |context: Ctx, path: RequestPath, request: Request| {
                containers::rename(&context, Host::LOCAL, request, path.id()).await
            }),
        )
}

fn swarm_routes(routes: Routes) -> Routes {
    routes
        .route("/swarm", get(async |c: Call| swarm::inspect(&c.context).await))
        .route("/swarm/init", post(async |c: Call| swarm::init(&c.context, &c.body).await))
        .route("/swarm/join", post(async |c: Call| swarm::join(&c.context, &c.body).await))
        .route("/swarm/leave", post(async |c: Call| swarm::leave(&c.context, &c.query).await))
        .route("/swarm/update", post(async |c: Call| swarm::update(&c.context, &c.query, &c.body).await))
        .route("/swarm/unlockkey", get(async |c: Call| swarm::unlock_key(&c.context).await))
        .route("/swarm/unlock", post(async |c: Call| swarm::unlock(&c.context, &c.body).await))
}

/// Adds the endpoints that only use the cluster state, and therefore also work in dry runs.
fn object_routes(routes: Routes) -> Routes {
    let node = get(async |c: Call| nodes::inspect(&c.context, c.path.id()).await)
        .delete(async |c: Call| nodes::remove(&c.context, c.path.id(), &c.query).await);
    let service = get(async |c: Call| services::inspect(&c.context, c.path.id(), &c.query).await)
        .delete(async |c: Call| services::remove(&c.context, c.path.id()).await);
    let routes = routes
        .route("/nodes", get(async |c: Call| nodes::list(&c.context, &c.query).await))
        .route("/nodes/{id}", node)
        .route(
            "/nodes/{id}/update",
            post(async |c: Call| nodes::update(&c.context, c.path.id(), &c.query, &c.body).await),
        )
        .route("/services", get(async |c: Call| services::list(&c.context, &c.query).await))
        .route("/services/{id}", service.clone())
        .route(
            "/services/create",
            service.post(async |c: Call| services::create(&c.context, &c.headers, &c.body).await),
        )
        .route(
            "/services/{id}/update",
            post(async |c: Call| {
                services::update(&c.context, c.path.id(), &c.query, &c.headers, &c.body).await
            }),
        )
        .route("/tasks", get(async |c: Call| tasks::list(&c.context, &c.query, &c.headers).await))
        .route("/tasks/{id}", get(async |c: Call| tasks::inspect(&c.context, c.path.id()).await));
    let routes = content_routes(routes, "/secrets", ContentKind::Secret);
    content_routes(routes, "/configs", ContentKind::Config)
}

fn content_routes(routes: Routes, prefix: &str, kind: ContentKind) -> Routes {
    let list = move |c: Call| async move { contents::list(&c.context, kind, &c.query).await };
    let create = move |c: Call| async move { contents::create(&c.context, kind, &c.body).await };
    let inspect = move |c: Call| async move { contents::inspect(&c.context, kind, c.path.id()).await };
    let remove = move |c: Call| async move { contents::remove(&c.context, kind, c.path.id()).await };
    let update = move |c: Call| async move {
        contents::update(&c.context, kind, c.path.id(), &c.query, &c.body).await
    };
    routes
        .route(prefix, get(list))
        .route(&format!("{prefix}/{{id}}"), get(inspect).delete(remove))
        .route(&format!("{prefix}/create"), get(inspect).delete(remove).post(create))
        .route(&format!("{prefix}/{{id}}/update"), post(update))
}

fn log_routes(routes: Routes) -> Routes {
    routes
        .route(
            "/services/{id}/logs",
            get(async |context: Ctx, path: RequestPath, uri: Uri| {
                logs::of_service(&context, path.id(), &uri).await
            }),
        )
        .route(
            "/tasks/{id}/logs",
            get(async |context: Ctx, path: RequestPath, uri: Uri| {
                logs::of_task(&context, path.id(), &uri).await
            }),
        )
}

/// Forwards a request that has no route to an engine, unless its path belongs to Shoal.
async fn unmatched(context: Ctx, path: RequestPath, request: Request) -> Result<HttpResponse, HttpError> {
    match &path.segments()[..] {
        ["containers", "json"] if request.method() == Method::GET => {
            container_views::list(&context, request).await
        }
        ["containers", id, action @ ..] if !action.is_empty() || request.method() == Method::DELETE => {
            forward::container(&context, request, id, action).await
        }
        ["exec", id, ..] => forward::exec(&context, request, id).await,
        _ if is_own_path(&path) => not_found(request).await,
        _ => proxy::forward(&context, request).await,
    }
}

async fn unmatched_in_dry_run(path: RequestPath, request: Request) -> Result<HttpResponse, HttpError> {
    if OBJECTS.contains(&path.segment(0)) {
        return not_found(request).await;
    }
    Err(HttpError::invalid(format!(
        "{} {} cannot be planned: only changes to stacks, services, nodes, networks, secrets and \
         configs are supported",
        request.method(),
        request.uri().path()
    )))
}

/// Reads the request before rejecting it, so that a client that is still sending sees the error.
async fn not_found(request: Request) -> Result<HttpResponse, HttpError> {
    Call::from_request(request, &()).await?;
    Err(HttpError::no_route())
}
