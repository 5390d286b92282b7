//! Checks that the leader replaces the tasks of nodes that are down or drained.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::labels::DRAIN_DEADLINE;
use shoal_model::time_scale::TimeScale;
use shoal_model::{Availability, Node, NodeState, Task, TaskId, TaskState, Timestamp};
use shoal_state::store::State;
use tokio::time::Instant;

use super::failure_delays::{expected_delay, label_duration};
use crate::workload::apps::{START_FIRST_ENV, may_be_pinned};

/// Time that the leader has to act, in addition to any delay that it must wait before moving the
/// task.
const ACTION_DEADLINE: Duration = Duration::from_secs(20);
const COLD_START_GRACE: Duration = Duration::from_secs(60);

/// Why a task must leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionReason {
    /// The node has been down since this time.
    Down(Timestamp),
    /// The node is drained, and no other task of the service is moving.
    Drain,
    /// The node is drained with a deadline.
    Deadline,
}

/// Tracks how long each task has been due to leave its node, under the current leader.
#[derive(Default)]
pub(super) struct EvictionChecker {
    time_scale: TimeScale,
    leader: Option<(usize, u64)>,
    open: BTreeMap<(TaskId, EvictionReason), Instant>,
}

fn has_replacement(state: &State, task: &Task) -> bool {
    let mut slot = state.tasks_of_service(task.service_id).filter(|other| other.slot == task.slot);
    slot.any(|other| other.id != task.id && other.desired <= TaskState::Running)
}

/// Returns whether a gradual drain may be waiting for another task of the same service to start.
fn awaits_start(state: &State, task: &Task) -> bool {
    let starts_first = task.spec.container.env.iter().any(|entry| entry == START_FIRST_ENV);
    state.tasks_of_service(task.service_id).any(|other| {
        let is_starting = other.id != task.id && other.is_live() && !other.is_running_healthy();
        is_starting && (starts_first || other.node_id.is_some() || other.desired == TaskState::Ready)
    })
}

/// Returns the reasons why the leader must move `task`, each with the time that the leader may wait
/// before acting.
fn evictions(state: &State, node: &Node, task: &Task) -> Vec<(EvictionReason, Duration)> {
    let mut evictions = Vec::new();
    if may_be_pinned(&task.spec.container) {
        return evictions;
    }
    if node.status.state == NodeState::Down && !has_replacement(state, task) {
        let service = state.service(task.service_id);
        let delay =
            service.map_or(Some(Duration::ZERO), |service| expected_delay(state, service, task, node));
        let grace = if node.status.is_missing_after_cold_start() { COLD_START_GRACE } else { Duration::ZERO };
        evictions.extend(delay.map(|delay| {
            (EvictionReason::Down(node.status.since), delay.max(grace) + node.status.replacement_wait)
        }));
    }
    if node.spec.availability == Availability::Drain {
        evictions.extend((!awaits_start(state, task)).then_some((EvictionReason::Drain, Duration::ZERO)));
        let deadline = node.spec.labels.get(DRAIN_DEADLINE.key).and_then(|text| label_duration(text));
        evictions.extend(deadline.map(|deadline| (EvictionReason::Deadline, deadline)));
    }
    evictions
}

/// Lists the live tasks of the same service, one of which the leader may be waiting for.
fn describe_service(state: &State, task: &Task) -> String {
    let describe = |task: &Task| {
        let node = task.node_id.and_then(|id| state.node(id)).map_or("no node", |node| node.hostname());
        format!(
            "{} in {:?} on {node}: {:?}, desired {:?}",
            task.id, task.slot, task.status.state, task.desired
        )
    };

    let live = state.tasks_of_service(task.service_id).filter(|task| task.is_live());
    let tasks: Vec<_> = live.map(|task| describe(task)).collect();
    format!("its service has [{}]", tasks.join("; "))
}

impl EvictionChecker {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    pub(super) fn on_no_leader(&mut self) {
        self.leader = None;
    }

    pub(super) fn observe(&mut self, leader: usize, term: u64, state: &State) -> Vec<String> {
        if self.leader.replace((leader, term)) != Some((leader, term)) {
            self.open.clear();
        }
        let (before, mut found) = (std::mem::take(&mut self.open), Vec::new());
        let is_affected = |node: &Node| {
            node.status.state == NodeState::Down || node.spec.availability == Availability::Drain
        };
        for node in state.nodes().filter(|node| is_affected(node)) {
            for task in state.tasks_of_node(node.id).filter(|task| task.is_live() && task.occupies_node()) {
                for (reason, delay) in evictions(state, node, task) {
                    let since = before.get(&(task.id, reason)).copied().unwrap_or_else(Instant::now);
                    self.open.insert((task.id, reason), since);
                    let limit = delay + self.time_scale.of(ACTION_DEADLINE);
                    if since.elapsed() > limit {
                        let (id, name) = (task.id, node.hostname());
                        found.push(format!(
                            "task {id} was not evicted from {name} within {limit:?} ({reason:?}); {}",
                            describe_service(state, task)
                        ));
                    }
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {

    use shoal_model::{NodeId, TaskStatus};
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::sample;

    #[tokio::test(start_paused = true)]
    async fn task_left_on_drained_node_is_reported() {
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
            state
                .apply(index, 1, Command { writes: vec![write], ..Command::default() })
                .expect("the command should apply");
            state.clone()
        };
        apply(Write::NodeCreate(Box::new(node)));
        let held = apply(Write::TaskCreate(task.into()));
        let gone = apply(Write::TaskDesired(TaskId::from_u128(1), TaskState::Shutdown));
        let mut evictions = EvictionChecker::default();
        assert!(evictions.observe(1, 1, &held).is_empty());
        tokio::time::advance(ACTION_DEADLINE * 2).await;
        assert_eq!(evictions.observe(1, 1, &held).len(), 1);
        assert!(evictions.observe(1, 1, &gone).is_empty());
        assert!(evictions.observe(2, 2, &held).is_empty(), "a new leader should restart the deadline");
    }
}
