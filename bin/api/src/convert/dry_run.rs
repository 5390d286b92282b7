//! Converts the result of a dry run to JSON.

use shoal_api_types::v1;
use shoal_control::dry_run::{ObjectChange, Prediction, ServicePrediction, TaskChange};
use shoal_model::{NodeId, ObjectId, PortConfig, Service, Slot};
use shoal_state::store::State;

use super::changes::{Audience, Settings};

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
        ObjectId::Release(id) => {
            let name = in_either(&|state| {
                state.releases().get(id).map(|it| format!("{} of {}", it.number, it.stack))
            });
            ("release".to_owned(), name, id.to_string())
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
        fields = Settings::of(object, before).changes(&Settings::of(object, after), Audience::Owners);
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
        to_id: to.map(|node| node.to_string()).unwrap_or_default(),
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
