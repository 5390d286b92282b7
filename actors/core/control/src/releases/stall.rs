//! Recognizes services that will not converge, although the orchestrator keeps trying.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::{PROGRESS_DEADLINE, stack_of};
use shoal_model::release::{Release, StepChange, StepKind, StepStatus};
use shoal_model::{Service, Slot, Task, TaskState, Timestamp, has_latest_spec};
use shoal_state::store::State;

use super::pass::Pass;
use crate::orchestrator::{Convergence, hold_reason};
use crate::task_text::task_message;

/// Number of exits in one slot that fail a step, unless the service limits its attempts itself.
const EXITS_MAX: u32 = 3;
/// Time for which no node may be working on a step, unless the service sets a progress deadline.
const BLOCKED_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the task that best explains a slot whose tasks have kept exiting during the step.
pub(super) fn crash_loop<'a>(state: &'a State, service: &Service, step: &StepStatus) -> Option<&'a Task> {
    let policy = &service.spec.task.restart;
    if policy.max_attempts > 0 && policy.window.is_zero() {
        return None;
    }

    let has_exited = |task: &Task| match task.status.state {
        TaskState::Failed | TaskState::Rejected => true,
        TaskState::Complete => task.desired > TaskState::Running,
        _ => false,
    };
    let recent = || {
        let tasks = state.tasks_of_service(service.id).map(Arc::as_ref);
        tasks.filter(|task| has_latest_spec(service, task) && task.meta.revision > step.index)
    };

    // The history may be too short to hold the exits, so the tasks' own counters are used as well.
    let is_new = service.task_spec_version >= step.index;
    let mut exits: BTreeMap<Slot, u32> = BTreeMap::new();
    let looping = recent().find(|task| {
        let seen = exits.entry(task.slot).or_default();
        *seen += u32::from(has_exited(task));

        let earlier = if is_new { task.attempts } else { task.restarts };
        *seen >= EXITS_MAX || (earlier >= EXITS_MAX && task.meta.created_at >= step.started_at)
    })?;

    recent()
        .filter(|task| task.slot == looping.slot)
        .max_by_key(|task| (has_exited(task), task.meta.revision))
}

/// Returns whether the crash loop that `task` explains may continue, and sets a timer for its deadline.
/// Many projects rely on restarts until their database has initialized, and no version serves yet.
pub(super) fn tolerates_exits(
    pass: &mut Pass<'_>,
    service: &Service,
    step: &StepStatus,
    task: &Task,
) -> bool {
    let (state, release) = (pass.state, pass.release);
    let good = state.releases().last_successful(&release.stack);
    let is_first = step.change != StepChange::Updated
        && good.is_none_or(|good| good.service_named(&step.service).is_none());

    // Waiting does not help a container that cannot start.
    let has_run = !task.status.state.is_terminal()
        || task.status.container.as_ref().is_some_and(|container| container.exit_code.is_some());
    if !is_first || !has_run || !release.service_named(&step.service).is_some_and(|it| it.tolerates_exits) {
        return false;
    }

    let end = step.started_at.max(pass.since).plus(service.spec.settings().progress_deadline());
    if end > pass.now {
        pass.wake(end);
    }
    end > pass.now || Convergence::of(state, service).is_reached()
}

/// Returns the reason if nothing has happened to a service for too long. Otherwise sets a timer.
pub(super) fn timed_out(pass: &mut Pass<'_>, service: &Service, step: &StepStatus) -> Option<String> {
    let state = pass.state;

    // The service's own time covers a promotion and the start of a rollback.
    let began_at = step.started_at.max(service.meta.updated_at);
    let tasks = state.tasks_of_service(service.id);
    let progress_at = tasks.map(|task| last_progress(task)).fold(began_at.max(pass.since), Timestamp::max);

    // Unlike a timer that is too long, one that is too short would undo a working release.
    let end = progress_at.plus(time_limit(state, service));
    if end > pass.now {
        pass.wake(end);
        return None;
    }

    Some(obstacle(state, service).unwrap_or_else(|| "its tasks have stopped changing".to_owned()))
}

/// A node's reports are progress, including those about downloads. The scheduler's reasons are not.
fn last_progress(task: &Task) -> Timestamp {
    let is_placed = task.status.state > TaskState::Pending;
    let at = if is_placed { task.meta.updated_at } else { task.meta.created_at };
    at.max(task.start_after.unwrap_or_default())
}

fn time_limit(state: &State, service: &Service) -> Duration {
    let (spec, tasks) = (&service.spec, Convergence::of(state, service));
    let is_starting = tasks.waiting.iter().any(|task| task.occupies_node() && !state.is_on_down_node(task));
    let is_blocked = !is_starting && !tasks.is_stopping && obstacle(state, service).is_some();

    let limit = if is_blocked && !PROGRESS_DEADLINE.is_set(&spec.labels) {
        BLOCKED_TIME_MAX
    } else {
        spec.settings().progress_deadline().saturating_add(spec.task.container.stop_grace())
    };

    // An update does nothing during these periods.
    let configs = spec.update.iter().chain(&spec.rollback);
    let pauses = configs.flat_map(|it| [it.delay, it.monitor]).chain(spec.settings().rollout().watch);
    pauses.fold(limit, Duration::saturating_add)
}

/// Explains why a task of the service does not run, or is not replaced.
pub(crate) fn obstacle(state: &State, service: &Service) -> Option<String> {
    if state.is_held(service.id) {
        return Some("the service is held after a restore: run `shoal cluster backup status`".to_owned());
    }

    let tasks = Convergence::of(state, service);
    if tasks.wanted == 0 && service.spec.mode.is_global() {
        return Some("no node is eligible to run this global service".to_owned());
    }

    let waiting =
        tasks.waiting.iter().filter(|task| task.is_live()).map(|task| (task, task_message(state, task)));
    let held = tasks.outdated.iter().filter_map(|task| Some((task, hold_reason(state, task)?)));
    let (task, why) = waiting.chain(held).find(|(_, why)| !why.is_empty())?;
    Some(format!("{}: {why}", task.slot_name()))
}

/// Returns the release since which the tasks of a service keep crashing, and the latest of those tasks.
pub(crate) fn last_crash<'a>(state: &'a State, service: &Service) -> Option<(&'a Release, &'a Task)> {
    let name = &service.spec.name;
    let release = state.releases().of_stack(stack_of(&service.spec.labels)?).find(|release| {
        let step = release.status.step(name, StepKind::Deploy);
        release.status.crashing_services.contains(name)
            && step.is_some_and(|it| it.index == service.task_spec_version)
    })?;

    let tasks = state.tasks_of_service(service.id).filter(|task| has_latest_spec(service, task));
    let failed = tasks.filter(|task| match task.status.state {
        TaskState::Complete => service.spec.is_server() && task.desired != TaskState::Remove,
        other => other == TaskState::Failed,
    });
    Some((release, failed.max_by_key(|task| task.meta.updated_at)?))
}

/// Returns the latest crash of such a service, unless a release has seen its tasks last longer since.
pub(super) fn unexplained_crash<'a>(state: &'a State, service: &Service) -> Option<&'a Task> {
    let (release, task) = last_crash(state, service)?;
    let observed_at = state.releases().last_successful(&release.stack)?.status.ended_at?;
    (task.meta.updated_at > observed_at).then_some(task)
}
