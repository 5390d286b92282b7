//! What is wrong in the cluster, worst first.

use shoal_core::figures::{Board, Figure, Subject, is_silenced};
use shoal_core::heal::is_paused_for_disk;
use shoal_core::model::{
    Node, NodeId, NodeState, Role, RollbackCause, Service, Task, TaskState, UpdateState,
};
use shoal_core::orchestrator::hold_reason;
use shoal_core::store::State;

use super::super::convert::join_reasons;
use super::super::handlers::services::status;

/// Problems that are shown at most: who has more mends the first ones first.
pub(in crate::http) const PROBLEMS_MAX: usize = 30;

/// A disk that is so full is told of, whether it grows or not.
const DISK_FULL: f32 = 0.95;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::http) enum Severity {
    /// Something does not run.
    Critical,
    /// It runs, and less will go wrong if somebody looks.
    Warning,
    /// Somebody or something is waited for.
    Notice,
}

impl Severity {
    pub(in crate::http) const fn word(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// What it is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::http) enum About {
    Cluster,
    Node(String, NodeId),
    Service(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::http) struct Problem {
    pub(in crate::http) severity: Severity,
    pub(in crate::http) about: About,
    pub(in crate::http) text: String,
    /// Tells it from others about the same.
    pub(in crate::http) key: String,
}

/// All problems of a state. `leader` is who leads, as this node knows.
pub(in crate::http) fn problems(
    state: &State,
    leader: Option<NodeId>,
    board: &Board,
    own: Option<NodeId>,
) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut tell = |severity, about, key, text| found.push(Problem { severity, about, key, text });
    if leader.is_none() {
        let text = "has no leader: what runs goes on, nothing can be changed, and what is shown may be old";
        tell(Severity::Critical, About::Cluster, "leader".to_owned(), text.to_owned());
    }
    for node in state.nodes() {
        if let Some(text) = node_problem(state, node) {
            let is_critical = node.role == Role::Manager || node.status.is_degraded();
            let severity = if is_critical { Severity::Critical } else { Severity::Warning };
            tell(severity, About::Node(node_name(node), node.id), node.id.to_string(), text);
        } else if let Some(text) = disk_problem(node, board) {
            tell(Severity::Warning, About::Node(node_name(node), node.id), node.id.to_string(), text);
        }
    }
    for service in state.services() {
        if let Some((severity, text)) = service_problem(state, service).or_else(|| not_as_asked(service)) {
            tell(severity, About::Service(service.spec.name.clone()), service.id.to_string(), text);
        }
    }
    for trend in board.trends(state, own) {
        let (subject, about) = match trend.id.subject {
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
        let key = format!("{subject}-{}", trend.id.kind.figure().name());
        let release = trend.release(state).map(|release| format!(", since release {release}"));
        let text = format!("– {trend}{}", release.unwrap_or_default());
        tell(Severity::Warning, about.unwrap_or(About::Cluster), key, text);
    }
    found.sort();
    found
}

/// Its name, or its id before it has told one.
pub(in crate::http) fn node_name(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
}

fn node_problem(state: &State, node: &Node) -> Option<String> {
    match node.status.state {
        NodeState::Ready => None,
        _ if node.status.is_degraded() => Some(format!("is not ready: {}", node.status.message)),
        NodeState::Unknown => Some("was not heard of yet".to_owned()),
        NodeState::Disconnected => {
            Some("is not heard by the leader, and by others it is: its tasks stay".to_owned())
        }
        NodeState::Down if node.role == Role::Manager => {
            let (all, up) = managers(state);
            let spare = up.saturating_sub(all / 2 + 1);
            let rest = if spare == 0 {
                "no further one may be lost".to_owned()
            } else {
                format!("{spare} more may be lost")
            };
            Some(format!("is down: {up} of {all} managers are left, and {rest}"))
        }
        NodeState::Down => Some(match state.tasks_of_node(node.id).filter(|task| task.is_live()).count() {
            0 => "is down".to_owned(),
            1 => "is down: 1 task has not been replaced".to_owned(),
            tasks => format!("is down: {tasks} tasks have not been replaced"),
        }),
    }
}

fn disk_problem(node: &Node, board: &Board) -> Option<String> {
    let used = board.node(node.id)?.get(Figure::Disk)?;
    let percent = used * 100.0;
    if is_paused_for_disk(node) {
        return Some(format!("takes no new tasks: its disk is {percent:.0} % full"));
    }
    let is_told = used >= DISK_FULL && !is_silenced(&node.spec.labels, Figure::Disk);
    is_told.then(|| format!("has a disk that is {percent:.0} % full"))
}

/// How many managers there are, and how many of them are there.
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
    let status = status(state, service);
    let (running, desired) =
        (status.running_tasks.unwrap_or_default(), status.desired_tasks.unwrap_or_default());
    let done = status.completed_tasks.unwrap_or_default();
    if service.spec.mode.is_job() {
        let failed = state
            .tasks_of_service(service.id)
            .find(|task| task.desired <= TaskState::Running && has_failed(task));
        return failed
            .map(|task| (Severity::Warning, format!("{} failed: {}", task.slot_name(), why(state, task))));
    }
    if running + done >= desired {
        return None;
    }
    // Tasks are missing in most updates, and an update that hangs must be seen all the same.
    let is_updated = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    let severity = match running {
        0 => Severity::Critical,
        _ if is_updated => Severity::Notice,
        _ => Severity::Warning,
    };
    let during = if is_updated { " in its update" } else { "" };
    let waits = state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let reason =
        waits.filter(|task| !state.is_running(task)).map(|task| why(state, task)).find(|why| !why.is_empty());
    let reason = reason.map(|why| format!(": {why}")).unwrap_or_default();
    Some((severity, format!("{running} of {desired} tasks run{during}{reason}")))
}

/// All runs, but not what was asked for: an update finds no node, or was taken back.
fn not_as_asked(service: &Service) -> Option<(Severity, String)> {
    let update = service.update.as_ref()?;
    let hangs = update.state.is_under_way() && update.unplaced.is_some();
    let is_taken_back = matches!(update.state, UpdateState::RollbackCompleted(RollbackCause::Failure(_)));
    (hangs || is_taken_back).then(|| (Severity::Notice, update.to_string()))
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// The task's own error, and why the cluster stopped or holds it. Otherwise its status message.
pub(super) fn why(state: &State, task: &Task) -> String {
    let stop = state.stop_record(task.id).map(|record| record.reason.as_str());
    let reasons = join_reasons([Some(task.status.error.as_str()), stop, hold_reason(state, task).as_deref()]);
    if reasons.is_empty() { task.status.message.clone() } else { reasons }
}
