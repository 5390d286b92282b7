//! What a node means for the tasks on it: they stay, they are lost with it, or they have to leave it.

use std::collections::BTreeMap;

use super::node_loss::is_unreachable;
use super::pass::ReconcilePass;
use super::reason::{NodeReason, StopReason, Unmet};
use crate::failure_policy::drain_deadline;
use crate::model::constraint::normal_arch;
use crate::model::{
    Availability, Node, NodeId, NodeState, Placement, Platform, Resources, Service, Task, TaskId,
};
use crate::planted::{Bug, is_planted};
use crate::storage::pinned_volumes;
use crate::store::State;

/// What becomes of a task on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeImpact {
    /// It stays (or is not placed yet).
    Keep,
    /// Its node is unreachable, but the task is kept for now.
    Wait(StopReason),
    /// Its node has been down for too long. The task is kept until its replacement runs, in case
    /// the node returns first.
    Overdue(StopReason),
    /// Its node is unreachable or gone, and the task is given up.
    Lost(StopReason),
    /// It runs on a drained node, and moves when its turn comes.
    Drain(StopReason),
    /// It must leave a node that lives, now.
    Evict(StopReason),
}

impl NodeImpact {
    /// The reason that is recorded if the task is stopped.
    pub(super) fn reason(&self) -> StopReason {
        match self {
            Self::Keep => StopReason::SlotTaken,
            Self::Wait(why) | Self::Overdue(why) | Self::Lost(why) | Self::Drain(why) | Self::Evict(why) => {
                why.clone()
            }
        }
    }
}

/// What the state of its node means for a task that shall run. Schedules a pass for the time at
/// which that changes.
pub(super) fn node_impact(pass: &mut ReconcilePass<'_>, service: &Service, task: &Task) -> NodeImpact {
    let Some(id) = task.node_id else { return NodeImpact::Keep };
    let Some(node) = pass.state.node(id) else { return NodeImpact::Lost(StopReason::NodeRemoved) };
    let because = |reason| StopReason::Node(node.name().to_owned(), reason);
    let is_serving = task.runs_well() && !service.spec.mode.is_job();
    if is_unreachable(node, task) && !is_planted(Bug::LostNeverReplaced) {
        let why = because(if is_lost(node) { NodeReason::Down } else { NodeReason::Disconnected });
        return match pass.replacement_time(service, task, node) {
            None => NodeImpact::Wait(why),
            Some(at) if at > pass.now => {
                pass.wake(at);
                NodeImpact::Wait(why)
            }
            Some(_) if is_serving && task.spec.container.options.lease.is_none() => NodeImpact::Overdue(why),
            Some(_) => NodeImpact::Lost(why),
        };
    }
    if node.spec.availability == Availability::Drain
        && !is_planted(Bug::DrainIgnored)
        && pinned_volumes(pass.state, service, task).is_empty()
    {
        let deadline = drain_deadline(node).map(|time| pass.state.drain_began(node).waits(time, pass.now));
        deadline.flatten().into_iter().for_each(|at| pass.wake(at));
        return match deadline {
            _ if !is_serving => NodeImpact::Evict(because(NodeReason::Drained)),
            Some(None) => NodeImpact::Evict(because(NodeReason::DrainDeadline)),
            _ => NodeImpact::Drain(because(NodeReason::Drained)),
        };
    }
    if let Some(why) = pass.evicted.get(&task.id) {
        return NodeImpact::Evict(why.clone());
    }
    // A service whose new constraints the node does not meet is updated in its own time; only a node that
    // turned away from what the task was placed for loses it at once.
    match (unmet_placement(node, &service.spec.task.placement), unmet_placement(node, &task.spec.placement)) {
        (Some(_), Some(unmet)) => NodeImpact::Evict(because(NodeReason::NoLongerMet(unmet))),
        _ => NodeImpact::Keep,
    }
}

/// Whether an update has to leave the task alone for now: its node cannot stop it, or cannot take
/// the successor that must run there.
pub(super) fn blocks_update(state: &State, service: &Service, task: &Task) -> bool {
    let node = task.node_id.and_then(|id| state.node(id)).filter(|node| !node.is_schedulable());
    node.is_some_and(|node| {
        task.occupies_node()
            && (is_unreachable(node, task) || !pinned_volumes(state, service, task).is_empty())
    })
}

/// Why a node does not meet a placement's constraints or platforms, if it does not.
pub(super) fn unmet_placement(node: &Node, placement: &Placement) -> Option<Unmet> {
    if let Some(constraint) = placement.constraints.iter().find(|c| !c.matches(node)) {
        return Some(Unmet::Constraint(constraint.clone()));
    }
    if placement.platforms.is_empty() {
        return None;
    }
    let Some(description) = &node.description else { return Some(Unmet::UnknownPlatform) };
    let runs = placement.platforms.iter().any(|wanted| same_platform(wanted, &description.platform));
    let Platform { os, architecture } = description.platform.clone();
    (!runs).then_some(Unmet::Platform { os, architecture })
}

fn same_platform(wanted: &Platform, actual: &Platform) -> bool {
    (wanted.os.is_empty() || wanted.os.eq_ignore_ascii_case(&actual.os))
        && (wanted.architecture.is_empty()
            || normal_arch(&wanted.architecture) == normal_arch(&actual.architecture))
}

/// Whether a change of a node can affect its tasks.
pub(super) fn differs(before: &Node, now: &Node) -> bool {
    before.status.state != now.status.state
        || (now.status.state != NodeState::Ready && before.status != now.status)
        || before.spec != now.spec
        || before.role != now.role
        || before.description != now.description
}

/// The tasks beyond what the node's resources hold, the newest first to go.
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

/// Whether nobody hears the node any more.
pub(super) fn is_lost(node: &Node) -> bool {
    let unreachable = node.status.state == NodeState::Disconnected;
    node.status.state == NodeState::Down || unreachable && is_planted(Bug::UnreachableCountsAsLost)
}
