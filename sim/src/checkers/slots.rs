//! Checks that a slot has one running container, or two during a start-first update.

use std::collections::{BTreeMap, BTreeSet};

use shoal_control::orchestrator::STOP_LIMIT;
use shoal_model::labels::Overlap;
use shoal_model::{NodeId, NodeState, ServiceId, Slot, Task, TaskId, TaskState, Timestamp, UpdateOrder};
use shoal_state::store::State;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Slots {
    of: BTreeMap<TaskId, (ServiceId, Slot, u64)>,
    /// Tasks that may overlap with their replacement. This applies if the task's node was lost or
    /// removed, if it is moved, or if its service uses start-first or runs two revisions at once.
    excused: BTreeSet<TaskId>,
    /// When each task was first seen with a stop request. The task's replacement waits for the stop
    /// for at most [`STOP_LIMIT`].
    stopping: BTreeMap<TaskId, Instant>,
    /// Each node's state and the time it entered that state, according to the cluster.
    since: BTreeMap<NodeId, (NodeState, Timestamp)>,
    index: u64,
    /// The running tasks and the applied index at the last check that found no violation. The check
    /// is skipped until the running tasks or the index change.
    last_valid: (Vec<TaskId>, u64),
}

fn starts_first(state: &State, id: ServiceId) -> bool {
    let has_two_revisions = state.rollout(id).is_some();
    has_two_revisions
        || state.service(id).is_none_or(|service| {
            let first = |spec: &shoal_model::ServiceSpec| {
                [&spec.update, &spec.rollback]
                    .into_iter()
                    .flatten()
                    .any(|config| config.order == UpdateOrder::StartFirst)
            };
            first(&service.spec) || service.previous_spec.as_ref().is_some_and(first)
        })
}

fn may_move(state: &State, task: &Task) -> bool {
    let spreads =
        state.service(task.service_id).is_some_and(|it| it.is_spreading || it.spec.settings().rebalances());
    let evacuates = task.node_id.and_then(|id| state.node(id)).is_some_and(|node| node.in_maintenance());
    task.spec.lease.is_none() && (spreads || evacuates)
}

fn is_lost(state: &State, task: &Task) -> bool {
    let Some(id) = task.node_id else { return false };
    state.node(id).is_none_or(|node| node.status.state == NodeState::Down)
}

/// Returns whether a node may have been down between two checks. `next` means that exactly one log
/// entry was applied in between. A disconnected node is still reachable by its peers and does not
/// count as down.
fn may_hide_downtime(before: (NodeState, Timestamp), now: (NodeState, Timestamp), next: bool) -> bool {
    before.1 != now.1 && !next && now.0 != NodeState::Disconnected
}

impl Slots {
    pub(super) fn learn(&mut self, state: &State) {
        if state.applied() <= self.index {
            return;
        }
        let next = self.index + 1 == state.applied();
        self.index = state.applied();
        let mut found_again = BTreeSet::new();
        for node in state.nodes() {
            let now = (node.status.state, node.status.since);
            if self.since.insert(node.id, now).is_some_and(|before| may_hide_downtime(before, now, next)) {
                found_again.insert(node.id);
            }
        }
        for task in state.tasks() {
            self.of.insert(task.id, (task.service_id, task.slot, own_run(state, task)));
            // Tasks that their node reported as finished are not exempt. Other checkers report such
            // tasks if their containers still run.
            let again = task.node_id.is_some_and(|node| found_again.contains(&node));
            if again || is_lost(state, task) || may_move(state, task) || starts_first(state, task.service_id)
            {
                self.excused.insert(task.id);
            }
            if task.desired > TaskState::Running {
                self.stopping.entry(task.id).or_insert_with(Instant::now);
            }
        }
    }

    /// Returns whether a task's stop has taken so long that its replacement may start anyway.
    fn is_overdue(&self, task: TaskId) -> bool {
        self.stopping.get(&task).is_some_and(|since| since.elapsed() >= STOP_LIMIT)
    }

    /// Checks all tasks with a running container.
    pub(super) fn observe(&mut self, running: &[TaskId]) -> Vec<String> {
        if self.last_valid.1 == self.index && self.last_valid.0 == running {
            return Vec::new();
        }
        let found = self.twice(running);
        if found.is_empty() {
            self.last_valid = (running.to_vec(), self.index);
        }
        found
    }

    fn twice(&self, running: &[TaskId]) -> Vec<String> {
        let mut by_slot: BTreeMap<(ServiceId, Slot, u64), Vec<TaskId>> = BTreeMap::new();
        for id in running.iter().filter(|id| !self.excused.contains(id) && !self.is_overdue(**id)) {
            if let Some(slot) = self.of.get(id) {
                by_slot.entry(*slot).or_default().push(*id);
            }
        }
        let twice = by_slot.into_iter().filter(|(_, tasks)| tasks.len() > 1);
        twice
            .map(|((_, slot, _), tasks)| format!("slot {slot:?} has two containers at once: {tasks:?}"))
            .collect()
    }
}

/// Returns the task's job run if its schedule allows overlapping runs, and 0 otherwise.
fn own_run(state: &State, task: &Task) -> u64 {
    let options = state.service(task.service_id).and_then(|service| service.spec.settings().job().ok());
    let schedule = options.and_then(|options| options.schedule);
    schedule.filter(|schedule| schedule.overlap == Overlap::Allow).map_or(0, |_| task.spec_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_outage_is_suspected_only_if_checker_skipped_log_entries() {
        let (ready, later) = ((NodeState::Ready, Timestamp(1)), (NodeState::Ready, Timestamp(2)));
        let reachable_by_peers = (NodeState::Disconnected, Timestamp(2));
        assert!(
            may_hide_downtime(ready, later, false)
                && !may_hide_downtime(ready, ready, false)
                && !may_hide_downtime(ready, later, true)
        );
        assert!(may_hide_downtime(reachable_by_peers, (NodeState::Ready, Timestamp(3)), false));
        assert!(!may_hide_downtime(ready, reachable_by_peers, false));
    }

    /// Returns a checker that tracks two tasks of one slot.
    fn two() -> (Slots, TaskId, TaskId) {
        let mut slots = Slots::default();
        let (one, two) = (TaskId::from_u128(1), TaskId::from_u128(2));
        for id in [one, two] {
            slots.of.insert(id, (ServiceId::from_u128(9), Slot::Replica(1), 0));
        }
        (slots, one, two)
    }

    #[test]
    fn two_containers_in_slot_are_reported_unless_exempt() {
        let (mut slots, one, two) = two();
        assert!(slots.observe(&[one]).is_empty() && slots.observe(&[two]).is_empty());
        assert_eq!(slots.observe(&[one, two]).len(), 1);
        slots.excused.insert(one);
        assert!(slots.observe(&[one, two]).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn two_containers_in_slot_are_allowed_after_stop_timeout() {
        let (mut slots, one, two) = two();
        slots.stopping.insert(one, Instant::now());
        tokio::time::sleep(STOP_LIMIT / 2).await;
        assert_eq!(slots.observe(&[one, two]).len(), 1);
        tokio::time::sleep(STOP_LIMIT / 2).await;
        assert!(slots.observe(&[one, two]).is_empty());
    }
}
