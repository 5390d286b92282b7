//! Finds the cluster's single points of failure, for `shoal doctor`.
//!
//! They are not [problems](crate::problems), because each can be a deliberate choice, which must
//! not fill the overview forever. Those that are problems, such as two managers or a volume without
//! any copy, are not repeated here.

mod risk;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::stack_of;
use shoal_model::{Availability, NodeId, ResolvedImage, Service, ServiceMode};
use shoal_state::notifications::Channel;
use shoal_state::protection::{self, Group};
use shoal_state::storage::{node_names, pinned_volumes};
use shoal_state::store::State;
use shoal_state::uploads;

pub use self::risk::Risk;

/// The names of the objects that have each risk. A risk of the whole cluster has none.
pub type Risks = BTreeMap<Risk, BTreeSet<String>>;

/// Returns the single points of failure. `single_address_names` are the host names of routes that
/// resolve to one address.
#[must_use]
pub fn risks(state: &State, single_address_names: &[String]) -> Risks {
    let mut found = of_nodes(state);
    found.extend(single_address_names.iter().map(|name| (Risk::OneAddress, name.clone())));
    for service in state.regular_services() {
        found.extend(of_placement(state, service));
        found.extend(of_image(state, service));
    }
    for group in protection::groups(state) {
        found.extend(of_volumes(state, &group));
    }

    let mut risks = of_cluster(state);
    for (risk, name) in found {
        risks.entry(risk).or_default().insert(name);
    }

    if risks.contains_key(&Risk::OneNode) {
        risks.retain(|risk, _| !risk.follows_from_one_node());
    }
    risks
}

fn of_cluster(state: &State) -> Risks {
    let mut risks = Risks::new();

    match state.protection().offsite.as_ref().map(|offsite| &offsite.destination.url) {
        None => {
            risks.insert(Risk::NoBackupDestination, BTreeSet::new());
        }
        Some(path) if path.starts_with('/') => {
            risks.insert(Risk::BackupDirectory, BTreeSet::from([path.clone()]));
        }
        Some(_) => {}
    }

    let targets = &state.notifications().targets;
    if targets.is_empty() {
        risks.insert(Risk::NoNotifications, BTreeSet::new());
    } else if targets.values().all(|target| target.channel != Channel::Heartbeat) {
        risks.insert(Risk::NoHeartbeat, BTreeSet::new());
    }

    risks
}

fn of_nodes(state: &State) -> Vec<(Risk, String)> {
    let ingress = state.ingress().enabled();
    let managers = state.nodes().filter(|node| node.manager.is_some());
    let serving = state.nodes().filter(|node| !node.is_down() && ingress.is_some_and(|it| it.runs_on(node)));

    let candidates = [
        (Risk::OneNode, only_node(state, state.nodes().map(|node| node.id))),
        (Risk::OneManager, only_node(state, managers.map(|node| node.id))),
        (Risk::OneIngressNode, only_node(state, serving.map(|node| node.id))),
    ];
    candidates.into_iter().filter_map(|(risk, node)| Some((risk, node?))).collect()
}

/// Returns why all tasks of a service run on one node, if they do.
fn of_placement(state: &State, service: &Service) -> Option<(Risk, String)> {
    if service.spec.mode.is_job() {
        return None;
    }

    let tasks = || state.tasks_of_service(service.id).filter(|task| task.is_live());
    let node = only_node(state, tasks().filter_map(|task| task.node_id))?;

    let constraints = &service.spec.task.placement.constraints;
    let active = state.nodes().filter(|node| node.spec.availability == Availability::Active);
    let eligible = active.filter(|node| constraints.iter().all(|it| it.matches(node))).count();
    let volumes: Vec<_> = tasks().flat_map(|task| pinned_volumes(state, service, task)).collect();
    let has_replica = |volume: &String| Group::of(state, volume).is_some_and(|it| it.policy.replicas > 0);
    let is_promoted =
        |volume: &String| Group::of(state, volume).is_some_and(|it| it.policy.promote_max_age.is_some());

    let risk = match service.spec.mode {
        _ if eligible <= 1 => Risk::OneEligibleNode,
        _ if !volumes.iter().all(has_replica) => Risk::PinnedService,
        _ if !volumes.iter().all(is_promoted) => Risk::ManualFailover,
        // More replicas would not help a service with data, and could corrupt it.
        _ if !volumes.is_empty() => return None,
        ServiceMode::Replicated { replicas: 1 } => Risk::OneReplica,
        ServiceMode::Replicated { .. } => Risk::ReplicasOnOneNode,
        _ => Risk::OneEligibleNode,
    };
    Some((risk, format!("{} on {node}", service.spec.name)))
}

fn of_image(state: &State, service: &Service) -> Option<(Risk, String)> {
    let container = &service.spec.task.container;
    let stack = stack_of(&service.spec.labels).unwrap_or_default();

    let mut uploaded = container.uploads().filter_map(|image| state.uploads().get(stack, image.id));
    if let Some(node) = uploaded.find_map(|upload| only_node(state, uploads::holders(state, upload))) {
        return Some((Risk::UploadOnOneNode, format!("{} on {node}", service.spec.name)));
    }

    let source = match container.resolved_image? {
        ResolvedImage::Engine(image) if image.digest.is_none() => Some(image.node),
        ResolvedImage::Unresolved if container.uploaded_image.is_empty() => None,
        _ => return None,
    };
    let running = state.tasks_of_service(service.id).filter(|task| state.is_running(task));
    let holders = running.filter_map(|task| task.node_id).chain(source);

    let node = only_node(state, holders.filter(|id| state.node(*id).is_some()))?;
    Some((Risk::ImageOnOneNode, format!("{} on {node}", service.spec.name)))
}

/// Returns the kind of copy that volumes lack, if they have only one of the two.
fn of_volumes(state: &State, group: &Group<'_>) -> Option<(Risk, String)> {
    let risk = match (group.policy.replicas, &group.policy.backup) {
        (0, Some(_)) => Risk::NoVolumeReplica,
        (1.., None) => Risk::NoVolumeBackup,
        _ => return None,
    };

    let node = node_names(state, &BTreeSet::from([group.source]));
    Some((risk, format!("{} on {node}", group.name())))
}

/// Returns the name of the node, if all of `nodes` are the same one.
fn only_node(state: &State, nodes: impl Iterator<Item = NodeId>) -> Option<String> {
    let nodes: BTreeSet<NodeId> = nodes.collect();
    (nodes.len() == 1).then(|| node_names(state, &nodes))
}
