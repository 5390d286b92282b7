//! Rolling updates.
//!
//! Progress is derived from the tasks, so a new leader continues where the previous one stopped. A
//! slot takes part if it has tasks from before the change, and is done once its new task runs.
//!
//! The service's metadata shows whether the update status belongs to the current spec: writing a
//! status advances only `meta.revision`, while a new spec also advances `meta.spec_version`.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{VOLUME_SINGLE_HOST, overlap_conflict};
use shoal_model::{
    AuditRecord, FailureAction, ObjectId, PortMode, RestartCondition, RollbackCause, Service, Slot, Task,
    TaskState, Timestamp, UpdateConfig, UpdateFailure, UpdateOrder, UpdateState, UpdateStatus,
};
use shoal_state::store::Write;
use shoal_state::tenancy;

use super::maintenance::is_interrupted;
use super::node_impact::blocks_update;
use super::pass::{ReconcilePass, ReplaceOptions};
use super::reason::StopReason;
use super::slot::SlotTasks;
use super::traffic_hold;

/// A slot's progress in an update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress<'a> {
    pub(super) slot: &'a SlotTasks<'a>,
    /// The slot's live, up-to-date task.
    pub(super) current: Option<&'a Arc<Task>>,
    /// The task waiting to be replaced, if the slot has no up-to-date task.
    pub(super) outdated: Option<&'a Arc<Task>>,
    /// An outdated task that runs until `current` does, although it could stay on its node.
    pub(super) predecessor: Option<&'a Arc<Task>>,
    /// Whether this pass replaces the slot's task for a reason other than the update.
    pub(super) replaced: bool,
    /// Whether the update has to skip the outdated task for now.
    pub(super) is_blocked: bool,
}

impl<'a> Progress<'a> {
    pub(super) fn new(slot: &'a SlotTasks<'a>, current: Option<&'a Arc<Task>>) -> Self {
        Self { slot, current, outdated: None, predecessor: None, replaced: false, is_blocked: false }
    }

    /// Returns whether the slot had a task before the change and has ever been scheduled. A slot
    /// that was never scheduled does not block the update: its task is replaced and stays pending.
    /// The task reaper retains the tasks that this check needs, regardless of the history limit.
    fn participates(&self, service: &Service) -> bool {
        let tasks = &self.slot.tasks;
        tasks.iter().any(|task| task.spec_version < service.task_spec_version)
            && tasks.iter().any(|task| was_scheduled(task))
    }

    /// Returns whether the outdated task is meant to run but has never been scheduled.
    fn is_unplaced(&self) -> bool {
        self.outdated.is_some_and(|task| !was_scheduled(task) && task.desired == TaskState::Running)
    }
}

/// Returns whether this task or a predecessor was scheduled. A restarted task may have no node yet,
/// but its attempt count shows that an earlier task of its slot had one.
pub(super) fn was_scheduled(task: &Task) -> bool {
    task.node_id.is_some() || task.attempts > 0
}

/// An update in progress.
pub(super) struct Run {
    pub(super) config: UpdateConfig,
    pub(super) started_at: Timestamp,
    /// The cause, if this is a rollback. It is copied into each new status, including the final
    /// one.
    pub(super) rollback: Option<RollbackCause>,
    /// How long a new task may go without progress.
    deadline: Duration,
    /// Whether the update started in this pass, in which case its status has already been written.
    is_new: bool,
}

impl Run {
    /// Resumes the update that has this status, using the service's current settings.
    pub(super) fn of(service: &Service, status: &UpdateStatus) -> Self {
        let state = &status.state;
        let config = if state.is_rollback() { &service.spec.rollback } else { &service.spec.update };
        Self {
            config: config.clone().unwrap_or_default(),
            started_at: status.started_at,
            rollback: state.cause().cloned(),
            deadline: service.spec.settings().progress_deadline(),
            is_new: false,
        }
    }

    pub(super) fn in_progress(&self) -> UpdateState {
        self.rollback.clone().map_or(UpdateState::Updating, UpdateState::RollingBack)
    }
}

/// Starts, continues, pauses, rolls back or completes the service's update.
pub(super) fn advance(pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) {
    let Some(mut run) = run(pass, service, progress) else { return };
    if pass.state.rollout(service.id).is_some() && overlap_conflict(&service.spec).is_none() {
        // After a canary, the remaining tasks are also replaced start-first, so capacity never
        // drops.
        run.config.order = UpdateOrder::StartFirst;
    }
    if run.config.order == UpdateOrder::StopFirst {
        progress.iter().for_each(|slot| cancel_unplaced_overlap(pass, service, slot));
    }
    let stuck: Vec<&Task> = progress.iter().filter_map(|slot| stuck(pass, service, &run, slot)).collect();
    let failed: Vec<&Task> = progress
        .iter()
        .filter_map(|slot| failure(service, &run, slot))
        .filter(|task| !is_interrupted(pass.state, task))
        .chain(stuck.iter().copied())
        .collect();
    if exceeds_failure_ratio(failed.len(), progress.len(), &run)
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

/// Cancels a start-first replacement that has no node, so that the update replaces the old task
/// stop-first. Such a replacement is left when a node returns, and the old task may hold the only
/// port or resources that it could use.
fn cancel_unplaced_overlap(pass: &mut ReconcilePass<'_>, service: &Service, slot: &Progress<'_>) {
    if let (Some(new), Some(old)) = (slot.current, slot.predecessor)
        && new.node_id.is_none()
        && old.is_running_healthy()
        && !blocks_update(pass.state, service, old)
        && pass.state.replacement_task(old.id).is_none()
    {
        pass.shut_down(new, &StopReason::OriginalKept);
    }
}

/// Returns whether `failed` out of `tasks` exceeds the tolerated failure ratio.
pub(super) fn exceeds_failure_ratio(failed: usize, tasks: usize, run: &Run) -> bool {
    failed as u128 * 1_000_000 > u128::from(run.config.max_failure_millionths) * tasks as u128
}

/// Returns whether the update status was written for the service's current spec.
pub(super) fn is_status_current(service: &Service) -> bool {
    let has_started = service.meta.revision != service.meta.spec_version;
    let rolls_back_update = |status: &UpdateStatus| matches!(status.state, UpdateState::RollbackStarted(_));
    has_started || service.update.as_ref().is_some_and(rolls_back_update)
}

/// Returns the update in progress, starting one if needed.
fn run(pass: &mut ReconcilePass<'_>, service: &Service, progress: &[Progress<'_>]) -> Option<Run> {
    let outdated = progress.iter().any(|slot| slot.outdated.is_some());
    let deadline = service.spec.settings().progress_deadline();
    let status = service.update.as_ref();
    if let Some(status) = status {
        let state = &status.state;
        let should_continue = is_status_current(service);
        match state {
            state if state.is_paused() && should_continue => return None,
            state if state.is_under_way() && should_continue => return Some(Run::of(service, status)),
            state if state.is_completed() && !outdated => return None,
            _ => {}
        }
    } else if !outdated {
        return None;
    }
    pass.log_reason(|| format!("{}: starting update", service.spec.name));
    let run = Run {
        config: service.spec.update.clone().unwrap_or_default(),
        started_at: pass.now,
        rollback: None,
        deadline,
        is_new: true,
    };
    write(pass, service, UpdateStatus::new(run.in_progress(), run.started_at));
    Some(run)
}

pub(super) fn write(pass: &mut ReconcilePass<'_>, service: &Service, status: UpdateStatus) {
    pass.write_service(vec![Write::ServiceUpdate(service.id, Some(status))]);
}

/// Returns a task of the slot that failed since the update began. A successful exit also counts if
/// the restart condition is `any`.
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

/// Returns the slot's new task if it missed the progress deadline, whether it is waiting for a node
/// or for its container. A task that is held back for its predecessor is not late.
fn stuck<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    slot: &Progress<'a>,
) -> Option<&'a Task> {
    if slot.participates(service) { late(pass, service, run, slot) } else { None }
}

/// Like `stuck`, but also for slots that had no task before the update.
pub(super) fn late<'a>(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    slot: &Progress<'a>,
) -> Option<&'a Task> {
    let task = slot.current.filter(|task| {
        let is_launching = task.status.state < TaskState::Running && task.desired == TaskState::Running;
        is_launching && task.spec_version == service.meta.spec_version
    })?;

    let starts = progress_times(slot.slot, task).into_iter().map(|at| pass.wait_start(at));
    match Timestamp::any_pending_until(starts, run.deadline, pass.now) {
        Some(end) => {
            pass.wake(end);
            None
        }
        None => Some(task),
    }
}

/// Returns when the task has made progress. A new status message on a pending task is not
/// progress, so for such a task this is when it was created or stopped being held back.
fn progress_times(slot: &SlotTasks<'_>, task: &Task) -> Vec<Timestamp> {
    if task.status.state > TaskState::Pending {
        return vec![task.meta.updated_at];
    }
    let others = slot.tasks.iter().filter(|other| other.id != task.id).map(|other| other.meta.updated_at);
    others.chain(task.start_after).chain([task.meta.created_at]).collect()
}

pub(super) fn cause(task: &Task, stuck: bool) -> UpdateFailure {
    let (id, why) = (task.id, task.status_message().to_owned());
    match (stuck, task.status.state <= TaskState::Pending) {
        (true, true) => UpdateFailure::NoNode { task: id, why },
        (true, false) => UpdateFailure::NoProgress { task: id, why },
        (false, _) => UpdateFailure::TaskFailed(id),
    }
}

/// Returns whether the slot counts against the update's parallelism: its new task is not running
/// yet, or has run for less than the update delay.
fn is_busy(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, slot: &Progress<'_>) -> bool {
    if !slot.participates(service) || slot.outdated.is_some() {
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
    let delay_ends_at = current.meta.updated_at.pending_until(run.config.delay, pass.now);
    if let Some(end) = delay_ends_at {
        pass.wake(end);
    }
    delay_ends_at.is_some()
}

/// Replaces as many outdated tasks as the parallelism allows, starting with those that are not
/// running.
///
/// Tasks that were never scheduled are replaced last and all at once. They serve no traffic and
/// must not block the update.
fn replace_next(
    pass: &mut ReconcilePass<'_>,
    service: &Service,
    run: &Run,
    mut waiting: Vec<&Progress<'_>>,
    busy: usize,
) {
    let parallelism = match run.config.parallelism {
        0 => usize::MAX,
        _ if is_injected(Bug::UpdateAllAtOnce) => usize::MAX,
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
            pass.replace_start_first(service, slot.slot, old, why);
        } else if !traffic_hold::holds(pass.state, service, old) {
            let contended = old.occupies_node();
            pass.replace(
                service,
                slot.slot,
                old,
                ReplaceOptions { contended, ..ReplaceOptions::default() },
                why,
            );
        }
    }
}

/// Returns whether to start the new task before stopping the old one. That is impossible if both
/// need the same host port on the same node, or would write to an anonymous volume that was unknown
/// when the order was chosen.
fn starts_first(service: &Service, run: &Run, old: &Task) -> bool {
    let same_port =
        matches!(old.slot, Slot::Node(_)) && service.spec.endpoint.ports_in(PortMode::Host).next().is_some();
    let same_data = VOLUME_SINGLE_HOST.stored_or_default(&service.spec.labels)
        && old.implicit_volumes.values().any(|mount| mount.directory().is_none());

    run.config.order == UpdateOrder::StartFirst
        && old.status.state == TaskState::Running
        && !same_port
        && !same_data
}

/// Returns whether every new task that has not failed has run for the whole monitor period.
fn is_settled(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, progress: &[Progress<'_>]) -> bool {
    let starts = progress
        .iter()
        .filter(|slot| slot.participates(service) && failure(service, run, slot).is_none())
        .filter_map(|slot| slot.current)
        .map(|task| task.meta.updated_at);

    let monitored_until = Timestamp::any_pending_until(starts, run.config.monitor, pass.now);
    if let Some(end) = monitored_until {
        pass.wake(end);
    }
    monitored_until.is_none() && !is_injected(Bug::UpdateNeverEnds)
}

pub(super) fn complete(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, failed: usize) {
    let state = run.rollback.clone().map_or(UpdateState::Completed, UpdateState::RollbackCompleted);
    let status = UpdateStatus {
        completed_at: Some(pass.now),
        failed_slots: u32::try_from(failed).unwrap_or(u32::MAX),
        ..UpdateStatus::new(state, run.started_at)
    };
    pass.log_reason(|| format!("{}: {status}", service.spec.name));
    write(pass, service, status);
}

/// Handles too many failures: rolls back if configured and not already rolling back, and otherwise
/// pauses.
pub(super) fn fail(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, cause: UpdateFailure) {
    let rolls_back_update = run.config.failure_action == FailureAction::Rollback && run.rollback.is_none();
    let Some(spec) = rolls_back_update.then(|| tenancy::rollback_target(pass.state, service)).flatten()
    else {
        let state = match run.rollback {
            Some(_) => UpdateState::RollbackPaused(cause),
            None => UpdateState::Paused(cause),
        };
        let status = UpdateStatus::new(state, run.started_at);
        pass.log_reason(|| format!("{}: {status}", service.spec.name));
        write(pass, service, status);
        return;
    };
    let state = UpdateState::RollbackStarted(RollbackCause::Failure(cause));
    let status = UpdateStatus::new(state, pass.now);
    pass.log_reason(|| format!("{}: {status}", service.spec.name));
    let object = ObjectId::Service(service.id);
    let log_message = AuditRecord::by_cluster(status.log_message(&service.spec, &spec));
    let audit_entry = Write::audit(object, log_message);
    let back = [Write::ServiceSpec(service.id, spec), Write::ServiceUpdate(service.id, Some(status))];
    pass.write_spec(back.into_iter().chain([audit_entry]).collect());
}

/// Updates the service's status with the task, if any, that the update is waiting to schedule.
pub(super) fn report(pass: &mut ReconcilePass<'_>, service: &Service, run: &Run, busy: &[&Progress<'_>]) {
    let Some(status) = service.update.as_ref().filter(|_| !run.is_new) else { return };
    let unplaced = busy
        .iter()
        .filter_map(|slot| slot.current)
        .find(|task| task.status.state <= TaskState::Pending && task.desired == TaskState::Running)
        .map(|task| task.slot_name());
    let now = UpdateStatus { unplaced, ..UpdateStatus::new(run.in_progress(), run.started_at) };
    if now != *status {
        write(pass, service, now);
    }
}
