//! Rolling updates. How far one is, is read from the tasks: a slot takes part if it has tasks from before the
//! change, and is done once its new task runs. So the next leader goes on where the last one stopped.
//!
//! Whether the status on the service belongs to the present specification follows from the service's versions: writing a status moves the
//! revision alone, a new specification moves both.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::reason::StopReason;
use crate::failure_policy::overlap_conflict;
use crate::mesh::{OptionsError, seconds};
use crate::model::limits::DURATION_MAX;
use crate::model::{
    FailureAction, Note, PortMode, RestartCondition, RollbackCause, Service, Slot, Task, TaskState,
    Timestamp, UpdateConfig, UpdateFailure, UpdateOrder, UpdateState, UpdateStatus,
};
use crate::planted::{Bug, is_planted};
use crate::store::{ObjectId, Write};

use super::pass::{ReconcilePass, Successor};
use super::slot::SlotTasks;

/// How far a slot is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress<'a> {
    pub(super) slot: &'a SlotTasks<'a>,
    /// The live task of the present version.
    pub(super) current: Option<&'a Arc<Task>>,
    /// The task that waits to be replaced, if nothing of the present version is in the slot.
    pub(super) outdated: Option<&'a Arc<Task>>,
    /// Whether this pass replaces the slot's task for another reason than the update.
    pub(super) replaced: bool,
    /// Whether the update has to leave the outdated task alone for now.
    pub(super) is_blocked: bool,
}

impl<'a> Progress<'a> {
    pub(super) fn new(slot: &'a SlotTasks<'a>, current: Option<&'a Arc<Task>>) -> Self {
        Self { slot, current, outdated: None, replaced: false, is_blocked: false }
    }

    /// Whether the slot had a task before the change, and has found a node. One that never did holds up nothing: its task is
    /// replaced, and goes on waiting.
    fn takes_part(&self, service: &Service) -> bool {
        let is_old = |task: &&Arc<Task>| task.spec_version < service.task_spec_version;
        // The task that had a node before may be forgotten by now.
        let is_placed = self.current.is_some_and(|task| task.node_id.is_some());
        self.slot.tasks.iter().any(|task| is_old(task) && (is_placed || has_found_a_node(task)))
    }

    /// Whether its outdated task may run and waits for its first node.
    fn is_unplaced(&self) -> bool {
        self.outdated.is_some_and(|task| !has_found_a_node(task) && task.desired == TaskState::Running)
    }
}

/// Whether a task or the one before it had a node. One that follows a task which ended has none for a moment, and its slot has been touched already.
fn has_found_a_node(task: &Task) -> bool {
    task.node_id.is_some() || task.attempts > 0
}

/// An update that is under way.
pub(super) struct Run {
    pub(super) config: UpdateConfig,
    pub(super) started_at: Timestamp,
    /// Of a rollback: why it began. Who reads the service later must still learn it.
    pub(super) rollback: Option<RollbackCause>,
    /// How long a new task may show no progress.
    deadline: Duration,
    /// Whether it began in this pass, which has written its status already.
    is_new: bool,
}

impl Run {
    /// The update that has this status, as the service's present settings want it.
    pub(super) fn of(service: &Service, status: &UpdateStatus) -> Self {
        let state = &status.state;
        let config = if state.is_rollback() { &service.spec.rollback } else { &service.spec.update };
        Self {
            config: config.clone().unwrap_or_default(),
            started_at: status.started_at,
            rollback: state.cause().cloned(),
            deadline: progress_deadline(&service.spec.labels).unwrap_or(PROGRESS_DEFAULT),
            is_new: false,
        }
    }

    pub(super) fn under_way(&self) -> UpdateState {
        self.rollback.clone().map_or(UpdateState::Updating, UpdateState::RollingBack)
    }
}

/// Begin, continue, pause, roll back or complete the service's update.
pub(super) fn advance(pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) {
    let Some(mut run) = run(pass, service, progress) else { return };
    if pass.state.rollout(service.id).is_some() && overlap_conflict(&service.spec).is_none() {
        // What follows its canaries comes beside the old tasks, as they did: there are never fewer than before.
        run.config.order = UpdateOrder::StartFirst;
    }
    let stuck: Vec<&Task> = progress.iter().filter_map(|slot| stuck(pass, service, &run, slot)).collect();
    let failed: Vec<&Task> = progress
        .iter()
        .filter_map(|slot| failure(service, &run, slot))
        .chain(stuck.iter().copied())
        .collect();
    if are_too_many(failed.len(), progress.len(), &run)
        && run.config.failure_action != FailureAction::Continue
    {
        let cause = cause(failed[0], stuck.first().is_some_and(|first| first.id == failed[0].id));
        fail(pass, service, &run, cause);
        return;
    }
    let busy: Vec<&Progress<'_>> =
        progress.iter().filter(|slot| is_busy(pass, service, &run, slot)).collect();
    let waiting: Vec<&Progress<'_>> = progress.iter().filter(|slot| slot.outdated.is_some()).collect();
    if waiting.is_empty() && busy.is_empty() {
        if is_settled(pass, service, &run, progress) {
            complete(pass, service, &run, failed.len());
            return;
        }
    } else {
        replace_next(pass, service, &run, waiting, busy.len());
    }
    report(pass, service, &run, &busy);
}

/// Whether more of so many tasks failed than may.
pub(super) fn are_too_many(failed: usize, tasks: usize, run: &Run) -> bool {
    failed as u128 * 1_000_000 > u128::from(run.config.max_failure_millionths) * tasks as u128
}

/// Whether the update status was written for the service's present specification.
pub(super) fn is_status_current(service: &Service) -> bool {
    let has_begun = service.meta.revision != service.meta.spec_version;
    let goes_back = |status: &UpdateStatus| matches!(status.state, UpdateState::RollbackStarted(_));
    has_begun || service.update.as_ref().is_some_and(goes_back)
}

/// The update that is to be looked after, begun here if need be.
fn run(pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) -> Option<Run> {
    let outdated = progress.iter().any(|slot| slot.outdated.is_some());
    let deadline = progress_deadline(&service.spec.labels).unwrap_or(PROGRESS_DEFAULT);
    let status = service.update.as_ref();
    if let Some(status) = status {
        let state = &status.state;
        let goes_on = is_status_current(service);
        match state {
            state if state.is_paused() && goes_on => return None,
            state if state.is_under_way() && goes_on => return Some(Run::of(service, status)),
            state if state.is_completed() && !outdated => return None,
            _ => {}
        }
    } else if !outdated {
        return None;
    }
    pass.because(|| format!("{}: an update begins", service.spec.name));
    let run = Run {
        config: service.spec.update.clone().unwrap_or_default(),
        started_at: pass.now,
        rollback: None,
        deadline,
        is_new: true,
    };
    write(pass, service, UpdateStatus::new(run.under_way(), run.started_at));
    Some(run)
}

pub(super) fn write(pass: &mut ReconcilePass<'_>, service: &Service, status: UpdateStatus) {
    pass.on_service(vec![Write::ServiceUpdate(service.id, Some(status))]);
}

/// A task of the slot that failed since the update began. Its end is a failure also where it ends well but
/// shall always run.
pub(super) fn failure<'a>(service: &Service, run: &Run, slot: &Progress<'a>) -> Option<&'a Task> {
    let always = service.spec.task.restart.condition == RestartCondition::Any;
    slot.slot.tasks.iter().map(|task| task.as_ref()).find(|task| {
        let failed = task.is_unhealthy()
            || match task.status.state {
                TaskState::Failed | TaskState::Rejected => true,
                TaskState::Complete => always,
                _ => false,
            };
        failed && task.spec_version == service.meta.spec_version && task.meta.created_at >= run.started_at
    })
}

/// Label of a service: how long a new task may show no progress on its way to run.
const PROGRESS_LABEL: &str = "shoal.progress-deadline";
const PROGRESS_DEFAULT: Duration = Duration::from_secs(600);

/// How long a new task of the service may show no progress before an update takes it for failed.
///
/// # Errors
/// The label cannot be read.
pub fn progress_deadline(labels: &BTreeMap<String, String>) -> Result<Duration, OptionsError> {
    let Some(text) = labels.get(PROGRESS_LABEL) else { return Ok(PROGRESS_DEFAULT) };
    let is_fit = |time: &Duration| !time.is_zero() && *time <= DURATION_MAX;
    let problem = || format!("{text:?} is no time: seconds are wanted, such as 300s, a year at most");
    seconds(text).filter(is_fit).ok_or_else(|| OptionsError::new(PROGRESS_LABEL, problem()))
}

/// The slot's new task, if it has not come to run and made no progress for as long as the service allows: an update does not
/// wait for ever, neither for a container nor for a node that fits. One that is held back for its predecessor is not late.
fn stuck<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    slot: &Progress<'a>,
) -> Option<&'a Task> {
    if slot.takes_part(service) { late(pass, service, run, slot) } else { None }
}

/// The same, whether there was a task in the slot before or not.
pub(super) fn late<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    slot: &Progress<'a>,
) -> Option<&'a Task> {
    let task = slot.current.filter(|task| {
        let on_its_way = task.status.state < TaskState::Running && task.desired == TaskState::Running;
        on_its_way && task.spec_version == service.meta.spec_version
    })?;
    match no_progress_since(slot.slot, task).waits(run.deadline, pass.now) {
        Some(end) => {
            pass.wake(end);
            None
        }
        None => Some(task),
    }
}

/// Since when a task has made no progress. A new reason why it waits for a node is none: such a task has waited since it was created, or
/// since it is no longer held back.
fn no_progress_since(slot: &SlotTasks<'_>, task: &Task) -> Timestamp {
    if task.status.state > TaskState::Pending {
        return task.meta.updated_at;
    }
    let others = slot.tasks.iter().filter(|other| other.id != task.id).map(|other| other.meta.updated_at);
    others.chain(task.start_after).fold(task.meta.created_at, Timestamp::max)
}

pub(super) fn cause(task: &Task, stuck: bool) -> UpdateFailure {
    let (id, why) = (task.id, task.status.message.clone());
    match (stuck, task.status.state <= TaskState::Pending) {
        (true, true) => UpdateFailure::NoNode { task: id, why },
        (true, false) => UpdateFailure::NoProgress { task: id, why },
        (false, _) => UpdateFailure::TaskFailed(id),
    }
}

/// Whether the slot counts against the parallelism: its new task has not come to run yet, or has only since
/// less than the delay.
fn is_busy(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, slot: &Progress<'_>) -> bool {
    if !slot.takes_part(service) || slot.outdated.is_some() {
        return false;
    }
    if slot.replaced {
        return true;
    }
    let Some(current) = slot.current else { return false };
    if failure(service, run, slot).is_some() || stuck(pass, service, run, slot).is_some() {
        return false;
    }
    if current.status.state < TaskState::Running {
        return true;
    }
    let rests_to = current.meta.updated_at.waits(run.config.delay, pass.now);
    if let Some(end) = rests_to {
        pass.wake(end);
    }
    rests_to.is_some()
}

/// Replace as many of the waiting slots' tasks as the parallelism allows, those that do not run first. Tasks that wait for a node come
/// last, and all at once: they serve nobody, and the update must not stand still behind those that no node can take.
fn replace_next(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    mut waiting: Vec<&Progress<'_>>,
    busy: usize,
) {
    let parallelism = match run.config.parallelism {
        0 => usize::MAX,
        _ if is_planted(Bug::UpdateAllAtOnce) => usize::MAX,
        some => usize::try_from(some).unwrap_or(usize::MAX),
    };
    let mut free = parallelism.saturating_sub(busy);
    waiting.retain(|slot| !slot.is_blocked);
    if waiting.iter().any(|slot| !slot.is_unplaced()) {
        waiting.retain(|slot| !slot.is_unplaced());
        waiting.sort_by_key(|slot| {
            Reverse(slot.outdated.is_some_and(|task| task.status.state != TaskState::Running))
        });
    } else {
        free = waiting.len();
    }
    for slot in waiting.into_iter().take(free) {
        let Some(old) = slot.outdated else { continue };
        if !pass.may_create() {
            break;
        }
        let why = &StopReason::ServiceUpdated;
        if starts_first(service, run, old) {
            pass.precede(service, slot.slot, old, why);
        } else {
            let contended = old.occupies_node();
            pass.replace(service, slot.slot, old, Successor { contended, ..Successor::default() }, why);
        }
    }
}

/// A new task can run beside the old one, unless both need the same port of the same node.
fn starts_first(service: &Service, run: &Run, old: &Task) -> bool {
    let same_port =
        matches!(old.slot, Slot::Node(_)) && service.spec.endpoint.ports_in(PortMode::Host).next().is_some();
    run.config.order == UpdateOrder::StartFirst && old.status.state == TaskState::Running && !same_port
}

/// Whether every new task has run for as long as it is watched.
fn is_settled(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, progress: &[Progress<'_>]) -> bool {
    let watched_to = progress
        .iter()
        .filter(|slot| slot.takes_part(service) && failure(service, run, slot).is_none())
        .filter_map(|slot| slot.current)
        .filter_map(|task| task.meta.updated_at.waits(run.config.monitor, pass.now))
        .max();
    if let Some(end) = watched_to {
        pass.wake(end);
    }
    watched_to.is_none() && !is_planted(Bug::UpdateNeverEnds)
}

pub(super) fn complete(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, failed: usize) {
    let state = run.rollback.clone().map_or(UpdateState::Completed, UpdateState::RollbackCompleted);
    let status = UpdateStatus {
        completed_at: Some(pass.now),
        failed_slots: u32::try_from(failed).unwrap_or(u32::MAX),
        ..UpdateStatus::new(state, run.started_at)
    };
    pass.because(|| format!("{}: {status}", service.spec.name));
    write(pass, service, status);
}

/// Too many tasks failed: stop there, or go back if that is asked for and was not just done.
pub(super) fn fail(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, cause: UpdateFailure) {
    let goes_back = run.config.failure_action == FailureAction::Rollback && run.rollback.is_none();
    let Some(spec) = pass.state.former_release(service).filter(|_| goes_back) else {
        let state = match run.rollback {
            Some(_) => UpdateState::RollbackPaused(cause),
            None => UpdateState::Paused(cause),
        };
        let status = UpdateStatus::new(state, run.started_at);
        pass.because(|| format!("{}: {status}", service.spec.name));
        write(pass, service, status);
        return;
    };
    let state = UpdateState::RollbackStarted(RollbackCause::Failure(cause));
    let status = UpdateStatus::new(state, pass.now);
    pass.because(|| format!("{}: {status}", service.spec.name));
    let object = ObjectId::Service(service.id);
    let told = Note::of_cluster(status.told(&service.spec, &spec));
    let note = pass.state.notes_changes().then(|| Write::Note(object, Box::new(told)));
    let back = [Write::ServiceSpec(service.id, spec), Write::ServiceUpdate(service.id, Some(status))];
    pass.on_specification(back.into_iter().chain(note).collect());
}

/// Write on the service what the update waits for.
pub(super) fn report(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, busy: &[&Progress<'_>]) {
    let Some(status) = service.update.as_ref().filter(|_| !run.is_new) else { return };
    let unplaced = busy
        .iter()
        .filter_map(|slot| slot.current)
        .find(|task| task.status.state <= TaskState::Pending && task.desired == TaskState::Running)
        .map(|task| task.slot_name());
    let now = UpdateStatus { unplaced, ..UpdateStatus::new(run.under_way(), run.started_at) };
    if now != *status {
        write(pass, service, now);
    }
}
