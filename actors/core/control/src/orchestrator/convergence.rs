//! Summarizes how far the tasks of a service are from its spec.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::{Service, Slot, Task, TaskState, has_latest_spec};
use shoal_state::store::State;

use super::global::exclusion_reason;
use super::maintenance::own_history;
use super::outdated::has_outdated_spec;
use super::restart::{Restart, exited_on_its_own, restart};
use super::slot::{SlotTasks, slots_of};

/// The tasks that hold the slots of a service. Each slot has at most one that is up to date.
#[derive(Debug, Default)]
pub(crate) struct Convergence<'a> {
    /// Number of slots that the service should have.
    pub(crate) wanted: u64,
    /// Up-to-date tasks that are healthy, on a node that is not down.
    pub(crate) running: Vec<&'a Task>,
    /// Up-to-date tasks that exited with 0, and are not restarted.
    pub(crate) finished: Vec<&'a Task>,
    /// Up-to-date tasks that failed, and are not restarted.
    pub(crate) failed: Vec<&'a Task>,
    /// The other up-to-date tasks.
    pub(crate) waiting: Vec<&'a Task>,
    /// Excludes the tasks that a blue-green rollout keeps after its switch.
    pub(crate) outdated: Vec<&'a Task>,
    /// Whether a task is stopping on a node that is not down.
    pub(crate) is_stopping: bool,
}

impl<'a> Convergence<'a> {
    pub(crate) fn of(state: &'a State, service: &Service) -> Self {
        let mut slots = slots_of(state, service.id);
        let wanted = service.spec.mode.slots().unwrap_or_else(|| {
            let nodes = state.nodes().filter(|node| node.accepts_tied_tasks());
            let eligible = nodes.filter(|node| exclusion_reason(state, service, node).is_none());
            let eligible: BTreeSet<Slot> = eligible.map(|node| Slot::Node(node.id)).collect();

            slots.retain(|slot, _| eligible.contains(slot));
            eligible.len() as u64
        });

        let is_stopping = state.tasks_of_service(service.id).any(|task| {
            task.desired > TaskState::Running && task.occupies_node() && !state.is_on_down_node(task)
        });

        let mut convergence = Self { wanted, is_stopping, ..Self::default() };
        for slot in slots.values() {
            convergence.add(state, service, slot);
        }
        convergence
    }

    fn add(&mut self, state: &State, service: &Service, slot: &SlotTasks<'a>) {
        // A job that runs again can have the same spec, but its earlier result no longer counts.
        let is_old = |task: &&Task| {
            has_outdated_spec(state, service, task)
                || (service.spec.mode.is_job() && !has_latest_spec(service, task))
        };
        let (old, new): (Vec<&Task>, Vec<&Task>) = slot.holders().map(Arc::as_ref).partition(is_old);

        let rollout = state.rollout(service.id);
        self.outdated.extend(old.into_iter().filter(|task| rollout.is_none_or(|it| !it.withholds(task))));

        let runs = |task: &Task| task.is_running_healthy() && !state.is_on_down_node(task);
        let Some(task) = new.into_iter().max_by_key(|task| runs(task)) else { return };

        if runs(task) {
            self.running.push(task);
        } else if !exited_on_its_own(task)
            || restart(service, &own_history(state, slot), task) != Restart::Never
        {
            self.waiting.push(task);
        } else if task.status.state == TaskState::Complete {
            self.finished.push(task);
        } else {
            self.failed.push(task);
        }
    }

    /// Returns whether every slot has an up-to-date task that runs or has finished, and no other.
    pub(crate) fn is_reached(&self) -> bool {
        (self.running.len() + self.finished.len()) as u64 == self.wanted
            && self.waiting.is_empty()
            && self.outdated.is_empty()
    }

    /// Returns whether the container of an up-to-date task has started.
    pub(crate) fn has_started(&self) -> bool {
        !self.running.is_empty()
            || !self.finished.is_empty()
            || self.waiting.iter().any(|task| task.status.has_started())
    }
}
