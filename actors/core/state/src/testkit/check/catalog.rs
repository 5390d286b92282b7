//! Invariants of the service catalog.

use std::collections::BTreeSet;

use shoal_model::{
    AttachmentId, ContainerId, ContainerState, NodeId, NodeState, PortMode, TaskId, TaskState,
};

use super::Violation;
use crate::catalog::{
    Catalog, CatalogTopic, Health, Indexes, Origin, SERF_HEALTH, ServiceEntry, stores_managed,
};
use crate::store::State;

pub(super) fn check_consistency(state: &State, found: &mut Vec<Violation>) {
    let catalog = state.catalog();
    if catalog.nodes().len() == 0 && !stores_managed(state) {
        return;
    }
    let mut report = |why: String| found.push(Violation::Catalog(why));
    check_references(state, &mut report);
    check_members(state, &mut report);
    let mut listed = 0;
    for name in catalog.service_names().map(str::to_ascii_lowercase).collect::<BTreeSet<_>>() {
        for entry in catalog.entries(&name) {
            listed += 1;
            if let Some(why) = workload_problem(state, &entry) {
                report(format!("instance {} {why}", entry.instance.service.id));
            }
        }
    }
    if listed != catalog.instances().len() {
        report(format!("the services list {listed} instances, expected {}", catalog.instances().len()));
    }
    if stores_managed(state) {
        check_published_tasks(state, &mut report);
    }
}

fn check_references(state: &State, report: &mut impl FnMut(String)) {
    let catalog = state.catalog();
    let is_valid =
        |it: Indexes| 1 <= it.create && it.create <= it.modify && it.modify <= state.discovery_index();
    for node in catalog.nodes().filter(|node| !is_valid(node.indexes)) {
        report(format!("node {} has invalid indexes", node.name));
    }
    for instance in catalog.instances() {
        if catalog.node(&instance.node).is_none() || !is_valid(instance.indexes) {
            report(format!("instance {} has no node or invalid indexes", instance.service.id));
        }
    }
    for check in catalog.checks() {
        let service = match check.spec.service_id.as_str() {
            "" => Some(""),
            id => catalog.instance(&check.node, id).map(|instance| instance.service.name.as_str()),
        };
        let has_owner = catalog.node(&check.node).is_some() && service == Some(check.service_name.as_str());
        if !has_owner || !is_valid(check.indexes) {
            report(format!("check {} has no node, no instance or invalid indexes", check.spec.id));
        }
    }
}

fn check_members(state: &State, report: &mut impl FnMut(String)) {
    let catalog = state.catalog();
    for entry in catalog.nodes().filter(|it| it.member.is_some_and(|id| state.node(id).is_none())) {
        report(format!("node {} has left the cluster", entry.name));
    }
    for node in state.nodes() {
        let has_address =
            node.description.as_ref().is_some_and(|it| it.addr.parse::<std::net::SocketAddr>().is_ok());
        let check = catalog.member(node.id).and_then(|entry| catalog.check(&entry.name, SERF_HEALTH));
        let expected = if node.status.state == NodeState::Down { Health::Critical } else { Health::Passing };
        if has_address && check.map(|check| check.status.health) != Some(expected) {
            report(format!("node {} is missing, or its {SERF_HEALTH} is not {expected:?}", node.id));
        }
    }
}

/// Returns the node of a task or container that has not ended, and whether it may get traffic.
fn workload(state: &State, id: TaskId) -> Option<(NodeId, bool)> {
    if let Some(task) = state.task(id) {
        let is_serving = task.is_running_healthy() && task.desired == TaskState::Running;
        return (!task.status.state.is_terminal()).then_some((task.node_id?, is_serving));
    }
    match state.container(ContainerId::from_u128(id.as_u128())) {
        Some(container) => Some((container.node?, container.state == ContainerState::Running)),
        None => Some((state.attachment(AttachmentId::from_u128(id.as_u128()))?.node, true)),
    }
}

fn workload_problem(state: &State, entry: &ServiceEntry) -> Option<&'static str> {
    let Some((node, is_serving)) = workload(state, entry.instance.workload()?) else {
        return Some("has outlived its task or container");
    };
    let is_down = state.node(node).is_none_or(|node| node.status.state == NodeState::Down);
    let is_usable = entry.health() != Health::Critical;
    match entry.instance.origin {
        _ if is_down && is_usable => Some("is not critical although its node is down"),
        Origin::Managed(_) if !stores_managed(state) => Some("is stored without the Consul API or a peer"),
        Origin::Managed(_) if entry.node.member != Some(node) => Some("is on the wrong node"),
        Origin::Managed(_) if is_usable && !is_serving => {
            Some("is not critical although it must get no traffic")
        }
        _ => None,
    }
}

/// Checks that every running task of a service with an ingress port and no settings is listed.
fn check_published_tasks(state: &State, report: &mut impl FnMut(String)) {
    let catalog = state.catalog();
    let managed = catalog.instances().filter(|instance| instance.is_managed());
    let listed: BTreeSet<TaskId> = managed.filter_map(|instance| instance.workload()).collect();
    for service in state.services().filter(|it| it.spec.endpoint.ports_in(PortMode::Ingress).next().is_some())
    {
        for task in state.tasks_of_service(service.id).filter(|task| state.is_running(task)) {
            let container = &task.spec.container;
            let mut names =
                container.env.iter().chain(container.labels.keys()).chain(service.spec.labels.keys());
            if task.node_id.is_some_and(|node| catalog.member(node).is_some())
                && !listed.contains(&task.id)
                && !names.any(|name| name.starts_with("SERVICE_"))
            {
                report(format!("task {} has a published port but no instance", task.id));
            }
        }
    }
}

/// Checks that no index goes back, and that a changed result has a higher index.
pub(super) fn check_indexes(before: &State, after: &State, found: &mut Vec<Violation>) {
    let (old, new) = (before.catalog(), after.catalog());
    if std::ptr::eq(old, new) {
        return;
    }
    let mut compare = |topic: CatalogTopic, is_same: bool| {
        let (from, to) = (old.index(&topic), new.index(&topic));
        if to < from || to == from && !is_same || to > after.discovery_index() {
            found.push(Violation::Catalog(format!("the index of {topic:?} went from {from} to {to}")));
        }
    };
    compare(CatalogTopic::Nodes, old.nodes().eq(new.nodes()));
    compare(CatalogTopic::Checks, old.checks().eq(new.checks()));
    compare(CatalogTopic::Services, old.service_names().eq(new.service_names()));
    for name in old.service_names().chain(new.service_names()).collect::<BTreeSet<_>>() {
        compare(CatalogTopic::service(name), old.entries(name) == new.entries(name));
    }
    for name in old.nodes().chain(new.nodes()).map(|node| &node.name).collect::<BTreeSet<_>>() {
        compare(CatalogTopic::node(name), has_same_node(old, new, name));
    }
}

fn has_same_node(old: &Catalog, new: &Catalog, name: &str) -> bool {
    old.node(name) == new.node(name)
        && old.instances_of_node(name).eq(new.instances_of_node(name))
        && old.checks_of_node(name).eq(new.checks_of_node(name))
}
