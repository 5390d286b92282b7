//! `/volumes` on the cluster endpoint: the recorded volumes, merged with those of the engines.

mod lookup;
pub(super) mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::Request;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_model::limits::LABELS_BYTES_MAX;
use shoal_model::{ClusterVolume, Node, NodeId, is_engine_id};
use shoal_state::storage;
use shoal_state::store::{State, Write};

pub(super) use self::lookup::holders;
use self::lookup::{copies, find};
use super::containers::settings::{NAME_BYTES_MAX, is_name};
use super::objects::{Target, split_node};
use super::shapes;
use crate::clock;
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{
    self, Fleet, Object, call, is_manager, remove_respellings, shares_engine, string_map, text,
};
use crate::handlers::networks::matches;
use crate::http::body::{self, HttpResponse};
use crate::http::case_insensitive::Folded;
use crate::http::error::HttpError;
use crate::http::query::escape;

const FILTERS: [&str; 5] = ["dangling", "driver", "label", "name", "node"];
const LOCAL: &str = "local";
/// The label by which Docker marks a volume with a generated name.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateBody {
    name: Option<String>,
    driver: Option<String>,
    driver_opts: Option<BTreeMap<String, String>>,
    labels: Option<BTreeMap<String, String>>,
    cluster_volume_spec: Option<Value>,
}

/// An engine's volume list.
#[derive(Deserialize)]
struct List {
    #[serde(rename = "Volumes")]
    volumes: Option<Vec<Object>>,
}

impl List {
    fn entries(self) -> Vec<Object> {
        self.volumes.unwrap_or_default()
    }
}

fn path(name: &str) -> String {
    format!("/volumes/{}", escape(name))
}

fn missing(name: &str) -> HttpError {
    HttpError::not_found(format!("get {name}: no such volume"))
}

fn driver(record: &ClusterVolume) -> &str {
    if record.driver.is_empty() { LOCAL } else { &record.driver }
}

/// Returns whether `live`, a volume on the engine of `node`, is the recorded one.
fn is_copy_of(context: &Context, record: &ClusterVolume, node: NodeId, live: &Object) -> bool {
    match record.node {
        Some(home) => shares_engine(context, home, node),
        None => {
            !record.is_local()
                && text(live, "Driver").trim_end_matches(":latest")
                    == driver(record).trim_end_matches(":latest")
                && string_map(live, "Options") == record.options
        }
    }
}

/// Describes a recorded volume. `live` is the engine's description, if there is one.
fn record_json(record: &ClusterVolume, live: Option<Object>) -> Object {
    let mut json = live.unwrap_or_default();
    let fields = [
        ("Name", json!(record.name)),
        ("Driver", json!(driver(record))),
        ("Labels", json!(record.labels)),
        ("Options", json!(record.options)),
        ("CreatedAt", json!(clock::text(record.created_at))),
    ];
    remove_respellings(&mut json, &fields.each_ref().map(|field| field.0));
    json.extend(fields.map(|(field, value)| (field.to_owned(), value)));
    json.entry("Scope").or_insert_with(|| LOCAL.into());
    json.entry("Mountpoint").or_insert_with(|| "".into());
    json
}

/// Returns one entry per name, with the node that has the volume if it is known. A volume recorded
/// in the cluster state takes precedence. Otherwise the first engine in `lists` does.
pub(super) fn merge(
    fleet: &Fleet<'_>,
    lists: Vec<(Arc<Node>, Vec<Object>)>,
) -> BTreeMap<String, (Option<NodeId>, Object)> {
    let mut merged = BTreeMap::<String, (Option<NodeId>, Object)>::new();
    for (node, list) in lists {
        for mut live in list {
            shapes::conform(&node, &mut live, &shapes::VOLUME);
            remove_respellings(&mut live, &["Name", "Labels"]);
            let name = text(&live, "Name").to_owned();
            let json = match fleet.state.cluster_volume(&name) {
                None if !name.is_empty() && !name.contains('/') => live,
                Some(record) if is_copy_of(fleet.context, record, node.id, &live) => {
                    record_json(record, Some(live))
                }
                _ => continue,
            };
            let Some((first, shown)) = merged.get_mut(&name) else {
                merged.insert(name, (Some(node.id), json));
                continue;
            };
            // Clients remove volumes by label, so a worker must not label another node's volume.
            if first.and_then(|first| fleet.state.node(first)).is_some_and(|first| !is_manager(first))
                && let Some(Value::Object(labels)) = shown.get_mut("Labels")
            {
                labels.retain(|key, value| json.get("Labels").is_some_and(|other| other[key] == *value));
            }
        }
    }
    for record in fleet.state.cluster_volumes() {
        merged.entry(record.name.clone()).or_insert_with(|| (record.node, record_json(record, None)));
    }
    merged
}

/// Returns the names of the volumes that cluster containers or services use.
fn used_names(state: &State) -> BTreeSet<String> {
    let of_services =
        storage::summaries(state).into_iter().filter(|(_, summary)| !summary.services.is_empty());
    let mounts = state.services().flat_map(|service| &service.spec.task.container.mounts);
    let names = state.containers().flat_map(|it| &it.spec.volumes).chain(mounts.map(|mount| &mount.source));
    names.cloned().chain(of_services.map(|(name, _)| name)).collect()
}

/// `GET /volumes`
pub(super) async fn list(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let filters = target.query()?.filters(&FILTERS)?;
    if let Some(value) = filters.values("dangling").find(|it| !matches!(*it, "true" | "1" | "false" | "0")) {
        return Err(HttpError::invalid(format!("invalid filter 'dangling={value}': expected true or false")));
    }
    let snapshot = context.read().await?;
    let fleet = Fleet::of(context, &snapshot.state).await;
    let fleet = fleet.only(|node| fleet.passes(&filters, node.id));
    let lists = fleet.get::<List>("/volumes").await;
    let silent: Vec<_> =
        fleet.nodes.iter().filter(|node| lists.iter().all(|list| list.0.id != node.id)).collect();
    let mut merged = merge(&fleet, lists.into_iter().map(|(node, list)| (node, list.entries())).collect());
    for node in &silent {
        for name in fleet.state.volumes_of_node(node.id) {
            let reported = ClusterVolume { name: name.to_owned(), ..ClusterVolume::default() };
            merged.entry(name.to_owned()).or_insert_with(|| (Some(node.id), record_json(&reported, None)));
        }
    }
    let mut used = BTreeSet::new();
    if filters.has("dangling") {
        used = used_names(&fleet.state);
        let target = format!("/volumes?filters={}", escape(r#"{"dangling":["false"]}"#));
        for (node, list) in fleet.get::<List>(&target).await {
            let is_listed = |name: &String| merged.get(name).is_some_and(|entry| entry.0 == Some(node.id));
            used.extend(list.entries().iter().map(|it| text(it, "Name").to_owned()).filter(is_listed));
        }
    }
    merged.retain(|name, (node, json)| {
        filters.any("name", |part| matches(part, name))
            && filters.any("driver", |driver| driver == text(json, "Driver"))
            && filters.labels("label", &string_map(json, "Labels"))
            && filters.any("dangling", |wanted| matches!(wanted, "true" | "1") != used.contains(name))
            && (!filters.has("node") || node.is_some_and(|node| fleet.passes(&filters, node)))
    });
    let volumes: Vec<_> = merged.into_values().map(|(_, json)| json).collect();
    let warnings: Vec<_> =
        silent.iter().map(|node| format!("node {} did not list its volumes", node.name())).collect();
    let warnings = Some(warnings).filter(|warnings| !warnings.is_empty());
    Ok(snapshot.mark(body::json(StatusCode::OK, &json!({ "Volumes": volumes, "Warnings": warnings }))))
}

/// `GET /volumes/{name}`
pub(super) async fn inspect(context: &Context, wanted: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let json = match split_node(context, &snapshot.state, wanted)? {
        (Some(node), name) => {
            fleet::parse(call(context, node.id, Method::GET, &path(name), LIST_TIMEOUT).await)?
        }
        (None, name) => {
            find(&Fleet::of(context, &snapshot.state).await, name).await?.ok_or_else(|| missing(name))?
        }
    };
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// Checks now what the engine would only check later, when a container first uses the volume.
async fn validate(context: &Context, state: &State, volume: &ClusterVolume) -> Result<(), HttpError> {
    let (name, driver) = (&volume.name, driver(volume));
    let invalid = |problem: String| Err(HttpError::invalid(format!("create {name}: {problem}")));
    if !is_name(name) {
        return invalid(format!(
            "{name:?} includes invalid characters for a local volume name, only \
             \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. The name must be 2 to {NAME_BYTES_MAX} \
             characters long"
        ));
    }
    let pairs = volume.labels.iter().chain(&volume.options);
    if driver.len() + pairs.map(|(key, value)| key.len() + value.len()).sum::<usize>() > LABELS_BYTES_MAX {
        return invalid(format!("expected at most {LABELS_BYTES_MAX} bytes of labels and options"));
    }
    if driver != LOCAL {
        let plugins =
            state.nodes().filter_map(|node| node.description.as_ref()).flat_map(|it| &it.engine.plugins);
        let mut plugins = plugins.filter(|(kind, _)| kind.eq_ignore_ascii_case("volume"));
        let is_reported =
            plugins.any(|(_, it)| it.trim_end_matches(":latest") == driver.trim_end_matches(":latest"));
        // A node's description does not list a plugin that was just installed.
        let target = format!("/plugins/{}/json", escape(driver));
        if is_reported || matches!(context.server.engine.fetch(&target).await, Ok((StatusCode::OK, ..))) {
            return Ok(());
        }
        return Err(HttpError::not_found(format!(
            "create {name}: error looking up volume plugin {driver}: plugin {driver:?} not found"
        )));
    }
    for option in volume.options.keys() {
        let required: &[&str] = match option.as_str() {
            "type" | "device" | "o" => &["type", "device"],
            "size" => &[],
            _ => return invalid(format!("invalid option: {option:?}")),
        };
        if let Some(absent) = required.iter().find(|it| !volume.options.contains_key(**it)) {
            return invalid(format!("missing required option: {absent:?}"));
        }
    }
    Ok(())
}

/// `POST /volumes/create`
pub(super) async fn create(context: &Context, request: Request) -> Result<HttpResponse, HttpError> {
    let bytes = body::read(request.into_body()).await?;
    let wanted = serde_json::from_slice(&bytes).and_then(|json| CreateBody::deserialize(Folded(json)));
    let wanted = wanted.map_err(|error| HttpError::invalid(format!("invalid request body: {error}")))?;
    crate::http::decode::reject(
        "ClusterVolumeSpec",
        wanted.cluster_volume_spec.as_ref(),
        "not supported: omit this field",
    )?;
    let fleet = Fleet::of(context, &context.read().await?.state).await;
    let (node, name) = split_node(context, &fleet.state, wanted.name.as_deref().unwrap_or_default())?;
    let mut volume = ClusterVolume {
        name: name.to_owned(),
        driver: wanted.driver.unwrap_or_default(),
        options: wanted.driver_opts.unwrap_or_default(),
        labels: wanted.labels.unwrap_or_default(),
        ..ClusterVolume::default()
    };
    if name.is_empty() {
        volume.name = context.random_engine_id();
        volume.labels.insert(ANONYMOUS_LABEL.to_owned(), String::new());
    }
    validate(context, &fleet.state, &volume).await?;
    let mut live = None;
    if let Some(node) = node {
        live = Some(create_on(&fleet, &node, &volume).await?);
        (volume.node, volume.is_created) = (volume.is_local().then_some(node.id), true);
    } else if !name.is_empty()
        && let Some(existing) = find(&fleet, name).await?
    {
        let used = text(&existing, "Driver").trim_end_matches(":latest");
        if !volume.driver.is_empty() && volume.driver.trim_end_matches(":latest") != used {
            return Err(HttpError::conflict(format!(
                "create {name}: volume name must be unique: it exists with driver {used}"
            )));
        }
        return Ok(body::json(StatusCode::CREATED, &existing));
    } else if !name.is_empty() && !is_engine_id(name) {
        lookup::existing(&fleet, name).await?;
    }
    let name = volume.name.clone();
    context.propose(Vec::new(), vec![Write::ClusterVolumeCreate(Box::new(volume))]).await?;
    let state = context.api.state()?;
    let record = state.cluster_volume(&name).ok_or_else(|| missing(&name))?;
    Ok(body::json(StatusCode::CREATED, &record_json(record, live)))
}

async fn create_on(fleet: &Fleet<'_>, node: &Node, volume: &ClusterVolume) -> Result<Object, HttpError> {
    let (context, name) = (fleet.context, &volume.name);
    let is_elsewhere = |record: &Arc<ClusterVolume>| record.is_local() && record.node != Some(node.id);
    if fleet.state.cluster_volume(name).is_some_and(is_elsewhere) {
        return Err(HttpError::conflict(format!(
            "create {name}: the volume already exists in the cluster, but not on node {}: remove it \
             or choose another name",
            node.name()
        )));
    }
    let json = json!({ "Name": name, "Driver": volume.driver, "DriverOpts": volume.options, "Labels": volume.labels });
    fleet::parse(
        engines::fetch(context, node.id, Method::POST, "/volumes/create", json.to_string().into()).await,
    )
}
