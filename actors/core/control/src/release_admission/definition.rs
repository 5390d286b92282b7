//! Checks that the services of a release form one stack.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::{is_system_path, stack_of};
use shoal_model::release::{Condition, Release, ReleaseService};
use shoal_model::{Mount, MountKind, Service, ServiceSpec, Slot, Task};
use shoal_state::storage::{VolumeConflict, requirement};
use shoal_state::store::State;

use super::error::{DialectError, Reason, Rejection, ReleaseError};
use crate::releases::{can_hand_over, omitted_services};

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

    let orphans = orphans_by_data(state, release);
    let mut keys = BTreeSet::new();
    let mut names = BTreeSet::new();
    let rejections = release.services.iter().filter_map(|service| {
        let is_unique = keys.insert(&service.key) && names.insert(service.spec.name.to_ascii_lowercase());
        let reason = if is_unique {
            fault(state, release, service)
                .or_else(|| second_writer(state, release, &orphans, &service.spec))?
        } else {
            Reason::Duplicate
        };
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

    if let Some(conflict) = unplaceable_checkout(state, service) {
        return Some(Reason::Volume(conflict));
    }

    let unknown = service.needs.keys().find(|key| release.service(key).is_none());
    unknown.cloned().map(Reason::UnknownDependency)
}

/// Returns why a service could not be placed with the volume of a project's path. Version 0.4 can have
/// left data for it on several nodes, and only a user can choose.
fn unplaceable_checkout(state: &State, wanted: &ReleaseService) -> Option<VolumeConflict> {
    wanted.spec.task.container.mounts.iter().find(|mount| mount.checkout.is_some())?;

    let id = state.service_named(&wanted.spec.name).map_or(wanted.id, |service| service.id);
    let (service, task) =
        (Service::new(id, wanted.spec.clone()), Task::sample(id, &wanted.spec, Slot::Replica(1)));

    let conflict = requirement(state, &service, &task).err();
    conflict.filter(|it| matches!(it, VolumeConflict::Ambiguous { .. } | VolumeConflict::Split { .. }))
}

/// The source and the target of a mount.
type Data<'a> = (&'a str, &'a str);

/// Returns the names of the services that a project omits, by the data that they keep writing to.
/// Stack files are exempt, as in Swarm.
fn orphans_by_data<'a>(state: &'a State, release: &'a Release) -> BTreeMap<Data<'a>, &'a str> {
    omitted_services(state, release)
        .filter(|it| release.project.is_some() && !it.spec.mode.is_job())
        .flat_map(|it| written_data(&it.spec).map(move |data| (data, it.spec.name.as_str())))
        .collect()
}

/// Rejects a renamed service that could run under both of its names.
fn second_writer(
    state: &State,
    release: &Release,
    orphans: &BTreeMap<Data<'_>, &str>,
    spec: &ServiceSpec,
) -> Option<Reason> {
    if state.service_named(&spec.name).is_some() {
        return None;
    }

    written_data(spec).find_map(|(source, target)| {
        let writer = *orphans.get(&(source, target))?;
        let reason = Reason::DataInUse { writer: writer.to_owned(), data: source.to_owned() };
        (!can_hand_over(state, release, spec, source)).then_some(reason)
    })
}

fn written_data(spec: &ServiceSpec) -> impl Iterator<Item = Data<'_>> {
    let is_data = |mount: &&Mount| {
        mount.kind == MountKind::Volume && !mount.source.is_empty() && mount.files.is_none()
            || mount.kind == MountKind::Bind && !is_system_path(&mount.source)
    };

    let written = spec.task.container.mounts.iter().filter(|mount| !mount.read_only);
    written.filter(is_data).map(|mount| (mount.source.as_str(), mount.target.as_str()))
}

fn is_in_stack(spec: &ServiceSpec, release: &Release) -> bool {
    stack_of(&spec.labels) == Some(release.stack.as_str())
}
