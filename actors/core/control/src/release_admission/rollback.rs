//! Builds the release that returns a stack to an earlier one.

use std::sync::Arc;

use rand::RngCore;
use shoal_model::labels::SCALE;
use shoal_model::release::{
    Origin, ProjectSettings, Release, ReleasePhase, ReleaseService, StepChange, StepKind,
};
use shoal_model::{Author, ReleaseId, Service, ServiceId, ServiceSpec};
use shoal_state::rollback::{Scope, kept_secrets_warning, restored_spec};
use shoal_state::store::State;

use super::error::RollbackError;
use super::kept_settings::{keep_backups, keep_routes, lost_routes_warning};
use crate::admission::have_same_registry;
use crate::releases::{changes_services, has_data, omitted_services};
use crate::uploads::unavailable;

#[derive(Debug)]
pub struct Rollback {
    pub release: Release,
    /// What the rollback does not undo.
    pub warnings: Vec<String>,
}

/// Returns a release with the specs and images of release `to`, by default the last successful one
/// before the latest. If the latest has succeeded, the default skips those that would change nothing.
/// It keeps rotated secrets, registry credentials, autoscaled replica counts, backups and the host
/// names that a project remembers.
///
/// # Errors
/// If that release is not retained, or has not succeeded: its migrations may not have run.
pub fn rollback(
    state: &State,
    stack: &str,
    to: Option<u32>,
    author: Author,
    rng: &mut dyn RngCore,
) -> Result<Rollback, RollbackError> {
    if let Some(number) = to {
        return Ok(rollback_to(state, target(state, stack, number)?, author, rng));
    }

    // After a failure, going further back would undo the release that still works.
    let mut releases = state.releases().of_stack(stack).rev();
    let is_settled = releases.next().is_some_and(|latest| has_succeeded(latest));

    releases
        .filter(|earlier| has_succeeded(earlier))
        .map(|earlier| rollback_to(state, earlier, author.clone(), rng))
        .find(|it| !is_settled || changes_services(state, &it.release))
        .ok_or_else(|| RollbackError::NoEarlierRelease(stack.to_owned()))
}

fn rollback_to(state: &State, target: &Release, author: Author, rng: &mut dyn RngCore) -> Rollback {
    let stack = target.stack.as_str();
    let later: Vec<&Release> =
        state.releases().of_stack(stack).filter(|it| it.number > target.number).map(Arc::as_ref).collect();

    // A service that someone has added by other means, or that has data, is never removed.
    let omitted: Vec<_> = omitted_services(state, target).collect();
    let prune = !omitted.is_empty()
        && omitted.iter().all(|it| !has_data(state, it) && later.iter().any(|by| has_created(by, it)));

    let services = target.services.iter().map(|service| restored(state, target, service, rng)).collect();
    let release = Release {
        origin: Origin::Rollback { to: target.number },
        commit: target.commit.clone(),
        source: target.source.clone(),
        project: restored_project(state, target),
        prune,
        ..Release::new(ReleaseId::random(rng), stack, author, services)
    };

    let number = target.number;
    let outcome = if prune { "is removed" } else { "stays: remove it with `shoal service rm`" };
    let mut warnings: Vec<_> = omitted
        .iter()
        .map(|it| format!("{} is not in release {number}, and {outcome}", it.spec.name))
        .collect();
    if later.iter().flat_map(|it| &it.services).any(|it| it.has_migrations()) {
        warnings.push(format!("migrations are not undone: release {number} must work with the current data"));
    }
    for (original, service) in target.services.iter().zip(&release.services) {
        warnings.extend(kept_secrets_warning(&original.spec.task, &service.spec));
        warnings.extend(older_image_warning(state, service));
        warnings.extend(lost_routes_warning(state, service));
        warnings.extend(lost_upload_warning(state, service));
    }

    Rollback { release, warnings }
}

fn target<'a>(state: &'a State, stack: &str, number: u32) -> Result<&'a Release, RollbackError> {
    let releases = || state.releases().of_stack(stack).map(Arc::as_ref).filter(|it| has_succeeded(it));

    releases().find(|it| it.number == number).ok_or_else(|| {
        let successful = releases().map(|it| it.number).collect();
        RollbackError::InvalidTarget { number, successful }
    })
}

fn has_succeeded(release: &Release) -> bool {
    release.status.phase == ReleasePhase::Succeeded
}

/// Returns the latest settings, because a path that has become a volume must stay one. Only the
/// selected files are those of `target`, which its specs came from.
fn restored_project(state: &State, target: &Release) -> Option<Arc<ProjectSettings>> {
    let mut project = state.releases().latest(&target.stack)?.project.clone()?;
    if let Some(earlier) = &target.project {
        Arc::make_mut(&mut project).selection.clone_from(&earlier.selection);
    }
    Some(project)
}

fn restored(
    state: &State,
    target: &Release,
    service: &ReleaseService,
    rng: &mut dyn RngCore,
) -> ReleaseService {
    let current = state.service_named(&service.spec.name);

    let mut spec = restored_spec(state, current.map(|it| &it.spec), &service.spec, Scope::Stack);
    if let Some(current) = current {
        keep_credentials(&current.spec, &mut spec);
        keep_backups(&current.spec.labels, &mut spec.labels);

        let project = state.releases().latest(&target.stack).and_then(|latest| latest.project.as_ref());
        if project.is_some_and(|it| it.routes.contains_key(&service.key)) {
            keep_routes(&current.spec.labels, &mut spec.labels, target);
        }
    } else if let Some(last) =
        state.releases().of_stack(&target.stack).rev().find_map(|it| it.service(&service.key))
    {
        keep_backups(&last.spec.labels, &mut spec.labels);
    }

    ReleaseService {
        id: current.map_or_else(|| ServiceId::random(rng), |it| it.id),
        specifies_replicas: service.specifies_replicas && !SCALE.is_set(&spec.labels),
        spec,
        ..service.clone()
    }
}

/// The credentials of an earlier release may have expired.
fn keep_credentials(current: &ServiceSpec, restored: &mut ServiceSpec) {
    let current = &current.task.container;
    if have_same_registry(&current.image, &restored.task.container.image) && current.registry_auth.is_some() {
        Arc::make_mut(&mut restored.task).container.registry_auth.clone_from(&current.registry_auth);
    }
}

fn has_created(release: &Release, service: &Service) -> bool {
    let step = release.status.step(&service.spec.name, StepKind::Deploy);
    step.is_some_and(|step| step.change == StepChange::Created)
}

fn lost_upload_warning(state: &State, service: &ReleaseService) -> Option<String> {
    let what = unavailable(state, &service.spec)?;
    Some(format!(
        "{} may fail to start, because no available manager has its {what}: run `shoal deploy` from the \
         earlier commit instead",
        service.key
    ))
}

fn older_image_warning(state: &State, service: &ReleaseService) -> Option<String> {
    let deployed = state.service_named(&service.spec.name)?;
    let current = &deployed.spec.task.container;
    let older = &service.spec.task.container;

    let is_replaced = current.image != older.image
        || current.resolved_image != older.resolved_image
        || current.uploaded_image != older.uploaded_image;
    (is_replaced && has_data(state, deployed)).then(|| {
        format!("{} keeps its volumes, whose files the older image {} may not read", service.key, older.image)
    })
}
