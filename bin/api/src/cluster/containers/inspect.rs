//! `GET /containers/{id}/json`

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};
use shoal_model::{ClusterContainer, ContainerHealth, ContainerState};
use shoal_state::store::State;

use super::find::{Found, no_such_container};
use super::json::{self, text};
use super::settings;
use super::view::{self, Summary};
use crate::clock;
use crate::context::Context;
use crate::engine::identities::Identities;
use crate::engine::{engines, remote};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;

/// Maximum number of JSON values in a container's description.
const VALUES_MAX: usize = 50_000;
/// The exit code that engines report if the real one is unknown.
const UNKNOWN_EXIT_CODE: u8 = 255;
/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Describes a container. `target` is the path and query for its engine.
pub(super) async fn inspect(
    context: &Context,
    found: &Found,
    target: &str,
) -> Result<HttpResponse, HttpError> {
    let state = context.api.state()?;
    let mut container = match (fetch(context, found, target).await, &found.record) {
        (Ok(container), _) => container,
        (Err(error), Some(record))
            if !record.state.exists() || error.status == StatusCode::SERVICE_UNAVAILABLE =>
        {
            from_record(&state, found, record, &error.message)
        }
        (Err(error), _) => return Err(error),
    };
    correct(&state, found, &mut container).map_err(|_| remote::invalid("malformed container description"))?;
    Ok(body::json(StatusCode::OK, &container))
}

/// Returns the creation time by which lists are sorted, in Unix milliseconds.
pub(super) async fn created_at(context: &Context, found: &Found) -> Result<u64, HttpError> {
    if let Some(record) = &found.record {
        return Ok(record.meta.created_at.0);
    }
    let container = fetch(context, found, &format!("/containers/{}/json", found.id)).await?;
    let created = clock::parse_time(text(&container["Created"]), clock::now());
    Ok(created.ok_or_else(|| remote::invalid("malformed creation time"))?.0 / 1000 * 1000)
}

async fn fetch(context: &Context, found: &Found, target: &str) -> Result<Value, HttpError> {
    match engines::fetch(context, found.existing_node()?, Method::GET, target, Bytes::new()).await? {
        // Verify the ID, because clients use it in their next request.
        (StatusCode::OK, bytes) if remote::field(&bytes, "Id")? == found.id => {
            remote::parse(&bytes, VALUES_MAX)
        }
        (StatusCode::NOT_FOUND, _) => Err(no_such_container(&found.name)),
        (status, _) if status.is_success() => Err(remote::invalid("it describes another container")),
        (status, bytes) => Err(HttpError { status, message: remote::field(&bytes, "message")? }),
    }
}

fn correct(state: &State, found: &Found, container: &mut Value) -> Result<(), HttpError> {
    json::fold(container, "Id Name Node Config NetworkSettings")?;
    json::fold_at(container, "/Config", "Image Labels")?;
    container["Name"] = json!(format!("/{}", found.name));
    let config = container.get_mut("Config").filter(|config| config.is_object());
    let config = config.ok_or_else(|| HttpError::field("Config", "expected an object"))?;
    let mut labels = json::strings(&config["Labels"], "Config.Labels")?;
    view::correct_labels(found, &mut labels);
    config["Labels"] = json!(labels);
    if let Some(task) = &found.task {
        config["Image"] = json!(view::task_image(task));
    }
    if let Some(record) = &found.record {
        config["Image"] = json!(record.spec.image);
        settings::restore_shares(&mut container["HostConfig"], &record.spec.resources);
        settings::restore_requested(&mut container["HostConfig"], &record.spec.requested_settings);
    }
    let ip = view::node_ip(state, found.node);
    for bindings in json::values_mut(container, "/NetworkSettings/Ports").filter_map(Value::as_array_mut) {
        for binding in bindings.iter_mut().filter(|it| ip.is_some() && view::is_wildcard(text(&it["HostIp"])))
        {
            binding["HostIp"] = json!(ip);
        }
        bindings.dedup();
    }
    Identities::of_state(state).translate_container(container, found.task.is_some());
    // The client asked for a bridge network. From inside a container, Testcontainers connects to published
    // ports at its gateway, which an overlay lacks.
    if let Some(ip) = ip.filter(|_| found.record.is_some()) {
        for endpoint in json::values_mut(container, "/NetworkSettings/Networks") {
            if let Some(gateway) = endpoint.get_mut("Gateway").filter(|gateway| *gateway == "") {
                *gateway = json!(ip);
            }
        }
    }
    container["Node"] = found.node.and_then(|node| state.node(node)).map_or(Value::Null, |node| {
        let description = node.description.clone().unwrap_or_default();
        let mut labels = description.engine.labels;
        labels.extend(node.spec.labels.clone());
        json!({
            "ID": node.id.to_string(), "Name": node.name(), "IP": ip, "Addr": description.addr,
            "Cpus": description.resources.nano_cpus / 1_000_000_000,
            "Memory": description.resources.memory_bytes, "Labels": labels,
        })
    });
    Ok(())
}

/// Describes a container from its record when its engine cannot be queried. `reason` explains why
/// not.
fn from_record(state: &State, found: &Found, record: &ClusterContainer, reason: &str) -> Value {
    let summary = Summary::from_state(state, found);
    let mut ports = Map::new();
    for port in &summary.ports {
        let binding = json!({"HostIp": port.ip, "HostPort": port.public_port.unwrap_or(0).to_string()});
        let key = format!("{}/{}", port.private_port, port.protocol);
        if let Value::Array(bindings) = ports.entry(key).or_insert_with(|| json!([])) {
            bindings.push(binding);
        }
    }
    let error = if record.message.is_empty() { reason } else { &record.message };
    let mut status = json!({
        "Status": summary.state, "Running": record.state == ContainerState::Running, "Paused": false,
        "Restarting": false, "OOMKilled": false, "Dead": false, "Pid": 0, "Error": error,
        "ExitCode": if record.state == ContainerState::Exited { UNKNOWN_EXIT_CODE } else { 0 },
        "StartedAt": NEVER, "FinishedAt": NEVER,
    });
    if record.health != ContainerHealth::None {
        status["Health"] = json!({"Status": view::health_name(record), "FailingStreak": 0, "Log": []});
    }
    let resources = &record.spec.resources;
    json!({
        "Id": found.id, "Created": clock::text(record.meta.created_at), "Path": "", "Args": [],
        "State": status, "Image": summary.image_id, "RestartCount": 0, "Mounts": summary.mounts,
        "Config": {"Tty": false, "Env": [], "Cmd": [], "Entrypoint": null},
        "HostConfig": {"Memory": resources.memory_bytes, "NanoCpus": resources.nano_cpus},
        "NetworkSettings": {"Ports": ports, "Networks": summary.network_settings.networks},
    })
}
