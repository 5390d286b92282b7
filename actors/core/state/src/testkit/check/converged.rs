//! Checks whether the cluster has converged to its desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use shoal_model::{
    Availability, NodeState, RestartCondition, ScheduledRun, Service, ServiceId, ServiceMode, Slot, Task,
    TaskState, UpdateState,
};

use super::placement;
use crate::storage::pinned_volumes;
use crate::store::State;

/// A difference between a service's desired and observed state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Divergence {
    pub service: ServiceId,
    pub what: String,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}: {}", self.service, self.what)
    }
}

/// Returns the remaining differences from the desired state, or an empty list if the cluster has
/// converged. Tasks that cannot be stopped or removed because their node is down are ignored.
#[must_use]
pub fn converged(state: &State) -> Vec<Divergence> {
    let mut missing = Vec::new();
    for service in state.services() {
        let mut report = |what: String| missing.push(Divergence { service: service.id, what });
        slots(state, service, &mut report);
        if service.update.as_ref().is_some_and(|update| update.state.is_under_way()) {
            report("its update is in progress".into());
        }
    }
    for task in state.tasks() {
        let is_node_unreachable = task
            .node_id
            .and_then(|id| state.node(id))
            .is_some_and(|node| node.status.state == NodeState::Down);
        let leftover = if task.desired == TaskState::Remove {
            !(is_node_unreachable && task.occupies_node())
        } else {
            task.desired == TaskState::Shutdown && task.occupies_node() && !is_node_unreachable
        };
        if leftover || state.service(task.service_id).is_none() && !is_node_unreachable {
            let what = format!("task {} still exists in state {}", task.id, task.status.state.as_str());
            missing.push(Divergence { service: task.service_id, what });
        }
    }
    missing
}

/// Checks that every slot of a job has completed or failed permanently. For a scheduled job, only
/// checks that each active run has a live task, because runs may outlast their interval.
fn job(state: &State, service: &Service, report: &mut impl FnMut(String)) {
    let fits = |node: &&std::sync::Arc<shoal_model::Node>| {
        node.status.state == NodeState::Ready
            && node.spec.availability == Availability::Active
            && placement::placement_ineligibility(node, &service.spec.task.placement).is_none()
    };
    let wanted: BTreeSet<Slot> = match service.spec.mode.slots() {
        Some(count) => (1..=count).map(Slot::Replica).collect(),
        None => state.nodes().filter(fits).map(|node| Slot::Node(node.id)).collect(),
    };
    if service.spec.is_scheduled() {
        let works = |run: &&ScheduledRun| {
            let mut tasks = state.tasks_of_service(service.id).filter(|task| run.has(task.spec_version));
            tasks.any(|task| task.is_live())
        };
        let active = state.schedule(service.id).into_iter().flat_map(|status| status.active());
        let idle = active.filter(|run| !works(run)).count();
        let waits_for_node = service.spec.mode.is_global() && wanted.is_empty();
        if idle > 0 && !waits_for_node {
            report(format!("{idle} scheduled runs are active but have no live tasks"));
        }
        return;
    }
    let mut over: BTreeSet<Slot> = BTreeSet::new();
    for task in
        state.tasks_of_service(service.id).filter(|task| task.spec_version >= service.task_spec_version)
    {
        let is_last = task.desired <= TaskState::Running;
        match task.status.state {
            _ if task.desired == TaskState::Failed => drop(over.insert(task.slot)),
            TaskState::Shutdown if state.runs_at_most_once(service) => drop(over.insert(task.slot)),
            TaskState::Complete => drop(over.insert(task.slot)),
            TaskState::Failed | TaskState::Rejected if is_last => drop(over.insert(task.slot)),
            _ => {}
        }
    }
    let left = wanted.difference(&over).count();
    if left > 0 {
        report(format!("{left} of {} slots of the job have not finished", wanted.len()));
    }
}

fn slots(state: &State, service: &Service, report: &mut impl FnMut(String)) {
    if service.spec.mode.is_job() {
        return job(state, service, report);
    }
    let waits = |state: &UpdateState| state.is_paused() || state.awaits_promotion();
    let paused = service.update.as_ref().is_some_and(|update| waits(&update.state));
    let mut served: BTreeMap<Slot, bool> = BTreeMap::new();
    for task in state.tasks_of_service(service.id) {
        if task.desired > TaskState::Running {
            continue;
        }
        let good = is_good(state, service, task, paused, report);
        let slot = served.entry(task.slot).or_default();
        *slot |= good;
    }
    let good: BTreeSet<Slot> = served.iter().filter(|(_, good)| **good).map(|(slot, _)| *slot).collect();
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            if good.len() as u64 != replicas {
                report(format!("{} of {replicas} slots have converged", good.len()));
            }
        }
        _ => {
            for node in state.nodes() {
                let may = node.status.state == NodeState::Ready
                    && node.spec.availability == Availability::Active
                    && placement::placement_ineligibility(node, &service.spec.task.placement).is_none();
                if may && !good.contains(&Slot::Node(node.id)) {
                    report(format!("node {} has no task", node.id));
                }
            }
        }
    }
}

/// Returns whether a task is running on an eligible node, or has ended as its restart policy
/// allows. Passes any problems to `report`.
fn is_good(
    state: &State,
    service: &Service,
    task: &Task,
    paused: bool,
    report: &mut impl FnMut(String),
) -> bool {
    let policy = &service.spec.task.restart;
    let may_end = match policy.condition {
        RestartCondition::None => true,
        RestartCondition::OnFailure => task.status.state == TaskState::Complete || policy.max_attempts > 0,
        RestartCondition::Any => policy.max_attempts > 0,
    };
    let (has, wanted) = (&task.spec, &service.spec.task);
    let is_current = has.container.is_equivalent_to(&wanted.container)
        && (has.lease, has.engine_network) == (wanted.lease, wanted.engine_network);
    let is_old = task.spec_version < service.task_spec_version && !is_current;
    // If the replacement failed and may not be retried, keeping the old task is better than none.
    let is_last_resort = state.tasks_of_service(service.id).any(|other| {
        other.slot == task.slot
            && other.desired <= TaskState::Running
            && other.status.state.is_terminal()
            && other.spec_version >= service.task_spec_version
    });
    if is_old && !paused && !is_last_resort {
        report(format!("task {} has an outdated spec", task.id));
    }
    if task.status.state.is_terminal() {
        if !may_end || task.status.state == TaskState::Orphaned {
            report(format!("task {} is {} and was not replaced", task.id, task.status.state.as_str()));
        }
        return may_end;
    }
    let node = task.node_id.and_then(|id| state.node(id));
    // A task pinned by a volume may stay on a drained node, and a global task on a down node.
    let is_pinned = !pinned_volumes(state, service, task).is_empty();
    if node.is_some_and(|node| node.status.state == NodeState::Down) && service.spec.mode.is_global() {
        return true;
    }
    let is_kept = node.is_some_and(|node| {
        node.status.state != NodeState::Down
            && (node.spec.availability != Availability::Drain || is_pinned)
            && (placement::ineligibility(node, task).is_none()
                || placement::placement_ineligibility(node, &service.spec.task.placement).is_none())
    });
    let runs = task.status.state == TaskState::Running && task.desired == TaskState::Running;
    if !(runs && is_kept) {
        report(format!("task {} is {}: {}", task.id, task.status.state.as_str(), task.status.message));
    }
    runs && is_kept
}
