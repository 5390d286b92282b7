//! What a change would do, for clients.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_core::forecast::{Fate, Forecast, ServiceForecast, TaskChange};
use shoal_core::model::{NodeId, PortConfig, Service, Slot};
use shoal_core::store::{ObjectId, State};

use super::node::{node_spec_json, state_name};
use super::service::spec_json;

/// Characters of a value that are told.
const VALUE_CHARS_MAX: usize = 200;

fn fate_name(fate: Fate) -> &'static str {
    match fate {
        Fate::Created => "create",
        Fate::Changed => "change",
        Fate::Removed => "remove",
        Fate::Kept => "keep",
    }
}

/// What people call an object, which is in one of these states.
pub(in crate::http) fn name_of(object: ObjectId, before: &State, after: &State) -> String {
    let (kind, name) = kind_and_name(object, before, after);
    format!("{kind} {name}")
}

fn kind_and_name(object: ObjectId, before: &State, after: &State) -> (String, String) {
    let in_either = |name: &dyn Fn(&State) -> Option<String>| name(before).or_else(|| name(after));
    let (kind, name, id) = match object {
        ObjectId::Cluster => return ("swarm".to_owned(), "default".to_owned()),
        ObjectId::Node(id) => return ("node".to_owned(), node_name(id, before, after)),
        ObjectId::Service(id) => {
            let name = in_either(&|state| Some(state.service(id)?.spec.name.clone()));
            ("service".to_owned(), name, id.to_string())
        }
        ObjectId::Task(id) => {
            ("task".to_owned(), in_either(&|state| Some(state.task(id)?.slot_name())), id.to_string())
        }
        ObjectId::Network(id) => {
            let name = in_either(&|state| Some(state.network(id)?.spec.name.clone()));
            ("network".to_owned(), name, id.to_string())
        }
        ObjectId::Attachment(id) => {
            let name = in_either(&|state| Some(state.attachment(id)?.name.clone()));
            ("container".to_owned(), name, id.to_string())
        }
        ObjectId::Content(id) => {
            let kind = in_either(&|state| Some(state.content(id)?.spec.kind.to_string()));
            let name = in_either(&|state| Some(state.content(id)?.spec.name.clone()));
            (kind.unwrap_or_else(|| "secret or config".to_owned()), name, id.to_string())
        }
    };
    (kind, name.filter(|name| !name.is_empty()).unwrap_or(id))
}

fn node_name(id: NodeId, before: &State, after: &State) -> String {
    let node = before.node(id).or_else(|| after.node(id));
    node.map(|node| node.name().to_owned()).filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
}

/// What users ask of an object, as far as it can change.
pub(in crate::http) fn settings(object: ObjectId, state: &State) -> Value {
    let json = match object {
        ObjectId::Service(id) => {
            state.service(id).map(|service| serde_json::to_value(spec_json(&service.spec)))
        }
        ObjectId::Node(id) => state.node(id).map(|node| {
            serde_json::to_value(node_spec_json(&node.spec)).map(|mut json| {
                json["State"] = state_name(node.status.state).into();
                json
            })
        }),
        ObjectId::Content(id) => state.content(id).map(|it| serde_json::to_value(&it.spec.labels)),
        _ => None,
    };
    json.and_then(Result::ok).unwrap_or_default()
}

/// The fields in which two values differ, each with both of its values as text.
pub(in crate::http) fn differences(path: &str, before: &Value, after: &Value, found: &mut Vec<Value>) {
    if before == after {
        return;
    }
    // Whoever sets one field of an object that was not there says nothing of the others.
    let is_object = |value: &Value| value.is_object() || value.is_null();
    if is_object(before) && is_object(after) {
        let objects = [before, after].into_iter().filter_map(Value::as_object);
        let keys: BTreeSet<&String> = objects.flat_map(|object| object.keys()).collect();
        for key in keys {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            differences(&path, &before[key], &after[key], found);
        }
        return;
    }
    let (from, to) = (shown(path, before), shown(path, after));
    if !(from.is_empty() && to.is_empty()) {
        found.push(json!({ "Field": path, "From": from, "To": to }));
    }
}

/// A value as text. Variables, and options of drivers, often hold what is nobody's business: they are told by name.
fn shown(path: &str, value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(_) | Value::Object(_) if path.contains("Options") => "…".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let item = |item: &Value| match item.as_str() {
                Some(text) if path.ends_with("Env") => text.split('=').next().unwrap_or_default().to_owned(),
                Some(text) => text.to_owned(),
                None if item.to_string().contains("Options") => "…".to_owned(),
                None => brief(item),
            };
            items.iter().map(item).collect::<Vec<_>>().join(" ")
        }
        other => other.to_string(),
    };
    text.chars().take(VALUE_CHARS_MAX).collect()
}

/// One of several objects, by what people call it: a secret, a config, a port, a mount or a network.
fn brief(item: &Value) -> String {
    let named = |keys: [&str; 2]| keys.into_iter().find_map(|key| item[key].as_str());
    if let Some(name) = named(["SecretName", "ConfigName"]) {
        return name.to_owned();
    }
    if let (Some(target), protocol) = (item["TargetPort"].as_u64(), item["Protocol"].as_str()) {
        let published = item["PublishedPort"].as_u64().unwrap_or_default();
        return format!("{published}->{target}/{}", protocol.unwrap_or("tcp"));
    }
    match (item["Source"].as_str(), item["Target"].as_str()) {
        (Some(source), Some(target)) if !source.is_empty() => format!("{source}:{target}"),
        (_, Some(target)) => target.to_owned(),
        _ => item.to_string(),
    }
}

fn port_text(port: &PortConfig) -> String {
    let protocol = format!("{:?}", port.protocol).to_lowercase();
    format!("{}->{}/{protocol}", port.published_port, port.target_port)
}

/// What an object gets from the cluster: ports of a service, addresses of a network.
fn given(object: ObjectId, before: &State, after: &State) -> Vec<String> {
    match object {
        ObjectId::Service(id) => {
            let ports = |service: Option<&std::sync::Arc<Service>>| {
                service.map(|service| service.spec.endpoint.ports.clone()).unwrap_or_default()
            };
            let had = ports(before.service(id));
            ports(after.service(id)).iter().filter(|port| !had.contains(port)).map(port_text).collect()
        }
        ObjectId::Network(id) => {
            let pools = after.network(id).map(|network| network.spec.pools.clone()).unwrap_or_default();
            pools.iter().map(|pool| pool.subnet.to_string()).collect()
        }
        _ => Vec::new(),
    }
}

fn object_json(object: ObjectId, fate: Fate, before: &State, after: &State) -> Value {
    let (kind, name) = kind_and_name(object, before, after);
    let mut fields = Vec::new();
    if fate == Fate::Changed {
        differences("", &settings(object, before), &settings(object, after), &mut fields);
    }
    json!({
        "Kind": kind,
        "Name": name,
        "Does": fate_name(fate),
        "Fields": fields,
        "Gets": given(object, before, after),
    })
}

fn task_json(
    service: &ServiceForecast,
    slot: Slot,
    change: &TaskChange,
    name: &dyn Fn(NodeId) -> String,
) -> Value {
    let place = |node: Option<NodeId>| node.map(name).unwrap_or_default();
    let (does, from, to, why) = match change {
        TaskChange::Start { on } => ("start", None, Some(*on), ""),
        TaskChange::Stop { on } => ("stop", *on, None, ""),
        TaskChange::Replace { on } => ("replace", Some(*on), Some(*on), ""),
        TaskChange::Move { from, to } => ("move", Some(*from), Some(*to), ""),
        TaskChange::Wait { from, why } => ("wait", *from, None, why.as_str()),
        TaskChange::Stay { on, why } => ("stay", Some(*on), Some(*on), why.as_str()),
    };
    json!({
        "Name": slot.of(&service.name),
        "Does": does,
        "From": place(from),
        "To": place(to),
        "Why": why,
        "Volumes": service.volumes.get(&slot).cloned().unwrap_or_default(),
    })
}

fn service_json(service: &ServiceForecast, name: &dyn Fn(NodeId) -> String) -> Value {
    let waves = service.waves.iter().map(|wave| {
        let tasks: Vec<String> = wave.slots.iter().map(|slot| slot.of(&service.name)).collect();
        json!({ "Seconds": wave.after.as_secs_f64(), "Tasks": tasks })
    });
    let tasks = service.tasks.iter().map(|(slot, change)| task_json(service, *slot, change, name));
    let running = service.running;
    json!({
        "ID": service.id.to_string(),
        "Name": service.name,
        "Does": fate_name(service.fate),
        "Tasks": tasks.collect::<Vec<_>>(),
        "Waves": waves.collect::<Vec<_>>(),
        "Running": { "Before": running.before, "Least": running.least, "After": running.after },
        "Trouble": service.trouble.as_ref().map(ToString::to_string).unwrap_or_default(),
        "ToFollow": service.to_follow,
    })
}

/// Write what a change to the state `before` would do.
pub(in crate::http) fn forecast_json(before: &State, forecast: &Forecast) -> Value {
    let after = &forecast.planned;
    let name = |node: NodeId| node_name(node, before, after);
    let objects = forecast.objects.iter().filter(|(_, fate)| **fate != Fate::Kept);
    let objects: Vec<Value> =
        objects.map(|(object, fate)| object_json(*object, *fate, before, after)).collect();
    let services: Vec<Value> = forecast.services.iter().map(|service| service_json(service, &name)).collect();
    let mut counts: BTreeMap<&str, usize> =
        ["start", "stop", "replace", "move", "wait", "stay"].into_iter().map(|does| (does, 0)).collect();
    for task in services.iter().filter_map(|service| service["Tasks"].as_array()).flatten() {
        if let Some(count) = task["Does"].as_str().and_then(|does| counts.get_mut(does)) {
            *count += 1;
        }
    }
    json!({
        "Changes": !forecast.is_empty(),
        "Objects": objects,
        "Services": services,
        "Tasks": counts,
        "Seconds": forecast.lasts.as_secs_f64(),
        "IsWhole": forecast.is_whole,
        "Minority": forecast.minority.map(|(up, all)| json!({ "Up": up, "Managers": all })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_are_told_by_field_and_variables_by_name() {
        let before = json!({"Image": "a:1", "Env": ["KEY=old", "A=1"], "Labels": {"x": "1"}, "Same": [1]});
        let after =
            json!({"Image": "a:2", "Env": ["KEY=new", "A=1"], "Same": [1], "Update": {"Order": "", "N": 2}});
        let mut found = Vec::new();
        differences("", &before, &after, &mut found);
        let told = |field: &str, from: &str, to: &str| json!({"Field": field, "From": from, "To": to});
        assert_eq!(
            found,
            [
                told("Env", "KEY A", "KEY A"),
                told("Image", "a:1", "a:2"),
                told("Labels.x", "1", ""),
                told("Update.N", "", "2")
            ]
        );
    }

    #[test]
    fn parts_of_a_list_are_told_by_their_names() {
        let secret = json!({"File": {"Name": "key", "Mode": 292}, "SecretID": "x", "SecretName": "key-2"});
        let port = json!({"Protocol": "udp", "TargetPort": 53, "PublishedPort": 5353, "PublishMode": "host"});
        let mounts = [
            json!({"Type": "volume", "Source": "db", "Target": "/data"}),
            json!({"Type": "tmpfs", "Target": "/tmp"}),
        ];
        let all: Vec<Value> = [secret, port].into_iter().chain(mounts).collect();
        assert_eq!(shown("TaskTemplate", &Value::Array(all)), "key-2 5353->53/udp db:/data /tmp");
    }
}
