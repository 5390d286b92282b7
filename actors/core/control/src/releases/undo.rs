//! Ends a release that has failed or was canceled: stops its jobs, and rolls its services back.

use std::sync::Arc;

use shoal_model::labels::{ProtectionPolicy, SCALE};
use shoal_model::release::{
    FailureCause, Origin, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase, StepStatus,
};
use shoal_model::{
    FailureAction, RollbackCause, Service, ServiceSpec, Slot, TaskSpec, TaskState, UpdateState, UpdateStatus,
    has_latest_spec,
};
use shoal_state::plan::Step;
use shoal_state::rollback::{Scope, restored_spec};
use shoal_state::storage::storage_of_slot;
use shoal_state::store::{State, Write};

use super::change::{admitted, merged, replaces_tasks, runs_once, specifies};
use super::pass::Pass;
use super::renaming::has_successor;
use super::stall::{crash_loop, timed_out};
use super::watch::is_overwritten;
use crate::admission::{ServiceRequest, Target};
use crate::orchestrator::Convergence;

pub(super) fn wind_down(pass: &mut Pass<'_>) {
    let status = &pass.release.status;
    let (runs, rollouts): (Vec<&StepStatus>, Vec<&StepStatus>) = status.steps.iter().partition(|step| {
        let wanted = pass.release.service_named(&step.service);
        matches!(step.kind, StepKind::PreStart(_)) || wanted.is_some_and(runs_once)
    });

    let mut is_busy = false;
    for step in runs {
        is_busy |= stop_run(pass, step);
    }

    if should_roll_back(pass) {
        is_busy |= roll_back(pass, &rollouts);
    } else {
        // The result has to name what is deployed, so rollouts that have begun finish first.
        is_busy |= rollouts.iter().any(|step| step.phase == StepPhase::Running);
    }
    if is_busy || pass.has_changes() {
        return;
    }

    let Some(failure) = &status.failure else { return pass.enter(ReleasePhase::Canceled) };
    let is_undone = rollouts.iter().any(|step| step.phase == StepPhase::RolledBack)
        && !rollouts.iter().any(|step| step.phase == StepPhase::Kept && step.service == failure.service);
    pass.enter(if is_undone { ReleasePhase::RolledBack } else { ReleasePhase::Failed });
}

/// Keeps a job from starting further tasks. Returns whether the release has to wait for it.
fn stop_run(pass: &mut Pass<'_>, step: &StepStatus) -> bool {
    let state = pass.state;
    let Some(service) = pass.service(step).filter(|it| !is_overwritten(it, step)) else { return false };

    match step.phase {
        // Only a user interrupts a migration, because that can leave a schema half changed.
        StepPhase::Running if pass.release.status.canceled_by.is_none() => return true,
        StepPhase::Running => pass.set_phase(step, StepPhase::Canceled),
        StepPhase::Failed | StepPhase::Canceled => {}
        _ => return false,
    }
    if step.change == StepChange::Unchanged {
        return false;
    }

    // The orchestrator stops the tasks, and the next release must not run beside them.
    let mut tasks = state.tasks_of_service(service.id);
    let is_left = tasks.any(|it| (it.is_live() || it.occupies_node()) && !state.is_on_down_node(it));
    is_left && timed_out(pass, service, step).is_none()
}

fn should_roll_back(pass: &Pass<'_>) -> bool {
    let status = &pass.release.status;
    let Some(failure) = &status.failure else { return true };
    if status.phase == ReleasePhase::RollingBack || status.canceled_by.is_some() {
        return true;
    }

    let failed = status.steps.iter().filter(|step| step.phase == StepPhase::Failed);
    // A service that was already broken must not undo every deployment of the others.
    let mut failed =
        failed.filter(|step| step.change != StepChange::Unchanged).filter_map(|step| pass.service(step));
    match failure.cause {
        FailureCause::Migration(_) | FailureCause::Job(_) | FailureCause::Rejected(_) => true,
        FailureCause::Traffic(_) | FailureCause::NoProgress(_) => failed.next().is_some(),
        FailureCause::Update(_) | FailureCause::Tasks(_) => {
            let is_unattended = matches!(pass.release.origin, Origin::ImageUpdate { .. });
            failed.any(|service| is_unattended || service.is_rolling_back() || asks_for_rollback(service))
        }
        FailureCause::Changed => failed.any(Service::is_rolling_back),
        FailureCause::Removed | FailureCause::Restored | FailureCause::Preparation(_) => false,
    }
}

fn asks_for_rollback(service: &Service) -> bool {
    service.spec.update.as_ref().is_some_and(|config| config.failure_action == FailureAction::Rollback)
}

/// Undoes `steps` in reverse order. Returns whether any is left.
fn roll_back(pass: &mut Pass<'_>, steps: &[&StepStatus]) -> bool {
    // The first release of a stack has nothing to return to, and its tasks show why it failed.
    let began = pass.release.status.steps.iter().filter(|it| it.kind == StepKind::Deploy);
    let created: Vec<_> = began.filter(|it| it.change == StepChange::Created).map(|it| &it.service).collect();
    let mut names = pass.release.services.iter().map(|it| &it.spec.name);
    let is_first = pass.state.releases().last_successful(&pass.release.stack).is_none()
        && names.all(|name| created.contains(&name) || pass.state.service_named(name).is_none());
    if is_first {
        return false;
    }

    let mut left = steps.to_vec();
    left.retain(|it| {
        it.change != StepChange::Unchanged && !matches!(it.phase, StepPhase::RolledBack | StepPhase::Kept)
    });
    let Some(last) = left.iter().map(|step| step.index).max() else { return false };
    pass.enter(ReleasePhase::RollingBack);

    for step in left {
        if step.phase == StepPhase::RollingBack {
            watch_rollback(pass, step);
            continue;
        }

        // A rollout that has failed or still replaces tasks does not wait for its turn.
        let is_due = step.index == last || step.phase == StepPhase::Failed || has_old_tasks(pass, step);
        if !is_due || !pass.may_write() {
            continue;
        }

        let status = StepStatus { phase: StepPhase::RollingBack, awaits_traffic: false, ..step.clone() };
        let has_begun = reversal(pass, step).is_some_and(|change| pass.try_write(change, status).is_ok());

        // Until its turn, a later step may still have the service's port.
        if !has_begun && step.index == last {
            pass.set_phase(step, StepPhase::Kept);
        }
    }
    true
}

fn has_old_tasks(pass: &Pass<'_>, step: &StepStatus) -> bool {
    pass.service(step).is_some_and(|service| !Convergence::of(pass.state, service).outdated.is_empty())
}

/// Returns the change that undoes a step, or `None` if its service has to stay as it is.
fn reversal(pass: &Pass<'_>, step: &StepStatus) -> Option<Step> {
    let state = pass.state;
    let (id, request) = if step.kind == StepKind::Remove {
        let good = state.releases().last_successful(&pass.release.stack)?;
        // Creating a job would run it again.
        let former = good.service_named(&step.service).filter(|it| !runs_once(it))?;
        if has_successor(state, pass.release, &former.spec) {
            return None;
        }

        let spec = restored_spec(state, None, &former.spec, Scope::Stack);
        (former.id, ServiceRequest::Create { id: former.id, spec })
    } else {
        let service = pass.service(step)?;
        if service.is_rolling_back() {
            return Some(Step::default());
        }

        let is_requested = step.phase == StepPhase::Failed && asks_for_rollback(service);
        if is_overwritten(service, step) || (may_have_written(state, service, step) && !is_requested) {
            return None;
        }
        if step.change == StepChange::Created {
            return Some(pass.removal(service));
        }
        (service.id, rollback_request(pass, service, step)?)
    };

    let is_update = matches!(request, ServiceRequest::Release { .. });
    let mut change = Step::from(admitted(state, None, request, pass.now).ok()?);
    if is_update {
        // Unlike an update, a rollback awaits no promotion, and is not rolled back itself.
        let status = UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), pass.now);
        change.writes.push(Write::ServiceUpdate(id, Some(status)));
    }
    change.writes.push(pass.audit(id, &step.service, "rolled back"));
    Some(change)
}

/// Returns the request that undoes an update. The service's previous spec is not always suitable.
fn rollback_request(pass: &Pass<'_>, service: &Service, step: &StepStatus) -> Option<ServiceRequest> {
    let (state, target) = (pass.state, Target::of(service));
    let good = state.releases().last_successful(&pass.release.stack);
    let good = good.and_then(|release| release.service_named(&step.service));
    let other_tasks =
        service.previous_spec.as_ref().map(|it| &it.task).filter(|it| **it != service.spec.task);

    // With autoscaling or self-healing, a step that keeps the tasks can leave an older previous spec.
    let has_canary = state.rollout(service.id).is_some_and(|rollout| rollout.keeps_old());
    let has_kept_tasks = service.task_spec_version < step.index && !service.spec.is_scheduled();
    if has_kept_tasks && other_tasks.is_some() && !has_canary {
        let good = good.filter(|good| !replaces_tasks(state, good))?;
        return Some(return_to(service, step, good, &service.spec.task));
    }

    // Scaling since the step has made the step's own spec the previous one.
    if service.task_spec_version == step.index
        && service.meta.spec_version > step.index
        && other_tasks.is_none()
    {
        let (revision, task) = state.revisions(service.id).nth_back(1)?;
        let has_own_labels = pass.release.service_named(&step.service)?.spec.labels == service.spec.labels;
        return Some(match good.filter(|good| has_own_labels && specifies(state, service, good, task)) {
            Some(good) => return_to(service, step, good, task),
            None => ServiceRequest::Restore { target, revision },
        });
    }

    // A failed version must not spread. If it has written data, though, an older one may not read it.
    if let Some(good) = good
        && other_tasks.is_some_and(|task| has_failed_before(pass, service, task))
        && !has_data(state, service)
    {
        let restored = restored_spec(state, Some(&service.spec), &good.spec, Scope::Stack);
        return Some(return_to(service, step, good, &restored.task));
    }
    Some(ServiceRequest::Undo { target })
}

/// Returns the request for the settings of `good` with `task`. It does not undo scaling by others.
fn return_to(
    service: &Service,
    step: &StepStatus,
    good: &ReleaseService,
    task: &Arc<TaskSpec>,
) -> ServiceRequest {
    let mut spec = ServiceSpec { task: Arc::clone(task), ..merged(service, good) };
    if service.meta.spec_version > step.index || SCALE.is_set(&spec.labels) {
        spec.mode = service.spec.mode.clone();
    }
    ServiceRequest::Release { target: Target::of(service), spec }
}

/// Returns whether an update to `task` has failed since the last successful release.
fn has_failed_before(pass: &Pass<'_>, service: &Service, task: &TaskSpec) -> bool {
    let name = &service.spec.name;
    let releases = pass.state.releases().of_stack(&pass.release.stack).rev();
    let earlier = releases.filter(|it| it.number < pass.release.number);

    earlier.take_while(|it| it.status.phase != ReleasePhase::Succeeded).any(|release| {
        release.status.step(name, StepKind::Deploy).is_some_and(|step| step.phase == StepPhase::Failed)
            && release.service_named(name).is_some_and(|it| specifies(pass.state, service, it, task))
    })
}

/// Returns whether the service writes data that outlives its tasks.
pub(crate) fn has_data(state: &State, service: &Service) -> bool {
    storage_of_slot(state, service, Slot::Replica(1)).is_writable
        || ProtectionPolicy::of(&service.spec.labels).is_some()
}

/// Returns whether new containers may have stored data that the previous image cannot read.
fn may_have_written(state: &State, service: &Service, step: &StepStatus) -> bool {
    let mut new = state.tasks_of_service(service.id).filter(|task| has_latest_spec(service, task));

    // The services of a project share the volumes with its code, so they have to return together.
    let mut other = service.clone();
    Arc::make_mut(&mut other.spec.task).container.mounts.retain(|mount| mount.checkout.is_none());

    has_data(state, &other)
        && service.task_spec_version >= step.index
        && new.any(|task| task.status.state >= TaskState::Assigned || task.attempts > 0)
}

fn watch_rollback(pass: &mut Pass<'_>, step: &StepStatus) {
    let Some(service) = pass.service(step) else { return pass.set_phase(step, StepPhase::RolledBack) };

    let tasks = Convergence::of(pass.state, service);
    let is_paused = service.update.as_ref().is_some_and(|update| update.state.is_paused());

    if service.spec.mode.is_job() || (tasks.is_reached() && !tasks.is_stopping) {
        pass.set_phase(step, StepPhase::RolledBack);
    } else if is_paused
        || tasks.failed.is_some()
        || crash_loop(pass.state, service, step).is_some()
        || timed_out(pass, service, step).is_some()
    {
        // The previous version does not run either, which is a problem of its own.
        pass.set_phase(step, if tasks.outdated.is_empty() { StepPhase::RolledBack } else { StepPhase::Kept });
    }
}
