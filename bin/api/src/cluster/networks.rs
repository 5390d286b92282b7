//! `/networks` on the cluster endpoint: cluster networks, the predefined networks of this manager's
//! engine, and the local networks of all nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde::Deserialize as _;
use serde_json::{Value, json};
use shoal_api_types::{self as types, NetworkCreate};
use shoal_model::{EngineNetwork, GATEWAY_BRIDGE, Network, NetworkId, Node, NodeId, is_engine_id};
use shoal_runtime_docker::BRIDGE_LABEL;
use shoal_state::store::State;

use super::objects::{Target, split_node};
use super::{COMPOSE_PREFIX, shapes};
use crate::context::Context;
use crate::convert::network::{
    DRIVER, INGRESS, SCOPE, containers_json, ingress_json, is_cluster_scoped, network_json, network_spec,
    services_json,
};
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{
    self, Failures, Fleet, Object, call, is_manager, remove_respellings, string_map, text,
};
use crate::handlers::networks as node_endpoint;
use crate::handlers::prune::{self, PruneFilter};
use crate::http::body::{self, HttpResponse};
use crate::http::case_insensitive::Folded;
use crate::http::decode::decode;
use crate::http::error::HttpError;
use crate::http::query::{Filters, escape};

const FILTERS: [&str; 8] = ["driver", "id", "label", "name", "scope", "type", "dangling", "node"];
const BRIDGE: &str = "bridge";
/// Marks a cluster network that was requested with the `bridge` driver. The network is an overlay,
/// but is shown with the `bridge` driver, because Compose 1 rejects an existing network whose
/// driver differs from the one in the Compose file.
const DRIVER_LABEL: &str = "com.docker.swarm.network.driver";
/// Timeout for removing a local network, or for pruning the networks of one engine.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

fn path(network: &str) -> String {
    format!("/networks/{}", escape(network))
}

fn cluster_json(network: &Network) -> types::Network {
    let mut json = types::Network { containers: Some(Default::default()), ..network_json(network) };
    if json.labels.as_mut().and_then(|labels| labels.remove(DRIVER_LABEL)).is_some() {
        json.driver = Some(BRIDGE.to_owned());
    }
    json
}

/// Returns whether an engine's network can be listed and found without a `NODE/` prefix.
fn is_visible(fleet: &Fleet<'_>, node: &Node, network: &Object) -> bool {
    let (name, labels) = (text(network, "Name"), string_map(network, "Labels"));
    let is_own = fleet.context.api.local().node_id == Some(node.id);
    let is_reserved = EngineNetwork::named(name).is_some() || matches!(name, INGRESS | GATEWAY_BRIDGE);
    // Hide a worker's networks that have Compose labels. Otherwise the worker could make Compose
    // attach a project's containers to its own network.
    let is_compose = labels.keys().any(|key| key.starts_with(COMPOSE_PREFIX));
    is_engine_id(text(network, "Id"))
        && !labels.contains_key(BRIDGE_LABEL)
        && fleet.state.network_named(name).is_none()
        && (is_own || !is_reserved)
        && (is_manager(node) || !is_compose)
}

/// `GET /networks`
pub(super) async fn list(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let filters = target.query()?.filters(&FILTERS)?;
    let snapshot = context.read().await?;
    let fleet = Fleet::of(context, &snapshot.state).await;
    let selected = fleet.only(|node| fleet.passes(&filters, node.id));
    let target = target.with(&[("filters", &filters.encode_without(&["node"]))]);
    let (mut networks, mut ids, mut trusted_names) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for (node, list) in selected.list::<Option<Vec<Object>>>(&target).await? {
        for mut network in list.unwrap_or_default() {
            shapes::conform(&node, &mut network, &shapes::NETWORK);
            let name = text(&network, "Name").to_owned();
            if is_visible(&fleet, &node, &network) && ids.insert(text(&network, "Id").to_owned()) {
                // The plain name refers to the manager's network.
                if !is_manager(&node) && trusted_names.contains(&name) {
                    network.insert("Name".into(), format!("{}/{name}", node.name()).into());
                }
                trusted_names.extend(is_manager(&node).then_some(name));
                networks.push(Value::Object(network));
            }
        }
    }
    if node_endpoint::matches_ingress(&filters, &fleet.state) {
        networks.push(json!(ingress_json()));
    }
    let others = Filters::parse(Some(&filters.encode_without(&["driver"])))?;
    for network in fleet.state.networks().filter(|it| node_endpoint::fits(&others, &fleet.state, it)) {
        let json = cluster_json(network);
        if filters.any("driver", |driver| json.driver.as_deref() == Some(driver)) {
            networks.push(json!(json));
        }
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &networks)))
}

/// Finds a local network by `NODE/NAME`, name or ID. Returns its node and its ID. This manager
/// takes precedence, followed by the other managers.
///
/// # Errors
/// 400 if several workers have a network of this name, 503 if the named node is unreachable.
pub(super) async fn locate(
    context: &Context,
    state: &State,
    wanted: &str,
) -> Result<Option<(NodeId, String)>, HttpError> {
    let (node, name) = split_node(context, state, wanted)?;
    if let Some(node) = node {
        return match fleet::parse::<Object>(
            call(context, node.id, Method::GET, &path(name), LIST_TIMEOUT).await,
        ) {
            Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
            found => Ok(found.map(|it| {
                let is_local =
                    !string_map(&it, "Labels").contains_key(BRIDGE_LABEL) && is_engine_id(text(&it, "Id"));
                is_local.then(|| (node.id, text(&it, "Id").to_owned()))
            })?),
        };
    }
    let (fleet, own) = (Fleet::of(context, state).await, context.api.local().node_id);
    for is_own in [true, false] {
        let mut found = fleet.only(|node| (Some(node.id) == own) == is_own).get::<Object>(&path(name)).await;
        found.retain(|(node, it)| {
            is_visible(&fleet, node, it) && (text(it, "Name") == name || text(it, "Id").starts_with(name))
        });
        match &found[..] {
            [] => {}
            [(node, _), _, ..] if !is_manager(node) => {
                return Err(HttpError::invalid(format!(
                    "network {name} is ambiguous ({} matches found): specify the node, as in {}/{name}",
                    found.len(),
                    node.name()
                )));
            }
            [(node, network), ..] => return Ok(Some((node.id, text(network, "Id").to_owned()))),
        }
    }
    Ok(None)
}

fn missing(name: &str) -> HttpError {
    HttpError::not_found(format!("network {name} not found"))
}

/// `GET /networks/{id}`
pub(super) async fn inspect(
    context: &Arc<Context>,
    wanted: &str,
    target: &Target,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let query = target.query()?;
    let scope = query.get("scope");
    if scope.is_none_or(|scope| scope == SCOPE)
        && let Some((snapshot, network)) = node_endpoint::named(context, wanted).await?
    {
        let state = &snapshot.state;
        let mut json = cluster_json(&network);
        // A node could report another node's container ID, so check each ID against the cluster
        // container records.
        let members = state.nodes().flat_map(|node| {
            containers_json(state, &network, node.id).into_iter().filter_map(|(id, mut member)| {
                let record = state.containers_with_id_prefix(&id).next().cloned();
                member.name = record.as_ref().map(|record| record.name.clone()).or(member.name);
                record.is_none_or(|record| record.node == Some(node.id)).then_some((id, member))
            })
        });
        json.containers = Some(members.collect());
        json.services = query.flag("verbose").then(|| services_json(state, &network));
        return Ok(snapshot.mark(body::json(StatusCode::OK, &json)));
    }
    if wanted == INGRESS || scope == Some(SCOPE) {
        return node_endpoint::inspect(context, request, wanted).await;
    }
    let (node, id) = locate(context, &context.api.state()?, wanted).await?.ok_or_else(|| missing(wanted))?;
    let target = format!("{}?{}", target.versioned(&path(&id)), target.0.query().unwrap_or_default());
    let mut json: Object = fleet::parse(call(context, node, Method::GET, &target, LIST_TIMEOUT).await)?;
    remove_respellings(&mut json, &["Id"]);
    json.insert("Id".into(), id.into());
    Ok(body::json(StatusCode::OK, &json))
}

/// `POST /networks/create`
pub(super) async fn create(
    context: &Context,
    target: &Target,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let bytes = body::read(request.into_body()).await?;
    let invalid = |error| HttpError::invalid(format!("invalid request body: {error}"));
    let mut json: Object = serde_json::from_slice(&bytes).map_err(invalid)?;
    let wanted = NetworkCreate::deserialize(Folded(json.clone().into())).map_err(invalid)?;
    let state = context.read().await?.state;
    let (node, name) = split_node(context, &state, wanted.name.as_deref().unwrap_or_default())?;
    let driver = wanted.driver.as_deref().unwrap_or_default();
    let is_cluster_scoped = is_cluster_scoped(&wanted);
    let is_local = node.is_some()
        || wanted.config_only == Some(true)
        || !is_cluster_scoped && wanted.scope.as_deref() == Some("local");
    let mut warning = None;
    if !is_local && matches!(driver, "" | BRIDGE | DRIVER) {
        let mut wanted: NetworkCreate = decode(&bytes, "")?;
        let labels = wanted.labels.get_or_insert_default();
        if driver != DRIVER || labels.keys().any(|key| key.starts_with(COMPOSE_PREFIX)) {
            (wanted.attachable, wanted.scope) = (Some(true), None);
        }
        labels.extend((driver == BRIDGE).then(|| (DRIVER_LABEL.to_owned(), BRIDGE.to_owned())));
        wanted.driver = Some(DRIVER.to_owned());
        let bytes = json!(wanted).to_string();
        match network_spec(wanted) {
            // An engine supports more names and settings than an overlay.
            Err(error) if !is_cluster_scoped && name != INGRESS => {
                warning = Some(format!(
                    "network {name} is local to this manager, so its containers run only there: {}",
                    error.message
                ));
            }
            _ => return node_endpoint::create_cluster_network(context, bytes.as_bytes()).await,
        }
    }
    if is_cluster_scoped && node.is_some() {
        return Err(HttpError::field("Name", "a cluster network needs a name without a node"));
    }
    if is_cluster_scoped {
        return node_endpoint::create_cluster_network(context, &bytes).await;
    }
    node_endpoint::check_name_in_cluster(context, name).await?;
    let node = node.map(|node| node.id).or_else(|| context.api.local().node_id).unwrap_or_default();
    remove_respellings(&mut json, &["Name"]);
    json.insert("Name".into(), name.into());
    let json = Value::Object(json).to_string().into();
    let created: Object =
        fleet::parse(engines::fetch(context, node, Method::POST, target.as_str(), json).await)?;
    let id = text(&created, "Id").to_owned();
    let warning = warning.unwrap_or_else(|| text(&created, "Warning").to_owned());
    if !is_engine_id(&id) {
        return Err(HttpError::bad_gateway("the engine reported an invalid network ID"));
    }
    Ok(body::json(StatusCode::CREATED, &types::NetworkCreated { id, warning }))
}

/// Returns the nodes that have containers in a network.
fn members(state: &State, network: NetworkId) -> BTreeSet<NodeId> {
    let attached = state.attachments().filter(|it| it.networks.iter().any(|it| it.network.id == network));
    attached.map(|attachment| attachment.node).collect()
}

/// `DELETE /networks/{id}`
pub(super) async fn remove(
    context: &Arc<Context>,
    wanted: &str,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    if let Some((_, network)) = node_endpoint::named(context, wanted).await? {
        fleet::settle(context, |state| members(state, network.id)).await?;
        let removed = node_endpoint::remove_cluster_network(context, &network.id.to_string()).await?;
        return removed.ok_or_else(|| missing(wanted));
    }
    match locate(context, &context.api.state()?, wanted).await? {
        Some((node, id)) => {
            fleet::success(call(context, node, Method::DELETE, &path(&id), REMOVE_TIMEOUT).await)?;
            Ok(body::empty(StatusCode::NO_CONTENT))
        }
        None if wanted.contains('/') => Err(missing(wanted)),
        None => node_endpoint::remove(context, request, wanted).await,
    }
}

/// `POST /networks/prune`
pub(super) async fn prune(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let filter = PruneFilter::read(&target.query()?)?;
    let snapshot = context.read().await?;
    let mut deleted = prune::cluster_networks(context, &filter, &snapshot).await?;
    let fleet = Fleet::of(context, &snapshot.state).await.only(|node| !node.is_down());
    let results = fleet
        .nodes
        .iter()
        .map(|node| tokio::time::timeout(REMOVE_TIMEOUT, prune_engine(context, node.id, &filter)));
    let mut failures = Failures::default();
    for (node, result) in fleet.nodes.iter().zip(join_all(results.collect::<Vec<_>>()).await) {
        let result = result.unwrap_or_else(|_| Err(HttpError::unavailable("timed out")));
        result.map_or_else(|error| failures.add(node, error), |names| deleted.extend(names));
    }
    failures.check("prune the networks of some nodes")?;
    Ok(body::json(StatusCode::OK, &json!({ "NetworksDeleted": deleted })))
}

async fn prune_engine(
    context: &Context,
    node: NodeId,
    filter: &PruneFilter,
) -> Result<Vec<String>, HttpError> {
    let target = format!("/networks?filters={}", escape(prune::UNUSED));
    let unused: Option<Vec<Value>> =
        fleet::parse(call(context, node, Method::GET, &target, REMOVE_TIMEOUT).await)?;
    let mut deleted = Vec::new();
    for network in unused.unwrap_or_default() {
        let Some((id, name)) = filter.select_network(&network) else { continue };
        if call(context, node, Method::DELETE, &path(id), REMOVE_TIMEOUT).await?.0.is_success() {
            deleted.push(name.to_owned());
        }
    }
    Ok(deleted)
}
