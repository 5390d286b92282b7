//! Decides whether a step that has begun has succeeded or failed.

use std::time::Duration;

use shoal_model::labels::stack_of;
use shoal_model::release::{FailureCause, StepChange, StepKind, StepPhase, StepStatus};
use shoal_model::{Promote, Service, Task, TaskId, Timestamp, UpdateFailure, has_latest_spec};
use shoal_state::store::State;

use super::change::Definition;
use super::pass::Pass;
use super::stall::{crash_loop, timed_out, tolerates_exits, unexplained_crash};
use crate::orchestrator::{Convergence, JobOutcome, job_outcome, promote};
use crate::task_text::task_failure;
use crate::traffic::{RouteCache, TrafficCheck, Verdict, closed_ports_warning, describe_check};

/// Time between passes over a release that waits for metrics, which cause no events.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time for which a release observes a service whose tasks have kept crashing.
const CRASH_WATCH_MAX: Duration = Duration::from_mins(5);

struct Failure {
    cause: FailureCause,
    task: Option<TaskId>,
}

impl From<FailureCause> for Failure {
    fn from(cause: FailureCause) -> Self {
        Self { cause, task: None }
    }
}

/// Records what has happened to the steps since the last pass.
pub(super) fn running_steps(pass: &mut Pass<'_>) {
    let definition = Definition::of(pass.state, pass.release);

    for stored in &pass.release.status.steps {
        let mut step = stored.clone();
        let result = match (step.phase, pass.service(stored)) {
            (StepPhase::Running | StepPhase::AwaitingPromotion, Some(service)) => {
                observe(pass, &definition, service, &mut step)
            }
            (StepPhase::Running | StepPhase::AwaitingPromotion, None) => Err(FailureCause::Removed.into()),
            // Self-healing or a user can roll a service back while the release waits for others.
            (StepPhase::Succeeded, Some(service)) if step.change == StepChange::Updated => {
                check_update(service).map(|()| step.phase)
            }
            _ => continue,
        };

        match result {
            Ok(phase) => pass.set_phase(&step, phase),
            Err(Failure { cause, task }) => pass.fail(&step, cause, task),
        }
    }
}

/// Returns whether the tasks of a service are no longer those that the step has deployed.
pub(super) fn is_overwritten(service: &Service, step: &StepStatus) -> bool {
    // Each run of a scheduled job raises the version.
    service.task_spec_version > step.index && !service.spec.is_scheduled()
}

/// Returns whether a service has all of its tasks, and is not being updated or restarted in a loop.
pub(crate) fn is_settled(state: &State, service: &Service) -> bool {
    if service.spec.mode.is_job() {
        return service.spec.is_scheduled() || matches!(job_outcome(state, service), JobOutcome::Succeeded);
    }

    let tasks = Convergence::of(state, service);
    let has_stopped = !tasks.finished.is_empty() && service.spec.is_server();

    // A task keeps its count of restarts until it ends, even after a release has found it stable.
    let stack = stack_of(&service.spec.labels).unwrap_or_default();
    let observed_at = state.releases().last_successful(stack).and_then(|it| it.status.ended_at);

    tasks.is_reached()
        && !has_stopped
        && unexplained_crash(state, service).is_none()
        && !is_updating(service)
        && tasks.running.iter().all(|task| task.restarts == 0 || observed_at >= Some(task.meta.updated_at))
}

fn is_updating(service: &Service) -> bool {
    service.update.as_ref().is_some_and(|update| !update.state.is_completed())
}

fn observe(
    pass: &mut Pass<'_>,
    definition: &Definition<'_>,
    service: &Service,
    step: &mut StepStatus,
) -> Result<StepPhase, Failure> {
    if service.spec.is_scheduled() {
        return Ok(StepPhase::Succeeded);
    }

    check_update(service)?;
    if is_overwritten(service, step) {
        return Err(FailureCause::Changed.into());
    }

    let wanted = pass.release.service_named(&step.service);
    if step.kind != StepKind::Deploy || wanted.is_some_and(|it| definition.is_migration(it)) {
        observe_run(pass, service, step, FailureCause::Migration)
    } else if service.spec.mode.is_job() {
        observe_run(pass, service, step, FailureCause::Job)
    } else {
        observe_rollout(pass, service, step)
    }
}

/// A step clears the status of the previous update, so any status is that of its own.
fn check_update(service: &Service) -> Result<(), Failure> {
    let Some(update) = service.update.as_ref().map(|it| &it.state) else { return Ok(()) };

    match update.failure() {
        _ if service.spec.mode.is_job() => Ok(()),
        Some(UpdateFailure::ReleaseStopped(_)) => Ok(()),
        Some(failure) => {
            Err(Failure { cause: FailureCause::Update(failure.clone()), task: update.failed_task() })
        }
        None if update.is_rollback() => Err(FailureCause::Changed.into()),
        None => Ok(()),
    }
}

/// Observes a job. `cause` names its failure.
fn observe_run(
    pass: &mut Pass<'_>,
    service: &Service,
    step: &mut StepStatus,
    cause: fn(String) -> FailureCause,
) -> Result<StepPhase, Failure> {
    let state = pass.state;
    let tasks = Convergence::of(state, service);
    let failed = |task, why| Failure { cause: cause(why), task: Some(task) };

    let run = state.tasks_of_service(service.id).filter(|task| has_latest_spec(service, task));
    step.task = run.max_by_key(|task| task.meta.created_at).map(|task| task.id);

    match job_outcome(state, service) {
        JobOutcome::Succeeded => return Ok(StepPhase::Succeeded),
        JobOutcome::Failed { task, reason } => return Err(failed(task, reason)),
        JobOutcome::Unfinished => {}
    }

    if let Some(task) = tasks.failed.first().copied().or_else(|| crash_loop(state, service, step)) {
        return Err(failed(task.id, task_failure(state, task)));
    }

    // Only its own deadline limits a job that runs. It may never pass the health check of its image.
    if tasks.running.is_empty()
        && !tasks.waiting.iter().any(|task| task.awaits_readiness() && !state.is_on_down_node(task))
        && let Some(why) = timed_out(pass, service, step)
    {
        return Err(cause(why).into());
    }
    Ok(StepPhase::Running)
}

/// Observes a service whose tasks have to keep running.
fn observe_rollout(
    pass: &mut Pass<'_>,
    service: &Service,
    step: &mut StepStatus,
) -> Result<StepPhase, Failure> {
    let state = pass.state;
    let tasks = Convergence::of(state, service);
    let looping = crash_loop(state, service, step).filter(|task| !tolerates_exits(pass, service, step, task));
    if let Some(task) = tasks.failed.first().copied().or(looping) {
        return Err(Failure { cause: FailureCause::Tasks(task_failure(state, task)), task: Some(task.id) });
    }
    if let Some(task) = tasks.finished.first().filter(|_| service.spec.is_server()) {
        let why = format!("task {} has exited with code 0 instead of serving requests", task.slot_name());
        return Err(Failure { cause: FailureCause::Tasks(why), task: Some(task.id) });
    }

    let is_serving = check_traffic(pass, service, step)?;
    step.awaits_traffic &= !is_serving;

    if service.update.as_ref().is_some_and(|update| update.state.awaits_promotion()) {
        if !pass.release.origin.is_rollback() {
            return Ok(StepPhase::AwaitingPromotion);
        }

        // This version has been approved before, and the one that it replaces is unwanted.
        pass.write(promote(state, service, Promote::All).unwrap_or_default());
        return Ok(StepPhase::Running);
    }

    if tasks.is_reached() && !tasks.is_stopping {
        let is_done = is_stable(pass, service, step, &tasks.running) && is_serving && !is_updating(service);
        if is_done {
            step.warning = pass.cache.and_then(|cache| closed_ports_warning(state, cache, service));
            return Ok(StepPhase::Succeeded);
        }
    }

    match timed_out(pass, service, step) {
        Some(why) => {
            let task = tasks.waiting.iter().find(|task| task.awaits_readiness()).map(|task| task.id);
            Err(Failure { cause: FailureCause::NoProgress(why), task })
        }
        None => Ok(StepPhase::Running),
    }
}

/// Returns whether the service has passed the check of its routes and published ports.
fn check_traffic(pass: &mut Pass<'_>, service: &Service, step: &StepStatus) -> Result<bool, Failure> {
    let Some(cache) = pass.cache else { return Ok(true) };
    let routes = pass.routes.routes_to(pass.state, service);
    let is_changed = step.change != StepChange::Unchanged;
    if routes.is_empty() && (service.spec.endpoint.ports.is_empty() || !is_changed) {
        return Ok(true);
    }
    pass.wake(pass.now.plus(TRAFFIC_INTERVAL));

    // A rollback returns to responses that were accepted before.
    let allows_rejections = pass.release.accepted.client_errors || pass.release.origin.is_rollback();
    let check =
        TrafficCheck { state: pass.state, cache, since: step.started_at, now: pass.now, allows_rejections };

    match check.routes(&routes).and(check.published_ports(service, &step.served_ports)) {
        Verdict::Passed => Ok(true),
        Verdict::Pending => Ok(false),
        Verdict::Failed(fault) => {
            Err(Failure { cause: FailureCause::Traffic(fault.to_string()), task: fault.task() })
        }
    }
}

/// Describes the check of the routes, if the step may be waiting for it.
pub(super) fn traffic_wait(
    state: &State,
    routes: &RouteCache,
    service: &Service,
    step: &StepStatus,
) -> Option<String> {
    let tasks = Convergence::of(state, service);
    let is_checked = step.phase == StepPhase::Running
        && !tasks.running.is_empty()
        && (step.awaits_traffic || tasks.is_reached());

    is_checked.then(|| describe_check(service, &routes.routes_to(state, service), &step.served_ports))?
}

/// Returns whether the new and the restarted tasks have run for the monitor period.
fn is_stable(pass: &mut Pass<'_>, service: &Service, step: &StepStatus, running: &[&Task]) -> bool {
    let monitor = service.spec.update.clone().unwrap_or_default().monitor;

    // A task that is known to crash after the monitor period has to outlive its predecessor.
    let crashed = unexplained_crash(pass.state, service);
    let lifetime = crashed.map(|task| task.meta.updated_at.since(task.meta.created_at)).unwrap_or_default();
    let monitor = monitor.max((lifetime * 3 / 2).min(CRASH_WATCH_MAX));

    let is_new = |task: &Task| task.spec_version >= step.index || task.meta.created_at >= step.started_at;
    let monitored = running.iter().filter(|task| is_new(task) || task.restarts > 0 || crashed.is_some());

    let end = Timestamp::any_pending_until(monitored.map(|task| task.meta.updated_at), monitor, pass.now);
    if let Some(end) = end {
        pass.wake(end);
    }
    end.is_none()
}
