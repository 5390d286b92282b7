//! Checks that the leader replaces the tasks of nodes that are down or drained.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::failure_policy::DRAIN_DEADLINE_LABEL;
use shoal_core::model::{Availability, Node, NodeState, Task, TaskId, TaskState, Timestamp};
use shoal_core::store::State;
use shoal_core::time_scale::TimeScale;
use tokio::time::Instant;

use super::failure_delays::{expected_delay, label_duration};
use crate::workload::apps::{START_FIRST_ENV, may_be_pinned};

/// Time that the leader has to act, beyond the delay that applies to the task.
const DONE_AFTER: Duration = Duration::from_secs(20);
const COLD_START_GRACE: Duration = Duration::from_secs(60);

/// Why a task must leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    /// The node has been down since this time.
    Down(Timestamp),
    /// The node is drained, and no other task of the service is moving.
    Drain,
    /// The node is drained with a deadline.
    Deadline,
}

/// Since when each duty has been open, under one leader.
#[derive(Default)]
pub(super) struct Duties {
    time_scale: TimeScale,
    leader: Option<(usize, u64)>,
    open: BTreeMap<(TaskId, Duty), Instant>,
}

fn has_replacement(state: &State, task: &Task) -> bool {
    let mut slot = state.tasks_of_service(task.service_id).filter(|other| other.slot == task.slot);
    slot.any(|other| other.id != task.id && other.desired <= TaskState::Running)
}

/// Whether a gradual drain may be waiting for a task of the same service to start.
fn awaits_start(state: &State, task: &Task) -> bool {
    let starts_first = task.spec.container.env.iter().any(|entry| entry == START_FIRST_ENV);
    state.tasks_of_service(task.service_id).any(|other| {
        let is_starting = other.id != task.id && other.is_live() && !other.runs_well();
        is_starting && (starts_first || other.node_id.is_some() || other.desired == TaskState::Ready)
    })
}

/// The duties of the leader towards a task, each with the time after which it is due.
fn duties(state: &State, node: &Node, task: &Task) -> Vec<(Duty, Duration)> {
    let mut duties = Vec::new();
    if may_be_pinned(&task.spec.container) {
        return duties;
    }
    if node.status.state == NodeState::Down && !has_replacement(state, task) {
        let service = state.service(task.service_id);
        let delay =
            service.map_or(Some(Duration::ZERO), |service| expected_delay(state, service, task, node));
        let grace = if node.status.is_missing_after_cold_start() { COLD_START_GRACE } else { Duration::ZERO };
        duties.extend(delay.map(|delay| (Duty::Down(node.status.since), delay.max(grace))));
    }
    if node.spec.availability == Availability::Drain {
        duties.extend((!awaits_start(state, task)).then_some((Duty::Drain, Duration::ZERO)));
        let deadline = node.spec.labels.get(DRAIN_DEADLINE_LABEL).and_then(|text| label_duration(text));
        duties.extend(deadline.map(|deadline| (Duty::Deadline, deadline)));
    }
    duties
}

impl Duties {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    pub(super) fn nobody_leads(&mut self) {
        self.leader = None;
    }

    pub(super) fn look(&mut self, leader: usize, term: u64, state: &State) -> Vec<String> {
        if self.leader.replace((leader, term)) != Some((leader, term)) {
            self.open.clear();
        }
        let (before, mut found) = (std::mem::take(&mut self.open), Vec::new());
        let is_affected = |node: &Node| {
            node.status.state == NodeState::Down || node.spec.availability == Availability::Drain
        };
        for node in state.nodes().filter(|node| is_affected(node)) {
            for task in state.tasks_of_node(node.id).filter(|task| task.is_live() && task.occupies_node()) {
                for (duty, delay) in duties(state, node, task) {
                    let since = before.get(&(task.id, duty)).copied().unwrap_or_else(Instant::now);
                    self.open.insert((task.id, duty), since);
                    let limit = delay + self.time_scale.of(DONE_AFTER);
                    if since.elapsed() > limit {
                        let (id, name) = (task.id, node.hostname());
                        found.push(format!("task {id} is still on {name} after {limit:?} of {duty:?}"));
                    }
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_core::model::{NodeId, TaskStatus};
    use shoal_core::store::{Command, Write};

    use super::*;
    use crate::runner::sample;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_stays_on_a_drained_node_is_found() {
        let id = NodeId::from_u128(1);
        let mut node = Node { id, ..Node::default() };
        node.spec.availability = Availability::Drain;
        let task = Task {
            node_id: Some(id),
            status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
            ..sample::task(1)
        };
        let mut state = State::default();
        let mut apply = |write| {
            let index = state.applied() + 1;
            state.apply(index, 1, Command { writes: vec![write], ..Command::default() }).expect("legal");
            state.clone()
        };
        apply(Write::NodeCreate(Box::new(node)));
        let held = apply(Write::TaskCreate(Arc::new(task)));
        let gone = apply(Write::TaskDesired(TaskId::from_u128(1), TaskState::Shutdown));
        let mut duties = Duties::default();
        assert!(duties.look(1, 1, &held).is_empty());
        tokio::time::advance(DONE_AFTER * 2).await;
        assert_eq!(duties.look(1, 1, &held).len(), 1);
        assert!(duties.look(1, 1, &gone).is_empty());
        assert!(duties.look(2, 2, &held).is_empty(), "a new leader has its own time");
    }
}
