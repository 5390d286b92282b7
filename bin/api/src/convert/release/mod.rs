//! Converts releases to JSON.

mod changes;
mod steps;

use shoal_api_types::{terms, v1};
use shoal_control::problems::task_failure;
use shoal_model::release::{FailureCause, Origin, ProjectSettings, Release, ReleaseFailure, ReleasePhase};
use shoal_model::{UpdateFailure, variables};
use shoal_state::store::State;

pub(crate) use self::changes::{pending_changes, revision_changes};
use self::steps::key_of;
use super::changes::Audience;
use super::stack::code_json;
use crate::clock;

pub(crate) fn release_json(state: &State, release: &Release, audience: Audience) -> v1::Release {
    let releases = state.releases();
    let is_current = releases.last_successful(&release.stack).is_some_and(|it| it.id == release.id);

    v1::Release {
        stack: release.stack.clone(),
        number: release.number,
        author: release.author.to_string(),
        created_at: clock::text(release.meta.created_at),
        finished_at: release.status.ended_at.map(clock::text),
        rollback_to: match release.origin {
            Origin::Deploy | Origin::ImageUpdate { .. } => None,
            Origin::Rollback { to } => Some(to),
        },
        commit: release.commit.clone().unwrap_or_default(),
        code: release.code.as_deref().map(code_json),
        changed_variables: changed_variables(state, release),
        has_source: release.source.is_some(),
        project: release.project.as_deref().map(project_json),
        is_current,
        phase: release.status.phase_name().to_owned(),
        unused_volumes: Vec::from_iter(
            release.status.unpinned_volumes.iter().filter(|name| state.volume(name).is_some()).cloned(),
        ),
        failure: release.status.failure.as_ref().map(|failure| failure_json(state, release, failure)),
        steps: steps::of(state, release),
        changes: changes::since_previous(state, release, audience),
        drift: if is_current { drift(state, &release.stack, audience) } else { Vec::new() },
    }
}

/// Returns how a stack differs from its last successful release, unless another one is active.
pub(crate) fn drift(state: &State, stack: &str, audience: Audience) -> Vec<v1::ObjectChange> {
    let releases = state.releases();
    let current = releases.last_successful(stack).filter(|_| releases.active(stack).is_none());
    current.map(|release| changes::drift(state, release, audience)).unwrap_or_default()
}

fn changed_variables(state: &State, release: &Release) -> Vec<String> {
    let mut earlier = state.releases().of_stack(&release.stack).filter(|it| it.number < release.number);
    let previous = earlier.rfind(|it| it.status.phase == ReleasePhase::Succeeded);

    let inputs = previous.and_then(|it| it.input.as_ref()).zip(release.input.as_ref());
    inputs.map(|(old, new)| variables::names(&old.variables.difference(&new.variables))).unwrap_or_default()
}

pub(crate) fn project_json(settings: &ProjectSettings) -> v1::ProjectSettings {
    v1::ProjectSettings {
        is_copy: settings.is_copy,
        paths: settings.path_names(),
        routes: settings.routes.clone(),
        backups: settings.backups.clone(),
        selection: settings.selection.clone(),
    }
}

fn failure_json(state: &State, release: &Release, failure: &ReleaseFailure) -> v1::ReleaseFailure {
    let message = match (&failure.cause, failure.task.and_then(|id| state.task(id))) {
        (FailureCause::Update(UpdateFailure::TaskFailed(_)), Some(task)) => {
            format!("the update of {} failed: {}", failure.service, task_failure(state, task))
        }
        _ => terms::reword(&failure.to_string()),
    };

    v1::ReleaseFailure {
        key: key_of(release, &failure.service).to_owned(),
        is_stuck: matches!(
            failure.cause,
            FailureCause::Migration(_)
                | FailureCause::Job(_)
                | FailureCause::Tasks(_)
                | FailureCause::NoProgress(_)
        ),
        message,
        task_id: failure.task.map(|id| id.to_string()).unwrap_or_default(),
    }
}
