//! One service: which slots it shall have, and what each of them needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::{Service, ServiceId, ServiceMode, Slot, Task, TaskState};
use crate::planted::{Bug, is_planted};

use super::node_impact::{NodeImpact, blocks_update, node_impact};
use super::outdated::outdated;
use super::pass::{ReconcilePass, Successor};
use super::reason::StopReason;
use super::restart::{Restart, restart};
use super::rolling_update::{self, Progress};
use super::slot::{SlotTasks, slots_of};
use super::{drain, global, jobs, rebalance, replicated, rollout, task_reaper, volume_pins};

/// What shall become of a slot that has tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DesiredSlot {
    Keep,
    /// Its tasks stop, for this reason; the slot may be filled again later.
    Stop(StopReason),
    /// It is left as it is until its node returns.
    Suspend,
    /// It goes, with its history.
    Remove,
}

/// Look at one service, which may be gone while its tasks are not.
pub(super) fn reconcile(pass: &mut ReconcilePass<'_>, id: ServiceId) {
    let slots = slots_of(pass.state, id);
    match pass.state.service(id) {
        None => slots.values().for_each(|slot| remove_all(pass, slot, &StopReason::ServiceRemoved)),
        Some(service) => {
            pass.relies_on(service);
            serve(pass, service, &slots);
            volume_pins::adopt(pass, service, &slots);
        }
    }
    task_reaper::reap(pass, pass.state.service(id).map(Arc::as_ref), &slots);
}

fn serve(pass: &mut ReconcilePass<'_>, service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) {
    let (desired, fill) = match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            let replicas = rebalance::replicas(pass, service, replicas, slots);
            replicated::divide(pass.state, service, replicas, slots)
        }
        ServiceMode::Global => global::divide(pass.state, service, slots),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
            return jobs::serve(pass, service, slots);
        }
    };
    if rollout::advance(pass, service, slots, &desired, &fill) {
        return;
    }
    let mut progress = Vec::new();
    for (key, slot_state) in &desired {
        let Some(slot) = slots.get(key) else { continue };
        if stays(pass, slot, slot_state) {
            progress.extend(settle(pass, service, slot));
        }
    }
    rolling_update::advance(pass, service, &progress);
    for waiting in &progress {
        // What the update does not replace yet (it may be paused) runs on as it is.
        if let Some(old) = waiting.outdated {
            pass.release(waiting.slot, old);
        }
    }
    for slot in fill {
        if !pass.may_create() {
            break;
        }
        pass.fill(service, slot, slots.get(&slot).map_or(&[], |slot| &slot.tasks));
    }
}

/// Whether a slot is wanted. One that is not gives up its tasks.
pub(super) fn stays(pass: &mut ReconcilePass<'_>, slot: &SlotTasks<'_>, desired: &DesiredSlot) -> bool {
    match desired {
        DesiredSlot::Keep => return true,
        DesiredSlot::Suspend => {}
        DesiredSlot::Stop(why) => {
            for task in slot.holders().filter(|task| !task.status.state.is_terminal()) {
                pass.shut_down(task, why);
            }
        }
        DesiredSlot::Remove => remove_all(pass, slot, &StopReason::SlotUnwanted),
    }
    false
}

fn remove_all(pass: &mut ReconcilePass<'_>, slot: &SlotTasks<'_>, why: &StopReason) {
    for task in slot.tasks.iter().filter(|task| task.desired < TaskState::Remove) {
        pass.because(|| format!("{}: task {} goes: {why}", task.slot_name(), task.id));
        pass.stop(task.id, TaskState::Remove);
    }
}

/// The tasks that hold a slot, by what they need.
#[derive(Default)]
struct Holders<'a> {
    /// Live, where it may stay, of the present version; the best first.
    current: Vec<&'a Arc<Task>>,
    /// Live, where it may stay, but of an older version; the best first.
    old: Vec<&'a Arc<Task>>,
    /// On a node that is down or drained, but kept until a replacement runs.
    leaving: Option<(&'a Arc<Task>, NodeImpact)>,
    /// Not where it may stay.
    misplaced: Vec<(&'a Arc<Task>, NodeImpact)>,
    /// Ended and not replaced, oldest first.
    ended: Vec<&'a Arc<Task>>,
}

fn sort_out<'a>(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'a>) -> Holders<'a> {
    let mut holders = Holders::default();
    let newest = slot.holders().last().map(|task| task.id);
    for task in slot.holders() {
        if task.status.state == TaskState::Orphaned {
            holders.misplaced.push((task, NodeImpact::Lost(StopReason::NodeLost)));
            continue;
        }
        if task.status.state.is_terminal() {
            holders.ended.push(task);
            continue;
        }
        let impact = match node_impact(pass, service, task) {
            // A new leader restarts the delay, but must not cancel a replacement that exists already.
            NodeImpact::Wait(why) if newest != Some(task.id) && task.runs_well() => NodeImpact::Overdue(why),
            impact => impact,
        };
        match impact {
            NodeImpact::Keep | NodeImpact::Wait(_) if outdated(pass.state, service, task) => {
                holders.old.push(task)
            }
            NodeImpact::Keep | NodeImpact::Wait(_) => holders.current.push(task),
            NodeImpact::Overdue(_) | NodeImpact::Drain(_) => {
                // The newer one ran well, so the older one has been replaced.
                if let Some((older, impact)) = holders.leaving.replace((task, impact)) {
                    pass.shut_down(older, &impact.reason());
                }
            }
            NodeImpact::Lost(_) | NodeImpact::Evict(_) => holders.misplaced.push((task, impact)),
        }
    }
    // Slots are sorted oldest first, and sorting is stable: of equals the oldest is the best.
    holders.current.sort_by_key(|task| std::cmp::Reverse((task.desired, task.status.state)));
    holders.old.sort_by_key(|task| std::cmp::Reverse((task.desired, task.status.state)));
    holders
}

/// Give a wanted slot what it needs at once, and return how far it is in the update.
pub(super) fn settle<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &'a SlotTasks<'a>,
) -> Option<Progress<'a>> {
    let holders = sort_out(pass, service, slot);
    for tasks in [&holders.current, &holders.old] {
        for extra in tasks.iter().skip(1) {
            let is_replacement = tasks[0].runs_well() && tasks[0].meta.created_at < extra.meta.created_at;
            pass.shut_down(
                extra,
                if is_replacement { &StopReason::OriginalKept } else { &StopReason::SlotTaken },
            );
        }
    }
    let current = holders.current.first().copied();
    let old = holders.old.first().copied();
    // The old task of a slot stops once another one runs, whatever has become of the update until then.
    pass.awaits_running |= old.is_some() || holders.leaving.is_some();
    let mut progress = Progress::new(slot, current);
    if let Some((task, impact)) = &holders.leaving {
        match current.or(old) {
            Some(other) if other.runs_well() => pass.shut_down(task, &impact.reason()),
            None if holders.misplaced.is_empty() && holders.ended.is_empty() => {
                return Some(begin_move(pass, service, slot, task, impact));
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
    if let Some(current) = current {
        if let Some(old) = old
            && (current.runs_well() || is_planted(Bug::PredecessorNotKept))
        {
            let is_healed = pass.state.successor(old.id).is_some();
            pass.shut_down(
                old,
                if is_healed { &StopReason::MemoryFull } else { &StopReason::ServiceUpdated },
            );
        }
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
            pass.replace(service, slot, task, Successor::default(), &why);
        }
        Some((task, Some(NodeImpact::Evict(why)))) => {
            progress.replaced = true;
            pass.replace(service, slot, task, Successor { contended: true, ..Successor::default() }, &why);
        }
        Some((task, _)) => match restart(service, &slot.tasks, task) {
            Restart::Again(attempt) => {
                progress.replaced = true;
                let why = StopReason::Ended(task.status.state);
                let how = Successor { restart: Some(attempt), ..Successor::default() };
                pass.replace(service, slot, task, how, &why);
            }
            // It stays as it is until the specification changes.
            Restart::Never if outdated(pass.state, service, task) => progress.outdated = Some(task),
            Restart::Never => {}
        },
    }
    Some(progress)
}

/// Creates the replacement of a task that is leaving its node, if it is its turn.
fn begin_move<'a>(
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
        pass.precede(service, slot, task, &impact.reason());
        progress.replaced = true;
    }
    if !progress.replaced && outdated(pass.state, service, task) {
        (progress.outdated, progress.is_blocked) = (Some(task), true);
    }
    progress
}

/// The task that is replaced in a slot without a live current one: a misplaced one rather than an ended one,
/// the newest of them. Beside a live old task only its successors of the present version count: it took the place of the rest, or they
/// failed before it.
fn choose<'a>(
    pass: &ReconcilePass<'_>,
    service: &Service,
    holders: &Holders<'a>,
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
