//! The container routes of the cluster endpoint.

mod addresses;
mod change;
mod create;
mod draft;
mod filter;
mod find;
mod inspect;
mod json;
mod list;
pub(super) mod settings;
mod socket;
mod view;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest as _, Request};
use hyper::{StatusCode, Uri};
use serde_json::json;
use shoal_model::{AuditKind, ClusterContainerSpec, ContainerState, NodeId, TaskId};
use shoal_state::store::{ContainerChange, State};

pub(crate) use self::create::{explain_request, explain_scheduling};
use self::find::{Found, find, no_such_container, node_named};
use super::images;
use crate::context::Context;
use crate::context::extract::Call;
use crate::engine::{engines, proxy, remote};
use crate::handlers::containers::{self, Host};
use crate::handlers::forward;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::{ApiVersion, RequestPath};
use crate::http::query::{Query, escape};
use crate::lookup;

/// The last path segments that an engine accepts after a container's name.
const ACTIONS: &str = "archive attach changes checkpoints exec export json kill logs pause rename resize \
    restart start stats stop top unpause update wait";
/// Time that a request waits for a node to report its containers.
const SYNC_WAIT: Duration = Duration::from_secs(2);

/// `/containers/…`
pub(super) async fn dispatch(
    context: &Arc<Context>,
    path: &RequestPath,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let segments = path.segments();
    let rest = segments.get(1..).unwrap_or_default();
    let action_len = match (request.method().as_str(), rest) {
        ("GET", ["json"]) => return list::list(Call::from_request(request, &()).await?).await,
        ("POST", ["create"]) => return create::create(Call::from_request(request, &()).await?).await,
        ("POST", ["prune"]) => return change::prune(Call::from_request(request, &()).await?).await,
        ("GET", [_, .., "attach", "ws"]) => 2,
        ("DELETE", [_, .., "checkpoints", name]) if settings::is_name(name) => 2,
        ("DELETE", [_, ..]) => 0,
        (_, [_, .., last]) if ACTIONS.split(' ').any(|action| action == *last) => 1,
        _ => return Err(HttpError::no_route()),
    };
    // Clients do not escape the slash in `NODE/NAME`.
    let (name, action) = rest.split_at(rest.len() - action_len);
    container(context, path, request, &name.join("/"), action).await
}

async fn container(
    context: &Arc<Context>,
    path: &RequestPath,
    mut request: Request,
    wanted: &str,
    action: &[&str],
) -> Result<HttpResponse, HttpError> {
    let query = Query::parse(request.uri().query())?;
    if action.is_empty() && query.flag("link") {
        return remove_link(context, path, request, wanted).await;
    }
    let found = find(context, wanted).await?;
    let suffix: String = action.iter().map(|segment| format!("/{segment}")).collect();
    *request.uri_mut() =
        uri(path, &format!("/containers/{}{suffix}", escape(&found.id)), request.uri().query())?;
    let (method, target) = (request.method().clone(), request.uri().to_string());
    match (method.as_str(), action) {
        // `docker inspect` tries containers first, but a task ID should resolve to the task itself.
        ("GET", ["json"]) if found.task.is_some() && wanted.parse::<TaskId>().is_ok() => {
            return Err(no_such_container(wanted));
        }
        ("GET", ["json"]) => return inspect::inspect(context, &found, &target).await,
        ("DELETE", []) => {
            return detached(change::remove(Arc::clone(context), found, target, query.flag("force"))).await;
        }
        ("POST", ["rename"]) => return detached(change::rename(Arc::clone(context), found, request)).await,
        ("POST", ["update"]) => {
            return detached(Box::pin(change::update(Arc::clone(context), found, request))).await;
        }
        ("POST", ["start" | "restart"]) => {
            containers::prepare_start(context, host_of(context, &found)?, &found.id).await?;
        }
        ("POST", ["exec"]) => {
            let (parts, incoming) = request.into_parts();
            let exec = json::object(&body::read(incoming).await?, "Privileged")?;
            settings::permissions(&context.api.state()?, &json!({"Privileged": exec["Privileged"]}))?;
            request = proxy::with_body(parts, exec.to_string().into());
        }
        _ => {}
    }
    let response = forward::relay(context, request, &found.target(context)?, action).await?;
    let Some(record) = found.record.filter(|_| response.status().is_success()) else { return Ok(response) };
    // Before API 1.30, the engine ignores the condition and responds when the container exits.
    let has_conditions = path.version().is_none_or(|version| version >= ApiVersion::of(1, 30));
    match (action, record.node) {
        (["wait"], _) if has_conditions && query.get("condition") == Some("removed") => {
            return Ok(change::forget_after_wait(Arc::clone(context), record, response));
        }
        // Wait until the start is recorded. Until then, the container still counts as exited, so
        // its DNS names and ingress ports do not work.
        (["start" | "restart"], Some(node)) if record.state == ContainerState::Exited => {
            sync(context, node).await
        }
        _ => {}
    }
    Ok(response)
}

/// `DELETE /containers/{parent}/{alias}?link`
async fn remove_link(
    context: &Arc<Context>,
    path: &RequestPath,
    mut request: Request,
    link: &str,
) -> Result<HttpResponse, HttpError> {
    let (parent, alias) = link
        .trim_start_matches('/')
        .rsplit_once('/')
        .ok_or_else(|| HttpError::invalid(format!("invalid link {link:?}: expected CONTAINER/ALIAS")))?;
    let found = find(context, parent).await?;
    let target = format!("/containers/{}/{}", escape(&found.name), escape(alias));
    *request.uri_mut() = uri(path, &target, Some("link=1"))?;
    proxy::forward_to(context, found.target(context)?.engine, request).await
}

/// `/exec/{id}/…`
pub(super) async fn exec(
    context: &Arc<Context>,
    path: &RequestPath,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let Some(exec) = context.server.execs.get(path.id()) else {
        return forward::exec(context, request, path.id()).await;
    };
    engines::engine_of(context, exec.node)?;
    let response = forward::exec(context, request, path.id()).await?;
    if path.segment(2) != "json" || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let bytes = body::collect(response.into_body(), body::BODY_BYTES_MAX).await?;
    let mut described: serde_json::Value = remote::parse(&bytes, 10_000)?;
    if !described.is_object() || json::fold(&mut described, "ID ContainerID").is_err() {
        return Err(remote::invalid("malformed exec description"));
    }
    (described["ID"], described["ContainerID"]) = (json!(path.id()), json!(exec.container));
    Ok(body::json(StatusCode::OK, &described))
}

/// `POST /commit?container&repo&tag`. The image is copied to this manager and tagged there.
pub(super) async fn commit(
    context: &Arc<Context>,
    path: &RequestPath,
    mut request: Request,
) -> Result<HttpResponse, HttpError> {
    let query = Query::parse(request.uri().query())?;
    let found = find(context, query.get("container").unwrap_or_default()).await?;
    let target = found.target(context)?;
    let is_kept = |pair: &&str| !matches!(pair.split('=').next(), Some("" | "container" | "repo" | "tag"));
    let mut pairs = vec![format!("container={}", escape(&found.id))];
    pairs.extend(request.uri().query().unwrap_or_default().split('&').filter(is_kept).map(str::to_owned));
    // The image inherits the container's labels. Clear the ownership labels, so that containers
    // created from the image are not mistaken for this container.
    let ownership = view::OWNERSHIP_LABELS.iter().filter(|_| found.record.is_some());
    pairs.extend(ownership.map(|label| format!("changes={}", escape(&format!("LABEL {label}=\"\"")))));
    *request.uri_mut() = uri(path, "/commit", Some(&pairs.join("&")))?;
    let response = proxy::forward_to(context, target.engine, request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }
    context.spawn_record(
        AuditKind::Access,
        Some(target.audit_log),
        format!("committed {} to an image", target.name),
    );
    let id = remote::read_field(response.into_body(), "Id").await?;
    let tag = query.get("repo").map(|repo| match query.get("tag") {
        Some(tag) => format!("{}:{tag}", shoal_model::Reference::parse(repo).repository),
        None => shoal_model::Reference::parse(repo).exact(),
    });
    let id = images::adopt(context, found.existing_node()?, &id, tag.as_slice()).await?;
    Ok(body::json(StatusCode::CREATED, &json!({ "Id": id })))
}

/// `POST /networks/{id}/connect` and `POST /networks/{id}/disconnect`
pub(super) async fn connection(
    context: &Arc<Context>,
    path: &RequestPath,
    request: Request,
    network: &str,
    action: &str,
) -> Result<HttpResponse, HttpError> {
    let (mut parts, incoming) = request.into_parts();
    let mut wanted = json::connect_request(&body::read(incoming).await?)?;
    let found = find(context, json::text(&wanted["Container"])).await?;
    let (host, state) = (host_of(context, &found)?, context.read().await?.state);
    let overlay = lookup::network(&state, network).ok();
    let network = match (&overlay, network.split_once('/')) {
        (Some(overlay), _) => overlay.spec.name.clone(),
        (_, None) => network.to_owned(),
        (_, Some((node, name))) if node_named(&state, node) == found.node => name.to_owned(),
        _ => {
            return Err(HttpError::not_found(format!("network {network} not found on the container's node")));
        }
    };
    wanted["Container"] = json!(found.id);
    parts.uri = uri(path, &format!("/networks/{}/{action}", escape(&network)), None)?;
    if action == "disconnect" {
        let request = proxy::with_body(parts, wanted.to_string().into());
        return containers::disconnect(context, host, request, &network).await;
    }
    let mut changed = None;
    if let (Some(record), Some(overlay)) = (&found.record, &overlay) {
        let mut spec = ClusterContainerSpec::clone(&record.spec);
        addresses::take(&mut wanted["EndpointConfig"], overlay, &mut spec.addresses)?;
        changed = (spec != *record.spec).then_some((record, spec));
    }
    let request = proxy::with_body(parts, wanted.to_string().into());
    let connect = containers::connect(context, host, request, &network);
    let Some((record, spec)) = changed else { return connect.await };
    let changes = (ContainerChange::Spec(Arc::new(spec)), ContainerChange::Spec(Arc::clone(&record.spec)));
    let description = format!("set the address of container {} in network {network}", record.name);
    change::reserve_then(context, record, changes, description, connect).await
}

fn host_of(context: &Context, found: &Found) -> Result<Host, HttpError> {
    let attachment = found.record.as_ref().map(|record| record.id.as_attachment());
    Ok(Host { engine: found.target(context)?.engine, attachment })
}

/// Returns `/v1.44` for a path with that version, or an empty string for an unversioned path.
fn version_prefix(path: &RequestPath) -> String {
    path.version().map(|version| format!("/v{version}")).unwrap_or_default()
}

/// Builds the URI for an engine, with the API version of the client's `path`.
fn uri(path: &RequestPath, target: &str, query: Option<&str>) -> Result<Uri, HttpError> {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let uri = format!("{}{target}{query}", version_prefix(path));
    uri.parse().map_err(|_| HttpError::invalid("invalid request path"))
}

fn node_name(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| node.to_string(), |node| node.name().to_owned())
}

/// Asks a node to report its containers now. Errors are ignored, because the node also reports them
/// periodically.
async fn sync(context: &Context, node: NodeId) {
    if engines::engine_of(context, node).is_ok() {
        let _ = tokio::time::timeout(SYNC_WAIT, context.api.sync_containers(node)).await;
    }
}

/// Runs a multi-step operation to completion, even if the client disconnects.
async fn detached(
    operation: impl Future<Output = Result<HttpResponse, HttpError>> + Send + 'static,
) -> Result<HttpResponse, HttpError> {
    tokio::spawn(operation).await.map_err(|error| HttpError::internal(error.to_string()))?
}
