//! One run of a job: starts, retries and abandons tasks until every slot has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::stack_of;
use shoal_model::release::StepPhase;
use shoal_model::{Purpose, Service, ServiceMode, Slot, Task, TaskState, has_latest_spec};
use shoal_state::store::State;

use super::global::exclusion_reason;
use super::node_impact::{NodeImpact, node_impact};
use super::once;
use super::pass::{ReconcilePass, ReplaceOptions};
use super::reason::StopReason;
use super::restart::{Restart, restart};
use super::slot::{DesiredSlot, SlotTasks};
use super::slot_actions::retain_slot;

/// A slot's progress in the current run.
enum Progress<'a> {
    /// Not started yet.
    Open,
    Active(&'a Arc<Task>),
    /// Completed, or failed with no retries left.
    Finished,
    /// This task must be replaced.
    Retry(&'a Arc<Task>, ReplaceOptions, StopReason),
}

/// How to treat the tasks of previous runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Previous {
    /// Delete them.
    Remove,
    /// Stop them and keep them as history.
    Keep,
}

/// Advances one run of a job. Returns whether the run is over, meaning that every slot has
/// completed or failed permanently. `deadline` is the time limit for each slot.
pub(super) fn work(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    deadline: Option<Duration>,
    former: Previous,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> bool {
    if is_run_stopped(pass.state, service) {
        for slot in slots.values() {
            retire(pass, service, slot, former);
            abandon(pass, service, slot);
        }
        return true;
    }

    let (wanted, concurrent) = wanted(pass.state, service);
    let mut active = 0;
    let (mut again, mut open) = (Vec::new(), Vec::new());
    for (key, slot) in slots {
        retire(pass, service, slot, former);
        if !wanted.contains(key) {
            leave(pass, service, slot);
            continue;
        }
        match progress(pass, service, deadline, slot) {
            Progress::Active(task) => {
                active += 1;
                if !service.has_purpose(Purpose::Attached) {
                    pass.release(slot, task);
                }
            }
            Progress::Retry(task, how, why) => again.push((slot, task, how, why)),
            Progress::Open => open.push(*key),
            Progress::Finished => {}
        }
    }
    open.extend(wanted.iter().filter(|slot| !slots.contains_key(slot)));
    let waits_for_node = service.spec.mode.is_global() && wanted.is_empty();
    let is_over = active == 0 && again.is_empty() && open.is_empty() && !waits_for_node;
    // Retries take precedence over slots that have not started.
    for (slot, task, how, why) in again {
        if active < concurrent && pass.may_create() {
            active += 1;
            pass.replace(service, slot, task, how, &why);
        }
    }
    open.sort_unstable();
    for slot in open {
        if active >= concurrent || !pass.may_create() {
            break;
        }
        active += 1;
        pass.fill(service, slot, slots.get(&slot).map_or(&[], |slot| &slot.tasks));
    }
    is_over
}

/// Returns whether the job's current run is a step of a release, and has failed or was canceled.
pub(crate) fn is_run_stopped(state: &State, service: &Service) -> bool {
    let name = service.workload_name();
    let releases = stack_of(&service.spec.labels).into_iter().flat_map(|it| state.releases().of_stack(it));

    releases.flat_map(|release| &release.status.steps).any(|step| {
        step.index == service.task_spec_version
            && step.service == name
            && matches!(step.phase, StepPhase::Failed | StepPhase::Canceled)
    })
}

/// Ends a slot that has neither completed nor failed permanently.
fn abandon(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'_>) {
    for task in slot.holders().filter(|task| has_latest_spec(service, task)) {
        if task.status.state != TaskState::Complete && !has_failed_permanently(service, slot, task) {
            pass.give_up(task, &StopReason::ReleaseStopped);
        }
    }
}

/// Stops or deletes the slot's tasks from previous runs.
fn retire(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'_>, former: Previous) {
    for task in slot.tasks.iter().filter(|task| !has_latest_spec(service, task)) {
        match former {
            Previous::Remove if task.desired < TaskState::Remove => {
                pass.log_reason(|| {
                    format!("{}: removing task {}: its job is restarting", task.slot_name(), task.id)
                });
                pass.stop(task.id, TaskState::Remove);
            }
            Previous::Keep if task.desired <= TaskState::Running => {
                pass.shut_down(task, &StopReason::RunReplaced)
            }
            _ => {}
        }
    }
}

/// Returns the job's slots and the maximum number that may run at once.
pub(super) fn wanted(state: &State, service: &Service) -> (BTreeSet<Slot>, u64) {
    match service.spec.mode {
        ServiceMode::ReplicatedJob { completions, concurrent } => {
            ((1..=completions).map(Slot::Replica).collect(), concurrent)
        }
        _ => {
            let fits = state
                .nodes()
                .filter(|node| node.accepts_tied_tasks() && exclusion_reason(state, service, node).is_none());
            (fits.map(|node| Slot::Node(node.id)).collect(), u64::MAX)
        }
    }
}

/// Handles a slot that the job no longer needs, because its number of completions was reduced or
/// the slot's node is ineligible. The slot's history is kept.
fn leave(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'_>) {
    let desired = match slot.slot {
        Slot::Replica(_) => DesiredSlot::Stop(StopReason::SlotNotDesired),
        Slot::Node(id) => match pass.state.node(id) {
            None => DesiredSlot::Stop(StopReason::NodeRemoved),
            Some(node) => {
                exclusion_reason(pass.state, service, node).map_or(DesiredSlot::Keep, DesiredSlot::Stop)
            }
        },
    };
    retain_slot(pass, slot, &desired);
}

fn progress<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    deadline: Option<Duration>,
    slot: &SlotTasks<'a>,
) -> Progress<'a> {
    let run_tasks = || slot.tasks.iter().copied().filter(|task| has_latest_spec(service, task));
    let is_done = |task: &Arc<Task>| task.status.state == TaskState::Complete;
    if run_tasks().any(is_done) {
        // A task may complete after it was asked to stop. Its replacement, if any, is then no
        // longer needed.
        run_tasks()
            .filter(|task| task.is_live())
            .for_each(|task| pass.shut_down(task, &StopReason::SlotTaken));
        return Progress::Finished;
    }
    if let Some(task) = run_tasks().find(|task| is_abandoned(task)) {
        // Count the slot as active until the task has stopped, so that the next task waits.
        return if task.occupies_node() { Progress::Active(task) } else { Progress::Finished };
    }
    let holder = run_tasks().rfind(|task| task.desired <= TaskState::Running);
    if let Some(deadline) = deadline
        && let Some(holder) = holder
        && !has_failed_permanently(service, slot, holder)
    {
        let started_at = run_tasks().map(|task| task.meta.created_at).min().unwrap_or(holder.meta.created_at);
        // `started_at` may come from another leader's clock. Use it even if it is in the future,
        // because waiting too long is better than failing the slot early.
        let end = started_at.plus(deadline);
        if end <= pass.now {
            pass.give_up(holder, &StopReason::DeadlineExceeded(deadline));
            return Progress::Active(holder);
        }
        pass.wake(end);
    }
    if pass.state.runs_at_most_once(service)
        && let Some(task) = holder.or_else(|| run_tasks().rfind(|task| task.may_have_run()))
    {
        if task.is_live() {
            once::watch_node(pass, service, task);
            return Progress::Active(task);
        }
        if once::was_interrupted(task) {
            return Progress::Finished;
        }
    }
    let Some(task) = holder else { return Progress::Open };
    if task.status.state == TaskState::Orphaned {
        return Progress::Retry(task, ReplaceOptions::default(), StopReason::NodeLost);
    }
    if task.status.state.is_terminal() {
        // The task did not succeed, so the conditions `any` and `on-failure` are equivalent.
        return match restart(service, &slot.tasks, task) {
            Restart::Never => Progress::Finished,
            Restart::Retry(attempt) => {
                let how = ReplaceOptions { restart: Some(attempt), ..ReplaceOptions::default() };
                Progress::Retry(task, how, StopReason::of_ended(task))
            }
        };
    }
    match node_impact(pass, service, task) {
        NodeImpact::Keep | NodeImpact::Wait(_) => Progress::Active(task),
        NodeImpact::Lost(why) | NodeImpact::Overdue(why) => {
            Progress::Retry(task, ReplaceOptions::default(), why)
        }
        NodeImpact::Evict(why) | NodeImpact::Drain(why) => {
            Progress::Retry(task, ReplaceOptions { contended: true, ..ReplaceOptions::default() }, why)
        }
    }
}

/// Returns whether the task was abandoned because its slot exceeded the deadline. This is read from
/// the state instead of being recomputed, because managers' clocks differ.
pub(super) fn is_abandoned(task: &Task) -> bool {
    task.desired == TaskState::Failed
}

/// Returns whether the slot's last task terminated and will not be restarted.
pub(super) fn has_failed_permanently(service: &Service, slot: &SlotTasks<'_>, task: &Task) -> bool {
    let ended = task.status.state.is_terminal() && task.status.state != TaskState::Orphaned;
    ended && restart(service, &slot.tasks, task) == Restart::Never
}
