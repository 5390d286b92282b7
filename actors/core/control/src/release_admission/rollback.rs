//! Builds the release that returns a stack to an earlier one.

use std::sync::Arc;

use rand::Rng;
use shoal_model::labels::SCALE;
use shoal_model::release::{
    Code, Origin, ProjectSettings, Release, ReleasePhase, ReleaseService, StepChange, StepKind,
};
use shoal_model::variables::Variables;
use shoal_model::{Author, ReleaseId, Service, ServiceId, ServiceSpec};
use shoal_state::rollback::{Scope, kept_secrets_warning, restored_spec};
use shoal_state::stacks::{self, addresses};
use shoal_state::store::State;

use super::error::RollbackError;
use super::variables::{self, VariableChoice};
use crate::admission::have_same_registry;
use crate::admission::kept_settings::{drop_withdrawn, keep_backups, keep_routes};
use crate::releases::{changes_services, has_data, leaves_no_data, omitted_services};
use crate::uploads::unavailable;

#[derive(Debug)]
pub struct Rollback {
    pub release: Release,
    /// The stack's variables from then on, if the rollback concerns them.
    pub variables: Option<Variables>,
    /// What the rollback does not undo.
    pub warnings: Vec<String>,
}

/// Returns a release with the specs and images of [`rollback_target`]. It keeps rotated secrets,
/// registry credentials, autoscaled replica counts, and the stack's backups and host names.
///
/// # Errors
/// If there is no such release, or if it has other variables and `choice` does not settle them.
pub fn rollback(
    state: &State,
    stack: &str,
    to: Option<u32>,
    choice: Option<VariableChoice>,
    author: Author,
    rng: &mut dyn Rng,
) -> Result<Rollback, RollbackError> {
    let mut target = rollback_target(state, stack, to, rng)?.clone();
    let variables = variables::settle(state, &mut target, choice)?;

    Ok(Rollback { variables, ..rollback_to(state, &target, author, rng) })
}

/// Returns release `to`, by default the last successful one before the latest. If the latest has
/// succeeded, the default skips those that would change nothing. It always skips such a release if
/// its tasks have kept crashing.
///
/// # Errors
/// If that release is not retained, or has not succeeded: its migrations may not have run.
pub fn rollback_target<'a>(
    state: &'a State,
    stack: &str,
    to: Option<u32>,
    rng: &mut dyn Rng,
) -> Result<&'a Release, RollbackError> {
    if let Some(number) = to {
        return target(state, stack, number);
    }

    // Repeating a rollback that has failed must not lead to the release that it was meant to leave.
    let latest =
        state.releases().latest(stack).filter(|it| it.status.phase.is_finished() && !has_succeeded(it));
    if let Some(Origin::Rollback { to }) = latest.map(|it| it.origin) {
        return target(state, stack, to);
    }

    // After a failure, going further back would undo the release that still works.
    let mut releases = state.releases().of_stack(stack).rev().map(Arc::as_ref);
    let is_settled = releases.next().is_some_and(has_succeeded);

    releases
        .filter(|earlier| has_succeeded(earlier))
        .find(|it| {
            let may_stay = !is_settled && it.status.crashing_services.is_empty();
            may_stay || rollback_changes_services(state, it, rng)
        })
        .ok_or_else(|| RollbackError::NoEarlierRelease(stack.to_owned()))
}

/// Returns whether a rollback to `target` would change a service. It would not if only host names or backups
/// have changed since.
pub fn rollback_changes_services(state: &State, target: &Release, rng: &mut dyn Rng) -> bool {
    changes_services(state, &rollback_to(state, target, Author::Cluster, rng).release)
}

/// Like [`rollback`], for a release whose specs already have the intended variables.
pub fn rollback_to(state: &State, target: &Release, author: Author, rng: &mut dyn Rng) -> Rollback {
    let stack = target.stack.as_str();
    let later: Vec<&Release> =
        state.releases().of_stack(stack).filter(|it| it.number > target.number).map(Arc::as_ref).collect();

    let project = restored_project(state, target);
    let services =
        target.services.iter().map(|it| restored(state, target, project.as_deref(), it, rng)).collect();
    let mut release = Release {
        origin: Origin::Rollback { to: target.number },
        commit: target.commit.clone(),
        source: target.source.clone(),
        // The person is the author of the rollback.
        code: target.code.as_deref().map(|code| Arc::new(Code { person: String::new(), ..code.clone() })),
        input: target.input.clone(),
        project,
        ..Release::new(ReleaseId::random(rng), stack, author, services)
    };

    // A service that someone has added by other means, or whose data would be left behind, is never removed.
    let omitted: Vec<_> = omitted_services(state, target).collect();
    let is_removable =
        |it: &&Service| leaves_no_data(state, &release, it) && later.iter().any(|by| has_created(by, it));
    let prune = !omitted.is_empty() && omitted.iter().all(is_removable);
    release.prune = prune;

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
        warnings.extend(variables::environment_warning(state, service));
        warnings.extend(older_image_warning(state, service));
        warnings.extend(lost_routes_warning(state, service));
        warnings.extend(lost_upload_warning(state, service));
    }

    Rollback { release, variables: None, warnings }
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

/// Returns the stack's settings, because a path that has become a volume must stay one. Only the
/// selected files are those of `target`, which its specs came from.
fn restored_project(state: &State, target: &Release) -> Option<Arc<ProjectSettings>> {
    state.releases().latest(&target.stack)?.project.as_ref()?;

    let mut project = stacks::settings(state, &target.stack)?;
    if let Some(earlier) = &target.project {
        Arc::make_mut(&mut project).selection.clone_from(&earlier.selection);
    }
    Some(project)
}

fn restored(
    state: &State,
    target: &Release,
    settings: Option<&ProjectSettings>,
    service: &ReleaseService,
    rng: &mut dyn Rng,
) -> ReleaseService {
    let current = state.service_named(&service.spec.name);

    let mut spec = restored_spec(state, current.map(|it| &it.spec), &service.spec, Scope::Stack);
    if let Some(current) = current {
        keep_credentials(&current.spec, &mut spec);
    }

    let last = || state.releases().of_stack(&target.stack).rev().find_map(|it| it.service(&service.key));
    if let Some(labels) = current.map(|it| &it.spec.labels).or_else(|| Some(&last()?.spec.labels)) {
        let key = &service.key;
        let had_routes = target.project.as_ref().is_some_and(|it| it.routes.contains_key(key));

        if let Some((earlier, now)) = target.project.as_deref().zip(settings) {
            drop_withdrawn(earlier, now, key, labels, &mut spec.labels);
        }
        keep_backups(labels, &mut spec.labels);

        if settings.is_some_and(|it| it.routes.contains_key(key)) || had_routes && current.is_some() {
            let taken = Vec::from_iter(target.services.iter().flat_map(|it| addresses(&it.spec)));
            keep_routes(labels, &mut spec.labels, &taken);
        }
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

fn lost_routes_warning(state: &State, service: &ReleaseService) -> Option<String> {
    let mut lost = Vec::from_iter(addresses(&state.service_named(&service.spec.name)?.spec));
    lost.retain(|address| addresses(&service.spec).all(|it| it != *address));

    (!lost.is_empty())
        .then(|| format!("{} no longer serves {}, as in that release", service.key, lost.join(", ")))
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
