//! Checks that a task is scheduled in time if any node can run it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{Availability, Node, NodeId, NodeState, PortMode, Resources, Task, TaskId, TaskState};
use shoal_state::store::State;
use tokio::time::Instant;

use crate::workload::apps::may_be_pinned;

/// A task is overdue after being pending this long while a node was ready and the leader did not
/// change.
pub(super) const SCHEDULING_DEADLINE: Duration = Duration::from_secs(20);

/// Tracks how long tasks have been pending and nodes have been ready, under the current leader.
#[derive(Default)]
pub(super) struct Waiting {
    time_scale: TimeScale,
    leader: Option<(usize, u64)>,
    /// Applied index of the last checked state.
    index: Option<u64>,
    tasks: BTreeMap<TaskId, Instant>,
    ready: BTreeMap<NodeId, Instant>,
}

fn is_ready(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
}

fn waits(state: &State, task: &Task) -> bool {
    task.status.state <= TaskState::Pending
        && task.desired <= TaskState::Running
        && !is_held_back(state, task)
}

/// Returns whether a restarted task is waiting for its predecessor to stop. The restarted task is
/// not scheduled until the predecessor has stopped.
fn is_held_back(state: &State, task: &Task) -> bool {
    let is_stopping = |other: &Task| other.desired > TaskState::Running && other.occupies_node();
    task.desired == TaskState::Ready
        && task.start_after.is_some()
        && state.tasks_of_service(task.service_id).any(|other| other.slot == task.slot && is_stopping(other))
}

/// Returns whether the task can run on every ready node: it has no constraints and needs no limited
/// resources.
fn fits_anywhere(state: &State, task: &Task) -> bool {
    let placement = &task.spec.placement;
    placement.constraints.is_empty()
        && placement.platforms.is_empty()
        && placement.max_replicas == 0
        && task.spec.networks.is_empty()
        && !may_be_pinned(&task.spec.container)
        && task.spec.resources.reservations == Resources::default()
        && task.ports.iter().all(|port| port.mode != PortMode::Host)
        && state
            .service(task.service_id)
            .is_some_and(|service| service.spec.endpoint.ports_in(PortMode::Host).next().is_none())
}

impl Waiting {
    pub(super) fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, ..Self::default() }
    }

    /// Resets the tracking because there is no healthy leader.
    pub(super) fn on_no_leader(&mut self) {
        *self = Self::new(self.time_scale);
    }

    fn learn(&mut self, state: &State) {
        let now = Instant::now();
        let since = std::mem::take(&mut self.ready);
        let ready = state.nodes().filter(|node| is_ready(node)).map(|node| node.id);
        self.ready = ready.map(|id| (id, since.get(&id).copied().unwrap_or(now))).collect();
        let since = std::mem::take(&mut self.tasks);
        let waiting = state.tasks().filter(|task| waits(state, task) && fits_anywhere(state, task));
        self.tasks = waiting.map(|task| (task.id, since.get(&task.id).copied().unwrap_or(now))).collect();
    }

    /// Checks the state of the healthy leader of `term`.
    pub(super) fn observe(&mut self, leader: usize, term: u64, state: &State) -> Vec<String> {
        if self.leader != Some((leader, term)) {
            *self = Self { leader: Some((leader, term)), ..Self::new(self.time_scale) };
        }
        if self.index.replace(state.applied()) != Some(state.applied()) {
            self.learn(state);
        }
        let after = self.time_scale.of(SCHEDULING_DEADLINE);
        let long = |since: &Instant| since.elapsed() >= after;
        let mut found = Vec::new();
        for (id, _) in self.tasks.iter().filter(|(_, since)| long(since)) {
            let given = state.task(*id).and_then(|task| task.node_id);
            let mut free =
                self.ready.iter().filter(|(node, since)| long(since) && given.is_none_or(|id| id == **node));
            if let Some((node, _)) = free.next() {
                found.push(format!(
                    "task {id} has been pending for {after:?}, although it fits on node {node}"
                ));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{EndpointSpec, Service, ServiceId, ServiceMode, ServiceSpec};
    use shoal_state::store::{Command, Write};

    use super::*;
    use crate::sample;

    #[tokio::test(start_paused = true)]
    async fn schedulable_task_left_pending_is_reported() {
        let (node, service) = (NodeId::from_u128(1), ServiceId::from_u128(1));
        let task = Task { service_id: service, node_id: None, ..sample::task(1) };
        let service = Service::new(
            service,
            ServiceSpec {
                name: "s".into(),
                labels: BTreeMap::new(),
                mode: ServiceMode::Replicated { replicas: 1 },
                task: Arc::default(),
                update: None,
                rollback: None,
                endpoint: EndpointSpec::default(),
            },
        );
        let mut state = State::default();
        let mut apply = |write| {
            let index = state.applied() + 1;
            state
                .apply(index, 1, Command { writes: vec![write], ..Command::default() })
                .expect("the command should apply");
            state.clone()
        };
        apply(Write::ServiceCreate(Box::new(service)));
        let nowhere = apply(Write::TaskCreate(task.into()));
        let mut ready = Node { id: node, ..Node::default() };
        ready.status.state = NodeState::Ready;
        let somewhere = apply(Write::NodeCreate(Box::new(ready)));
        let mut waiting = Waiting::default();
        let mut observe = |leader, state| waiting.observe(leader, 1, state).len();
        let long = || tokio::time::advance(SCHEDULING_DEADLINE);
        assert_eq!(observe(1, &nowhere), 0);
        long().await;
        assert_eq!([observe(1, &nowhere), observe(1, &somewhere)], [0, 0]);
        long().await;
        assert_eq!(
            [observe(1, &somewhere), observe(2, &somewhere)],
            [1, 0],
            "a new leader should restart the deadline"
        );
    }
}
