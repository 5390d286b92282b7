//! Collects the cluster's current problems, most severe first.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_agent::metrics::Subject;
use shoal_agent::metrics_cache::{MetricsCache, is_silenced};
use shoal_model::units::format_size_floor;
use shoal_model::{
    ContainerFault, Metric, Node, NodeId, NodeState, Role, RollbackCause, Service, Task, TaskState,
    Timestamp, UpdateFailure, UpdateState,
};
use shoal_state::notifications::SERVICE_TARGET;
use shoal_state::storage::{DataFault, data_fault, is_pinned_by};
use shoal_state::store::{State, StateUsage};
use shoal_state::{ingress, protection};

use crate::heal::is_paused_for_disk;
use crate::orchestrator::{TaskCounts, hold_reason, task_counts};

/// Maximum number of problems shown.
pub const PROBLEMS_MAX: usize = 30;

/// Disk usage fraction at which a problem is reported, even if usage is not growing.
const DISK_FULL: f32 = 0.95;

/// The urgency of a problem. The most severe level sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is down or stuck.
    Critical,
    /// Something is degraded or at risk and needs attention.
    Warning,
    /// Informational, such as an update that is in progress or awaiting promotion.
    Notice,
}

impl Severity {
    /// Returns the level's name in lowercase.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// The object that a problem concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum About {
    Cluster,
    Node(String, NodeId),
    Service(String),
    /// A cluster container, by name.
    Container(String),
}

/// A condition that needs the operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub severity: Severity,
    pub about: About,
    pub text: String,
    /// Distinguishes this problem from others about the same object.
    pub key: String,
}

/// Returns all problems, most severe first. `leader` is the leader as known to this node.
pub fn problems(
    state: &State,
    leader: Option<NodeId>,
    cache: &MetricsCache,
    own: Option<NodeId>,
    now: Timestamp,
) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut add_problem = |severity, about, key, text| found.push(Problem { severity, about, key, text });
    if leader.is_none() {
        let text =
            "has no leader: tasks keep running, but changes are not possible and this data may be stale";
        add_problem(Severity::Critical, About::Cluster, "leader".to_owned(), text.to_owned());
    }
    if let Some((severity, text)) = budget_problem(state.usage()) {
        add_problem(severity, About::Cluster, "state-budget".to_owned(), text);
    }
    // Every role can see the problems, but only administrators can list the users.
    if state.tokens().expiring_users(now).next().is_some() {
        let text = "has users whose credentials expire within 14 days: see `shoal user ls`";
        add_problem(Severity::Warning, About::Cluster, "users".to_owned(), text.to_owned());
    }
    for node in state.nodes() {
        if let Some(text) = node_problem(state, node) {
            let is_critical = node.role == Role::Manager || node.status.is_degraded();
            let severity = if is_critical { Severity::Critical } else { Severity::Warning };
            add_problem(severity, About::Node(node_name(node), node.id), node.id.to_string(), text);
        }
        // A full disk is a common cause of engine failure.
        if let Some(text) = disk_problem(node, cache) {
            add_problem(
                Severity::Warning,
                About::Node(node_name(node), node.id),
                format!("{}-full", node.id),
                text,
            );
        }
    }
    for node in state.nodes() {
        if let Some(text) = cache.log_error(node.id) {
            let about = About::Node(node_name(node), node.id);
            add_problem(Severity::Warning, about, format!("{}-logs", node.id), text.to_owned());
        }
    }
    for (name, outbox) in &state.notifications().outboxes {
        let Some(error) = &outbox.error else { continue };
        let (severity, about, whom) = match name.strip_prefix(SERVICE_TARGET) {
            Some(service) => (Severity::Warning, About::Service(service.to_owned()), "its webhook"),
            None => (Severity::Critical, About::Cluster, name.as_str()),
        };
        add_problem(severity, about, format!("notify-{name}"), format!("fails to notify {whom}: {error}"));
    }
    let faults = volume_faults(state);
    for service in state.services() {
        let fault = faults.get(service.spec.name.as_str());
        let problem = fault.map(|fault| (Severity::Critical, format!("cannot start tasks: {fault}")));
        let problem = problem.or_else(|| service_problem(state, service)).or_else(|| update_problem(service));
        if let Some((severity, text)) = problem {
            add_problem(severity, About::Service(service.spec.name.clone()), service.id.to_string(), text);
        }
    }
    for (id, problem) in cache.port_problems(state) {
        let Some(service) = state.service(id) else { continue };
        let severity = if problem.is_everywhere(state) { Severity::Critical } else { Severity::Warning };
        let about = About::Service(service.spec.name.clone());
        add_problem(severity, about, format!("{id}-ports"), problem.to_string());
    }
    for container in state.containers().filter(|container| !container.message.is_empty()) {
        let (about, text) =
            (About::Container(container.name.clone()), format!("is waiting: {}", container.message));
        add_problem(Severity::Warning, about, container.id.to_string(), text);
    }
    for alert in cache.alerts(state, own) {
        let (subject, about) = match alert.id.subject {
            Subject::Node(id) => {
                (id.to_string(), state.node(id).map(|node| About::Node(node_name(node), id)))
            }
            Subject::Service(id) => {
                let service = state.service(id);
                (id.to_string(), service.map(|service| About::Service(service.spec.name.clone())))
            }
            Subject::Task(id) => {
                let task = state.task(id);
                (id.to_string(), task.map(|task| About::Service(task.service_name.to_string())))
            }
        };
        let key = format!("{subject}-{}", alert.id.kind.metric().name());
        let revision = alert.revision(state).map(|revision| format!(", since revision {revision}"));
        let text = format!("– {alert}{}", revision.unwrap_or_default());
        add_problem(Severity::Warning, about.unwrap_or(About::Cluster), key, text);
    }
    found.extend(ingress_problems(state, cache, now));
    found.extend(protection::alerts(state, now).into_iter().map(|alert| Problem {
        severity: if alert.is_critical { Severity::Critical } else { Severity::Warning },
        about: alert.service.map_or(About::Cluster, About::Service),
        text: format!("– {}", alert.text),
        key: format!("volume-{}-{}", alert.volumes.first().map_or("", String::as_str), alert.key),
    }));
    found.sort();
    found
}

fn ingress_problems(state: &State, cache: &MetricsCache, now: Timestamp) -> Vec<Problem> {
    let Some(settings) = state.ingress().enabled() else { return Vec::new() };
    let routes = ingress::routes(state);
    let of_routes = routes.iter().filter_map(|route| {
        let text = format!("rejects the requests of route {}: {}", route.name, route.action.as_ref().err()?);
        let name = route.service.and_then(|id| state.service(id)).map(|service| service.spec.name.clone());
        let key = format!("{}-route-{}", route.service.unwrap_or_default(), route.name);
        Some(Problem {
            severity: Severity::Critical,
            about: name.map_or(About::Cluster, About::Service),
            text,
            key,
        })
    });
    let of_certificates = ingress::alerts(state, &routes, now).into_iter().map(|alert| Problem {
        severity: if alert.is_critical { Severity::Critical } else { Severity::Warning },
        about: About::Cluster,
        text: format!("– {}", alert.text),
        key: format!("certificate-{}", alert.name),
    });
    let of_nodes = state.nodes().filter(|node| settings.runs_on(node)).filter_map(|node| {
        let error = cache.ingress_status(node.id)?.1?;
        Some(Problem {
            severity: Severity::Critical,
            about: About::Node(node_name(node), node.id),
            text: format!("cannot serve the ingress on port {}: {}", error.port, error.cause),
            key: format!("{}-ingress", node.id),
        })
    });
    of_routes.chain(of_certificates).chain(of_nodes).collect()
}

/// Returns the node's name, or its ID if it has not reported a name yet.
pub fn node_name(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
}

/// Returns the faults of pinned volumes, by the name of a service that mounts them.
fn volume_faults(state: &State) -> BTreeMap<&str, DataFault> {
    let mut faults = BTreeMap::new();
    for (name, volume) in state.volumes() {
        for (service, pin) in &volume.pins {
            let is_mounted = |it: &Arc<Service>| {
                state.tasks_of_service(it.id).any(|task| task.is_live() && is_pinned_by(state, task, name))
            };
            let fault = data_fault(state, name, pin.node)
                .filter(|_| state.service_named(service).is_some_and(is_mounted));
            faults.extend(fault.map(|fault| (service.as_str(), fault)));
        }
    }
    faults
}

fn budget_problem(usage: StateUsage) -> Option<(Severity, String)> {
    let (percent, budget) = (usage.percent(), format_size_floor(usage.budget));
    let severity = if percent >= 100 { Severity::Critical } else { Severity::Warning };
    let text = format!(
        "uses {percent}% of its state budget of {budget}: remove unused objects, or run `shoal swarm \
         update --state-budget SIZE`"
    );
    usage.is_nearly_full().then_some((severity, text))
}

fn node_problem(state: &State, node: &Node) -> Option<String> {
    match node.status.state {
        NodeState::Ready if node.status.conditions.is_empty() => None,
        NodeState::Ready => Some(format!("accepts no new tasks: {}", node.status.message())),
        _ if node.status.is_degraded() => Some(format!("is not ready: {}", node.status.message())),
        NodeState::Unknown => Some("has not reported its status yet".to_owned()),
        NodeState::Disconnected => Some(
            "is unreachable from the leader but reachable from other nodes: its tasks are not \
                 rescheduled"
                .to_owned(),
        ),
        NodeState::Down if node.role == Role::Manager => {
            let (all, up) = managers(state);
            let spare = up.saturating_sub(all / 2 + 1);
            let rest = if spare == 0 {
                "the cluster cannot tolerate another manager failure".to_owned()
            } else {
                format!("the cluster can tolerate losing {spare} more of them")
            };
            Some(format!("is down: {up} of {all} managers remain, and {rest}"))
        }
        NodeState::Down => Some(match state.tasks_of_node(node.id).filter(|task| task.is_live()).count() {
            0 => "is down".to_owned(),
            1 => "is down: 1 task has not been replaced".to_owned(),
            tasks => format!("is down: {tasks} tasks have not been replaced"),
        }),
    }
}

fn disk_problem(node: &Node, cache: &MetricsCache) -> Option<String> {
    let used = cache.node(node.id)?.get(Metric::Disk)?;
    let percent = used * 100.0;
    if is_paused_for_disk(node) {
        return Some(format!("accepts no new tasks: its disk is {percent:.0}% full"));
    }
    let is_reported = used >= DISK_FULL && !is_silenced(&node.spec.labels, Metric::Disk);
    is_reported.then(|| format!("is low on disk space: {percent:.0}% full"))
}

/// Returns the total number of managers and the number that are not down.
fn managers(state: &State) -> (usize, usize) {
    let managers = || state.nodes().filter(|node| node.manager.is_some());
    (managers().count(), managers().filter(|node| node.status.state != NodeState::Down).count())
}

fn service_problem(state: &State, service: &Service) -> Option<(Severity, String)> {
    if let Some(update) = &service.update {
        if update.state.is_paused() {
            return Some((Severity::Critical, update.to_string()));
        }
        if update.state.awaits_promotion() {
            return Some((Severity::Notice, update.to_string()));
        }
    }
    let TaskCounts { running, desired, completed: done } = task_counts(state, service);
    if service.spec.mode.is_job() {
        let failed = state
            .tasks_of_service(service.id)
            .find(|task| task.desired <= TaskState::Running && has_failed(task));
        return failed.map(|task| {
            (Severity::Warning, format!("{} failed: {}", task.slot_name(), task_message(state, task)))
        });
    }
    if running + done >= desired {
        return None;
    }
    // Missing tasks are normal during an update, but report a notice so that a stuck update is
    // visible.
    let is_updated = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let severity = match running {
        0 => Severity::Critical,
        _ if is_updated => Severity::Notice,
        _ => Severity::Warning,
    };
    let during = if is_updated { " during update" } else { "" };
    let waits = state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let reason = waits
        .filter(|task| !state.is_running(task))
        .map(|task| task_message(state, task))
        .find(|why| !why.is_empty());
    let reason = reason.map(|why| format!(": {why}")).unwrap_or_default();
    Some((severity, format!("{running} of {desired} tasks running{during}{reason}")))
}

/// Reports an update that cannot place its tasks or was rolled back after a failure. All tasks may
/// be running, but not with the requested spec.
fn update_problem(service: &Service) -> Option<(Severity, String)> {
    let update = service.update.as_ref()?;
    let hangs = update.state.is_under_way() && update.unplaced.is_some();
    let is_taken_back = matches!(update.state, UpdateState::RollbackCompleted(RollbackCause::Failure(_)));
    (hangs || is_taken_back).then(|| (Severity::Notice, update.to_string()))
}

pub(crate) fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// Explains a task's status with its error, stop reason and hold reason. Falls back to its status
/// message.
pub fn task_message(state: &State, task: &Task) -> String {
    // A routine reason, such as that the task has ended, adds nothing to an error.
    let stop = state.stop_record(task.id).filter(|record| !record.is_routine || task.status.error.is_empty());
    let stop = stop.map(|record| record.reason.as_str());
    let reasons = join_reasons([Some(task.status.error.as_str()), stop, hold_reason(state, task).as_deref()]);
    if reasons.is_empty() { task.status.message.clone() } else { reasons }
}

/// Joins the non-empty strings with `; `.
pub fn join_reasons<'a>(texts: impl IntoIterator<Item = Option<&'a str>>) -> String {
    texts.into_iter().flatten().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("; ")
}

/// Describes how a task has failed, with its image and its node.
#[must_use]
pub fn task_failure(state: &State, task: &Task) -> String {
    let container = task.status.container.as_ref();
    let cause = match (container.map(|it| it.fault), container.and_then(|it| it.exit_code)) {
        (Some(ContainerFault::Unhealthy), _) => "failed its health check".to_owned(),
        (Some(ContainerFault::OutOfMemory), _) => "ran out of memory".to_owned(),
        (_, Some(code)) => format!("exited with code {code}"),
        _ => format!("failed ({})", task_message(state, task)),
    };
    let node = task.node_id.and_then(|id| state.node(id)).map(|node| format!(" on {}", node_name(node)));
    let image = task.spec.container.image.split('@').next().unwrap_or_default();
    format!("task {} with the image {image} {cause}{}", task.slot_name(), node.unwrap_or_default())
}

/// Returns why a service's update was paused or rolled back.
#[must_use]
pub fn update_failure(state: &State, service: &Service) -> Option<String> {
    let update = &service.update.as_ref()?.state;
    let failure = update.failure()?;
    let outcome = match update {
        UpdateState::Paused(_) => "the update is paused",
        UpdateState::RollbackPaused(_) => "the rollback is paused",
        UpdateState::RollbackCompleted(_) => "the update was rolled back",
        _ => "the update is being rolled back",
    };
    let task = if let UpdateFailure::TaskFailed(id) = failure { state.task(*id) } else { None };
    let cause =
        task.map_or_else(|| failure.to_string(), |task| format!("because {}", task_failure(state, task)));
    Some(format!("{outcome} {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_a_problem_from_80_percent_of_its_budget() {
        let problem =
            |mebibytes: u64| budget_problem(StateUsage { size: mebibytes << 20, budget: 100 << 20 });
        assert_eq!(problem(79), None);
        let (severity, text) = problem(80).unwrap();
        assert!(severity == Severity::Warning && text.starts_with("uses 80% of its state budget of 100 MiB"));
        assert_eq!(problem(100).unwrap().0, Severity::Critical);
    }
}
