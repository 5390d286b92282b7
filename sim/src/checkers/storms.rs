//! Checks that a failure affects only the failed hosts, and that the load returns to its idle level.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{NodeId, NodeState, TaskId, TaskState};
use shoal_state::store::State;

use crate::address::host_number;
use crate::world::host::Host;

/// Factor by which the load after a failure may exceed the idle load.
const LOAD_TOLERANCE: f64 = 1.5;

/// The tasks that ran before the failures, by their nodes.
pub struct Storms {
    tasks: BTreeMap<TaskId, NodeId>,
}

impl Storms {
    /// Records the running tasks. All of them must have a route.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let running = state.tasks().filter(|task| task.status.state == TaskState::Running);
        Self { tasks: running.filter_map(|task| Some((task.id, task.node_id?))).collect() }
    }

    /// Checks the newest state, and the routes of the hosts whose node runs. The others have failed.
    #[must_use]
    pub fn observe(&self, state: &State, hosts: &[Host]) -> Vec<String> {
        let running = || hosts.iter().filter(|host| host.node().is_some());
        let numbers: BTreeSet<usize> = running().map(|host| host.number).collect();
        let healthy = |id| {
            state.node(id).filter(|node| host_number(node.hostname()).is_some_and(|it| numbers.contains(&it)))
        };
        let mut found = Vec::new();
        for node in state.nodes().filter_map(|node| healthy(node.id)) {
            if node.status.state == NodeState::Down {
                found.push(format!("{} is healthy, but was marked down", node.hostname()));
            }
        }
        let tasks: Vec<_> =
            self.tasks.iter().filter_map(|(task, node)| Some((*task, healthy(*node)?.hostname()))).collect();
        for (task, name) in &tasks {
            if state.task(*task).is_none_or(|task| task.desired != TaskState::Running) {
                found.push(format!("{name} is healthy, but one of its tasks was replaced"));
            }
        }
        for host in running() {
            let routes = host.mesh.get().map(|mesh| mesh.routes()).unwrap_or_default();
            let backends = routes.iter().flat_map(|route| route.backends.iter());
            let served: BTreeSet<TaskId> = backends.map(|backend| backend.task).collect();
            if tasks.iter().any(|(task, _)| !served.contains(task)) {
                found.push(format!("h{} dropped a healthy backend", host.number));
            }
        }
        found
    }

    /// Compares the mean CPU use per host before and after the failures, in cores.
    #[must_use]
    pub fn check_load(idle: f64, recovered: f64) -> Option<String> {
        let factor = recovered / idle;
        (factor > LOAD_TOLERANCE).then(|| format!("the load stays at {factor:.1} times its idle level"))
    }
}
