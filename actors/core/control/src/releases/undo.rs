//! Ends a release that has failed or was canceled: stops its updates and jobs, and rolls its services back.

use shoal_faults::{Bug, is_injected};
use shoal_model::release::{
    FailureCause, Origin, ReleasePhase, StepChange, StepKind, StepPhase, StepStatus, UndoObstacle,
};
use shoal_model::version::ShoalVersion;
use shoal_model::{FailureAction, Service, UpdateFailure, UpdateState, UpdateStatus};
use shoal_state::store::Write;

use super::change::runs_once;
use super::pass::Pass;
use super::reversal::{awaits_first_start, reversal};
use super::stall::{crash_loop, timed_out};
use super::watch::is_overwritten;
use crate::orchestrator::Convergence;
use crate::task_text::task_failure;

/// The version whose managers can read [`UpdateFailure::ReleaseStopped`].
const PAUSE_SINCE: ShoalVersion = ShoalVersion::new(0, 5);

/// Pauses the updates of a release that has stopped, in the same command that records its failure.
pub(super) fn halt(pass: &mut Pass<'_>) {
    let (state, release) = (pass.state, pass.release);
    if !pass.is_stopped() || state.needs() < PAUSE_SINCE || is_injected(Bug::FailedReleaseContinues) {
        return;
    }

    let updates = release.status.steps.iter().filter(|step| {
        step.kind == StepKind::Deploy
            && step.change == StepChange::Updated
            && matches!(step.phase, StepPhase::Running | StepPhase::Failed)
    });
    for step in updates {
        let Some(service) = pass.service(step).filter(|it| !is_overwritten(it, step)) else { continue };
        let is_under_way =
            !service.spec.mode.is_job() && !service.is_rolling_back() && !service.has_paused_update();

        if is_under_way && !Convergence::of(state, service).outdated.is_empty() {
            let paused = UpdateState::Paused(UpdateFailure::ReleaseStopped(release.number));
            let status = UpdateStatus::new(paused, step.started_at);
            pass.write(vec![Write::ServiceUpdate(service.id, Some(status))]);
        }
    }
}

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

    is_busy |= if should_roll_back(pass) { roll_back(pass, &rollouts) } else { leave(pass, &rollouts) };
    if is_busy || pass.has_changes() {
        return;
    }
    if status.failure.is_none() {
        return pass.enter(ReleasePhase::Canceled);
    }

    let is_left = |step: &&StepStatus| step.phase == StepPhase::Kept || step.obstacle.is_some();
    let is_undone =
        rollouts.iter().any(|step| step.phase == StepPhase::RolledBack) && !rollouts.iter().any(is_left);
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
    if is_injected(Bug::FailedReleaseContinues) {
        return false;
    }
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
            failed.any(|service| is_unattended || service.is_rolling_back() || !declines_rollback(service))
        }
        FailureCause::Changed => failed.any(Service::is_rolling_back),
        FailureCause::Removed | FailureCause::Restored | FailureCause::Preparation(_) => false,
    }
}

fn declines_rollback(service: &Service) -> bool {
    service.spec.update.as_ref().is_some_and(|config| config.failure_action != FailureAction::Rollback)
}

/// Leaves the services as they are. Returns whether the release has to wait for one.
///
/// The result has to name what is deployed, so rollouts that have no old task left finish first.
fn leave(pass: &mut Pass<'_>, steps: &[&StepStatus]) -> bool {
    let mut is_busy = false;

    for step in steps.iter().filter(|step| step.phase == StepPhase::Running) {
        if pass.service(step).is_some_and(Service::has_paused_update) {
            pass.keep(step, UndoObstacle::Paused);
        }
        is_busy = true;
    }
    is_busy
}

/// Returns whether the release is the first of its stack. It has nothing to return to, and its tasks show
/// why it failed.
fn is_first(pass: &Pass<'_>) -> bool {
    let began = pass.release.status.steps.iter().filter(|it| it.kind == StepKind::Deploy);
    let created: Vec<_> = began.filter(|it| it.change == StepChange::Created).map(|it| &it.service).collect();
    let mut names = pass.release.services.iter().map(|it| &it.spec.name);

    pass.state.releases().last_successful(&pass.release.stack).is_none()
        && names.all(|name| created.contains(&name) || pass.state.service_named(name).is_none())
}

/// Undoes `steps` in reverse order. Returns whether any is left.
fn roll_back(pass: &mut Pass<'_>, steps: &[&StepStatus]) -> bool {
    if is_first(pass) {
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
        let is_due = step.index == last || step.phase == StepPhase::Failed || is_unfinished(pass, step);
        if !is_due || !pass.may_write() || awaits_first_start(pass, step) {
            continue;
        }

        let status = StepStatus { phase: StepPhase::RollingBack, awaits_traffic: false, ..step.clone() };
        let rejected = |error| UndoObstacle::Rejected(format!("{error}"));
        let begun = reversal(pass, step).and_then(|change| pass.try_write(change, status).map_err(rejected));

        // Until its turn, a later step may still have the service's port.
        if let Err(obstacle) = begun
            && step.index == last
        {
            pass.keep(step, obstacle);
        }
    }
    true
}

/// Returns whether an update has old tasks left, or new ones that have yet to start.
fn is_unfinished(pass: &Pass<'_>, step: &StepStatus) -> bool {
    let tasks = pass.service(step).map(|service| Convergence::of(pass.state, service));
    tasks.is_some_and(|it| !it.outdated.is_empty() || step.phase == StepPhase::Running && !it.is_reached())
}

fn watch_rollback(pass: &mut Pass<'_>, step: &StepStatus) {
    let Some(service) = pass.service(step) else { return pass.set_phase(step, StepPhase::RolledBack) };

    // A client's update clears the status of the rollback.
    if step.kind == StepKind::Deploy && !service.is_rolling_back() && !service.spec.mode.is_job() {
        return pass.keep(step, UndoObstacle::Overwritten);
    }

    let (state, tasks) = (pass.state, Convergence::of(pass.state, service));
    let is_monitored = service.update.as_ref().is_some_and(|update| update.state.is_under_way());
    if service.spec.mode.is_job() || (tasks.is_reached() && !tasks.is_stopping && !is_monitored) {
        return pass.set_phase(step, StepPhase::RolledBack);
    }

    let update = service.update.as_ref().map(|update| &update.state).filter(|state| state.is_paused());
    let failed = update.and_then(|it| state.task(it.failed_task()?)).map(AsRef::as_ref);
    let failed =
        failed.or_else(|| tasks.failed.first().copied()).or_else(|| crash_loop(state, service, step));
    let why = failed.map(|task| task_failure(state, task));
    let why = why.or_else(|| update?.failure().map(|it| format!("the rollback is paused {it}")));

    if let Some(why) = why.or_else(|| timed_out(pass, service, step)) {
        // Managers of version 0.4 store no obstacle, and would take the step for a success.
        let has_returned = tasks.outdated.is_empty() && state.needs() >= PAUSE_SINCE;
        let phase = if has_returned { StepPhase::RolledBack } else { StepPhase::Kept };
        pass.record(StepStatus { phase, obstacle: Some(UndoObstacle::NotRunning(why)), ..step.clone() });
    }
}
