//! Moves the replicas of a service off drained nodes, a few at a time.

use std::sync::Arc;

use shoal_model::{Availability, Service, Task, TaskState, UpdateOrder};
use shoal_state::store::State;

use super::maintenance::own_history;
use super::pass::{ReconcilePass, ReplaceOptions};
use super::reason::StopReason;
use super::restart::{Restart, restart};
use super::slot::{SlotTasks, slots_of};

/// Starts moving a running task, unless too many replicas of its service are already moving.
/// Returns whether the move started.
pub(super) fn try_move(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &SlotTasks<'_>,
    task: &Arc<Task>,
    why: &StopReason,
) -> bool {
    let state = pass.state;
    let budget = pass.drain_budget.get_or_insert_with(|| budget(state, service));
    let Some(left) = budget.checked_sub(1) else { return false };
    *budget = left;
    if starts_first(service) {
        pass.replace_start_first(service, slot, task, why);
    } else {
        pass.replace(
            service,
            slot,
            task,
            ReplaceOptions { contended: true, ..ReplaceOptions::default() },
            why,
        );
    }
    true
}

fn starts_first(service: &Service) -> bool {
    service.spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst)
}

/// Returns whether a drain stops a task although its `replacement`, which may date from a failure of
/// the node, is not running. Only a start-first service waits until a node fits.
pub(super) fn gives_up_on(service: &Service, replacement: &Task) -> bool {
    is_unschedulable(replacement) && !starts_first(service)
}

/// Returns whether the scheduler has found no node for the task.
fn is_unschedulable(task: &Task) -> bool {
    task.status.state == TaskState::Pending && !task.status.error.is_empty()
}

/// Returns how many more tasks may start moving: the update parallelism minus the number of slots
/// that are still moving.
fn budget(state: &State, service: &Service) -> u64 {
    let parallelism = service.spec.update.as_ref().map_or(1, |config| config.parallelism);
    if parallelism == 0 {
        return u64::MAX;
    }
    let starting = slots_of(state, service.id).into_values().filter(|slot| {
        slot.tasks.iter().any(|task| is_evicted_by_drain(state, task)) && is_starting(state, service, slot)
    });
    parallelism.saturating_sub(starting.count() as u64)
}

/// Returns whether the task's node is draining, and the task either is still on it or was shut down
/// since the drain began.
pub(super) fn is_evicted_by_drain(state: &State, task: &Task) -> bool {
    let node = task.node_id.and_then(|id| state.node(id));
    node.filter(|node| node.spec.availability == Availability::Drain).is_some_and(|node| {
        let is_recent = task.meta.updated_at >= state.drain_started_at(node);
        task.occupies_node() || task.status.state == TaskState::Shutdown && is_recent
    })
}

/// Returns whether the slot's replacement is still starting. An unschedulable task does not count,
/// so a drain finishes even without capacity, as in Swarm.
fn is_starting(state: &State, service: &Service, slot: &SlotTasks<'_>) -> bool {
    slot.holders().any(|task| match task.status.state {
        TaskState::Pending if task.desired == TaskState::Running => !is_unschedulable(task),
        ended if ended.is_terminal() => restart(service, &own_history(state, slot), task) != Restart::Never,
        _ => !task.is_running_healthy(),
    })
}
