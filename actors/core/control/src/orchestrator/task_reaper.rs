//! Deletes tasks that are marked for removal or exceed the history limit. Never deletes a task that
//! may still be running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::limits::COUNTED_PER_SLOT_MAX;
use shoal_model::{NodeState, Service, Slot, Task, TaskState};
use shoal_state::store::{State, Write};

use super::drain::is_evicted_by_drain;
use super::maintenance::was_stopped_for_maintenance;
use super::pass::{ReconcilePass, StopWait};
use super::reason::StopReason;
use super::restart::is_attempt;
use super::rolling_update::was_scheduled;
use super::slot::SlotTasks;

/// Time after which the tasks of a down node are marked as orphaned.
const DOWN_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of terminated tasks kept per service, regardless of the history limit. It is
/// divided among the slots.
const ENDED_MAX: u64 = 10_000;

/// Returns the number of replaced tasks to keep per slot.
pub(super) fn history_limit(state: &State) -> u64 {
    state.cluster().map_or(5, |cluster| cluster.spec.task_history_limit)
}

/// Deletes the service's tasks that are no longer needed.
pub(super) fn reap(
    pass: &mut ReconcilePass<'_>,
    service: Option<&Service>,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) {
    let limit = history_limit(pass.state).min(ENDED_MAX / (slots.len() as u64).max(1));
    for slot in slots.values() {
        let mut ended = Vec::new();
        for task in &slot.tasks {
            if !is_over(pass, task) {
                continue;
            }
            // Completed and failed tasks of a job's current run are the only record of its
            // progress.
            let is_record = service.is_some_and(|service| service.spec.mode.is_job())
                && (task.desired == TaskState::Failed
                    || task.status.state == TaskState::Complete
                    || task.may_have_run()
                        && !slot.is_held()
                        && service.is_some_and(|it| pass.state.runs_at_most_once(it)))
                && pass.state.run_of(task).is_some();
            if task.desired == TaskState::Remove {
                forget(pass, task);
            } else if task.desired > TaskState::Running && !is_record {
                ended.push(*task);
            }
        }
        if let Some(service) = service {
            trim(pass, service, slot, &ended, limit);
        }
    }
}

/// Returns whether the task is known to have stopped for good. As a side effect, marks a stopping
/// task as orphaned if its node was removed or has been down for `DOWN_LIMIT`. For a task with a static
/// address, its failure delay is the limit.
fn is_over(pass: &mut ReconcilePass<'_>, task: &Task) -> bool {
    if task.status.state.is_terminal() {
        return true;
    }
    if task.desired <= TaskState::Running {
        return false;
    }
    // Only tasks that are meant to run get scheduled, so this one never will be.
    if task.status.state < TaskState::Assigned || is_injected(Bug::LiveTaskDeleted) {
        return true;
    }
    let Some(id) = task.node_id else { return true };
    let Some(node) = pass.state.node(id) else {
        match pass.stop_wait(task) {
            StopWait::Until(at) => pass.wake(at),
            _ => pass.orphan(task, &StopReason::NodeRemoved),
        }
        return false;
    };
    if node.status.state == NodeState::Down {
        let (mut limit, mut why) = (node.status.since.plus(DOWN_LIMIT), StopReason::NodeDownForADay);
        // The replacement needs the address, which only a task that has ended releases.
        if !task.spec.static_addresses.is_empty()
            && let Some(service) = pass.state.service(task.service_id)
            && let Some(at) = pass.replacement_time(service, task, node)
        {
            (limit, why) = (at.min(limit), StopReason::NodeLost);
        }
        if let StopWait::Until(at) = pass.stop_wait(task) {
            limit = limit.max(at);
        }
        if limit <= pass.now {
            pass.orphan(task, &why);
        } else {
            pass.wake(limit);
        }
    }
    false
}

/// Deletes a slot's oldest replaced tasks beyond `limit`.
///
/// Keeps those that still count as restart attempts. During an update, it also keeps the newest
/// task of the old spec, which shows that the slot takes part in the update.
fn trim(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &SlotTasks<'_>,
    ended: &[&Arc<Task>],
    limit: u64,
) {
    let limit = if is_injected(Bug::HistoryNotTrimmed) { u64::MAX } else { limit };
    let keep = usize::try_from(limit).unwrap_or(usize::MAX);
    let updating = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let predecessor = ended
        .iter()
        .rev()
        .find(|task| updating && task.spec_version < service.task_spec_version)
        .map(|task| task.id);
    // Updates wait only for slots that have been scheduled, so keep the last scheduled task.
    let is_waiting = slot.is_held() && !slot.holders().any(|task| was_scheduled(task));
    let scheduled = ended.iter().rfind(|task| is_waiting && was_scheduled(task)).map(|task| task.id);
    // Keep the slot's previous task until the new one is scheduled: for services with mounts, the
    // scheduler prefers its node.
    let has_mounts = !service.spec.task.container.mounts.is_empty();
    let is_unplaced = has_mounts && !slot.holders().any(|task| task.may_have_run());
    let previous = ended.iter().rfind(|task| is_unplaced && task.may_have_run()).map(|task| task.id);
    // A drain needs this task to recognize that the slot is still moving.
    let is_moving = |task: &Task| !slot.is_running() && is_evicted_by_drain(pass.state, task);
    let drained = ended.iter().rfind(|task| is_moving(task)).map(|task| task.id);
    let newest = slot.tasks.last();
    let policy = &service.spec.task.restart;
    // Without a window, each task carries its own attempt count, so no history is needed.
    let mut attempts =
        if policy.window.is_zero() { 0 } else { policy.max_attempts.min(COUNTED_PER_SLOT_MAX) };
    let mut kept = 0;
    for task in ended.iter().rev() {
        let counts = attempts > 0
            && !was_stopped_for_maintenance(pass.state, task)
            && newest.is_some_and(|newest| is_attempt(service, task, newest));
        if counts {
            attempts -= 1;
        }
        let ran = task.status.state >= TaskState::Assigned;
        if ran && kept < keep {
            kept += 1;
        } else if [predecessor, scheduled, previous, drained].contains(&Some(task.id)) {
            // The progress of the slot's new task decides when this one can be deleted.
            pass.awaits_running = true;
        } else if !counts {
            forget(pass, task);
        }
    }
}

fn forget(pass: &mut ReconcilePass<'_>, task: &Task) {
    pass.log_reason(|| format!("{}: deleting the record of task {}", task.slot_name(), task.id));
    pass.write_unconditionally(Write::TaskRemove(task.id));
}
