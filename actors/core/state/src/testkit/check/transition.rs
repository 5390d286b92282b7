//! Invariants between consecutive states.

use std::collections::BTreeSet;

use shoal_model::labels::COUNTED_MAX;
use shoal_model::{ServiceId, Slot, Task, TaskState, Timestamp};

use super::{Violation, catalog, containers, placement};
use crate::store::State;

/// Returns the invariants violated by the transition from `before` to `after`.
///
/// Call this after every command. Otherwise a decision may be checked against a state other than
/// the one it was based on.
#[must_use]
pub fn check_transition(before: &State, after: &State) -> Vec<Violation> {
    let mut found = Vec::new();
    for task in before.tasks() {
        match after.task(task.id) {
            Some(later) => check_no_regression(task, later, &mut found),
            None if may_run(after, task) && !is_displaced(after, task) => {
                found.push(Violation::LiveTaskDeleted(task.id))
            }
            None => {}
        }
    }
    for task in after.tasks() {
        let waited = before.task(task.id).is_none_or(|old| old.status.state < TaskState::Assigned);
        if waited
            && task.occupies_node()
            && let Some(id) = task.node_id
        {
            let why = match before.node(id).or_else(|| after.node(id)) {
                Some(node) => placement::forbidden(before, after, node, task),
                None => Some("there is no such node".into()),
            };
            if let Some(why) = why {
                found.push(Violation::Misplaced { task: task.id, node: id, why });
            }
        }
    }
    containers::check_assignments(before, after, &mut found);
    catalog::check_indexes(before, after, &mut found);
    check_replica_count(before, after, &mut found);
    check_jobs_run_once(before, after, &mut found);
    check_schedule_counts(before, after, &mut found);
    found
}

/// Checks that every due run of a schedule was either started or skipped.
fn check_schedule_counts(before: &State, after: &State, found: &mut Vec<Violation>) {
    for service in after.services() {
        let (Some(old), Some(new)) = (before.schedule(service.id), after.schedule(service.id)) else {
            continue;
        };
        let schedule = service.spec.settings().job().ok().and_then(|options| options.schedule);
        // Skip a schedule that changed, because the earlier runs followed the old one.
        let Some(schedule) = schedule.filter(|it| it.text == new.schedule && old.schedule == new.schedule)
        else {
            continue;
        };
        if new.decided <= old.decided {
            continue;
        }
        let counted = (new.started - old.started) + (new.skipped_count - old.skipped_count);
        let mut due = 0;
        let mut at = old.decided;
        while due <= counted
            && let Some(next) = schedule.next_after(at).filter(|next| *next <= new.decided)
        {
            (at, due) = (next, due + 1);
        }
        // Also skip a schedule that was reset between the two states. In that case `decided` is the
        // time of the reset instead of a scheduled time.
        let is_own = schedule.next_after(Timestamp(new.decided.0 - 1)) == Some(new.decided);
        // A manager that catches up skips states. The clock may have jumped ahead in those, and a
        // reset may have taken `decided` back again.
        let may_hide_reset = after.applied() > before.applied() + 1 && counted > due;
        if due != counted && is_own && !may_hide_reset && counted <= COUNTED_MAX {
            found.push(Violation::UnaccountedRuns { service: service.id, due, counted });
        }
    }
}

/// Checks that a completed job slot gets no new task in the same run.
fn check_jobs_run_once(before: &State, after: &State, found: &mut Vec<Violation>) {
    for task in after.tasks().filter(|task| before.task(task.id).is_none()) {
        let Some(service) = after.service(task.service_id).filter(|service| service.spec.mode.is_job())
        else {
            continue;
        };
        let run = after.run_of(task);
        let is_done = before.tasks_of_service(service.id).any(|old| {
            old.slot == task.slot && old.status.state == TaskState::Complete && after.run_of(old) == run
        });
        if run.is_some() && is_done {
            found.push(Violation::JobSlotRerun { service: service.id, slot: task.slot });
        }
    }
}

/// Returns whether the task may still be running on a cluster member.
fn may_run(state: &State, task: &Task) -> bool {
    let placed = task.status.state >= TaskState::Assigned && !task.status.state.is_terminal();
    placed && task.node_id.is_some_and(|id| state.node(id).is_some())
}

fn check_no_regression(old: &Task, new: &Task, found: &mut Vec<Violation>) {
    let mut report_violation = |why: String| found.push(Violation::TaskRegressed { task: old.id, why });
    if new.status.state < old.status.state {
        report_violation(format!(
            "its state went from {} to {}",
            old.status.state.as_str(),
            new.status.state.as_str()
        ));
    }
    if old.status.state.is_terminal() && new.status != old.status {
        report_violation("its status changed after it had ended".into());
    }
    if new.desired < old.desired {
        report_violation(format!(
            "its desired state is {}, but was {}",
            new.desired.as_str(),
            old.desired.as_str()
        ));
    }
    if old.node_id.is_some() && old.node_id != new.node_id {
        report_violation("its node changed".into());
    }
    if (old.service_id, old.slot, old.spec_version) != (new.service_id, new.slot, new.spec_version)
        || old.spec != new.spec
    {
        report_violation("its service, slot or spec changed".into());
    }
}

/// Returns the occupied slots. A terminated task holds its slot until it is replaced.
fn held_slots(state: &State, id: ServiceId) -> BTreeSet<Slot> {
    state
        .tasks_of_service(id)
        .filter(|task| task.desired <= TaskState::Running)
        .map(|task| task.slot)
        .collect()
}

/// Returns the number of slots that a replicated service requests.
fn requested_slots(state: &State, id: ServiceId) -> Option<u64> {
    state.service(id)?.spec.mode.slots()
}

/// Checks that a replicated service does not grow beyond its replica count. Uses the higher of the
/// old and new counts, because one step may both add tasks and scale down.
fn check_replica_count(before: &State, after: &State, found: &mut Vec<Violation>) {
    for service in after.services() {
        let Some(replicas) = requested_slots(after, service.id).max(requested_slots(before, service.id))
        else {
            continue;
        };
        let slots = held_slots(after, service.id).len();
        if slots as u64 > replicas && slots > held_slots(before, service.id).len() {
            found.push(Violation::ExcessReplicas { service: service.id, slots, wanted: replicas });
        }
    }
    let is_gone = |id: &ServiceId| after.service(*id).or_else(|| before.service(*id)).is_none();
    for id in after.services_with_tasks().filter(is_gone) {
        let slots = held_slots(after, id).len();
        if slots > held_slots(before, id).len() {
            found.push(Violation::ExcessReplicas { service: id, slots, wanted: 0 });
        }
    }
}

/// Returns whether a restore has found the task's address on another task of its slot.
fn is_displaced(state: &State, task: &Task) -> bool {
    let addresses = task.networks.iter().flat_map(|network| &network.addresses);
    let mut holders = addresses.flat_map(|address| state.tasks_at(*address));
    state.recovery().is_some() && holders.any(|it| (it.service_id, it.slot) == (task.service_id, task.slot))
}
