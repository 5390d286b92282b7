//! Lists the steps of a release, including those that have not begun.

use shoal_api_types::v1;
use shoal_control::orchestrator::task_counts;
use shoal_control::releases::{Outlook, describe_obstacle, replaces_tasks, service_of};
use shoal_model::release::{
    Release, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase, StepStatus,
};
use shoal_model::{Service, TaskState, has_latest_spec, needs_new_containers};
use shoal_state::store::State;

use crate::clock;

/// Returns the key that a service has, or would have, in the stack file.
pub(super) fn key_of<'a>(release: &'a Release, name: &'a str) -> &'a str {
    match release.service_named(name) {
        Some(service) => &service.key,
        None => name.strip_prefix(&format!("{}_", release.stack)).unwrap_or(name),
    }
}

/// Returns the steps in dependency order, followed by the removals.
pub(super) fn of(state: &State, release: &Release) -> Vec<v1::ReleaseStep> {
    let outlook = Outlook::new(state, release);
    let deployments =
        outlook.services().flat_map(|it| of_service(state, release, it, outlook.waiting_reason(it)));

    let removals = release.status.steps.iter().filter(|step| step.kind == StepKind::Remove);
    deployments.chain(removals.map(|step| step_json(state, release, &step.service, step.kind))).collect()
}

fn of_service(
    state: &State,
    release: &Release,
    service: &ReleaseService,
    waiting_reason: Option<String>,
) -> Vec<v1::ReleaseStep> {
    let name = &service.spec.name;
    let commands = (0..).zip(&service.pre_start).filter(|_| !release.origin.is_rollback());
    let mut steps: Vec<_> =
        commands.map(|(at, _)| step_json(state, release, name, StepKind::PreStart(at))).collect();

    let deployed = release.status.phase.is_finished().then(|| deployed_release(state, &release.stack, name));
    steps.push(v1::ReleaseStep {
        release: deployed.flatten(),
        ..step_json(state, release, name, StepKind::Deploy)
    });

    if let Some(reason) = waiting_reason {
        let running = steps.iter().position(|step| step.started_at.is_some() && step.finished_at.is_none());
        let at = running.unwrap_or(steps.len() - 1);
        let progress = &mut steps[at].progress;
        *progress = if progress.is_empty() { reason } else { format!("{progress}; {reason}") };
    }
    steps
}

fn step_json(state: &State, release: &Release, service: &str, kind: StepKind) -> v1::ReleaseStep {
    let key = key_of(release, service);
    let is_job = release.service_named(service).is_some_and(|it| it.spec.mode.is_job());
    let (kind_name, name) = match kind {
        StepKind::PreStart(at) => ("pre_start", format!("{key} pre_start {}", at + 1)),
        StepKind::Deploy if is_job => ("job", key.to_owned()),
        StepKind::Deploy => ("service", key.to_owned()),
        StepKind::Remove => ("remove", key.to_owned()),
    };

    let status = &release.status;
    let is_skipped = status.phase.is_finished()
        || status.failure.is_some()
        || status.step(service, StepKind::Deploy).is_some();
    let pending = v1::ReleaseStep {
        kind: kind_name.to_owned(),
        name,
        key: key.to_owned(),
        service: service.to_owned(),
        phase: if is_skipped { "skipped" } else { "waiting" }.to_owned(),
        is_new: kind == StepKind::Deploy && state.service_named(service).is_none(),
        ..v1::ReleaseStep::default()
    };
    let Some(step) = status.step(service, kind) else { return pending };

    let written = service_of(state, release, step);
    let rolling = written.filter(|it| !step.phase.is_finished() && !it.spec.mode.is_job());
    v1::ReleaseStep {
        service_id: written.map(|it| it.id.to_string()).unwrap_or_default(),
        phase: phase_name(step).to_owned(),
        is_new: kind == StepKind::Deploy && step.change == StepChange::Created,
        progress: rolling.map(|it| progress(state, it)).unwrap_or_default(),
        obstacle: describe_obstacle(state, release, step).unwrap_or_default(),
        warning: step.warning.clone().unwrap_or_default(),
        started_at: Some(clock::text(step.started_at)),
        finished_at: step.ended_at.map(clock::text),
        task_id: step.task.map(|id| id.to_string()).unwrap_or_default(),
        ..pending
    }
}

fn phase_name(step: &StepStatus) -> &'static str {
    match step.phase {
        StepPhase::Running => "running",
        StepPhase::AwaitingPromotion => "awaiting_promotion",
        StepPhase::Succeeded if step.change == StepChange::Unchanged => "unchanged",
        StepPhase::Succeeded => "succeeded",
        StepPhase::Failed => "failed",
        StepPhase::Canceled => "canceled",
        StepPhase::RollingBack => "rolling_back",
        StepPhase::RolledBack => "rolled_back",
        StepPhase::Kept => "kept",
        StepPhase::Skipped => "skipped",
    }
}

fn progress(state: &State, service: &Service) -> String {
    let ready = state.tasks_of_service(service.id).filter(|task| {
        task.is_live()
            && task.status.state == TaskState::Running
            && !state.is_on_down_node(task)
            && (has_latest_spec(service, task) || !needs_new_containers(&task.spec, &service.spec.task))
    });
    format!("{} of {} tasks ready", ready.count(), task_counts(state, service).desired)
}

/// Returns the newest release that has deployed the containers which a service has now.
fn deployed_release(state: &State, stack: &str, name: &str) -> Option<u32> {
    let found = state.releases().of_stack(stack).rfind(|release| {
        has_deployed(release, name)
            && release.service_named(name).is_some_and(|service| !replaces_tasks(state, service))
    });
    found.map(|release| release.number)
}

/// Returns whether a release has succeeded, or has written the service and not rolled it back.
pub(super) fn has_deployed(release: &Release, name: &str) -> bool {
    let step = release.status.step(name, StepKind::Deploy);
    release.status.phase == ReleasePhase::Succeeded
        || step.is_some_and(|it| it.change != StepChange::Unchanged && it.phase != StepPhase::RolledBack)
}
