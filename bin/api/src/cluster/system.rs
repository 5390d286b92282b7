//! `/_ping`, `/version`, `/info` and `/system/df` on the cluster endpoint.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_control::scheduler::container_strategy;
use shoal_model::units::format_size_floor;
use shoal_model::{ContainerState, Node, NodeState};
use shoal_state::store::State;

use super::events::owner::{self, Owner};
use super::images::catalog::Catalog;
use super::objects::Target;
use super::{shapes, volumes};
use crate::context::Context;
use crate::engine::fleet::{self, Fleet, Object, is_manager, text};
use crate::handlers::system as node_endpoint;
use crate::http::body::{self, ENGINE_BYTES_MAX, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::ApiVersion;
use crate::http::query::Filters;

/// This endpoint lowers its advertised API version to match the oldest engine, but not below this
/// version.
const API_FLOOR: ApiVersion = ApiVersion::of(1, 41);
/// Time that an engine has for measuring its disk usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The lists in `/system/df` that are merged by name or ID, each with the object that has the list
/// from API version 1.52.
const USAGE_LISTS: [(&str, &str); 3] =
    [("Images", "ImageUsage"), ("Volumes", "VolumeUsage"), ("Containers", "ContainerUsage")];
const COUNTS: [&str; 4] = ["Containers", "ContainersRunning", "ContainersPaused", "ContainersStopped"];

/// Returns the highest API version that all engines support. `own` is this node's version.
async fn api_version(context: &Context, own: Option<&str>) -> Result<Option<ApiVersion>, HttpError> {
    let Some(own) = own.and_then(ApiVersion::parse) else { return Ok(None) };
    let fleet = Fleet::current(context).await?;
    let facts = || fleet.nodes.iter().map(|node| (node, context.server.engine_facts.get(node.id)));
    let lowest = facts().filter_map(|(_, facts)| facts.api_max).min().unwrap_or(own);
    // Stay at or above every manager's minimum version. Engine 29 rejects old API versions, so a
    // worker that claims a low version could otherwise lock clients out of a manager.
    let floor = facts().filter_map(|(node, facts)| facts.api_min.filter(|_| is_manager(node))).max();
    let version = lowest.max(floor.unwrap_or(API_FLOOR)).max(API_FLOOR).min(own);
    if version < own {
        context.server.engine_facts.lower_to(version);
    }
    Ok(Some(version))
}

/// `GET|HEAD /_ping`
pub(super) async fn ping(context: &Context, method: &Method) -> Result<HttpResponse, HttpError> {
    let mut response = node_endpoint::ping(context, method).await;
    let own = response.headers().get("api-version").and_then(|value| value.to_str().ok()).map(str::to_owned);
    let version = api_version(context, own.as_deref()).await?;
    if let Some(value) = version.and_then(|version| HeaderValue::from_str(&version.to_string()).ok()) {
        response.headers_mut().insert("api-version", value);
    }
    Ok(response)
}

async fn object_of(response: HttpResponse) -> Result<Object, HttpError> {
    fleet::parse(Ok((response.status(), body::collect(response.into_body(), ENGINE_BYTES_MAX).await?)))
}

/// `GET /version`
pub(super) async fn version(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let mut json = object_of(node_endpoint::version(context, target.as_str()).await).await?;
    if let Some(version) = api_version(context, Some(text(&json, "ApiVersion"))).await? {
        json.insert("ApiVersion".into(), version.to_string().into());
    }
    Ok(body::json(StatusCode::OK, &json))
}

/// `GET /info`
pub(super) async fn info(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let fleet = Fleet::current(context).await?;
    let (own, infos, images) = tokio::join!(
        node_endpoint::info(context, target.as_str()),
        fleet.get::<Value>("/info"),
        Catalog::read(&fleet, "/images/json?all=1")
    );
    let (mut json, state) = (object_of(own?).await?, &fleet.state);
    let silent = fleet.nodes.iter().filter(|node| infos.iter().all(|info| info.0.id != node.id));
    let recorded: Vec<_> = silent.flat_map(|node| state.containers_of_node(node.id)).collect();
    let running = recorded.iter().filter(|it| it.state == ContainerState::Running).count();
    for (field, recorded) in COUNTS.into_iter().zip([recorded.len(), running, 0, recorded.len() - running]) {
        let counts = infos.iter().filter_map(|(_, info)| u32::try_from(info[field].as_u64()?).ok());
        json.insert(field.into(), (counts.map(u64::from).sum::<u64>() + recorded as u64).into());
    }
    json.insert("Images".into(), images.merge(&images, &Filters::default()).len().into());
    let hosts = state.nodes().filter(|node| !node.is_down()).filter_map(|node| node.description.as_ref());
    let (cpus, memory) = hosts.fold((0i128, 0i128), |(cpus, memory), host| {
        (cpus + i128::from(host.resources.nano_cpus), memory + i128::from(host.resources.memory_bytes))
    });
    json.insert("NCPU".into(), i32::try_from(cpus / 1_000_000_000).unwrap_or(i32::MAX).into());
    json.insert("MemTotal".into(), i64::try_from(memory).unwrap_or(i64::MAX).into());
    json.insert("SystemStatus".into(), json!(system_status(state)));
    Ok(body::json(StatusCode::OK, &json))
}

/// Describes the strategy and the nodes in the format of classic Docker Swarm.
fn system_status(state: &State) -> Vec<(String, String)> {
    let (strategy, overcommit) = container_strategy(state);
    let mut pairs = vec![
        ("Strategy".to_owned(), strategy.to_string()),
        ("Overcommit".to_owned(), overcommit.to_string()),
        ("Filters".to_owned(), "health, port, containerslots, dependency, affinity, constraint".to_owned()),
        ("Nodes".to_owned(), state.nodes().len().to_string()),
    ];
    let mut nodes: Vec<_> = state.nodes().collect();
    nodes.sort_by_key(|node| node.name());
    pairs.extend(nodes.into_iter().flat_map(|node| node_status(state, node)));
    pairs
}

fn node_status(state: &State, node: &Node) -> Vec<(String, String)> {
    let host = node.description.clone().unwrap_or_default();
    let tasks = state.tasks_of_node(node.id).filter(|task| task.occupies_node());
    let tasks = tasks.map(|task| &task.spec.resources.reservations);
    let reserved: Vec<_> =
        state.containers_of_node(node.id).map(|it| &it.spec.resources).chain(tasks).collect();
    let cpus = reserved.iter().fold(0.0, |sum, it| sum + it.nano_cpus as f64);
    let memory = reserved.iter().fold(0u64, |sum, it| sum.saturating_add(it.memory_bytes));
    let labels: Vec<_> =
        host.engine.labels.iter().chain(&node.spec.labels).map(|(k, v)| format!("{k}={v}")).collect();
    let status = match node.status.state {
        NodeState::Ready => "Healthy",
        NodeState::Unknown => "Pending",
        NodeState::Disconnected | NodeState::Down => "Unhealthy",
    };
    let error = Some(node.status.message()).filter(|it| status == "Unhealthy" && !it.is_empty());
    let details = [
        ("ID", node.id.to_string()),
        ("Status", status.to_owned()),
        ("Containers", reserved.len().to_string()),
        ("Reserved CPUs", format!("{} / {}", cpus / 1e9, host.resources.nano_cpus as f64 / 1e9)),
        (
            "Reserved Memory",
            format!("{} / {}", format_size_floor(memory), format_size_floor(host.resources.memory_bytes)),
        ),
        ("Labels", labels.join(", ")),
        ("ServerVersion", host.engine.version),
    ];
    // Clients print these values, which come from the node, without escaping them.
    let printable = |text: &str| text.replace(char::is_control, " ");
    let details = details
        .into_iter()
        .chain(error.map(|error| ("Error", error)))
        .map(|(name, value)| (format!("  └ {name}"), printable(&value)));
    std::iter::once((format!(" {}", printable(node.name())), printable(&host.addr))).chain(details).collect()
}

/// `GET /system/df`
pub(super) async fn disk_usage(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let fleet = Fleet::current(context).await?;
    let (mut total, mut images, mut volumes) = (Value::Null, Vec::new(), Vec::new());
    let (mut containers, mut ids, mut failures) = (Vec::new(), BTreeSet::new(), fleet::Failures::default());
    for (node, reply) in
        fleet.only(|node| !node.is_down()).ask(Method::GET, target.as_str(), USAGE_TIMEOUT).await
    {
        let mut usage: Object = match fleet::parse(reply) {
            Ok(usage) => usage,
            Err(error) => {
                failures.add(&node, error);
                continue;
            }
        };
        shapes::conform(&node, &mut usage, &shapes::DISK_USAGE);
        let [of_images, of_volumes, of_containers] = USAGE_LISTS.map(|names| take_list(&mut usage, names));
        images.push((node.clone(), of_images));
        volumes.push((node.clone(), of_volumes));
        let genuine = of_containers.into_iter().filter_map(|it| verified(&fleet, &node, it));
        containers.extend(genuine.filter(|it| ids.insert(text(it, "Id").to_owned())));
        add(&mut total, usage.into());
    }
    failures.check("measure the disk usage of some nodes")?;
    let catalog = Catalog::new(images);
    let volumes = volumes::merge(&fleet, volumes).into_values().map(|(_, mut volume)| {
        // Clients expect this field.
        if !volume.get("UsageData").is_some_and(Value::is_object) {
            volume.insert("UsageData".into(), json!({ "Size": 0, "RefCount": 0 }));
        }
        volume
    });
    let lists = [catalog.merge(&catalog, &Filters::default()), volumes.collect(), containers];
    for ((field, summary), list) in USAGE_LISTS.into_iter().zip(lists) {
        total[field] = list.into();
        if total[summary].get("Items").is_some() {
            total[summary]["Items"] = total[field].clone();
        }
    }
    Ok(body::json(StatusCode::OK, &total))
}

/// Removes a list from an engine's disk usage, from both places that can have it.
fn take_list(usage: &mut Object, (field, summary): (&str, &str)) -> Vec<Object> {
    let items = usage.get_mut(summary).and_then(|summary| summary.get_mut("Items")).map(Value::take);
    let list = items.filter(Value::is_array).or_else(|| usage.remove(field));
    list.and_then(|list| serde_json::from_value(list).ok()).unwrap_or_default()
}

/// Corrects a container that `node` reports. Returns `None` if it belongs to another node.
fn verified(fleet: &Fleet<'_>, node: &Node, mut container: Object) -> Option<Object> {
    let name = container.get("Names").and_then(|names| names[0].as_str()).unwrap_or_default();
    let mut name = name.trim_start_matches('/').to_owned();
    match owner::of(fleet.context, &fleet.state, node, text(&container, "Id"), &name) {
        Owner::Foreign => return None,
        Owner::Record(record) => {
            container.insert("Image".into(), record.spec.image.clone().into());
            name.clone_from(&record.name);
        }
        Owner::Other => {}
    }
    container.insert("Names".into(), json!([format!("/{name}")]));
    Some(container)
}

/// Adds the numbers and appends the lists in `part` to those in `total`.
fn add(total: &mut Value, part: Value) {
    match (total, part) {
        (total @ Value::Null, part) => *total = part,
        (Value::Number(total), Value::Number(part)) => {
            let part = part.as_i64().unwrap_or_default().max(0);
            *total = total.as_i64().unwrap_or_default().saturating_add(part).into();
        }
        (Value::Array(total), Value::Array(part)) => total.extend(part),
        (Value::Object(total), Value::Object(part)) => {
            part.into_iter().for_each(|(field, part)| add(total.entry(field).or_insert(Value::Null), part));
        }
        _ => {}
    }
}
