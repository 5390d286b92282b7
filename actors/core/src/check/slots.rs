//! What holds in every state: tasks make sense, and no slot runs twice.

use std::collections::BTreeMap;

use super::Violation;
use crate::model::{NodeState, ServiceId, Slot, Task, TaskState};
use crate::orchestrator::RELEASE_LABELS;
use crate::store::State;

pub(super) fn tasks_make_sense(state: &State, found: &mut Vec<Violation>) {
    for task in state.tasks() {
        let placed = task.status.state >= TaskState::Assigned && task.status.state <= TaskState::Running;
        let problem = if placed && task.node_id.is_none() {
            Some("it is on its way without a node")
        } else if !matches!(
            task.desired,
            TaskState::Ready
                | TaskState::Running
                | TaskState::Shutdown
                | TaskState::Failed
                | TaskState::Remove
        ) {
            Some("nobody can want it to be in its desired state")
        } else if task.status.state == TaskState::Remove {
            Some("to be removed is no state that is observed")
        } else if matches!(task.slot, Slot::Node(node) if task.node_id != Some(node)) {
            Some("it is a node's copy elsewhere")
        } else if matches!(task.slot, Slot::Replica(_))
            && task.status.state < TaskState::Assigned
            && task.node_id.is_some()
        {
            Some("it waits for a place and has one")
        } else if task.slot == Slot::Replica(0) {
            Some("slots begin at 1")
        } else {
            None
        };
        if let Some(why) = problem {
            found.push(Violation::Senseless { task: task.id, why: why.into() });
        }
    }
}

/// Whether the task shall run, and its node is not down.
fn runs_on_live_node(state: &State, task: &Task) -> bool {
    let is_node_up =
        task.node_id.is_none_or(|id| state.node(id).is_some_and(|node| node.status.state != NodeState::Down));
    matches!(task.desired, TaskState::Ready | TaskState::Running)
        && task.status.state <= TaskState::Running
        && is_node_up
}

fn has_rollouts(state: &State, service: ServiceId) -> bool {
    state.service(service).is_some_and(|it| it.spec.labels.keys().any(|key| key.starts_with(RELEASE_LABELS)))
}

/// A slot has one task that shall run, or two of different versions while the one takes over from the other.
pub(super) fn no_slot_runs_twice(state: &State, found: &mut Vec<Violation>) {
    let mut slots: BTreeMap<(ServiceId, Slot, Option<u64>), Vec<&Task>> = BTreeMap::new();
    for task in state.tasks().filter(|task| runs_on_live_node(state, task)) {
        // Runs of one schedule may overlap.
        let run = state.schedule(task.service_id).and_then(|_| state.run_of(task));
        slots.entry((task.service_id, task.slot, run)).or_default().push(task);
    }
    for ((service, slot, _), tasks) in slots {
        // A running task may get a replacement next to it, unless it must never overlap with one.
        let is_movable = |task: &Task| {
            task.status.state == TaskState::Running && task.spec.container.options.lease.is_none()
        };
        let has_two_versions = tasks.iter().any(|task| task.spec_version != tasks[0].spec_version);
        let movable = tasks.iter().copied().filter(|task| is_movable(task)).count();
        let most = match has_two_versions {
            // The old and the new side of a rollout may both be moving.
            true if has_rollouts(state, service) => 2 + movable.min(2),
            true => 2,
            false => 1 + movable.min(1),
        };
        if tasks.len() > most {
            let tasks = tasks.iter().map(|task| task.id).collect();
            found.push(Violation::SlotTwice { service, slot, tasks });
        }
    }
}
