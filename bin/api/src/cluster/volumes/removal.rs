//! Removes and prunes volumes. A volume's record is removed only after its data has been deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_model::{ClusterVolume, Node, NodeId, is_engine_id};
use shoal_state::storage;
use shoal_state::store::Write;

use super::{ANONYMOUS_LABEL, LOCAL, List, copies, is_copy_of, missing, path, record_json, used_names};
use crate::cluster::objects::{Target, split_node};
use crate::context::Context;
use crate::engine::engines::PRUNE_TIMEOUT;
use crate::engine::fleet::{self, Failures, Fleet, Object, call, shares_engine, string_map, text};
use crate::handlers::prune::PruneFilter;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::ApiVersion;
use crate::http::query::escape;

/// Timeout for removing a volume, or for measuring all volumes of an engine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The first API version that prunes only anonymous volumes by default.
const ANONYMOUS_ONLY_SINCE: ApiVersion = ApiVersion::of(1, 42);

fn in_use(name: &str, user: &str) -> HttpError {
    HttpError::conflict(format!("remove {name}: volume is in use - [{user}]"))
}

/// Rejects the removal of the copy on `node` if a service uses it.
fn check_copy(fleet: &Fleet<'_>, name: &str, node: NodeId) -> Result<(), HttpError> {
    let is_there = |other| shares_engine(fleet.context, node, other);
    let user = storage::users(&fleet.state, name).find(|task| task.node_id.is_some_and(is_there));
    user.map_or(Ok(()), |task| Err(in_use(name, &format!("service {}", task.service_name))))
}

/// Returns the writes that remove the pins to the copy on `node`.
fn unpins(fleet: &Fleet<'_>, name: &str, node: NodeId) -> Vec<Write> {
    let Some(volume) = fleet.state.volume(name) else { return Vec::new() };
    let nodes = fleet.state.nodes().map(|it| it.id).filter(|it| shares_engine(fleet.context, node, *it));
    nodes.flat_map(|node| storage::forget(&fleet.state, name, node, volume.found_on(node))).collect()
}

/// Removes a volume from one engine. A missing volume is not an error.
async fn delete(context: &Context, node: NodeId, name: &str) -> Result<(), HttpError> {
    match fleet::success(call(context, node, Method::DELETE, &path(name), TIMEOUT).await) {
        Err(error) if error.status != StatusCode::NOT_FOUND => Err(error),
        _ => Ok(()),
    }
}

async fn forget(context: &Context, name: &str) -> Result<(), HttpError> {
    context.propose(Vec::new(), vec![Write::ClusterVolumeRemove(name.to_owned())]).await.map(drop)
}

/// Returns the nodes that may have the data or the definition of a recorded volume.
async fn homes(fleet: &Fleet<'_>, record: &ClusterVolume) -> Vec<Arc<Node>> {
    if record.is_local() || !record.is_created {
        return record.node.and_then(|node| fleet.state.node(node)).cloned().into_iter().collect();
    }
    let found = copies(fleet, &record.name).await.into_iter();
    let related = found.filter(|(node, live)| {
        live.as_ref().map_or(true, |it| is_copy_of(fleet.context, record, node.id, it))
    });
    related.map(|(node, _)| node).collect()
}

/// `DELETE /volumes/{name}`
pub(in crate::cluster) async fn remove(
    context: &Context,
    wanted: &str,
    target: &Target,
) -> Result<HttpResponse, HttpError> {
    let (selected, name) = split_node(context, &context.api.state()?, wanted)?;
    let state =
        fleet::settle(context, |state| state.containers_with_volume(name).filter_map(|it| it.node).collect());
    let fleet = Fleet::of(context, &state.await?).await;
    let is_selected = |node| selected.as_ref().is_none_or(|it| shares_engine(context, it.id, node));
    let record =
        fleet.state.cluster_volume(name).filter(|it| selected.is_none() || it.node.is_some_and(is_selected));
    if let Some(user) = fleet
        .state
        .containers_with_volume(name)
        .find(|it| record.is_some() || it.node.is_some_and(is_selected))
    {
        return Err(in_use(name, &user.public_id()));
    }
    for service in fleet.state.services().filter(|_| selected.is_none()) {
        if storage::has_mount(&fleet.state, service, name) {
            return Err(in_use(name, &format!("service {}", service.spec.name)));
        }
    }
    let nodes = match (record, &selected) {
        (Some(record), _) => homes(&fleet, record).await,
        (None, Some(node)) => {
            match fleet::success(call(context, node.id, Method::GET, &path(name), TIMEOUT).await) {
                Err(error) if error.status == StatusCode::NOT_FOUND => Vec::new(),
                _ => vec![Arc::clone(node)],
            }
        }
        (None, None) => copies(&fleet, name).await.into_iter().map(|(node, _)| node).collect(),
    };
    match (record, &nodes[..]) {
        (None, []) if !target.query()?.flag("force") => return Err(missing(name)),
        (None, [first, second, ..]) => {
            return Err(HttpError::conflict(format!(
                "remove {name}: {} nodes have different volumes of this name: specify one, such as \
                 {}/{name} or {}/{name}",
                nodes.len(),
                first.name(),
                second.name()
            )));
        }
        _ => {}
    }
    nodes.iter().try_for_each(|node| check_copy(&fleet, name, node.id))?;
    let mut failures = Failures::default();
    for (node, result) in
        nodes.iter().zip(join_all(nodes.iter().map(|node| delete(context, node.id, name))).await)
    {
        result.unwrap_or_else(|error| failures.add(node, error));
    }
    failures.check(&format!("remove volume {name}"))?;
    let mut writes: Vec<_> = nodes.iter().flat_map(|node| unpins(&fleet, name, node.id)).collect();
    writes.extend(record.map(|_| Write::ClusterVolumeRemove(name.to_owned())));
    if !writes.is_empty() {
        context.propose(Vec::new(), writes).await?;
    }
    Ok(body::empty(StatusCode::NO_CONTENT))
}

/// Selects the volumes to prune.
struct Selection {
    filter: PruneFilter,
    includes_named: bool,
    used: BTreeSet<String>,
}

impl Selection {
    fn takes(&self, volume: &Object) -> bool {
        let (name, labels) = (text(volume, "Name"), string_map(volume, "Labels"));
        // Engines before version 23 do not label anonymous volumes.
        let is_anonymous = labels.contains_key(ANONYMOUS_LABEL) || is_engine_id(name);
        // Like Docker, keep volumes whose data may be outside the engine.
        text(volume, "Driver") == LOCAL
            && string_map(volume, "Options").is_empty()
            && (self.includes_named || is_anonymous)
            && !self.used.contains(name)
            && self.filter.takes(&labels, None)
    }
}

/// `POST /volumes/prune`
pub(in crate::cluster) async fn prune(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let filters = target.query()?.filters(&["all", "label", "label!"])?;
    if let Some(value) = filters.values("all").find(|it| !matches!(*it, "true" | "1" | "false" | "0")) {
        return Err(HttpError::invalid(format!("invalid filter 'all={value}': expected true or false")));
    }
    // One old or compromised node must not turn a routine prune into the loss of all named volumes.
    let is_old_client = target.version().is_some_and(|version| version < ANONYMOUS_ONLY_SINCE)
        && !context.server.engine_facts.was_lowered_below(ANONYMOUS_ONLY_SINCE);
    let includes_named = is_old_client || filters.values("all").any(|value| matches!(value, "true" | "1"));
    let fleet = Fleet::of(context, &context.read().await?.state).await.only(|node| !node.is_down());
    let selection =
        Selection { filter: PruneFilter::new(filters)?, includes_named, used: used_names(&fleet.state) };
    let results = fleet
        .nodes
        .iter()
        .map(|node| tokio::time::timeout(PRUNE_TIMEOUT, prune_engine(&fleet, node.id, &selection)));
    let (mut deleted, mut reclaimed, mut failures) = (BTreeSet::new(), 0u64, Failures::default());
    for (node, result) in fleet.nodes.iter().zip(join_all(results.collect::<Vec<_>>()).await) {
        match result.unwrap_or_else(|_| Err(HttpError::unavailable("timed out"))) {
            Ok(sizes) => {
                reclaimed = sizes.values().fold(reclaimed, |sum, size| sum.saturating_add(*size));
                deleted.extend(sizes.into_keys());
            }
            Err(error) => failures.add(node, error),
        }
    }
    for record in fleet.state.cluster_volumes() {
        let has_no_data = record.node.is_none_or(|node| fleet.state.node(node).is_none());
        if has_no_data && selection.takes(&record_json(record, None)) {
            match forget(context, &record.name).await {
                Ok(()) => drop(deleted.insert(record.name.clone())),
                Err(error) if error.status == StatusCode::CONFLICT => {}
                Err(error) => return Err(error),
            }
        }
    }
    failures.check("prune the volumes of some nodes")?;
    Ok(body::json(StatusCode::OK, &json!({ "VolumesDeleted": deleted, "SpaceReclaimed": reclaimed })))
}

/// Prunes one engine. Returns the size in bytes of each removed volume.
async fn prune_engine(
    fleet: &Fleet<'_>,
    node: NodeId,
    selection: &Selection,
) -> Result<BTreeMap<String, u64>, HttpError> {
    let context = fleet.context;
    let list = async |target: &str| {
        fleet::parse(call(context, node, Method::GET, target, TIMEOUT).await).map(List::entries)
    };
    let is_here =
        |record: &&Arc<ClusterVolume>| record.node.is_some_and(|home| shares_engine(context, home, node));
    let recorded = |name: &str| fleet.state.cluster_volume(name).filter(is_here);
    let mut unused = list(&format!("/volumes?filters={}", escape(r#"{"dangling":["true"]}"#))).await?;
    unused.retain(|live| recorded(text(live, "Name")).is_none());
    // Recorded volumes are candidates even if they are not dangling. If a container still uses one,
    // the engine rejects its removal.
    unused.extend(fleet.state.cluster_volumes().filter(is_here).map(|record| record_json(record, None)));
    let is_pinned = |name: &str| {
        let mut pins = fleet.state.volume(name).into_iter().flat_map(|volume| volume.pins.values());
        pins.any(|pin| shares_engine(context, node, pin.node))
    };
    let is_free = |name: &str| !is_pinned(name) && check_copy(fleet, name, node).is_ok();
    unused.retain(|volume| selection.takes(volume) && is_free(text(volume, "Name")));
    let usage =
        if unused.is_empty() { Vec::new() } else { list("/system/df?type=volume").await.unwrap_or_default() };
    let size = |volume: &Object| volume.get("UsageData")?.get("Size").and_then(Value::as_u64);
    let sizes: BTreeMap<_, _> = usage.iter().filter_map(|it| Some((text(it, "Name"), size(it)?))).collect();
    let mut deleted = BTreeMap::new();
    for name in unused.iter().map(|volume| text(volume, "Name")) {
        let mut result = delete(context, node, name).await;
        if result.is_ok() && recorded(name).is_some() {
            result = forget(context, name).await;
        }
        match result {
            Ok(()) => drop(deleted.insert(name.to_owned(), sizes.get(name).copied().unwrap_or_default())),
            Err(error) if error.status == StatusCode::CONFLICT => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}
