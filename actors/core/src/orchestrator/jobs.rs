//! Jobs: each slot is done once. What has become of it is read from its tasks, which stay as long as the service does, so that whoever leads
//! knows it. A changed task specification (or a forced update) begins a new run, and nothing else does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::model::{Service, ServiceMode, Slot, Task, TaskState};
use crate::store::{State, Write};

use super::global::unwanted;
use super::job_options::JobOptions;
use super::node_impact::{NodeImpact, node_impact};
use super::outdated::has_newest_spec;
use super::pass::{ReconcilePass, Successor};
use super::reason::StopReason;
use super::reconcile::{DesiredSlot, stays};
use super::restart::{Restart, restart};
use super::schedule;
use super::slot::SlotTasks;

/// How far a slot is in the present run.
enum Progress<'a> {
    /// Nobody has begun.
    Open,
    Active(&'a Arc<Task>),
    /// It ended well, or failed and is not tried again.
    Over,
    /// Another task takes this one's place.
    Again(&'a Arc<Task>, Successor, StopReason),
}

/// What becomes of the tasks of former runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Former {
    /// They go.
    Remove,
    /// They stop, and stay as history.
    Keep,
}

/// Bring a job on: at once, or by its schedule.
pub(super) fn serve(pass: &mut ReconcilePass<'_>, service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) {
    if service.update.is_some() {
        // Who asked for its former specification has it: there is no update that could end.
        pass.on_service(vec![Write::ServiceUpdate(service.id, None)]);
    }
    let options = match JobOptions::of_labels(&service.spec.labels) {
        Ok(options) => options,
        Err(error) => return pass.because(|| format!("{}: nothing runs: {error}", service.spec.name)),
    };
    if let Some(schedule) = &options.schedule {
        schedule::follow(pass, service, &options, schedule, slots);
    } else if let Some(former) = pass.state.schedule(service.id) {
        let since = former.revision;
        pass.on_service(vec![Write::Schedule { service: service.id, since, status: None }]);
    } else {
        work(pass, service, options.deadline, Former::Remove, slots);
    }
}

/// Bring one run on, and return whether it is over: each of its slots was done, or is given up.
pub(super) fn work(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    deadline: Option<Duration>,
    former: Former,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
) -> bool {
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
                pass.release(slot, task);
            }
            Progress::Again(task, how, why) => again.push((slot, task, how, why)),
            Progress::Open => open.push(*key),
            Progress::Over => {}
        }
    }
    open.extend(wanted.iter().filter(|slot| !slots.contains_key(slot)));
    let waits_for_node = service.spec.mode.is_global() && wanted.is_empty();
    let is_over = active == 0 && again.is_empty() && open.is_empty() && !waits_for_node;
    // What was begun comes before what was not.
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

/// Tasks of former runs make room.
fn retire(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'_>, former: Former) {
    for task in slot.tasks.iter().filter(|task| !has_newest_spec(service, task)) {
        match former {
            Former::Remove if task.desired < TaskState::Remove => {
                pass.because(|| format!("{}: task {} goes: its job runs anew", task.slot_name(), task.id));
                pass.stop(task.id, TaskState::Remove);
            }
            Former::Keep if task.desired <= TaskState::Running => {
                pass.shut_down(task, &StopReason::RunReplaced)
            }
            _ => {}
        }
    }
}

/// The slots that the job has, and how many may be at work.
fn wanted(state: &State, service: &Service) -> (BTreeSet<Slot>, u64) {
    match service.spec.mode {
        ServiceMode::ReplicatedJob { completions, concurrent } => {
            ((1..=completions).map(Slot::Replica).collect(), concurrent)
        }
        _ => {
            let fits =
                state.nodes().filter(|node| node.is_schedulable() && unwanted(service, node).is_none());
            (fits.map(|node| Slot::Node(node.id)).collect(), u64::MAX)
        }
    }
}

/// A slot that is not asked for (any more): fewer completions, or a node that takes nothing now. What was done there is not forgotten.
fn leave(pass: &mut ReconcilePass<'_>, service: &Service, slot: &SlotTasks<'_>) {
    let desired = match slot.slot {
        Slot::Replica(_) => DesiredSlot::Stop(StopReason::SlotUnwanted),
        Slot::Node(id) => match pass.state.node(id) {
            None => DesiredSlot::Stop(StopReason::NodeRemoved),
            Some(node) => unwanted(service, node).map_or(DesiredSlot::Keep, DesiredSlot::Stop),
        },
    };
    stays(pass, slot, &desired);
}

fn progress<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    deadline: Option<Duration>,
    slot: &SlotTasks<'a>,
) -> Progress<'a> {
    let of_run = || slot.tasks.iter().copied().filter(|task| has_newest_spec(service, task));
    let is_done = |task: &Arc<Task>| task.status.state == TaskState::Complete;
    if of_run().any(is_done) {
        // One that was asked to stop may have come to its end all the same, and has a successor by then.
        of_run().filter(|task| task.is_live()).for_each(|task| pass.shut_down(task, &StopReason::SlotTaken));
        return Progress::Over;
    }
    if let Some(task) = of_run().find(|task| is_given_up(task)) {
        // Whoever follows on it has to wait until it has stopped.
        return if task.occupies_node() { Progress::Active(task) } else { Progress::Over };
    }
    let holder = of_run().rfind(|task| task.desired <= TaskState::Running);
    if let Some(deadline) = deadline
        && let Some(holder) = holder
        && !is_failed_for_good(service, slot, holder)
    {
        let began = of_run().map(|task| task.meta.created_at).min().unwrap_or(holder.meta.created_at);
        // Where clocks differ it is better to wait too long than to give up what had no time.
        let end = began.plus(deadline);
        if end <= pass.now {
            pass.give_up(holder, &StopReason::DeadlinePassed(deadline));
            return Progress::Active(holder);
        }
        pass.wake(end);
    }
    let Some(task) = holder else { return Progress::Open };
    if task.status.state == TaskState::Orphaned {
        return Progress::Again(task, Successor::default(), StopReason::NodeLost);
    }
    if task.status.state.is_terminal() {
        // It did not end well, so the conditions `any` and `on-failure` come to the same.
        return match restart(service, &slot.tasks, task) {
            Restart::Never => Progress::Over,
            Restart::Again(attempt) => {
                let how = Successor { restart: Some(attempt), ..Successor::default() };
                Progress::Again(task, how, StopReason::Ended(task.status.state))
            }
        };
    }
    match node_impact(pass, service, task) {
        NodeImpact::Keep | NodeImpact::Wait(_) => Progress::Active(task),
        NodeImpact::Lost(why) | NodeImpact::Overdue(why) => Progress::Again(task, Successor::default(), why),
        NodeImpact::Evict(why) | NodeImpact::Drain(why) => {
            Progress::Again(task, Successor { contended: true, ..Successor::default() }, why)
        }
    }
}

/// Whether its slot had its time. That it has passed is in the state, as clocks differ.
fn is_given_up(task: &Task) -> bool {
    task.desired == TaskState::Failed
}

/// Whether the slot's last task ended and no other follows.
fn is_failed_for_good(service: &Service, slot: &SlotTasks<'_>, task: &Task) -> bool {
    let ended = task.status.state.is_terminal() && task.status.state != TaskState::Orphaned;
    ended && restart(service, &slot.tasks, task) == Restart::Never
}
