//! Moves stateless replicas: off a node in maintenance, and to nodes with fewer replicas, either on
//! request or continuously with `shoal.rebalance`.
//!
//! A service moves one task at a time. Unlike a drain, a move is optional: it starts only if
//! another node has capacity, and the old task stays if its replacement fails. A move is a slot
//! with two tasks, so a new leader continues it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{AuditRecord, Node, ObjectId, Service, Slot, StopCause, Task, TaskState, Timestamp};
use shoal_state::store::{State, Write};

use super::mobility::{destination, is_movable, is_single, load_by_node, may_overlap, node_of, surplus_task};
use super::outdated::outdated;
use super::pass::{ReconcilePass, ReplaceOptions};
use super::reason::{NodeReason, StopReason};
use super::slot::{DesiredSlot, SlotTasks};
use crate::scheduler::Scheduler;

/// Time for which `shoal.rebalance` waits after a node becomes ready, a task is created or a move
/// fails. A node that has just returned may fail again.
const COOLDOWN: Duration = Duration::from_secs(300);
/// Time after which an evacuation that has failed, or has found no node, is tried again.
const RETRY: Duration = Duration::from_secs(20);
/// How often a single replica checks whether it may move.
const TURN_INTERVAL: Duration = Duration::from_millis(500);
/// A move is abandoned if its new task is not running within this time.
const START_MAX: Duration = Duration::from_secs(600);

/// A running task and its replacement.
struct Move<'a> {
    old: &'a Task,
    new: &'a Task,
    source: &'a Node,
}

/// Starts or continues a move. Returns its slot, which the caller must leave alone in this pass.
pub(super) fn advance(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slots: &BTreeMap<Slot, SlotTasks<'_>>,
    desired: &BTreeMap<Slot, DesiredSlot>,
) -> Option<Slot> {
    let state = pass.state;
    let evacuates = slots.values().flat_map(SlotTasks::holders).any(|task| is_evacuated(state, task));
    if !evacuates && !spreads(service) {
        pass.move_failed_at = None;
        return None;
    }

    pass.awaits_running = true;
    if is_updating(service) {
        return None;
    }

    let kept = || slots.values().filter(|slot| desired.get(&slot.slot) == Some(&DesiredSlot::Keep));
    if let Some(moving) = kept().find_map(|slot| Move::of(state, service, slot)) {
        moving.advance(pass, service);
        return Some(moving.old.slot);
    }

    let task = next_to_evacuate(pass, service).or_else(|| next_to_spread(pass, service))?;
    let slot = kept().find(|slot| slot.slot == task.slot && slot.holders().count() == 1)?;
    start(pass, service, slot, task, node_of(state, task)?);
    Some(slot.slot)
}

/// Returns whether the service's newest task was part of a move, and has failed or timed out.
#[must_use]
pub fn has_failed_move(state: &State, service: &Service) -> bool {
    let newest = state.tasks_of_service(service.id).max_by_key(|task| task.meta.created_at);
    let Some(task) = newest else { return false };
    let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);

    state.stop_record(task.id).is_some_and(|record| {
        record.cause() == StopCause::MoveAbandoned
            && (has_failed || record.at.since(task.meta.created_at) >= START_MAX)
    })
}

fn spreads(service: &Service) -> bool {
    service.is_spreading || service.spec.settings().rebalances()
}

fn is_evacuated(state: &State, task: &Task) -> bool {
    node_of(state, task).is_some_and(Node::in_maintenance)
}

fn next_to_evacuate<'a>(pass: &mut ReconcilePass<'a>, service: &Service) -> Option<&'a Arc<Task>> {
    let state = pass.state;
    let tasks = || state.tasks_of_service(service.id);
    let task = tasks().find(|task| is_evacuated(state, task) && is_movable(state, service, task))?;

    if let Some(end) = pass.move_failed_at.and_then(|at| at.pending_until(RETRY, pass.now)) {
        pass.wake(end);
        return None;
    }
    // Capacity that becomes free on another node triggers no pass.
    pass.wake(pass.now.plus(RETRY));

    if !may_overlap(service) && tasks().any(|task| task.is_live() && !task.is_running_healthy()) {
        return None;
    }
    destination(&Scheduler::new(state).explain(state, service, pass.now), task).is_ok().then_some(task)
}

fn next_to_spread<'a>(pass: &mut ReconcilePass<'a>, service: &Service) -> Option<&'a Arc<Task>> {
    let is_due = service.is_spreading
        || service.spec.settings().rebalances() && !is_single(service) && has_cooled_down(pass, service);
    if !is_due {
        return None;
    }

    let (state, now) = (pass.state, pass.now);
    if awaits_turn(state, service) {
        pass.wake(now.plus(TURN_INTERVAL));
        return None;
    }

    let task = surplus_task(state, service, || Scheduler::new(state).explain(state, service, now));
    if task.is_none() {
        end_request(pass, service);
    }
    task
}

/// Single replicas move last and one after the other. Otherwise all would leave a full node.
fn awaits_turn(state: &State, service: &Service) -> bool {
    let mut spreading = state.services().filter(|other| other.is_spreading && !is_updating(other));
    is_single(service) && spreading.any(|other| !is_single(other) || other.id < service.id)
}

fn is_updating(service: &Service) -> bool {
    service.update.as_ref().is_some_and(|update| update.state.is_under_way())
}

fn end_request(pass: &mut ReconcilePass<'_>, service: &Service) {
    if service.is_spreading {
        pass.write_service(vec![Write::ServiceSpreading(service.id, false)]);
    }
}

fn has_cooled_down(pass: &mut ReconcilePass<'_>, service: &Service) -> bool {
    let state = pass.state;
    let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
    let returns = state.nodes().filter(|node| node.is_schedulable()).map(|node| node.status.since);
    let changes = live().map(|task| task.meta.created_at).chain(returns).chain(pass.move_failed_at);
    let end = Timestamp::any_pending_until(changes, COOLDOWN, pass.now);

    // No pass is triggered when a node without tasks of this service becomes ready.
    let next_check = pass.now.plus(COOLDOWN);
    pass.wake(end.unwrap_or(next_check));
    end.is_none() && live().all(|task| task.is_running_healthy())
}

fn start(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    slot: &SlotTasks<'_>,
    task: &Arc<Task>,
    source: &Node,
) {
    let why = stop_reason(source);
    if may_overlap(service) {
        pass.replace_start_first(service, slot, task, &why);
    } else {
        let how = ReplaceOptions { contended: true, ..ReplaceOptions::default() };
        pass.replace(service, slot, task, how, &why);
    }

    // A window and a request have audit records of their own.
    if !source.in_maintenance() && !service.is_spreading {
        let description = "rebalancing: moving a task to a node with fewer tasks";
        pass.log_reason(|| format!("{}: {description}", service.spec.name));
        pass.write_spec(vec![Write::audit(
            ObjectId::Service(service.id),
            AuditRecord::by_cluster(description),
        )]);
    }
}

fn stop_reason(source: &Node) -> StopReason {
    let reason = if source.in_maintenance() { NodeReason::Maintenance } else { NodeReason::Crowded };
    StopReason::Node(source.name().to_owned(), reason)
}

impl<'a> Move<'a> {
    fn of(state: &'a State, service: &Service, slot: &SlotTasks<'a>) -> Option<Self> {
        let mut holders: Vec<&Task> = slot.holders().map(Arc::as_ref).collect();
        // Unlike timestamps, log indexes are comparable between leaders.
        holders.sort_by_key(|task| task.meta.spec_version);
        let [old, new] = holders[..] else { return None };
        let source = node_of(state, old)?;

        // A replacement from before the node's return was due to its failure, and is canceled.
        let is_wanted =
            source.in_maintenance() || spreads(service) && source.status.since <= new.meta.created_at;
        let is_valid = is_movable(state, service, old) && !outdated(state, service, new);
        (is_wanted && is_valid).then_some(Self { old, new, source })
    }

    fn advance(&self, pass: &mut ReconcilePass<'_>, service: &Service) {
        match self.deadline(pass, service) {
            Some(_) if self.new.is_running_healthy() => pass.shut_down(self.old, &stop_reason(self.source)),
            Some(deadline) => pass.wake(deadline),
            None => {
                pass.shut_down(self.new, &StopReason::MoveAbandoned);
                pass.move_failed_at = Some(pass.now);
                end_request(pass, service);
            }
        }
    }

    /// Returns the time by which the new task must run, or `None` if the move has failed.
    fn deadline(&self, pass: &ReconcilePass<'_>, service: &Service) -> Option<Timestamp> {
        let is_useful = match node_of(pass.state, self.new) {
            None => self.new.node_id.is_none() && self.new.status.error.is_empty(),
            Some(target) if target.in_maintenance() || target.is_down() => false,
            Some(_) if self.source.in_maintenance() => true,
            // Every move must improve the spread, so that spreading ends.
            Some(target) => {
                let load = load_by_node(pass.state, service);
                load.get(&target.id) < load.get(&self.source.id)
            }
        };
        let can_run = self.new.desired == TaskState::Running && !self.new.status.state.is_terminal();

        pass.wait_start(self.new.meta.created_at)
            .pending_until(START_MAX, pass.now)
            .filter(|_| is_useful && can_run)
    }
}
