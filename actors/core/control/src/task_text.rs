//! Explains the status and the failure of tasks and updates.

use shoal_model::{ContainerFault, Node, Service, Task, TaskState, UpdateFailure, UpdateState};
use shoal_state::store::State;

use crate::orchestrator::hold_reason;

/// Returns the node's name, or its ID if it has not reported a name yet.
pub fn node_name(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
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
    if reasons.is_empty() { task.status_message().to_owned() } else { reasons }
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
