//! Converts the result of a dry run to JSON.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_api_types::v1;
use shoal_control::dry_run::{ObjectChange, Prediction, ServicePrediction, TaskChange};
use shoal_model::{NodeId, ObjectId, PortConfig, Service, Slot};
use shoal_state::store::State;

use super::node::{node_spec_json, state_name};
use super::service::{resolved_image_json, spec_json};

/// Maximum number of characters shown for a value.
const VALUE_CHARS_MAX: usize = 200;

fn outcome_name(object_change: ObjectChange) -> &'static str {
    match object_change {
        ObjectChange::Created => "create",
        ObjectChange::Changed => "change",
        ObjectChange::Removed => "remove",
        ObjectChange::Unchanged => "keep",
    }
}

/// Returns an object's kind and name, such as `service web`, looking it up in both states.
pub(crate) fn name_of(object: ObjectId, before: &State, after: &State) -> String {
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
        ObjectId::Container(id) => {
            let name = in_either(&|state| Some(state.container(id)?.name.clone()));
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

/// Returns an object's mutable settings as JSON, for comparison.
pub(crate) fn settings(object: ObjectId, state: &State) -> Value {
    let json = match object {
        ObjectId::Service(id) => state.service(id).map(|service| {
            serde_json::to_value(spec_json(&service.spec)).map(|mut json| {
                if let Some(image) = resolved_image_json(&service.spec) {
                    json["ResolvedImage"] = image.digest.or(image.source).into();
                }
                json
            })
        }),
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

/// Appends each field that differs to `found`, with its old and new value as text.
pub(crate) fn differences(path: &str, before: &Value, after: &Value, found: &mut Vec<v1::FieldChange>) {
    if before == after {
        return;
    }
    // Treat a missing object as empty, so that only the fields that were set are reported.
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
        found.push(v1::FieldChange { field: path.to_owned(), from, to });
    }
}

/// Formats a value as text. Environment variables are shown by name only and driver options are
/// hidden, because they often contain secrets.
fn shown(path: &str, value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(_) | Value::Object(_) if path.contains("Options") => "…".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let item = |item: &Value| match item.as_str() {
                Some(text) if path.ends_with("Env") => text.split('=').next().unwrap_or_default().to_owned(),
                Some(text) => text.to_owned(),
                None if !path.ends_with("Mounts") && item.to_string().contains("Options") => "…".to_owned(),
                None => brief(item),
            };
            items.iter().map(item).collect::<Vec<_>>().join(" ")
        }
        other => other.to_string(),
    };
    text.chars().take(VALUE_CHARS_MAX).collect()
}

/// Formats a list item briefly: a secret, config, port, mount or network.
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

/// Returns the resources that would be allocated to an object: a service's new ports or a network's
/// subnets.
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

fn object_json(
    object: ObjectId,
    object_change: ObjectChange,
    before: &State,
    after: &State,
) -> v1::ObjectChange {
    let (kind, name) = kind_and_name(object, before, after);
    let mut fields = Vec::new();
    if object_change == ObjectChange::Changed {
        differences("", &settings(object, before), &settings(object, after), &mut fields);
    }
    let action = outcome_name(object_change).to_owned();
    v1::ObjectChange { kind, name, action, fields, allocations: given(object, before, after) }
}

fn change_json(name: String, change: &TaskChange, node_name: &dyn Fn(NodeId) -> String) -> v1::TaskChange {
    let node_label = |node: Option<NodeId>| node.map(node_name).unwrap_or_default();
    let (action, from, to, reason) = match change {
        TaskChange::Start { on } => ("start", None, Some(*on), ""),
        TaskChange::Stop { on } => ("stop", *on, None, ""),
        TaskChange::Replace { on } => ("replace", Some(*on), Some(*on), ""),
        TaskChange::Move { from, to } => ("move", Some(*from), Some(*to), ""),
        TaskChange::Wait { from, why } => ("wait", *from, None, why.as_str()),
        TaskChange::Stay { on, why } => ("stay", Some(*on), Some(*on), why.as_str()),
    };
    v1::TaskChange {
        name,
        action: action.to_owned(),
        from: node_label(from),
        to: node_label(to),
        reason: reason.to_owned(),
        volumes: Vec::new(),
    }
}

fn task_json(
    service: &ServicePrediction,
    slot: Slot,
    change: &TaskChange,
    name: &dyn Fn(NodeId) -> String,
) -> v1::TaskChange {
    let volumes = service.volumes.get(&slot).cloned().unwrap_or_default();
    v1::TaskChange { volumes, ..change_json(slot.of(&service.name), change, name) }
}

fn service_json(service: &ServicePrediction, name: &dyn Fn(NodeId) -> String) -> v1::ServiceForecast {
    let batches = service.waves.iter().map(|wave| v1::Batch {
        seconds: wave.after.as_secs_f64(),
        tasks: wave.slots.iter().map(|slot| slot.of(&service.name)).collect(),
    });
    let running = service.running;
    v1::ServiceForecast {
        id: service.id.to_string(),
        name: service.name.clone(),
        action: outcome_name(service.object_change).to_owned(),
        tasks: service.tasks.iter().map(|(slot, change)| task_json(service, *slot, change, name)).collect(),
        batches: batches.collect(),
        running: v1::RunningCounts { before: running.before, minimum: running.least, after: running.after },
        update_state: service.update_problem.as_ref().map(ToString::to_string).unwrap_or_default(),
        remaining_tasks: service.remaining_tasks,
    }
}

fn task_counts(prediction: &Prediction) -> v1::TaskCounts {
    let mut counts = v1::TaskCounts::default();
    for change in prediction.services.iter().flat_map(|service| service.tasks.values()) {
        match change {
            TaskChange::Start { .. } => counts.started += 1,
            TaskChange::Stop { .. } => counts.stopped += 1,
            TaskChange::Replace { .. } => counts.replaced += 1,
            TaskChange::Move { .. } => counts.moved += 1,
            TaskChange::Wait { .. } => counts.waiting += 1,
            TaskChange::Stay { .. } => counts.staying += 1,
        }
    }
    counts
}

/// Converts the predicted effect of a change on the state `before`. The caller adds the autoscaling
/// decisions.
pub(crate) fn dry_run_json(before: &State, prediction: &Prediction) -> v1::Forecast {
    let after = &prediction.planned;
    let name = |node: NodeId| node_name(node, before, after);
    let objects =
        prediction.objects.iter().filter(|(_, object_change)| **object_change != ObjectChange::Unchanged);
    let containers = prediction.containers.iter();
    v1::Forecast {
        has_changes: !prediction.is_empty(),
        objects: objects
            .map(|(object, object_change)| object_json(*object, *object_change, before, after))
            .collect(),
        services: prediction.services.iter().map(|service| service_json(service, &name)).collect(),
        containers: containers
            .map(|(container, change)| change_json(container.clone(), change, &name))
            .collect(),
        tasks: task_counts(prediction),
        seconds: prediction.duration.as_secs_f64(),
        is_complete: prediction.is_complete,
        quorum_loss: prediction.minority.map(|(up, managers)| v1::QuorumLoss { up, managers }),
        autoscaling: Vec::new(),
        lost_volumes: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn differences_list_fields_and_hide_variable_values() {
        let before = json!({"Image": "a:1", "Env": ["KEY=old", "A=1"], "Labels": {"x": "1"}, "Same": [1]});
        let after =
            json!({"Image": "a:2", "Env": ["KEY=new", "A=1"], "Same": [1], "Update": {"Order": "", "N": 2}});
        let mut found = Vec::new();
        differences("", &before, &after, &mut found);
        let field_change = |field: &str, from: &str, to: &str| v1::FieldChange {
            field: field.into(),
            from: from.into(),
            to: to.into(),
        };
        assert_eq!(
            found,
            [
                field_change("Env", "KEY A", "KEY A"),
                field_change("Image", "a:1", "a:2"),
                field_change("Labels.x", "1", ""),
                field_change("Update.N", "", "2")
            ]
        );
    }

    #[test]
    fn list_items_are_shown_in_short_form() {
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
