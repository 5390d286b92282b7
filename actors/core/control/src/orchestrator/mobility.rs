//! Decides which tasks can move to another node without a loss. The orchestrator acts on these
//! decisions, and the API reports them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use shoal_model::labels::{is_published, starts_first, unconverted_mounts};
use shoal_model::{Availability, Node, NodeId, NodeState, Service, Task, TaskState, Timestamp};
use shoal_state::storage::{described, storage_of};
use shoal_state::store::State;

use super::outdated::outdated;
use crate::scheduler::{NodeVerdict, Scheduler};

/// Why a task stays on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    Global,
    Job,
    Volume(String),
    WritableMount,
    UnfinishedUpdate,
    Held,
    NodeUnavailable,
    /// No other node accepts the task. Has the rejection of the node that comes closest.
    NoNode(Option<String>),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("its service is global"),
            Self::Job => f.write_str("it belongs to a job"),
            Self::Volume(name) => write!(f, "it uses volume {name}"),
            Self::WritableMount => f.write_str("it has a writable mount"),
            Self::UnfinishedUpdate => f.write_str("its service has an unfinished update"),
            Self::Held => f.write_str("its service is held after a restore"),
            Self::NodeUnavailable => f.write_str("its node is drained or not ready"),
            Self::NoNode(None) => f.write_str("no other node can run it"),
            Self::NoNode(Some(why)) => write!(f, "no other node can run it ({why})"),
        }
    }
}

pub(super) fn node_of<'a>(state: &'a State, task: &Task) -> Option<&'a Node> {
    state.node(task.node_id?).map(Arc::as_ref)
}

/// Returns what keeps a task on its node, whatever the capacity of the other nodes.
pub(super) fn obstacle(state: &State, service: &Service, task: &Task) -> Option<Obstacle> {
    if service.spec.mode.is_job() {
        return Some(Obstacle::Job);
    }
    if service.spec.mode.is_global() {
        return Some(Obstacle::Global);
    }

    let storage = storage_of(state, service, task);
    if let Some(volume) = storage.volumes.first() {
        return Some(Obstacle::Volume(described(state, &volume.name)));
    }
    if storage.is_writable || unconverted_mounts(task, &service.spec.labels).next().is_some() {
        return Some(Obstacle::WritableMount);
    }

    if state.is_held(service.id) {
        return Some(Obstacle::Held);
    }
    // The replacement would have a revision that has failed or is not promoted yet.
    if state.rollout(service.id).is_some() || service.has_paused_update() && outdated(state, service, task) {
        return Some(Obstacle::UnfinishedUpdate);
    }

    let is_available = node_of(state, task).is_some_and(|node| {
        node.status.state == NodeState::Ready && node.spec.availability != Availability::Drain
    });
    (!is_available).then_some(Obstacle::NodeUnavailable)
}

/// Returns whether a task can move now, if another node has capacity.
pub(super) fn is_movable(state: &State, service: &Service, task: &Task) -> bool {
    task.is_live()
        && task.status.state == TaskState::Running
        && !outdated(state, service, task)
        && obstacle(state, service, task).is_none()
}

/// Returns whether a replacement may run next to its task.
///
/// Stop-first is Docker's default, so it says little about a service that has several replicas or
/// serves clients. Any other single replica may be a worker that relies on running alone.
pub(super) fn may_overlap(service: &Service) -> bool {
    let spec = &service.spec;
    spec.task.lease.is_none()
        && spec.task.static_addresses.is_empty()
        && (spec.mode.slots() > Some(1) || starts_first(spec) || is_published(spec))
}

/// Returns the other node with the fewest replicas that accepts a replacement for `task`.
pub(super) fn destination<'a>(verdicts: &'a [NodeVerdict], task: &Task) -> Result<&'a NodeVerdict, Obstacle> {
    let others = || verdicts.iter().filter(|verdict| Some(verdict.node) != task.node_id);
    let eligible = others().filter(|verdict| verdict.fits());
    let rank = |it: &&NodeVerdict| (it.exposure, is_failing(it), it.service_tasks, it.tasks);

    eligible.min_by_key(rank).ok_or_else(|| {
        let closest = others().min_by_key(|verdict| verdict.rejections.len());
        Obstacle::NoNode(closest.and_then(|it| Some(format!("{}: {}", it.name, it.rejections.first()?.why))))
    })
}

fn is_failing(verdict: &NodeVerdict) -> bool {
    verdict.score.as_ref().is_some_and(|score| score.is_failing)
}

pub(super) fn is_single(service: &Service) -> bool {
    service.spec.mode.slots() == Some(1)
}

/// Returns the counts that spreading evens out: those of the service's replicas, or those of all
/// tasks if it has only one.
pub(super) fn load_by_node(state: &State, service: &Service) -> BTreeMap<NodeId, usize> {
    if is_single(service) {
        let live = |node: NodeId| state.tasks_of_node(node).filter(|task| task.is_live()).count();
        return state.nodes().map(|node| (node.id, live(node.id))).collect();
    }

    let mut counts = BTreeMap::new();
    for node in state.tasks_of_service(service.id).filter(|task| task.is_live()).filter_map(|it| it.node_id) {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

/// Returns a task whose node's load exceeds that of another eligible one by two or more. `verdicts`
/// is expensive, and is called only if there is a candidate.
pub(super) fn surplus_task<'a>(
    state: &'a State,
    service: &Service,
    verdicts: impl FnOnce() -> Vec<NodeVerdict>,
) -> Option<&'a Arc<Task>> {
    // With spread preferences or a strategy, the scheduler does not balance the counts of nodes.
    let spec = &service.spec;
    if !may_overlap(service)
        || is_single(service) && !starts_first(spec)
        || spec.settings().strategy().is_some()
        || !spec.task.placement.preferences.is_empty()
    {
        return None;
    }

    let load = load_by_node(state, service);
    let (fullest, task) = state
        .tasks_of_service(service.id)
        .filter(|task| {
            is_movable(state, service, task) && node_of(state, task).is_some_and(Node::is_schedulable)
        })
        .filter_map(|task| Some((*load.get(&task.node_id?)?, task)))
        .filter(|(count, _)| *count >= 2)
        .max_by_key(|(count, task)| (*count, task.slot))?;

    let verdicts = verdicts();
    let target = destination(&verdicts, task).ok()?;
    let source = verdicts.iter().find(|verdict| Some(verdict.node) == task.node_id)?;

    let is_worse = is_failing(target) || target.exposure > source.exposure;
    (!is_worse && fullest >= load.get(&target.node).copied().unwrap_or(0) + 2).then_some(task)
}

/// Returns whether moving a stateless replica would spread the service more evenly.
#[must_use]
pub fn is_uneven(state: &State, scheduler: &mut Scheduler, service: &Service, now: Timestamp) -> bool {
    surplus_task(state, service, || scheduler.explain(state, service, now)).is_some()
}
