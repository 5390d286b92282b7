//! Opt-in rebalancing of a service after nodes return. Moves one task at a time, starting the new
//! task before stopping the old one.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::labels::Storage;
use shoal_model::{AuditRecord, NodeId, ObjectId, Service, Slot, Task, TaskState, Timestamp};
use shoal_state::storage::keeps_volumes;
use shoal_state::store::Write;

use super::pass::ReconcilePass;
use super::slot::SlotTasks;
use crate::scheduler::{NodeVerdict, Scheduler};

/// Time without moves after a node becomes ready, a task is created or a move starts. A node that
/// has just returned may fail again.
const COOLDOWN: Duration = Duration::from_secs(300);
/// A move is abandoned if its new task is not running within this time.
const START_MAX: Duration = Duration::from_secs(600);

/// Returns the effective replica count, which is `replicas + 1` during a move.
///
/// The extra task is scheduled on the node with the fewest replicas. Once it runs, scaling back
/// down removes a task from the node with the most.
pub(super) fn replicas(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    replicas: u64,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> u64 {
    let is_settled = service.update.as_ref().is_none_or(|update| update.state.is_completed());
    // With spread preferences or a strategy, the scheduler does not balance per-node task counts,
    // so do not rebalance.
    let settings = service.spec.settings();
    let is_desired = settings.rebalances()
        && settings.strategy().is_none()
        && service.spec.task.placement.preferences.is_empty();
    if !is_desired || !is_settled || !is_movable(service) || keeps_volumes(pass.state, service) {
        pass.moved_at = None;
        return replicas;
    }
    let held = slots.values().flat_map(SlotTasks::holders).filter(|task| !task.status.state.is_terminal());
    let live: Vec<&Task> = held.map(|task| &**task).collect();
    if let Some(started_at) = pass.moved_at
        && live.len() as u64 == replicas + 1
        && live
            .iter()
            .any(|task| task.status.state < TaskState::Running && task.meta.created_at >= started_at)
        && let Some(end) = started_at.pending_until(START_MAX, pass.now)
    {
        pass.wake(end);
        pass.awaits_running = true;
        return replicas + 1;
    }
    if live.len() as u64 != replicas || !live.iter().all(|task| task.is_running_healthy()) {
        // Check again later. No pass is triggered when a task starts, or when a node without tasks
        // of this service becomes ready.
        pass.wake(pass.now.plus(COOLDOWN));
        return replicas;
    }
    if let Some(end) = last_change_time(pass, &live).pending_until(COOLDOWN, pass.now) {
        pass.wake(end);
        return replicas;
    }
    pass.wake(pass.now.plus(COOLDOWN));
    if !improves_spread(pass, service, &live) {
        return replicas;
    }
    let description = "rebalancing: moving a task to a node with fewer tasks";
    pass.log_reason(|| format!("{}: {description}", service.spec.name));
    pass.write_spec(vec![Write::audit(ObjectId::Service(service.id), AuditRecord::by_cluster(description))]);
    pass.moved_at = Some(pass.now);
    replicas + 1
}

/// Returns whether the service's tasks may be rebalanced. A move adds one slot and removes another,
/// which rules out tasks with storage or an at-most-one lease.
fn is_movable(service: &Service) -> bool {
    Storage::of_slot(service.id, &service.spec, Slot::Replica(1)) == Storage::default()
        && service.spec.task.lease.is_none()
}

/// Returns the latest time at which a task was created, a move started or a node became ready.
fn last_change_time(pass: &ReconcilePass<'_>, live: &[&Task]) -> Timestamp {
    let nodes = pass.state.nodes().filter(|node| node.is_schedulable()).map(|node| node.status.since);
    live.iter().map(|task| task.meta.created_at).chain(nodes).chain(pass.moved_at).max().unwrap_or_default()
}

/// Returns whether a move improves the spread: the fullest node has at least two more tasks than
/// the emptiest eligible one.
fn improves_spread(pass: &ReconcilePass<'_>, service: &Service, live: &[&Task]) -> bool {
    let mut counts: BTreeMap<Option<NodeId>, u32> = BTreeMap::new();
    live.iter().for_each(|task| *counts.entry(task.node_id).or_default() += 1);
    let fullest = counts.values().max().copied().unwrap_or_default();
    if fullest < 2 {
        return false;
    }
    let verdicts = Scheduler::new(pass.state).explain(pass.state, service, pass.now);
    // Skip nodes on which the service's tasks keep failing.
    let is_eligible = |node: &&NodeVerdict| node.score.as_ref().is_some_and(|score| !score.is_failing);
    let emptiest = verdicts.iter().filter(is_eligible).map(|node| node.service_tasks).min();
    emptiest.is_some_and(|emptiest| fullest >= emptiest + 2)
}
