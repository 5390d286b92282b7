//! `/networks`: handles cluster networks and forwards requests for all others to the engine.

use std::sync::Arc;

use axum::body::Body;
use hyper::{Request, Response, StatusCode};
use serde::Deserialize as _;
use serde_json::Value;
use shoal_actors::api::{ApiError, LocalState};
use shoal_model::labels::MIGRATE_RUN;
use shoal_model::{
    Cluster, EngineNetwork, GATEWAY_BRIDGE, Network, NetworkId, NetworkKind, NetworkSpec, ObjectId,
};
use shoal_runtime_docker::BRIDGE_LABEL;
use shoal_state::store::{Expect, State, Write};

use super::{network_instances as instances, stale_attachments};
use crate::context::{Context, Snapshot};
use crate::convert::network::{
    DRIVER, INGRESS, SCOPE, containers_json, custom_ingress, driver_of, engine_network_json,
    has_predefined_ingress, ingress_json, is_cluster_scoped, network_json, network_spec, services_json,
    warning,
};
use crate::engine::identities::{Identity, engine_networks};
use crate::engine::{proxy, swarm_conflicts};
use crate::http::body::{self, HttpResponse};
use crate::http::case_insensitive::Folded;
use crate::http::decode::decode_with_warning;
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query, escape};
use crate::lookup;
use shoal_api_types as types;
use shoal_api_types::NetworkCreated;

const FILTERS: [&str; 7] = ["driver", "id", "label", "name", "scope", "type", "dangling"];

/// Reads the cluster state. Returns `None` if this node is not an unlocked manager.
pub(super) async fn read(context: &Context) -> Result<Option<Snapshot>, HttpError> {
    match context.api.state() {
        Err(ApiError::NotInCluster | ApiError::NotManager | ApiError::Locked) => Ok(None),
        _ => context.read().await.map(Some),
    }
}

/// Returns whether this node is in a cluster, but does not have its state.
fn is_worker(context: &Context) -> bool {
    context.api.state().is_err() && context.api.local().state != LocalState::Inactive
}

/// Finds a cluster network. Returns `None` if the engine should resolve the name instead.
pub(crate) async fn named(
    context: &Context,
    wanted: &str,
) -> Result<Option<(Snapshot, Arc<Network>)>, HttpError> {
    let Some(snapshot) = read(context).await? else { return Ok(None) };
    let network = match lookup::network(&snapshot.state, wanted) {
        Ok(network) => network,
        Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(None),
        Err(error) => return Err(error),
    };
    let whole = network.spec.name == wanted || network.id.to_string() == wanted;
    // An engine network with this exact name takes precedence over an ID prefix match.
    if !whole && engine_has(context, wanted).await { Ok(None) } else { Ok(Some((snapshot, network))) }
}

/// Inspects an engine network by name or ID. Returns `None` if the lookup fails.
pub(super) async fn inspect_engine_network(context: &Context, wanted: &str) -> Option<Value> {
    let (status, _, bytes) =
        context.server.engine.fetch(&format!("/networks/{}", escape(wanted))).await.ok()?;
    if status == StatusCode::OK { serde_json::from_slice(&bytes).ok() } else { None }
}

/// Whether the engine has a network of this name.
async fn engine_has(context: &Context, name: &str) -> bool {
    inspect_engine_network(context, name).await.is_some_and(|network| network["Name"] == name)
}

/// Rejects a request that targets the local bridge of a cluster network, because it could
/// disconnect the tasks on that bridge.
pub(super) async fn reject_cluster_bridge(context: &Context, wanted: &str) -> Result<(), HttpError> {
    let Some(network) = inspect_engine_network(context, wanted).await else { return Ok(()) };
    let (Some(id), Some(name)) = (network["Labels"][BRIDGE_LABEL].as_str(), network["Name"].as_str()) else {
        return Ok(());
    };
    Err(HttpError::forbidden(format!(
        "network {wanted} is this node's bridge for cluster network {name} ({id}) and is removed \
         with the network's last task on this node: remove the cluster network on a manager instead"
    )))
}

/// Rejects a name for a local network if this node knows of a cluster network with that name.
pub(crate) async fn check_name_in_cluster(context: &Context, name: &str) -> Result<(), HttpError> {
    let state = context.api.state().ok();
    let known =
        state.as_ref().and_then(|state| state.network_named(name)).map(|network| network.id.to_string());
    let id = match known {
        Some(id) => Some(id),
        None if name.is_empty() => None,
        // A worker only has the bridges of the networks that its tasks use.
        None => inspect_engine_network(context, name)
            .await
            .filter(|network| network["Name"] == name)
            .and_then(|network| network["Labels"][BRIDGE_LABEL].as_str().map(str::to_owned)),
    };
    let Some(id) = id else { return Ok(()) };
    Err(HttpError::conflict(format!(
        "network with name {name} already exists: a local network cannot have the same name as \
         cluster network {name} ({id}); choose another name"
    )))
}

/// Rejects a name for a cluster network if the local engine has its own network with that name.
async fn check_name_on_engine(context: &Context, spec: &NetworkSpec) -> Result<(), HttpError> {
    let name = spec.name.as_str();
    let found = inspect_engine_network(context, name).await.filter(|network| network["Name"] == name);
    let Some(network) = found.filter(|network| network["Labels"].get(BRIDGE_LABEL).is_none()) else {
        return Ok(());
    };
    if network["Scope"] == SCOPE {
        // `shoal import-swarm` validates its networks in a dry run, while the Swarm still has them.
        let is_migrating = context.dry_run.is_some() && MIGRATE_RUN.is_set(&spec.labels);
        return if is_migrating { Ok(()) } else { Err(swarm_conflicts::network_name_error(name)) };
    }
    let text = |field: &str| network[field].as_str().unwrap_or_default().to_owned();
    Err(HttpError::conflict(format!(
        "network with name {name} already exists: a cluster network cannot have the same name as \
         local network {name} ({}, driver {}) on this node; remove the local network or choose \
         another name",
        text("Id"),
        text("Driver")
    )))
}

/// `POST /networks/create`
pub(crate) async fn create(
    context: &Arc<Context>,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let (parts, incoming) = request.into_parts();
    let bytes = body::read(incoming).await?;
    // Leave it to the engine to reject a malformed body.
    let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let wanted = types::NetworkCreate::deserialize(Folded(value.clone()));
    if !wanted.map_or_else(|_| is_overlay(&value), |wanted| is_cluster_scoped(&wanted)) {
        check_name_in_cluster(context, name_of(&value)).await?;
        return proxy::forward_read(context, parts, bytes).await;
    }
    create_cluster_network(context, &bytes).await
}

/// Creates a cluster network.
pub(crate) async fn create_cluster_network(
    context: &Context,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let (json, unknown) = decode_with_warning(bytes, "")?;
    let warning = unknown.into_iter().chain(warning(&json)).collect::<Vec<_>>().join("; ");
    let spec = network_spec(json)?;
    // Fail on non-managers before querying the engine.
    let state = context.api.state()?;
    if spec.kind != NetworkKind::Ingress {
        check_name_on_engine(context, &spec).await?;
        swarm_conflicts::check_subnets(context, &spec).await?;
    } else if let Some(other) = custom_ingress(&state) {
        let name = &other.spec.name;
        return Err(HttpError::conflict(format!(
            "ingress network ({name}) is already present: remove it first"
        )));
    }
    let id = context.with_rng(|rng| NetworkId::random(rng));
    let create = Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() }));
    context.propose(vec![Expect::Absent(ObjectId::Network(id))], vec![create]).await?;
    let created = NetworkCreated { id: id.to_string(), warning };
    Ok(body::json(StatusCode::CREATED, &created))
}

fn name_of(value: &Value) -> &str {
    let mut fields = value.as_object().into_iter().flatten();
    let name = fields.find(|(key, _)| key.eq_ignore_ascii_case("Name"));
    name.and_then(|(_, name)| name.as_str()).unwrap_or_default()
}

/// Returns whether a request that failed to deserialize is for a cluster network. If so, it is
/// rejected here instead of being forwarded to the engine.
fn is_overlay(value: &Value) -> bool {
    let has = |name: &str, wanted: &str| {
        let fields = value.as_object().into_iter().flatten();
        fields.filter(|(key, _)| key.eq_ignore_ascii_case(name)).any(|(_, value)| value == wanted)
    };
    has("Driver", DRIVER) || has("Scope", SCOPE)
}

/// `GET /networks?filters`
pub(crate) async fn list(context: &Context, path: &str, query: &Query) -> Result<HttpResponse, HttpError> {
    let filters = query.filters(&FILTERS)?;
    let snapshot = read(context).await?;
    let engine = query_engine(context, path).await;
    let mut networks = match (engine, &snapshot) {
        (Ok(Ok(networks)), _) => networks,
        (Ok(Err(response)), _) => return Ok(response),
        // Without a cluster and without an engine there is nothing to list.
        (Err(error), None) => return Err(error),
        (Err(_), Some(_)) => Vec::new(),
    };
    let (mut shown, mut ingress) = (Vec::new(), None);
    if is_worker(context) {
        // A worker does not learn whether the predefined network was removed or replaced.
        ingress = fits_ingress(&filters).then(ingress_json);
        // The engine applies the filters to the instances, whose properties differ.
        let all =
            if query.get("filters").is_some() { engine_networks(context).await } else { networks.clone() };
        shown = instances::describe_all(context, &all).await;
        shown.retain(|network| fits_with(&filters, network, || true));
    }
    if filters.values("dangling").any(|wanted| matches!(wanted, "true" | "1")) {
        networks.retain(|network| network["Name"] != GATEWAY_BRIDGE);
    }
    // Hide the networks of a Docker Swarm, or clients would take them for those of this cluster.
    networks.retain(|network| network["Labels"].get(BRIDGE_LABEL).is_none() && network["Scope"] != SCOPE);
    if let Some(Snapshot { state, .. }) = &snapshot {
        ingress = matches_ingress(&filters, state).then(ingress_json);
        shown.extend(state.networks().filter(|it| fits(&filters, state, it)).cloned());
    }
    let shown = shown
        .into_iter()
        .map(|it| types::Network { containers: Some(Default::default()), ..network_json(&it) });
    let of_cluster = ingress.into_iter().chain(shown).map(serde_json::to_value);
    let response = body::try_list(networks.into_iter().map(Ok).chain(of_cluster));
    Ok(match snapshot {
        Some(snapshot) => snapshot.mark(response),
        None => response,
    })
}

/// Returns whether the predefined `ingress` network is listed and matches `filters`.
pub(crate) fn matches_ingress(filters: &Filters, state: &State) -> bool {
    has_predefined_ingress(state) && fits_ingress(filters)
}

fn fits_ingress(filters: &Filters) -> bool {
    filters.any("driver", |driver| driver == DRIVER)
        && filters.any("scope", |scope| scope == SCOPE)
        && filters.any("type", |kind| kind == "builtin")
        && filters.any("id", |part| INGRESS.contains(part))
        && filters.any("name", |part| matches(part, INGRESS))
        && !filters.has("label")
        && filters.any("dangling", |wanted| matches!(wanted, "false" | "0"))
}

/// Lists the engine's networks. The inner `Err` is the engine's error response.
pub(super) async fn query_engine(
    context: &Context,
    path: &str,
) -> Result<Result<Vec<Value>, HttpResponse>, HttpError> {
    let (status, headers, bytes) = context.server.engine.fetch(path).await?;
    if status == StatusCode::OK {
        let list = serde_json::from_slice::<Option<Vec<Value>>>(&bytes);
        let invalid =
            |error| HttpError::internal(format!("failed to parse the engine's network list: {error}"));
        return Ok(Ok(list.map_err(invalid)?.unwrap_or_default()));
    }
    let mut response = Response::new(body::full(bytes));
    *response.status_mut() = status;
    if let Some(kind) = headers.get(hyper::header::CONTENT_TYPE) {
        response.headers_mut().insert(hyper::header::CONTENT_TYPE, kind.clone());
    }
    Ok(Err(response))
}

/// Returns whether a cluster network matches `filters`.
pub(crate) fn fits(filters: &Filters, state: &State, network: &Network) -> bool {
    fits_with(filters, network, || is_used(state, network.id))
}

fn fits_with(filters: &Filters, network: &Network, is_used: impl Fn() -> bool) -> bool {
    filters.any("driver", |driver| driver == driver_of(network))
        && filters.any("scope", |scope| scope == SCOPE)
        && filters.any("type", |kind| kind == "custom")
        && filters.any("id", |part| network.id.to_string().contains(part))
        && filters.any("name", |part| matches(part, &network.spec.name))
        && filters.labels("label", &network.spec.labels)
        && filters.any("dangling", |wanted| matches!(wanted, "true" | "1") != is_used())
}

/// Returns whether `name` contains `part`. Supports the `^` and `$` anchors that clients send.
pub(crate) fn matches(part: &str, name: &str) -> bool {
    match (part.strip_prefix('^'), part.strip_suffix('$')) {
        (Some(rest), Some(_)) => rest.trim_end_matches('$') == name,
        (Some(start), None) => name.starts_with(start),
        (None, Some(end)) => name.ends_with(end),
        (None, None) => name.contains(part),
    }
}

pub(super) fn is_used(state: &State, id: NetworkId) -> bool {
    custom_ingress(state).is_some_and(|network| network.id == id)
        || state.services().any(|service| service.networks.iter().any(|membership| membership.network == id))
        || state.tasks().any(|task| {
            task.networks.iter().any(|membership| membership.network.id == id) && task.occupies_node()
        })
        || state
            .attachments()
            .any(|container| container.networks.iter().any(|membership| membership.network.id == id))
}

/// `GET /networks/{id}?verbose&scope`
pub(crate) async fn inspect(
    context: &Arc<Context>,
    request: Request<Body>,
    wanted: &str,
) -> Result<HttpResponse, HttpError> {
    let query = Query::parse(request.uri().query())?;
    let is_elsewhere = query.get("scope").is_some_and(|scope| scope != SCOPE);
    if query.get("scope") == Some(SCOPE)
        && let Some(network) = EngineNetwork::named(wanted)
    {
        context.api.state()?;
        return Ok(body::json(StatusCode::OK, &engine_network_json(network)));
    }
    if wanted == INGRESS
        && !is_elsewhere
        && let Some(snapshot) = read(context).await?
        && snapshot.state.network_named(INGRESS).is_none()
    {
        check_predefined_ingress(&snapshot.state)?;
        return Ok(snapshot.mark(body::json(StatusCode::OK, &ingress_json())));
    }
    if !is_elsewhere && let Some(json) = inspect_on_worker(context, wanted).await {
        return Ok(body::json(StatusCode::OK, &json));
    }
    let found = if is_elsewhere { None } else { named(context, wanted).await? };
    let Some((snapshot, network)) = found else { return proxy::forward(context, request).await };
    let mut json = network_json(&network);
    let containers = context.api.local().node_id.map(|node| containers_json(&snapshot.state, &network, node));
    let mut containers = containers.unwrap_or_default();
    // Only the engine knows which containers are running, and their endpoints. Clients that resolve
    // a name for a service set the scope, and must not depend on the engine.
    if !containers.is_empty() && query.get("scope").is_none() {
        let identity = Identity { id: network.id, name: network.spec.name.clone() };
        for name in identity.instance_names() {
            let Some(instance) = inspect_engine_network(context, &name).await else { continue };
            if Identity::of(&instance).as_ref() == Some(&identity) {
                containers = instances::containers(&instance);
                break;
            }
        }
    }
    json.containers = Some(containers);
    json.services = query.flag("verbose").then(|| services_json(&snapshot.state, &network));
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// Describes `ingress`, or a cluster network that this worker has containers in.
async fn inspect_on_worker(context: &Context, wanted: &str) -> Option<types::Network> {
    if !is_worker(context) {
        return None;
    }
    if wanted == INGRESS {
        return Some(ingress_json());
    }
    let networks = engine_networks(context).await;
    let id = instances::find(&networks, wanted)?["Id"].as_str()?;
    let instance = inspect_engine_network(context, id).await?;
    let network = instances::describe(context, &instance).await?;
    Some(types::Network { containers: Some(instances::containers(&instance)), ..network_json(&network) })
}

/// `DELETE /networks/{id}`
pub(crate) async fn remove(
    context: &Arc<Context>,
    request: Request<Body>,
    wanted: &str,
) -> Result<HttpResponse, HttpError> {
    if let Some(removed) = remove_cluster_network(context, wanted).await? {
        return Ok(removed);
    }
    reject_cluster_bridge(context, wanted).await?;
    if is_worker(context)
        && (wanted == INGRESS || instances::find(&engine_networks(context).await, wanted).is_some())
    {
        return Err(ApiError::NotManager.into());
    }
    proxy::forward(context, request).await
}

/// Removes a cluster network. Returns `None` if the engine should resolve the name instead.
pub(crate) async fn remove_cluster_network(
    context: &Context,
    wanted: &str,
) -> Result<Option<HttpResponse>, HttpError> {
    let (expects, writes) = if wanted == INGRESS
        && let Some(snapshot) = read(context).await?
        && snapshot.state.network_named(INGRESS).is_none()
    {
        check_predefined_ingress(&snapshot.state)?;
        predefined_ingress_removal(&snapshot.state)?
    } else {
        let Some((snapshot, network)) = named(context, wanted).await? else { return Ok(None) };
        stale_attachments::release(context, &snapshot.state, network.id).await;
        let (mut expects, mut writes) = match network.spec.kind {
            // The predefined network must not reappear in its place.
            NetworkKind::Ingress => predefined_ingress_removal(&snapshot.state)?,
            _ => Default::default(),
        };
        expects.push(Expect::Exists(ObjectId::Network(network.id)));
        writes.push(Write::NetworkRemove(network.id));
        (expects, writes)
    };
    context.propose(expects, writes).await?;
    Ok(Some(body::empty(StatusCode::NO_CONTENT)))
}

/// Fails with 404 if the predefined `ingress` network is gone. The engine must not resolve that
/// name, because it may have the ingress network of a Docker Swarm.
fn check_predefined_ingress(state: &State) -> Result<(), HttpError> {
    if has_predefined_ingress(state) {
        Ok(())
    } else {
        Err(HttpError::not_found(format!("network {INGRESS} not found")))
    }
}

/// Returns the change that removes the predefined `ingress` network, which is not a stored object.
fn predefined_ingress_removal(state: &State) -> Result<(Vec<Expect>, Vec<Write>), HttpError> {
    let mut cluster = Cluster::clone(state.cluster().ok_or(ApiError::NotInCluster)?);
    let unchanged = Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version);
    cluster.spec.is_ingress_removed = true;
    Ok((vec![unchanged], vec![Write::Cluster(Box::new(cluster))]))
}
