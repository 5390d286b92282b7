//! Counts a service's tasks for status displays.

use std::sync::Arc;

use shoal_model::{RestartCondition, Service, ServiceMode, Task, TaskState, has_latest_spec};
use shoal_state::store::State;

/// The numbers of a service's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskCounts {
    /// Tasks that run on a node that is not down.
    pub running: u64,
    /// Tasks that should run at the same time.
    pub desired: u64,
    /// Tasks of a job's current run that have completed, or replicas that have completed and are not
    /// restarted. They are not missing.
    pub completed: u64,
}

/// Counts a service's running, desired and completed tasks.
#[must_use]
pub fn task_counts(state: &State, service: &Service) -> TaskCounts {
    let live = || state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let reachable = || live().filter(|task| !state.is_on_down_node(task));
    // Do not count tasks that a rollout keeps without traffic, such as the standby set of a
    // blue-green update. They exist in addition to the replicas.
    let is_serving =
        |task: &&Arc<Task>| state.rollout(service.id).is_none_or(|rollout| !rollout.withholds(task));
    let running =
        reachable().filter(|task| task.status.state == TaskState::Running).filter(is_serving).count() as u64;
    let desired = match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::ReplicatedJob { concurrent, .. } => concurrent,
        ServiceMode::Global | ServiceMode::GlobalJob => {
            reachable().filter(|task| !task.status.state.is_terminal()).count() as u64
        }
    };
    let is_final = |task: &Task| match service.spec.mode {
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => has_latest_spec(service, task),
        ServiceMode::Replicated { .. } => {
            task.desired <= TaskState::Running && service.spec.task.restart.condition != RestartCondition::Any
        }
        // Its ended tasks are not among the desired ones.
        ServiceMode::Global => false,
    };
    let tasks = state.tasks_of_service(service.id);
    let completed =
        tasks.filter(|task| task.status.state == TaskState::Complete && is_final(task)).count() as u64;
    TaskCounts { running, desired, completed }
}
