//! Limits the responses of engines to the objects of a tenant.

use serde_json::{Value, json};
use shoal_model::{EngineNetwork, ObjectId};
use shoal_state::store::State;

use crate::http::error::HttpError;

/// Removes the items that are not in `view` from the response to `GET /SEGMENTS`.
///
/// # Errors
/// 404 if the response describes one object, which is not in `view`.
pub(crate) fn filter(view: &State, segments: &[&str], response: &mut Value) -> Result<(), HttpError> {
    match segments {
        ["containers", "json"] => retain(Some(response), |it| has_container(view, it)),
        ["networks"] => retain(Some(response), |it| show_network(view, it)),
        ["networks", _] if !show_network(view, response) => return Err(not_found(segments)),
        ["volumes"] => retain(response.get_mut("Volumes"), |it| has_volume(view, it["Name"].as_str())),
        ["info"] => {
            let fields = response.as_object_mut().into_iter().flatten();
            for (name, count) in fields {
                if name.starts_with("Containers") || name == "Images" {
                    *count = json!(0);
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the error that an engine gives for a missing object.
pub(crate) fn not_found(segments: &[&str]) -> HttpError {
    HttpError::not_found(match segments {
        ["networks", name] => format!("network {name} not found"),
        ["volumes", name] => format!("get {name}: no such volume"),
        ["containers", name, ..] => format!("No such container: {name}"),
        _ => "No such object".to_owned(),
    })
}

fn retain(list: Option<&mut Value>, is_visible: impl FnMut(&mut Value) -> bool) {
    if let Some(Value::Array(items)) = list {
        items.retain_mut(is_visible);
    }
}

fn has_container(view: &State, container: &Value) -> bool {
    let task = container["Labels"]["com.docker.swarm.task.id"].as_str().and_then(|id| id.parse().ok());
    task.is_some_and(|id| view.task(id).is_some())
}

pub(crate) fn has_volume(view: &State, name: Option<&str>) -> bool {
    name.is_some_and(|name| view.tenants().iter().any(|tenant| view.is_volume_of(tenant, name)))
}

/// Returns whether a network is visible, and removes the members of a shared one.
fn show_network(view: &State, network: &mut Value) -> bool {
    let id = network["Id"].as_str().and_then(|id| id.parse().ok()).filter(|id| view.network(*id).is_some());

    if let Some(members) = network.get_mut("Containers")
        && id.is_none_or(|id| view.tenants().owner(ObjectId::Network(id)).is_none())
    {
        *members = json!({});
    }

    id.is_some() || network["Name"].as_str().is_some_and(|name| EngineNetwork::named(name).is_some())
}

/// Returns whether an event is about a node or an object with the tenant's prefix. A removed object
/// is no longer in the view.
pub(crate) fn has_event(view: &State, event: &Value) -> bool {
    let actor = &event["Actor"];
    let attributes = &actor["Attributes"];

    let name = match event["Type"].as_str().unwrap_or_default() {
        "node" => return true,
        "container" => &attributes["com.docker.swarm.service.name"],
        "service" | "network" | "secret" | "config" => &attributes["name"],
        "volume" => &actor["ID"],
        _ => return false,
    };

    name.as_str().is_some_and(|name| view.tenants().reserving(name).is_some())
}
