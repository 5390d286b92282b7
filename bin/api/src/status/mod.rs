//! Summarizes the status of nodes, services, tasks and containers for the dashboard and
//! `/shoal/v1`.

mod containers;
pub mod ingress;
pub mod previews;
mod stacks;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_control::autoscale::is_asleep;
use shoal_control::orchestrator::{TaskCounts, task_counts};
use shoal_control::problems::failed_job_task;
pub use shoal_control::problems::{node_name, shown_problems, task_failure, task_message, update_failure};
use shoal_model::{
    Availability, Metric, Node, NodeState, Role, Service, ServiceMode, Task, TaskState, units,
};
use shoal_state::store::State;

pub use self::containers::describe_container;
pub(crate) use self::containers::describe_containers;
pub use self::stacks::describe_stack;

/// Returns a one-word task status, such as `running`, `starting`, `waiting` or `failed`.
pub fn task_status(state: &State, task: &Task) -> &'static str {
    match task.status.state {
        _ if is_lost(state, task) => "lost",
        _ if task.is_live() && state.is_on_down_node(task) => "unreachable",
        TaskState::Running if task.is_unhealthy() => "unhealthy",
        TaskState::Running if task.desired > TaskState::Running => "stopping",
        TaskState::Running => "running",
        TaskState::Complete => "done",
        TaskState::Failed | TaskState::Rejected => "failed",
        state if state.is_terminal() => "ended",
        _ if task.node_id.is_none() => "waiting",
        _ => "starting",
    }
}

/// Returns the task count, such as `3/5` or `2 done`, and whether tasks are missing or a job has
/// failed.
pub fn count(state: &State, service: &Service) -> (String, bool) {
    let TaskCounts { running, desired, completed: done } = task_counts(state, service);
    let has_failed = || failed_job_task(state, service).is_some();

    match service.spec.mode {
        ServiceMode::ReplicatedJob { completions, .. } => {
            (format!("{done}/{completions} done"), has_failed())
        }
        ServiceMode::GlobalJob => (format!("{done} done"), has_failed()),
        _ if done > 0 && done >= desired => (format!("{done}/{desired} done"), false),
        _ => (format!("{running}/{}", desired - done), running + done < desired),
    }
}

/// Returns the state of an unfinished update, or else a note that the service is scaled to zero.
pub fn update_status(service: &Service) -> Option<String> {
    let in_progress = service.update.as_ref().filter(|update| !update.state.is_completed());
    in_progress.map(|update| update.state.to_string()).or_else(|| sleeps(service))
}

/// Returns a note if the service is scaled to zero until a client connects.
fn sleeps(service: &Service) -> Option<String> {
    is_asleep(&service.spec).then(|| "scaled to zero until a client connects".to_owned())
}

/// Returns whether a task should stop but its node is down and cannot confirm that it has.
fn is_lost(state: &State, task: &Task) -> bool {
    task.desired > TaskState::Running && !task.status.state.is_terminal() && state.is_on_down_node(task)
}

/// Returns whether a task is still shown: it should be running, or it has not yet stopped and is
/// not on a node that is down.
pub fn is_present(state: &State, task: &Task) -> bool {
    !task.status.state.is_terminal() && !is_lost(state, task) || task.desired <= TaskState::Running
}

/// The usage of a resource relative to its capacity.
#[derive(Debug, Clone)]
pub struct Gauge {
    pub name: &'static str,
    /// 0 to 100.
    pub percent: u64,
    /// For example `1.5 of 4`.
    pub text: String,
}

fn gauge(name: &'static str, taken: u64, all: u64, show: impl Fn(u64) -> String) -> Option<Gauge> {
    (all > 0).then(|| Gauge {
        name,
        percent: (u128::from(taken) * 100 / u128::from(all)).min(100) as u64,
        text: format!("{} of {}", show(taken), show(all)),
    })
}

fn bytes_text(bytes: u64) -> String {
    units::format_size(bytes as f64)
}

fn cpus_text(nanos: u64) -> String {
    let tenths = nanos / 100_000_000;
    if tenths.is_multiple_of(10) {
        (tenths / 10).to_string()
    } else {
        format!("{}.{}", tenths / 10, tenths % 10)
    }
}

/// Returns a node's resource usage, or the reservations of its tasks and containers if it has no
/// metrics. Empty for a node that is down.
pub fn gauges(state: &State, node: &Node, cache: &MetricsCache) -> Vec<Gauge> {
    let known = node.description.as_ref().filter(|_| node.status.state != NodeState::Down);
    let Some(has) = known.map(|description| &description.resources) else {
        return Vec::new();
    };
    if let Some(used) = cache.node(node.id) {
        let get = |metric| f64::from(used.get(metric).unwrap_or_default());
        let cpus = gauge("CPU", (get(Metric::Cpu) * 1e9) as u64, has.nano_cpus, cpus_text);
        let memory = gauge("memory", get(Metric::Memory) as u64, has.memory_bytes, bytes_text);
        let disk = (get(Metric::Disk) * 100.0) as u64;
        let disk = Gauge { name: "disk", percent: disk, text: format!("{disk} %") };
        return cpus.into_iter().chain(memory).chain([disk]).collect();
    }
    let (mut cpus, mut memory) = (0u64, 0u64);
    let tasks = state.tasks_of_node(node.id).filter(|task| task.occupies_node());
    let containers = state.containers_of_node(node.id).map(|container| &container.spec.resources);
    for reserved in tasks.map(|task| &task.spec.resources.reservations).chain(containers) {
        cpus = cpus.saturating_add(reserved.nano_cpus);
        memory = memory.saturating_add(reserved.memory_bytes);
    }
    let cpus = gauge("CPU reserved", cpus, has.nano_cpus, cpus_text);
    cpus.into_iter().chain(gauge("memory reserved", memory, has.memory_bytes, bytes_text)).collect()
}

/// Returns a one-word node status, such as `ready`, `drained`, `paused` or `down`.
pub fn node_status_label(node: &Node) -> &'static str {
    match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => "down",
        (NodeState::Unknown, _) => "unknown",
        (NodeState::Disconnected, _) => "disconnected",
        (NodeState::Ready, Availability::Active) => "ready",
        (NodeState::Ready, Availability::Pause) => "paused",
        (NodeState::Ready, Availability::Drain) => "drained",
    }
}

/// Returns the node's role: `leader`, `manager` or `worker`.
pub fn role_label(node: &Node, is_leader: bool) -> &'static str {
    match node.role {
        _ if is_leader => "leader",
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}
