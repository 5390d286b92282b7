//! Finds the cluster's single points of failure. Those that need attention in any case, such as two
//! managers or a volume without any copy, are not repeated here.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::public_names::PublicNames;
use shoal_model::labels::stack_of;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{Availability, NodeId, ResolvedImage, Service, ServiceMode};
use shoal_state::notifications::Channel;
use shoal_state::protection::{self, Group};
use shoal_state::storage::{node_names, pinned_volumes};
use shoal_state::store::State;
use shoal_state::{ingress, uploads};

use super::cluster::{is_disposable, naming_protection, naming_worker, users_of};
use crate::lists::listed;

/// The risks that remain for a cluster of one node. Its other risks follow from having only one.
const OF_ONE_NODE: [ProblemKind; 6] = [
    ProblemKind::OneNode,
    ProblemKind::NoVolumeBackup,
    ProblemKind::NoBackupDestination,
    ProblemKind::BackupDirectory,
    ProblemKind::NoNotifications,
    ProblemKind::NoHeartbeat,
];
/// Maximum number of objects that a message names.
const NAMES_MAX: usize = 100;

/// The names of the objects that have each risk. A risk of the whole cluster has none.
type Risks = BTreeMap<ProblemKind, BTreeSet<String>>;

/// Returns one notice for each kind of risk.
pub(super) fn problems(state: &State, names: &PublicNames) -> Vec<Problem> {
    let problem = |(kind, names): (ProblemKind, BTreeSet<String>)| {
        let (first, rest) = kind.declaration().condition.split_at(1);
        let separator = if names.is_empty() { "" } else { ": " };

        let cause = format!("{}{rest}{separator}{}", first.to_lowercase(), listed(&names, NAMES_MAX));
        with_names(state, Problem::new(kind, Subject::Cluster, cause), &names)
    };
    risks(state, names).into_iter().map(problem).collect()
}

/// Gives the commands of the remedy the first of the objects, each of which is `NAME on NODE`.
fn with_names(state: &State, problem: Problem, objects: &BTreeSet<String>) -> Problem {
    let first = objects.first().and_then(|it| it.split(' ').next()).unwrap_or_default();

    match problem.kind {
        ProblemKind::OneManager | ProblemKind::OneIngressNode => naming_worker(state, problem),
        ProblemKind::NoVolumeBackup => {
            naming_protection(state, problem, users_of(state, first.trim_end_matches(',')))
        }
        ProblemKind::UploadOnOneNode if state.nodes().filter(|node| node.manager.is_some()).count() > 1 => {
            problem.with_remedy("Wait until the other managers have their copies, which takes a few minutes")
        }
        _ => {
            let pinned = state.volumes().find(|(_, volume)| volume.pins.contains_key(first));
            let problem = problem.naming("VOLUME", pinned.map_or(first, |(name, _)| name));

            let named = problem.clone().naming("SERVICE", first);
            if objects.len() > 1 && named != problem {
                let remedy = format!("{}. Do the same for the others", named.remedy());
                return named.with_remedy(remedy);
            }
            named
        }
    }
}

fn risks(state: &State, names: &PublicNames) -> Risks {
    let mut found = of_nodes(state);

    let addresses = Vec::from_iter(ingress::nodes(state).flat_map(ingress::public_addresses));
    found.extend(names.leading_to(&addresses).map(|name| (ProblemKind::DirectRecords, name.to_owned())));

    for service in state.regular_services().filter(|service| !is_disposable(state, service)) {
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

    if risks.contains_key(&ProblemKind::OneNode) {
        risks.retain(|risk, _| OF_ONE_NODE.contains(risk));
    }
    risks
}

fn of_cluster(state: &State) -> Risks {
    let mut risks = Risks::new();

    match state.protection().offsite.as_ref().map(|offsite| &offsite.destination.url) {
        None => {
            risks.insert(ProblemKind::NoBackupDestination, BTreeSet::new());
        }
        Some(path) if path.starts_with('/') => {
            risks.insert(ProblemKind::BackupDirectory, BTreeSet::from([path.clone()]));
        }
        Some(_) => {}
    }

    let targets = &state.notifications().targets;
    if targets.is_empty() {
        risks.insert(ProblemKind::NoNotifications, BTreeSet::new());
    } else if targets.values().all(|target| target.channel != Channel::Heartbeat) {
        risks.insert(ProblemKind::NoHeartbeat, BTreeSet::new());
    }

    risks
}

fn of_nodes(state: &State) -> Vec<(ProblemKind, String)> {
    let managers = state.nodes().filter(|node| node.manager.is_some());
    let serving = ingress::nodes(state).filter(|node| !node.is_down());

    let candidates = [
        (ProblemKind::OneNode, only_node(state, state.nodes().map(|node| node.id))),
        (ProblemKind::OneManager, only_node(state, managers.map(|node| node.id))),
        (ProblemKind::OneIngressNode, only_node(state, serving.map(|node| node.id))),
    ];
    candidates.into_iter().filter_map(|(risk, node)| Some((risk, node?))).collect()
}

/// Returns why all tasks of a service run on one node, if they do.
fn of_placement(state: &State, service: &Service) -> Option<(ProblemKind, String)> {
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
        _ if eligible <= 1 => ProblemKind::OneEligibleNode,
        _ if !volumes.iter().all(has_replica) => ProblemKind::PinnedService,
        _ if !volumes.iter().all(is_promoted) => ProblemKind::ManualFailover,
        // More replicas would not help a service with data, and could corrupt it.
        _ if !volumes.is_empty() => return None,
        ServiceMode::Replicated { replicas: 1 } => ProblemKind::OneReplica,
        ServiceMode::Replicated { .. } => ProblemKind::ReplicasOnOneNode,
        _ => ProblemKind::OneEligibleNode,
    };
    Some((risk, format!("{} on {node}", service.spec.name)))
}

fn of_image(state: &State, service: &Service) -> Option<(ProblemKind, String)> {
    let container = &service.spec.task.container;
    let stack = stack_of(&service.spec.labels).unwrap_or_default();

    let mut uploaded = container.uploads().filter_map(|image| state.uploads().get(stack, image.id));
    if let Some(node) = uploaded.find_map(|upload| only_node(state, uploads::holders(state, upload))) {
        return Some((ProblemKind::UploadOnOneNode, format!("{} on {node}", service.spec.name)));
    }

    let source = match container.resolved_image? {
        ResolvedImage::Engine(image) if image.digest.is_none() => Some(image.node),
        ResolvedImage::Unresolved if container.uploaded_image.is_empty() => None,
        _ => return None,
    };
    let running = state.tasks_of_service(service.id).filter(|task| state.is_running(task));
    let holders = running.filter_map(|task| task.node_id).chain(source);

    let node = only_node(state, holders.filter(|id| state.node(*id).is_some()))?;
    Some((ProblemKind::ImageOnOneNode, format!("{} on {node}", service.spec.name)))
}

/// Returns the kind of copy that volumes lack, if they have only one of the two.
fn of_volumes(state: &State, group: &Group<'_>) -> Option<(ProblemKind, String)> {
    let risk = match (group.policy.replicas, &group.policy.backup) {
        (0, Some(_)) => ProblemKind::NoVolumeReplica,
        (1.., None) => ProblemKind::NoVolumeBackup,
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

#[cfg(test)]
#[path = "redundancy_tests.rs"]
mod tests;
