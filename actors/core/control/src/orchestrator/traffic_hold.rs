//! Keeps one old task of a service running until a release has checked the new ones, and all of
//! them once it has failed.
//!
//! A task without a health check counts as running before it listens, so an update could otherwise
//! replace all tasks before any node has reported a wrong port.

use shoal_model::labels::{stack_of, start_first_warning};
use shoal_model::release::StepKind;
use shoal_model::{Service, Task, UpdateState};
use shoal_state::store::State;

use super::outdated::has_outdated_spec;

/// Returns whether an update must not stop the outdated task `old` yet.
pub(super) fn holds(state: &State, service: &Service, old: &Task) -> bool {
    // A new task may be waiting for the old one to unlock its data.
    if !awaits_traffic(state, service) || start_first_warning(&service.spec).is_some() {
        return false;
    }

    let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    let serving = live.filter(|task| task.is_running_healthy() && state.is_running(task));
    let (outdated, new): (Vec<_>, Vec<_>) = serving.partition(|task| has_outdated_spec(state, service, task));

    // Without a new task there is nothing to check, as when a single replica stops first.
    !new.is_empty() && outdated.iter().max_by_key(|task| task.slot).is_some_and(|last| last.id == old.id)
}

/// Returns whether the service's update is paused, and its release has failed or was canceled.
pub(super) fn is_halted(state: &State, service: &Service) -> bool {
    if !service.update.as_ref().is_some_and(|update| matches!(update.state, UpdateState::Paused(_))) {
        return false;
    }

    let mut releases = state.releases().of_stack(stack_of(&service.spec.labels).unwrap_or_default());
    releases.any(|release| {
        let step = release.status.step(&service.spec.name, StepKind::Deploy);
        release.status.is_stopped() && step.is_some_and(|step| step.index == service.task_spec_version)
    })
}

fn awaits_traffic(state: &State, service: &Service) -> bool {
    let release = stack_of(&service.spec.labels).and_then(|stack| state.releases().active(stack));
    let step = release.and_then(|release| release.status.step(&service.spec.name, StepKind::Deploy));
    let is_rollback = service.is_rolling_back();

    !is_rollback && step.is_some_and(|step| step.awaits_traffic)
}
