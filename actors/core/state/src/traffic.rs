//! Decides which tasks receive traffic, and under which hostname.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::allows_domain_aliases;
use shoal_model::template::{Expansion, NodeAttributes};
use shoal_model::{Node, NodeState, ServiceId, Task, TaskId, TaskNetwork, TaskState};

use crate::store::State;

/// Length of the container ID prefix that engines use as the default hostname.
const HOSTNAME_CHARS: usize = 12;

/// Returns whether the task is eligible for traffic: it is running, not unhealthy, meant to keep
/// running, and its node is not down.
#[must_use]
pub fn is_eligible_for_traffic(task: &Task, node: &Node) -> bool {
    let early = task.status.state >= TaskState::Assigned && is_injected(Bug::TrafficTooEarly);
    let runs = task.status.state == TaskState::Running || early && !task.status.state.is_terminal();
    runs && !task.is_unhealthy() && task.desired == TaskState::Running && node.status.state != NodeState::Down
}

/// Returns whether the task currently receives traffic: it passes [`is_eligible_for_traffic`] and
/// does not belong to the inactive revision of a blue-green rollout.
#[must_use]
pub fn receives_traffic(state: &State, task: &Task, node: &Node) -> bool {
    let is_withheld = state.rollout(task.service_id).is_some_and(|rollout| rollout.withholds(task));
    is_eligible_for_traffic(task, node) && !is_withheld
}

/// Returns a task's hostname and the networks in which it resolves. Returns `None` if the task has
/// no hostname yet or no such network.
#[must_use]
pub fn published_hostname(state: &State, id: TaskId) -> Option<(String, Vec<TaskNetwork>)> {
    let task = state.task(id).filter(|task| has_hostname(task) && task.occupies_node())?;
    let node = state.node(task.node_id?)?;
    let description = node.description.as_ref()?;
    let labels = state.service(task.service_id).map(|service| &service.spec.labels);
    let (facts, none) = (NodeAttributes::of(node.id, description), BTreeMap::new());
    let expansion = Expansion::new(task, &facts, labels.unwrap_or(&none));
    let name = match task.spec.container.hostname.as_str() {
        "" => default_hostname(task)?.to_owned(),
        _ => expansion.hostname().ok()?,
    };
    let is_restricted = name.contains('.') && is_chosen_by_node(&task.spec.container.hostname);
    let is_published = |membership: &&TaskNetwork| {
        let network = state.network(membership.network.id);
        membership.is_overlay()
            && (!is_restricted || network.is_some_and(|it| allows_domain_aliases(&it.spec)))
    };
    let memberships: Vec<TaskNetwork> = task.networks.iter().filter(is_published).cloned().collect();
    (!memberships.is_empty()).then_some((name, memberships))
}

/// Returns whether a task's hostname should resolve in its networks. Programs often register
/// themselves with other services under that name.
#[must_use]
pub fn has_hostname(task: &Task) -> bool {
    !task.networks.is_empty()
        && (!task.spec.container.hostname.is_empty() || default_hostname(task).is_some())
}

fn default_hostname(task: &Task) -> Option<&str> {
    task.status.container.as_ref()?.container_id.get(..HOSTNAME_CHARS)
}

/// Returns whether a hostname template uses a value that the node reports, which is any of its
/// attributes except the ID. A worker could choose it to spoof `tasks.db` or a public domain.
#[must_use]
pub fn is_chosen_by_node(template: &str) -> bool {
    template.split(".Node").skip(1).any(|field| !field.starts_with(".ID"))
}

/// Keeps the tasks that a proxy which polls the task list should send requests to.
///
/// These are the tasks that receive traffic. If a service has none, its tasks on down nodes stay:
/// the proxy has no alternative, and would otherwise notice the node's return only at its next poll.
pub fn retain_for_proxy(state: &State, tasks: &mut Vec<Arc<Task>>) {
    let is_served = |task: &Task| {
        task.node_id.and_then(|id| state.node(id)).is_some_and(|node| receives_traffic(state, task, node))
    };
    let is_last_resort = |task: &Task| {
        let is_withheld = state.rollout(task.service_id).is_some_and(|rollout| rollout.withholds(task));
        task.is_live() && task.is_running_healthy() && !is_withheld
    };
    let served: BTreeSet<ServiceId> =
        tasks.iter().filter(|task| is_served(task)).map(|task| task.service_id).collect();
    tasks.retain(
        |task| if served.contains(&task.service_id) { is_served(task) } else { is_last_resort(task) },
    );
}
