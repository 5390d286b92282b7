//! Decides how a node's state affects its tasks: whether they stay, are lost or must move.

use std::collections::BTreeMap;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Availability, Node, NodeId, NodeState, Resources, Service, Task, TaskId};
use shoal_state::failure_policy::drain_deadline;
use shoal_state::storage::{Bond, followed_volume, pinned_volumes};
use shoal_state::store::State;

use super::node_loss::{is_lost, is_unreachable};
use super::pass::ReconcilePass;
use super::placement::unmet_placement;
use super::reason::{NodeReason, StopReason};

/// The effect of a node's state on one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeImpact {
    /// The task stays, or is not scheduled yet.
    Keep,
    /// The node is unreachable, but the task is kept because its failure delay has not passed or it
    /// is never replaced.
    Wait(StopReason),
    /// The node is down and the task's failure delay has passed. The task is kept until its
    /// replacement runs, in case the node returns first.
    Overdue(StopReason),
    /// The node is unreachable or removed, and the task is abandoned.
    Lost(StopReason),
    /// The task runs on a drained node and moves when the drain's parallelism allows.
    Drain(StopReason),
    /// The task must be replaced immediately, although its node is reachable.
    Evict(StopReason),
}

impl NodeImpact {
    /// Returns the reason to record if the task is stopped.
    pub(super) fn reason(&self) -> StopReason {
        match self {
            Self::Keep => StopReason::SlotTaken,
            Self::Wait(why) | Self::Overdue(why) | Self::Lost(why) | Self::Drain(why) | Self::Evict(why) => {
                why.clone()
            }
        }
    }
}

/// Returns how a live task is affected by its node. Schedules another pass for when that will
/// change.
pub(super) fn node_impact(pass: &mut ReconcilePass<'_>, service: &Service, task: &Task) -> NodeImpact {
    let Some(id) = task.node_id else { return NodeImpact::Keep };
    let Some(node) = pass.state.node(id) else { return NodeImpact::Lost(StopReason::NodeRemoved) };
    let node_reason = |reason| StopReason::Node(node.name().to_owned(), reason);
    let is_serving = task.is_running_healthy() && !service.spec.mode.is_job();
    if is_unreachable(node, task) && !is_injected(Bug::LostTasksNotReplaced) {
        let why = node_reason(if is_lost(node) { NodeReason::Down } else { NodeReason::Disconnected });
        return match pass.replacement_time(service, task, node) {
            None => NodeImpact::Wait(why),
            Some(at) if at > pass.now => {
                pass.wake(at);
                NodeImpact::Wait(why)
            }
            Some(_) if is_serving && task.spec.lease.is_none() && task.spec.static_addresses.is_empty() => {
                NodeImpact::Overdue(why)
            }
            Some(_) => NodeImpact::Lost(why),
        };
    }
    if has_lost_network(pass, service, task) {
        return NodeImpact::Evict(StopReason::NetworkOwnerReplaced);
    }
    let followed = pass.bond.and_then(|_| followed_volume(pass.state, service, task));
    if let Some((volume, home)) = &followed
        && *home != id
        && (pass.bond == Some(Bond::Network) || has_had_volume(pass.state, id, volume))
    {
        return NodeImpact::Evict(StopReason::VolumeOnOtherNode(volume.clone()));
    }
    if node.spec.availability == Availability::Drain
        && followed.is_none_or(|(_, home)| home != id)
        && !is_injected(Bug::DrainIgnored)
        && pinned_volumes(pass.state, service, task).is_empty()
    {
        let deadline =
            drain_deadline(node).map(|time| pass.state.drain_started_at(node).pending_until(time, pass.now));
        deadline.flatten().into_iter().for_each(|at| pass.wake(at));
        return match deadline {
            _ if !is_serving => NodeImpact::Evict(node_reason(NodeReason::Drained)),
            Some(None) => NodeImpact::Evict(node_reason(NodeReason::DrainDeadline)),
            _ => NodeImpact::Drain(node_reason(NodeReason::Drained)),
        };
    }
    if let Some(why) = pass.evicted.get(&task.id) {
        return NodeImpact::Evict(why.clone());
    }
    // New constraints are applied by a rolling update. Evict immediately only if the node also no
    // longer meets the constraints that the task was placed with.
    match (unmet_placement(node, &service.spec.task.placement), unmet_placement(node, &task.spec.placement)) {
        (Some(_), Some(unmet)) => NodeImpact::Evict(node_reason(NodeReason::NoLongerMet(unmet))),
        _ => NodeImpact::Keep,
    }
}

/// Returns whether the task has joined another network namespace than its service's owner has now.
/// A job is left to finish, because it may not be safe to run twice.
fn has_lost_network(pass: &mut ReconcilePass<'_>, service: &Service, task: &Task) -> bool {
    if task.spec.network_owner.is_none() || service.spec.mode.is_job() {
        return false;
    }

    pass.follows_stack = true;
    pass.state.network_owner_task(service, &task.spec).is_none_or(|owner| Some(owner.id) != task.joined_task)
}

/// Returns whether a task has used the volume on the node. If not, an earlier version has spread the
/// stack, and its upgrade must not replace tasks.
fn has_had_volume(state: &State, node: NodeId, volume: &str) -> bool {
    state.tasks_of_node(node).any(|task| task.volumes.contains_key(volume))
}

/// Returns whether an update must skip the task for now. That is the case if its node is
/// unreachable, or if a volume pins the replacement to that node and the node accepts no new tasks.
pub(super) fn blocks_update(state: &State, service: &Service, task: &Task) -> bool {
    let node = task.node_id.and_then(|id| state.node(id)).filter(|node| !node.is_schedulable());
    node.is_some_and(|node| {
        task.occupies_node()
            && (is_unreachable(node, task) || !pinned_volumes(state, service, task).is_empty())
    })
}

/// Returns whether a change to a node can affect its tasks.
pub(super) fn differs(before: &Node, now: &Node) -> bool {
    before.status.state != now.status.state
        || before.status.conditions != now.status.conditions
        || (now.status.state != NodeState::Ready && before.status != now.status)
        || before.spec != now.spec
        || before.in_maintenance() != now.in_maintenance()
        || before.role != now.role
        || before.description != now.description
}

/// Adds the tasks that exceed the node's resources to `evicted`. Older tasks are kept first.
pub(super) fn overcommitted(state: &State, id: NodeId, evicted: &mut BTreeMap<TaskId, StopReason>) {
    let Some(node) = state.node(id) else { return };
    let Some(description) = &node.description else { return };
    let mut tasks: Vec<_> =
        state.tasks_of_node(id).filter(|task| task.is_live() && task.occupies_node()).collect();
    tasks.sort_by_key(|task| (task.meta.created_at, task.id));
    let mut left = description.resources.clone();
    for task in tasks {
        let wanted = &task.spec.resources.reservations;
        if left.covers(wanted) {
            take(&mut left, wanted);
        } else {
            evicted.insert(task.id, StopReason::Node(node.name().to_owned(), NodeReason::LacksResources));
        }
    }
}

fn take(left: &mut Resources, wanted: &Resources) {
    left.nano_cpus = left.nano_cpus.saturating_sub(wanted.nano_cpus);
    left.memory_bytes = left.memory_bytes.saturating_sub(wanted.memory_bytes);
    for (kind, count) in &wanted.generic {
        if let Some(there) = left.generic.get_mut(kind) {
            *there = there.saturating_sub(*count);
        }
    }
}
