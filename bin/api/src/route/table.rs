//! The API's route tables.
//!
//! A literal segment takes precedence over a parameter, regardless of the method. A route such as
//! `/services/create` therefore repeats the methods of `/services/{id}`, so that a service can be
//! named `create`.

use axum::Router;
use axum::extract::{FromRequest as _, Request};
use hyper::{Method, Uri};
use shoal_model::ContentKind;
use shoal_state::protection::Work;

use crate::cluster::containers::{explain_existing, explain_request};
use crate::context::extract::{Call, Ctx};
use crate::engine::proxy;
use crate::handlers::containers::Host;
use crate::handlers::{
    backup_destination, backups, certificates, container_list, container_views, containers, contents, doctor,
    events, explain, forward, history, ingress, log_search, logs, names, networks, nodes, notifications,
    overview, peers, plans, ports, prune, remote, schedules, services, swarm, system, tasks, tenants, tokens,
    users, volume_moves, volume_protection, volumes,
};
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::path::{RequestPath, target};
use crate::http::query::Query;
use crate::http::routes::{Routes, delete, get, post};

/// First path segments of the endpoints in [`object_routes`].
pub(super) const OBJECTS: [&str; 5] = ["nodes", "services", "tasks", "secrets", "configs"];

/// Returns all routes of the API.
pub(crate) fn api() -> Routes {
    let tables = [
        engine_routes,
        swarm_routes,
        object_routes,
        log_routes,
        shoal_routes,
        ingress_routes,
        protection_routes,
        access_routes,
    ];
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
    object_routes(Routes::new(unmatched_in_dry_run))
        .route("/networks/{id}", network.clone())
        .route(
            "/networks/create",
            network.post(async |c: Call| networks::create_cluster_network(&c.context, &c.body).await),
        )
        .router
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
        .route("/tasks/{id}", get(async |c: Call| tasks::inspect(&c.context, c.path.id()).await))
        .route("/shoal/v1/schedules", get(async |c: Call| schedules::list(&c.context, &c.query).await));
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

/// Adds Shoal's own endpoints.
fn shoal_routes(routes: Routes) -> Routes {
    routes
        .route("/shoal/v1/managers", post(async |c: Call| swarm::set_managers(&c.context, &c.body).await))
        .route(
            "/shoal/v1/plan",
            post(async |context: Ctx, request: Request| plans::make(&context, request).await),
        )
        .route(
            "/shoal/v1/apply",
            post(async |context: Ctx, request: Request| plans::apply(&context, request).await),
        )
        .route("/shoal/v1/ports", get(async |c: Call| ports::list(&c.context, &c.query)))
        .route(
            "/shoal/v1/explain",
            get(async |c: Call| match c.query.get("container") {
                Some(container) => explain_existing(&c.context, container).await,
                None => explain::service(&c.context, &c.query).await,
            }),
        )
        .route("/shoal/v1/explain/container", post(explain_request))
        .route(
            "/shoal/v1/backups",
            get(async |c: Call| backups::list(&c.context).await)
                .post(async |c: Call| backups::create(&c.context).await),
        )
        .route(
            "/shoal/v1/backups/{name}",
            get(async |c: Call| backups::download(&c.context, c.path.segment(3)).await),
        )
        .route("/shoal/v1/backup-key", post(async |c: Call| backups::key(&c.context, &c.body).await))
        .route(
            "/shoal/v1/restore",
            get(async |c: Call| backups::status(&c.context).await).post(
                async |context: Ctx, query: Query, request: Request| {
                    backups::restore(&context, &query, request).await
                },
            ),
        )
        .route(
            "/shoal/v1/restore/verify",
            post(async |context: Ctx, request: Request| backups::verify(&context, request).await),
        )
        .route("/shoal/v1/restore/follow", post(async |c: Call| backups::follow(&c.context).await))
        .route("/shoal/v1/restore/resume", post(async |c: Call| backups::resume(&c.context, &c.body).await))
        .route("/shoal/v1/containers", get(async |c: Call| container_list::list(&c.context, &c.query).await))
        .route("/shoal/v1/engines", get(async |c: Call| crate::handlers::engines::list(&c.context).await))
        .route("/shoal/v1/logs", get(async |c: Call| log_search::list(&c.context, &c.query)))
        .route(
            "/shoal/v1/notifications",
            get(async |c: Call| notifications::list(&c.context).await)
                .post(async |c: Call| notifications::add(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/notifications/{name}",
            delete(async |c: Call| notifications::remove(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/notifications/{name}/test",
            post(async |c: Call| notifications::test(&c.context, c.path.segment(3)).await),
        )
        .route("/shoal/v1/history", get(async |c: Call| history::list(&c.context, &c.query).await))
        .route("/shoal/v1/doctor", get(async |c: Call| doctor::run(&c.context, &c.query).await))
        .route("/shoal/v1/overview", get(async |c: Call| overview::show(&c.context)))
        .route("/shoal/v1/names", get(async |c: Call| names::list(&c.context, &c.query).await))
        .route("/shoal/v1/peers", get(async |c: Call| peers::list(&c.context).await))
        .route(
            "/shoal/v1/peers/{name}",
            get(async |c: Call| peers::inspect(&c.context, c.path.segment(3)).await)
                .post(async |c: Call| peers::add(&c.context, c.path.segment(3), &c.body).await)
                .delete(async |c: Call| peers::remove(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/peers/{name}/token",
            post(async |c: Call| peers::create_token(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/peers/{name}/exports",
            post(async |c: Call| peers::set_exports(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/tokens",
            get(async |c: Call| tokens::list(&c.context).await)
                .post(async |c: Call| tokens::create(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/tokens/{name}",
            get(async |c: Call| tokens::inspect(&c.context, c.path.segment(3)).await)
                .delete(async |c: Call| tokens::remove(&c.context, c.path.segment(3)).await),
        )
        .route("/shoal/v1/volumes", get(async |c: Call| volumes::list(&c.context).await))
        .route(
            "/shoal/v1/volume-moves",
            get(async |c: Call| volume_moves::list(&c.context).await)
                .post(async |c: Call| volume_moves::start(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/cancel",
            post(async |c: Call| volume_moves::cancel(&c.context, c.path.segment(3), &c.query).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/archive",
            get(async |c: Call| volume_moves::export(&c.context, c.path.segment(3), &c.query).await).put(
                async |context: Ctx, path: RequestPath, request: Request| {
                    volume_moves::import(&context, path.segment(3), request.into_body()).await
                },
            ),
        )
        .route(
            "/shoal/v1/volumes/{name}",
            get(async |c: Call| volumes::inspect(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/pin",
            post(async |c: Call| volumes::pin(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/unpin",
            post(async |c: Call| volumes::unpin(&c.context, c.path.segment(3)).await),
        )
}

fn protection_routes(routes: Routes) -> Routes {
    routes
        .route(
            "/shoal/v1/backup-destination",
            get(async |c: Call| backup_destination::inspect(&c.context).await)
                .post(async |c: Call| backup_destination::set(&c.context, &c.body).await)
                .delete(async |c: Call| backup_destination::remove(&c.context).await),
        )
        .route(
            "/shoal/v1/backup-destination/upload",
            post(async |c: Call| backup_destination::request(&c.context, Work::Upload).await),
        )
        .route(
            "/shoal/v1/backup-destination/verify",
            post(async |c: Call| backup_destination::request(&c.context, Work::Verification).await),
        )
        .route(
            "/shoal/v1/restore/download",
            post(async |context: Ctx, request: Request| {
                backup_destination::download_newest(&context, request).await
            }),
        )
        .route(
            "/shoal/v1/volume-backups",
            get(async |c: Call| volume_protection::list_backups(&c.context, &c.query).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/backup",
            post(async |c: Call| volume_protection::back_up(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/promote",
            post(async |c: Call| volume_protection::promote(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/volumes/{name}/restore",
            post(async |c: Call| volume_protection::restore(&c.context, c.path.segment(3), &c.body).await),
        )
}

fn ingress_routes(routes: Routes) -> Routes {
    routes
        .route(
            "/shoal/v1/ingress",
            get(async |c: Call| ingress::inspect(&c.context).await)
                .post(async |c: Call| ingress::update(&c.context, &c.body).await),
        )
        .route("/shoal/v1/routes", get(async |c: Call| ingress::list_routes(&c.context).await))
        .route(
            "/shoal/v1/certificates",
            get(async |c: Call| certificates::list(&c.context).await)
                .post(async |c: Call| certificates::add(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/certificates/{name}",
            delete(async |c: Call| certificates::remove(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/certificates/{name}/renew",
            post(async |c: Call| certificates::renew(&c.context, c.path.segment(3)).await),
        )
}

/// Adds the endpoints for remote access, users, tenants and the audit log.
fn access_routes(routes: Routes) -> Routes {
    routes
        .route(
            "/shoal/v1/remote",
            get(async |c: Call| remote::inspect(&c.context).await)
                .post(async |c: Call| remote::enable(&c.context, &c.body).await)
                .delete(async |c: Call| remote::disable(&c.context).await),
        )
        .route(
            "/shoal/v1/users",
            get(async |c: Call| users::list(&c.context).await)
                .post(async |c: Call| users::create(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/users/{name}",
            get(async |c: Call| users::inspect(&c.context, c.path.segment(3)).await)
                .delete(async |c: Call| users::remove(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/users/{name}/update",
            post(async |c: Call| users::update(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/users/{name}/renew",
            post(async |c: Call| users::renew(&c.context, c.path.segment(3), &c.body).await),
        )
        .route(
            "/shoal/v1/tenants",
            get(async |c: Call| tenants::list(&c.context).await)
                .post(async |c: Call| tenants::create(&c.context, &c.body).await),
        )
        .route(
            "/shoal/v1/tenants/{name}",
            get(async |c: Call| tenants::inspect(&c.context, c.path.segment(3)).await)
                .delete(async |c: Call| tenants::remove(&c.context, c.path.segment(3)).await),
        )
        .route(
            "/shoal/v1/tenants/{name}/update",
            post(async |c: Call| tenants::update(&c.context, c.path.segment(3), &c.body).await),
        )
        .route("/shoal/v1/whoami", get(async |c: Call| users::whoami(&c.context).await))
        .route("/shoal/v1/audit", get(async |c: Call| users::audit(&c.context, &c.query).await))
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
        ["swarm" | "shoal" | "ui", ..] => not_found(request).await,
        [first, ..] if OBJECTS.contains(first) => not_found(request).await,
        _ => proxy::forward(&context, request).await,
    }
}

async fn unmatched_in_dry_run(path: RequestPath, request: Request) -> Result<HttpResponse, HttpError> {
    if OBJECTS.contains(&path.segment(0)) {
        return not_found(request).await;
    }
    Err(HttpError::invalid(format!(
        "{} {} cannot be planned: only changes to services, nodes, networks, secrets and \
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
