//! Checks that the services of a release form one stack.

use std::collections::BTreeSet;

use shoal_model::ServiceSpec;
use shoal_model::labels::stack_of;
use shoal_model::release::{Condition, Release, ReleaseService};
use shoal_state::store::State;

use super::error::{DialectError, Reason, Rejection, ReleaseError};

/// Checks that a release is of the same kind as its stack: a Compose project or a stack file.
///
/// # Errors
/// If the stack exists, and is of the other kind.
pub fn check_dialect(state: &State, stack: &str, is_project: bool) -> Result<(), DialectError> {
    let was_project = match state.releases().latest(stack) {
        Some(latest) => latest.project.is_some(),
        None if state.regular_services().any(|it| stack_of(&it.spec.labels) == Some(stack)) => false,
        None => return Ok(()),
    };

    match (was_project, is_project) {
        (true, false) => Err(DialectError::IsProject(stack.to_owned())),
        (false, true) => Err(DialectError::IsStack(stack.to_owned())),
        _ => Ok(()),
    }
}

pub(super) fn check(state: &State, release: &Release) -> Result<(), ReleaseError> {
    if release.services.is_empty() {
        return Err(ReleaseError::NoServices);
    }

    let mut keys = BTreeSet::new();
    let mut names = BTreeSet::new();
    let rejections = release.services.iter().filter_map(|service| {
        let is_unique = keys.insert(&service.key) && names.insert(service.spec.name.to_ascii_lowercase());
        let reason = if is_unique { fault(state, release, service)? } else { Reason::Duplicate };
        Some(Rejection { key: service.key.clone(), step: None, reason: Box::new(reason) })
    });
    ReleaseError::unless_empty(rejections.collect())
}

fn fault(state: &State, release: &Release, service: &ReleaseService) -> Option<Reason> {
    let name = &service.spec.name;
    if !is_in_stack(&service.spec, release) {
        return Some(Reason::OtherStack(release.stack.clone()));
    }
    if state.service_named(name).is_some_and(|existing| !is_in_stack(&existing.spec, release)) {
        return Some(Reason::NameTaken(name.clone()));
    }

    let is_awaited =
        release.services.iter().any(|it| it.needs.get(&service.key) == Some(&Condition::Completed));
    if is_awaited && !service.spec.mode.is_job() {
        return Some(Reason::NotAJob);
    }

    let unknown = service.needs.keys().find(|key| release.service(key).is_none());
    unknown.cloned().map(Reason::UnknownDependency)
}

fn is_in_stack(spec: &ServiceSpec, release: &Release) -> bool {
    stack_of(&spec.labels) == Some(release.stack.as_str())
}
