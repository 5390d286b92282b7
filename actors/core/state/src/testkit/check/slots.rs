//! Checks that each task's fields are consistent and that no slot has duplicate tasks.

use std::collections::BTreeMap;

use shoal_model::{NodeState, ServiceId, Slot, Task, TaskState};

use super::Violation;
use crate::store::State;

pub(super) fn check_task_consistency(state: &State, found: &mut Vec<Violation>) {
    for task in state.tasks() {
        let placed = task.status.state >= TaskState::Assigned && task.status.state <= TaskState::Running;
        let problem = if placed && task.node_id.is_none() {
            Some("it is assigned, starting or running but has no node")
        } else if !matches!(
            task.desired,
            TaskState::Ready
                | TaskState::Running
                | TaskState::Shutdown
                | TaskState::Failed
                | TaskState::Remove
        ) {
            Some("its desired state is invalid")
        } else if task.status.state == TaskState::Remove {
            Some("its observed state is `remove`, which is valid only as a desired state")
        } else if matches!(task.slot, Slot::Node(node) if task.node_id != Some(node)) {
            Some("it is a global task that is not on its slot's node")
        } else if matches!(task.slot, Slot::Replica(_))
            && task.status.state < TaskState::Assigned
            && task.node_id.is_some()
        {
            Some("it is not scheduled yet but already has a node")
        } else if task.slot == Slot::Replica(0) {
            Some("its slot is 0, but slots start at 1")
        } else {
            None
        };
        if let Some(why) = problem {
            found.push(Violation::InconsistentTask { task: task.id, why: why.into() });
        }
    }
}

/// Returns whether the task is meant to run and its node is not down.
fn runs_on_live_node(state: &State, task: &Task) -> bool {
    let is_node_up =
        task.node_id.is_none_or(|id| state.node(id).is_some_and(|node| node.status.state != NodeState::Down));
    matches!(task.desired, TaskState::Ready | TaskState::Running)
        && task.status.state <= TaskState::Running
        && is_node_up
}

fn has_rollouts(state: &State, service: ServiceId) -> bool {
    state.service(service).is_some_and(|it| it.spec.settings().has_rollout_labels())
}

/// Checks that each slot has at most one task that is meant to run, except for overlaps during an
/// update or a move to another node.
pub(super) fn check_no_duplicate_slots(state: &State, found: &mut Vec<Violation>) {
    let mut slots: BTreeMap<(ServiceId, Slot, Option<u64>), Vec<&Task>> = BTreeMap::new();
    for task in state.tasks().filter(|task| runs_on_live_node(state, task)) {
        // Runs of a scheduled job may overlap, so count each run's tasks separately. Runs that have
        // ended without a node's task are no longer recorded, but no two have the same version.
        // The same goes for a job that has just been removed, together with its schedule.
        let may_have_runs =
            state.schedule(task.service_id).is_some() || state.service(task.service_id).is_none();
        let run = may_have_runs.then(|| state.run_of(task).unwrap_or(task.spec_version));
        slots.entry((task.service_id, task.slot, run)).or_default().push(task);
    }
    for ((service, slot, _), tasks) in slots {
        // A running task may briefly run next to its replacement, unless it holds an at-most-one
        // lease.
        let is_movable = |task: &Task| task.status.state == TaskState::Running && task.spec.lease.is_none();
        let has_two_versions = tasks.iter().any(|task| task.spec_version != tasks[0].spec_version);
        let movable = tasks.iter().copied().filter(|task| is_movable(task)).count();
        let most = match has_two_versions {
            // During a rollout, the tasks of the old and the new revision may both be moving to
            // other nodes.
            true if has_rollouts(state, service) => 2 + movable.min(2),
            true => 2,
            false => 1 + movable.min(1),
        };
        if tasks.len() > most {
            let tasks = tasks.iter().map(|task| task.id).collect();
            found.push(Violation::DuplicateSlotTasks { service, slot, tasks });
        }
    }
}
