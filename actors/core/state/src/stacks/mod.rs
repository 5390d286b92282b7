//! The settings and variables of Compose projects.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_model::labels::{ROUTE, stack_of};
use shoal_model::release::{
    ProjectSettings, Release, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase,
};
use shoal_model::variables::Key;
use shoal_model::{PublishedHost, ServiceSpec};

use crate::store::{State, Write};
pub use crate::tables::stacks::*;

impl From<StackWrite> for Write {
    fn from(write: StackWrite) -> Self {
        Self::Stack(Box::new(write))
    }
}

/// Returns the record of a stack, which may be empty. Previews and the stacks of version 0.4 have
/// their settings only in their releases.
#[must_use]
pub fn record(state: &State, name: &str) -> Arc<Stack> {
    state.stacks.get(name).cloned().unwrap_or_else(|| {
        Arc::new(Stack {
            name: name.to_owned(),
            settings: released_settings(state, name),
            ..Stack::default()
        })
    })
}

/// Returns the settings of the latest release, without the routes of those that were undone. A wrong
/// route would fail each later release.
pub(crate) fn released_settings(state: &State, stack: &str) -> Option<Arc<ProjectSettings>> {
    let mut settings = state.releases.latest(stack)?.project.clone()?;

    let in_effect = state.releases.of_stack(stack).rfind(|it| !is_undone(it));
    if let Some(earlier) = in_effect.and_then(|it| it.project.as_ref()) {
        Arc::make_mut(&mut settings).routes.clone_from(&earlier.routes);
    }
    Some(settings)
}

/// Returns the settings that the next release starts from. They include the host names that a user
/// has added to a service directly, which only a request may remove.
#[must_use]
pub fn settings(state: &State, stack: &str) -> Option<Arc<ProjectSettings>> {
    let mut settings = record(state, stack).settings.clone()?;
    let is_settled = state.releases.of_stack(stack).all(|it| it.status.phase.is_finished());
    let Some(live) = state.releases.last_successful(stack).filter(|_| is_settled) else {
        return Some(settings);
    };

    // A release that has failed can leave its host names behind.
    let since = state.releases.of_stack(stack).filter(|it| it.number >= live.number);
    let released = BTreeSet::from_iter(since.flat_map(|it| &it.services).flat_map(|it| addresses(&it.spec)));

    for wanted in &live.services {
        let Some(service) = state.service_named(&wanted.spec.name) else { continue };
        if let Some(routes) = service.spec.labels.get(ROUTE.key)
            && addresses(&service.spec).any(|address| !released.contains(&address))
        {
            Arc::make_mut(&mut settings).routes.insert(wanted.key.clone(), routes.clone());
        }
    }
    Some(settings)
}

/// Returns the host names and paths of a service's routes.
pub fn addresses(spec: &ServiceSpec) -> impl Iterator<Item = String> + use<> {
    ROUTE.stored(&spec.labels).unwrap_or_default().into_iter().map(|it| PublishedHost::address(&it))
}

/// Returns the settings of a service's project, and its key in them.
#[must_use]
pub fn settings_of<'a>(state: &State, spec: &'a ServiceSpec) -> Option<(Arc<ProjectSettings>, &'a str)> {
    let stack = stack_of(&spec.labels)?;
    let key = spec.name.strip_prefix(stack)?.strip_prefix('_')?;

    // A record also stays while a stack file has taken its name.
    state.releases.latest(stack)?.project.as_ref()?;
    Some((record(state, stack).settings.clone()?, key))
}

/// Returns the release that runs, or that will if it succeeds.
#[must_use]
pub fn live_release<'a>(state: &'a State, stack: &str) -> Option<&'a Arc<Release>> {
    let is_live = |phase: ReleasePhase| phase == ReleasePhase::Succeeded || !phase.is_finished();
    state.releases.of_stack(stack).rfind(|it| is_live(it.status.phase))
}

/// Returns the services of the releases that are unfinished or in effect, from the newest. They need not
/// exist.
pub fn declared_services<'a>(
    state: &'a State,
    stack: &str,
) -> impl Iterator<Item = &'a Arc<ReleaseService>> + use<'a> {
    let mut releases = Vec::new();
    for release in state.releases.of_stack(stack).rev().filter(|it| !is_undone(it)) {
        releases.push(release);
        if release.status.phase.is_finished() {
            break;
        }
    }

    // A first release can be undone only in part.
    releases.extend(state.releases.latest(stack).filter(|_| releases.is_empty()));
    releases.into_iter().flat_map(|release| &release.services)
}

const fn is_undone(release: &Release) -> bool {
    matches!(release.status.phase, ReleasePhase::RolledBack | ReleasePhase::Canceled)
}

/// Returns the variables whose stored values do not run. They have changed since the live release, or
/// a later one has failed and left a service with other values.
#[must_use]
pub fn pending_variables(state: &State, stack: &str) -> BTreeSet<Key> {
    let variables = &record(state, stack).variables;
    let Some(live) = live_release(state, stack) else { return BTreeSet::new() };

    let mut pending = match &live.input {
        Some(input) => input.outdated(variables),
        None => variables.iter().filter(|(_, it)| it.is_override).map(|(key, _)| key).collect(),
    };

    let later = state.releases.of_stack(stack).filter(|it| it.number > live.number && has_left_services(it));
    pending.extend(later.filter_map(|it| it.input.as_ref()).flat_map(|input| input.outdated(variables)));
    pending
}

/// Returns whether a release has written a service, and not undone that.
pub(crate) fn has_left_services(release: &Release) -> bool {
    release.status.steps.iter().any(|step| {
        step.kind == StepKind::Deploy
            && step.change != StepChange::Unchanged
            && !matches!(step.phase, StepPhase::RolledBack | StepPhase::Skipped)
    })
}

/// Returns whether a stack is one preview.
#[must_use]
pub fn is_preview(state: &State, stack: &str) -> bool {
    state.tenants.of_stack(stack).is_some_and(|tenant| tenant.preview_name(stack).is_some())
}
