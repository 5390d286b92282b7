//! Forgetting tasks: those that shall be removed, and history beyond the limit. Never one that may still run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::reason::StopReason;
use crate::model::limits::COUNTED_PER_SLOT_MAX;
use crate::model::{NodeState, Service, Slot, Task, TaskState};
use crate::planted::{Bug, is_planted};
use crate::store::Write;

use super::drain::is_drained_away;
use super::node_loss::StopWait;
use super::pass::ReconcilePass;
use super::restart::is_attempt;
use super::slot::SlotTasks;

/// A node that has been down for so long is not waited for: its tasks count as lost.
const DOWN_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Ended tasks that are kept of a service at most, whatever the history limit: what a slot may keep of them shrinks with the
/// number of slots.
const ENDED_MAX: u64 = 10_000;

/// Forget what can be forgotten of a service's tasks.
pub(super) fn reap(
    pass: &mut ReconcilePass<'_>,
    service: Option<&Service>,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) {
    let limit = super::history_limit(pass.state).min(ENDED_MAX / (slots.len() as u64).max(1));
    for slot in slots.values() {
        let mut ended = Vec::new();
        for task in &slot.tasks {
            if !is_over(pass, task) {
                continue;
            }
            // What was done or given up in a job's present run is how it is known that it was.
            let is_record = service.is_some_and(|service| service.spec.mode.is_job())
                && (task.desired == TaskState::Failed || task.status.state == TaskState::Complete)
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

/// Whether a task that shall not run is known not to run, now and ever. Marks lost ones as orphaned.
fn is_over(pass: &mut ReconcilePass<'_>, task: &Task) -> bool {
    if task.status.state.is_terminal() {
        return true;
    }
    if task.desired <= TaskState::Running {
        return false;
    }
    // Only tasks that shall run are placed, so this one never will be.
    if task.status.state < TaskState::Assigned || is_planted(Bug::ForgottenAlive) {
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
        let mut limit = node.status.since.plus(DOWN_LIMIT);
        if let StopWait::Until(at) = pass.stop_wait(task) {
            limit = limit.max(at);
        }
        if limit <= pass.now {
            pass.orphan(task, &StopReason::NodeDownForADay);
        } else {
            pass.wake(limit);
        }
    }
    false
}

/// Forget the oldest of the replaced tasks, but for those that the restart policy still counts, and the
/// newest predecessor of a slot under update, which marks the slot as part of it.
fn trim(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &SlotTasks<'_>,
    ended: &[&Arc<Task>],
    limit: u64,
) {
    let limit = if is_planted(Bug::HistoryNotTrimmed) { u64::MAX } else { limit };
    let keep = usize::try_from(limit).unwrap_or(usize::MAX);
    let updating = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let predecessor = ended
        .iter()
        .rev()
        .find(|task| updating && task.spec_version < service.task_spec_version)
        .map(|task| task.id);
    // The scheduler prefers the node of the slot's previous task.
    let has_mounts = !service.spec.task.container.mounts.is_empty();
    let is_unplaced = has_mounts && !slot.holders().any(|task| task.may_have_run());
    let previous = ended.iter().rfind(|task| is_unplaced && task.may_have_run()).map(|task| task.id);
    // A drain recognizes by this task that the slot is still moving.
    let is_moving = |task: &Task| !slot.is_running() && is_drained_away(pass.state, task);
    let drained = ended.iter().rfind(|task| is_moving(task)).map(|task| task.id);
    let newest = slot.tasks.last();
    let policy = &service.spec.task.restart;
    // Without a window each task knows how many there were before it.
    let mut attempts =
        if policy.window.is_zero() { 0 } else { policy.max_attempts.min(COUNTED_PER_SLOT_MAX) };
    let mut kept = 0;
    for task in ended.iter().rev() {
        let counts = attempts > 0 && newest.is_some_and(|newest| is_attempt(service, task, newest));
        if counts {
            attempts -= 1;
        }
        let ran = task.status.state >= TaskState::Assigned;
        if ran && kept < keep {
            kept += 1;
        } else if !counts && ![predecessor, previous, drained].contains(&Some(task.id)) {
            forget(pass, task);
        }
    }
}

fn forget(pass: &mut ReconcilePass<'_>, task: &Task) {
    pass.because(|| format!("{}: task {} is forgotten", task.slot_name(), task.id));
    pass.always(Write::TaskRemove(task.id));
}
