//! Checks that engine outages are reported in time. Also checks that an outage never ends a task
//! whose container is still running.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_actors::api::NodeApi as _;
use shoal_model::{NodeState, TaskId, TaskState};
use shoal_state::store::State;
use tokio::time::Instant;

use super::world_history::{WorldHistory, WorldSnapshot, track};
use crate::faults::Fault;

const DEAD_WITHIN: Duration = Duration::from_secs(5);
const HUNG_WITHIN: Duration = Duration::from_secs(30);
/// The reporting deadlines apply only once the rest of the cluster has been free of faults for this
/// long.
const SETTLED: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    Dead,
    DeadWithContainers,
    Hung,
}

#[derive(Default)]
pub(super) struct EngineOutages {
    since: BTreeMap<(usize, Failure), Instant>,
}

impl EngineOutages {
    /// Checks engine outages against the leader's `state`, if there is a leader.
    /// `has_malicious_worker` means that an attacker may have hijacked a worker's session, so that
    /// worker cannot report the health of its engine.
    pub(super) fn observe(
        &mut self,
        snapshot: &WorldSnapshot<'_>,
        history: &WorldHistory,
        has_malicious_worker: bool,
        state: Option<&State>,
        running: &[TaskId],
    ) -> Vec<String> {
        let hosts = || 1..=snapshot.hosts;
        for host in hosts() {
            let faults = [
                (Failure::Dead, Fault::EngineAway(host)),
                (Failure::DeadWithContainers, Fault::EngineCrash(host)),
                (Failure::Hung, Fault::EngineHung(host)),
            ];
            for (failure, fault) in faults {
                let is_active = snapshot.faults.contains(&fault)
                    && state.is_some()
                    && !has_malicious_worker
                    && history.healthy(host, Duration::ZERO);
                track(&mut self.since, (host, failure), is_active);
            }
        }
        let Some(state) = state else { return Vec::new() };
        let ended = running
            .iter()
            .filter_map(|id| state.task(*id))
            .filter(|task| task.status.state.is_terminal() && task.status.error.contains("container engine"));
        let mut found: Vec<_> = ended
            .map(|task| format!("task {} is running, but was reported as ended by an engine outage", task.id))
            .collect();
        for key @ (host, failure) in self.since.keys() {
            let deadline = if *failure == Failure::Hung { HUNG_WITHIN } else { DEAD_WITHIN };
            let is_settled = || hosts().all(|a| hosts().all(|b| history.healthy_link(a, b, SETTLED)));
            if !history.long(&self.since, key, deadline) || !is_settled() {
                continue;
            }
            let Some(node) = snapshot.nodes.get(host).and_then(|node| state.node(node.local().node_id?))
            else {
                continue;
            };
            if node.status.state == NodeState::Ready {
                found.push(format!(
                    "h{host} is still ready after {deadline:?} with engine failure {failure:?}"
                ));
            }
            let mut wanted = state.tasks_of_node(node.id).filter(|task| task.desired == TaskState::Running);
            if *failure == Failure::DeadWithContainers
                && node.status.is_connected()
                && let Some(task) = wanted.find(|task| task.status.state == TaskState::Running)
            {
                found.push(format!(
                    "task {} died with the engine of h{host}, but is shown as running",
                    task.id
                ));
            }
        }
        found
    }
}
