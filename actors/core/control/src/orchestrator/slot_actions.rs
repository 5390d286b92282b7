//! Reconciles one slot: stops, restarts and replaces its tasks.

use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::{Service, Task, TaskState};

use super::drain;
use super::maintenance::{is_interrupted, own_history};
use super::mobility::node_of;
use super::node_impact::{NodeImpact, blocks_update, node_impact};
use super::outdated::outdated;
use super::pass::{ReconcilePass, ReplaceOptions};
use super::reason::{NodeReason, StopReason};
use super::restart::{Restart, restart};
use super::rolling_update::Progress;
use super::slot::{DesiredSlot, SlotTasks};
use super::traffic_hold;

/// Returns whether the slot is kept. Otherwise stops, deletes or leaves its tasks as `desired`
/// specifies.
pub(super) fn retain_slot(pass: &mut ReconcilePass<'_>, slot: &SlotTasks<'_>, desired: &DesiredSlot) -> bool {
    match desired {
        DesiredSlot::Keep => return true,
        DesiredSlot::Suspend => {}
        DesiredSlot::Stop(why) => {
            for task in slot.holders().filter(|task| !task.status.state.is_terminal()) {
                pass.shut_down(task, why);
            }
        }
        DesiredSlot::Remove => remove_all(pass, slot, &StopReason::SlotNotDesired),
    }
    false
}

pub(super) fn remove_all(pass: &mut ReconcilePass<'_>, slot: &SlotTasks<'_>, why: &StopReason) {
    for task in slot.tasks.iter().filter(|task| task.desired < TaskState::Remove) {
        pass.log_reason(|| format!("{}: removing task {}: {why}", task.slot_name(), task.id));
        pass.stop(task.id, TaskState::Remove);
    }
}

/// A slot's tasks whose desired state is ready or running, grouped by the action they need.
#[derive(Default)]
struct ActiveTasks<'a> {
    /// Live, up-to-date tasks that can stay on their nodes, the closest to running first.
    current: Vec<&'a Arc<Task>>,
    /// Live, outdated tasks that can stay on their nodes, the closest to running first.
    old: Vec<&'a Arc<Task>>,
    /// On a node that is down or drained, but kept until a replacement runs.
    leaving: Option<(&'a Arc<Task>, NodeImpact)>,
    /// Lost with their node, or evicted from it.
    misplaced: Vec<(&'a Arc<Task>, NodeImpact)>,
    /// Terminated and not yet replaced, oldest first.
    ended: Vec<&'a Arc<Task>>,
}

fn classify_tasks<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &SlotTasks<'a>,
) -> ActiveTasks<'a> {
    let mut holders = ActiveTasks::default();
    let newest = slot.holders().last().map(|task| task.id);
    for task in slot.holders() {
        if task.status.state == TaskState::Orphaned {
            holders.misplaced.push((task, NodeImpact::Lost(StopReason::NodeLost)));
            continue;
        }
        if task.status.state.is_terminal()
            && is_interrupted(pass.state, task)
            && let Some(node) = node_of(pass.state, task)
        {
            let why = StopReason::Node(node.name().to_owned(), NodeReason::Maintenance);
            holders.misplaced.push((task, NodeImpact::Lost(why)));
            continue;
        }
        if task.status.state.is_terminal() {
            holders.ended.push(task);
            continue;
        }
        let impact = match node_impact(pass, service, task) {
            // A leader change restarts the failure delay, but must not cancel an existing
            // replacement.
            NodeImpact::Wait(why) if newest != Some(task.id) && task.is_running_healthy() => {
                NodeImpact::Overdue(why)
            }
            impact => impact,
        };
        match impact {
            NodeImpact::Keep | NodeImpact::Wait(_) if outdated(pass.state, service, task) => {
                holders.old.push(task)
            }
            NodeImpact::Keep | NodeImpact::Wait(_) => holders.current.push(task),
            NodeImpact::Overdue(_) | NodeImpact::Drain(_) => {
                // Two tasks of the slot are leaving. The newer one has already replaced the older
                // one, so stop the older one.
                if let Some((older, impact)) = holders.leaving.replace((task, impact)) {
                    pass.shut_down(older, &impact.reason());
                }
            }
            NodeImpact::Lost(_) | NodeImpact::Evict(_) => holders.misplaced.push((task, impact)),
        }
    }
    // The tasks are ordered oldest first and the sort is stable, so the oldest wins a tie.
    holders.current.sort_by_key(|task| std::cmp::Reverse((task.desired, task.status.state)));
    holders.old.sort_by_key(|task| std::cmp::Reverse((task.desired, task.status.state)));
    holders
}

/// Stops, restarts and replaces the tasks of a kept slot, except for replacements that are left to
/// the rolling update. Returns the slot's update progress, or `None` if it has no task to keep or
/// replace.
pub(super) fn settle<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &'a SlotTasks<'a>,
) -> Option<Progress<'a>> {
    let holders = classify_tasks(pass, service, slot);
    for tasks in [&holders.current, &holders.old] {
        for extra in tasks.iter().skip(1) {
            let is_replacement =
                tasks[0].is_running_healthy() && tasks[0].meta.created_at < extra.meta.created_at;
            pass.shut_down(
                extra,
                if is_replacement { &StopReason::OriginalKept } else { &StopReason::SlotTaken },
            );
        }
    }
    let current = holders.current.first().copied();
    let old = holders.old.first().copied();
    // Watch for the replacement to start running: the old task must stop then, regardless of the
    // update's state.
    pass.awaits_running |= old.is_some() || holders.leaving.is_some();
    let mut progress = Progress::new(slot, current);
    if let Some((task, impact)) = &holders.leaving {
        match current.or(old) {
            Some(other) if other.is_running_healthy() => pass.shut_down(task, &impact.reason()),
            Some(other) if matches!(impact, NodeImpact::Drain(_)) && drain::gives_up_on(service, other) => {
                pass.shut_down(task, &impact.reason());
            }
            None if holders.misplaced.is_empty() && holders.ended.is_empty() => {
                return Some(start_move(pass, service, slot, task, impact));
            }
            _ => {}
        }
    }
    let chosen = if current.is_some() { None } else { choose(pass, service, &holders, old) };
    let misplaced = holders.misplaced.iter().map(|(task, impact)| (*task, impact.reason()));
    for (task, why) in misplaced.chain(holders.ended.iter().map(|task| (*task, StopReason::SlotTaken))) {
        if chosen.as_ref().is_none_or(|(chosen, _)| chosen.id != task.id) {
            pass.shut_down(task, &why);
        }
    }
    if let Some((current, old)) = current.zip(old)
        && old.is_running_healthy()
        && traffic_hold::is_halted(pass.state, service)
    {
        pass.shut_down(current, &StopReason::OriginalKept);
        return Some(Progress { outdated: Some(old), ..Progress::new(slot, None) });
    }
    if let Some(current) = current {
        if let Some(old) = old
            && (current.is_running_healthy() || is_injected(Bug::OldTaskStoppedEarly))
            && !traffic_hold::holds(pass.state, service, old)
        {
            let is_healed = pass.state.replacement_task(old.id).is_some();
            pass.shut_down(
                old,
                if is_healed { &StopReason::MemoryFull } else { &StopReason::ServiceUpdated },
            );
        }
        progress.predecessor = old;
        pass.release(slot, current);
        return Some(progress);
    }
    match chosen {
        None if old.is_none() => return None,
        None => {
            progress.outdated = old;
            progress.is_blocked = old.is_some_and(|old| blocks_update(pass.state, service, old));
        }
        Some((task, Some(NodeImpact::Lost(why)))) => {
            progress.replaced = true;
            pass.replace(service, slot, task, ReplaceOptions::default(), &why);
        }
        Some((task, Some(NodeImpact::Evict(why)))) => {
            progress.replaced = true;
            pass.replace(
                service,
                slot,
                task,
                ReplaceOptions { contended: true, ..ReplaceOptions::default() },
                &why,
            );
        }
        Some((task, _)) => match restart(service, &own_history(pass.state, slot), task) {
            Restart::Retry(attempt) => {
                progress.replaced = true;
                let why = StopReason::of_ended(task);
                let how = ReplaceOptions { restart: Some(attempt), ..ReplaceOptions::default() };
                pass.replace(service, slot, task, how, &why);
            }
            // Leave the slot as it is until the spec changes.
            Restart::Never if outdated(pass.state, service, task) => progress.outdated = Some(task),
            Restart::Never => {}
        },
    }
    Some(progress)
}

/// Creates the replacement of a task that is leaving its node, if the drain's parallelism allows.
fn start_move<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &'a SlotTasks<'a>,
    task: &'a Arc<Task>,
    impact: &NodeImpact,
) -> Progress<'a> {
    let mut progress = Progress::new(slot, None);
    if let NodeImpact::Drain(why) = impact {
        progress.replaced = drain::try_move(pass, service, slot, task, why);
    } else {
        pass.replace_unreachable(service, slot, task, &impact.reason());
        progress.replaced = true;
    }
    if !progress.replaced && outdated(pass.state, service, task) {
        (progress.outdated, progress.is_blocked) = (Some(task), true);
    }
    progress
}

/// Selects the task to replace in a slot without a live, up-to-date task: the newest misplaced
/// task, or else the newest terminated one.
///
/// If the slot still has a live outdated task (`old`), only newer, up-to-date tasks are candidates.
/// Any other task is obsolete and needs no replacement.
fn choose<'a>(
    pass: &ReconcilePass<'_>,
    service: &Service,
    holders: &ActiveTasks<'a>,
    old: Option<&Arc<Task>>,
) -> Option<(&'a Arc<Task>, Option<NodeImpact>)> {
    let counts = |task: &Task| {
        old.is_none_or(|old| task.spec_version > old.spec_version && !outdated(pass.state, service, task))
    };
    let misplaced = holders.misplaced.iter().rev().find(|(task, _)| counts(task));
    if let Some((task, node_impact)) = misplaced {
        return Some((task, Some(node_impact.clone())));
    }
    holders.ended.iter().rev().find(|task| counts(task)).map(|task| (*task, None))
}
