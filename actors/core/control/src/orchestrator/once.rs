//! The rules for one-off jobs and migrations, which must not run twice.

use std::time::Duration;

use shoal_model::labels::SINGLE_DELAY;
use shoal_model::one_off::RUN_LINGER;
use shoal_model::{AuditRecord, Availability, ObjectId, Purpose, Service, Task, TaskState, Timestamp};
use shoal_state::failure_policy::drain_deadline;
use shoal_state::store::Write;

use super::node_loss::is_lost;
use super::pass::ReconcilePass;
use super::reason::{NodeReason, StopReason};
use super::restart::{describe_exit, exited_on_its_own};

/// How long `shoal run` waits for a node. It covers an election, or the stop of preempted tasks.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether a task was stopped or lost, so that it may have done any part of its work.
pub(super) fn was_interrupted(task: &Task) -> bool {
    task.desired > TaskState::Running || task.status.state.is_terminal() && !exited_on_its_own(task)
}

/// Fails a live task whose node is lost, or a command that finds no node. On a drained node, a task
/// may finish until the drain's deadline.
pub(super) fn watch_node(pass: &mut ReconcilePass<'_>, service: &Service, task: &Task) {
    match end_of_wait(pass, service, task) {
        Some((at, _)) if at > pass.now => pass.wake(at),
        Some((_, why)) => pass.give_up(task, &why),
        None => {}
    }
}

fn end_of_wait(pass: &ReconcilePass<'_>, service: &Service, task: &Task) -> Option<(Timestamp, StopReason)> {
    let is_command = service.has_purpose(Purpose::Attached) || service.has_purpose(Purpose::Detached);
    if is_command && task.node_id.is_none() {
        let end = pass.wait_start(task.meta.created_at).plus(SCHEDULING_TIMEOUT);
        return Some((end, StopReason::Unscheduled(SCHEDULING_TIMEOUT)));
    }

    let Some(node) = pass.state.node(task.node_id?) else { return Some((pass.now, StopReason::NodeRemoved)) };

    let (at, reason) = if is_lost(node) {
        // A pinned task has no replacement time, but a release or a client waits for its result.
        let default = pass.wait_start(node.status.since).plus(SINGLE_DELAY);
        (pass.replacement_time(service, task, node).unwrap_or(default), NodeReason::Down)
    } else {
        let deadline = drain_deadline(node).filter(|_| node.spec.availability == Availability::Drain)?;
        (pass.state.drain_started_at(node).plus(deadline), NodeReason::DrainDeadline)
    };
    Some((at, StopReason::Node(node.name().to_owned(), reason)))
}

/// Removes the job of a command that is no longer needed, and records why in its parent's history.
/// Returns whether it did.
pub(super) fn remove_if_expired(pass: &mut ReconcilePass<'_>, job: &Service) -> bool {
    let Some(one_off) = &job.one_off else { return false };
    let ended = pass.state.tasks_of_service(job.id).find(|task| !task.is_live());
    let (since, result) = match (one_off.purpose, ended) {
        (Purpose::Attached, _) => (job.meta.updated_at, "its client has disappeared".to_owned()),
        (Purpose::Detached, Some(task)) => (task.meta.updated_at, describe_exit(task)),
        (Purpose::Detached, None) | (Purpose::PreStart, _) => return false,
    };

    let end = pass.wait_start(since).plus(RUN_LINGER);
    if end > pass.now {
        pass.wake(end);
        return false;
    }

    let parent = pass.state.service_named(&one_off.parent).map(|parent| ObjectId::Service(parent.id));
    let record = AuditRecord::by_cluster(format!("removed the one-off job {}: {result}", job.spec.name));
    pass.write_spec(vec![Write::ServiceRemove(job.id), Write::audit(parent, record)]);
    true
}
