//! Tenants, which isolate stacks from each other and from the hosts.
//!
//! A name determines its owner, because a tenant reserves the prefixes of its stacks. Each write is
//! checked against its owner's profile, whoever makes it. No check compares an object with those
//! of other owners, except when a tenant itself changes.

mod adoption;
mod check;
mod error;
mod leftovers;
mod nodes;
mod objects;
mod preview;
#[cfg(test)]
mod preview_tests;
mod profile;
mod quota;
#[cfg(test)]
mod tests;
mod view;
mod volumes;

use std::sync::Arc;

pub use adoption::{Obstacle, adopt, register};
pub(crate) use adoption::{history_removals, is_allowed};
use check::{Check, NO_UNDO};
use error::Denial;
pub(crate) use error::{ConflictCause, TenantConflict};
pub(crate) use leftovers::check_revival;
pub use leftovers::{Leftover, leftovers};
pub use nodes::{implied_constraints, meets_constraints, owner_constraints};
pub(crate) use preview::check_preview_change;
pub use preview::{Preview, previews};
pub use profile::CAPABILITIES;
pub(crate) use quota::check_growth;
pub use quota::{allows_run, check_changes, has_too_many_stopping_tasks, usage};
use shoal_model::labels::{STACK_LABEL, stack_of};
use shoal_model::release::Release;
use shoal_model::{
    Confinement, ContentSpec, NetworkId, ObjectId, ReleaseId, Service, ServiceId, ServiceSpec, TaskSpec,
    needs_new_containers,
};

use crate::ingress;
use crate::releases::{ReleaseWrite, Releases};
use crate::rollback::{Scope, restored_spec};
use crate::store::{ApplyError, Command, ContainerChange, State, Write};
use crate::tables::protection::{ProtectionWrite, Work, WorkChange};
use crate::tables::sources::SourceWrite;
use crate::tables::stacks::Stacks;
pub use crate::tables::tenancy::*;
use crate::tables::uploads::UploadWrite;

/// Follows a stack's name in the name of the config in which the dashboard saves its file.
pub const STACK_FILE_SUFFIX: &str = "_shoal.source";

/// Returns the owner that a new secret or config gets. A new version stays with the earlier ones,
/// which can have been adopted without a prefix.
fn content_owner<'a>(state: &'a State, spec: &ContentSpec) -> Option<&'a Tenant> {
    if let Some(tenant) = state.tenants.reserving(&spec.name) {
        return Some(tenant);
    }

    let (base_name, _) = spec.version();
    // A manager of 0.3 does not find the versions of a name with uppercase letters.
    let is_hidden = state.needs < Releases::SINCE && base_name.bytes().any(|it| it.is_ascii_uppercase());
    if base_name == spec.name || is_hidden {
        return None;
    }

    let versions = state.content_versions(spec.kind, base_name);
    let other = versions.iter().find(|it| it.spec.name != spec.name)?;
    state.tenants.owner(ObjectId::Content(other.id))
}

/// Returns the owner of a service that is created, or changed from `old`.
#[must_use]
pub fn service_owner<'a>(state: &'a State, old: Option<&Service>, spec: &ServiceSpec) -> Option<&'a Tenant> {
    match old {
        Some(old) => state.tenants.owner(ObjectId::Service(old.id)),
        None => state.tenants.reserving(&spec.name),
    }
}

/// Returns the owner of a release, which is that of its stack.
pub(crate) fn release_owner(state: &State, id: ReleaseId) -> Option<&Tenant> {
    state.tenants.of_stack(&state.releases.get(id)?.stack)
}

/// Stores the owner of a new object.
pub(crate) fn assign_owner(state: &mut State, object: ObjectId) {
    let owner = match object {
        ObjectId::Content(id) => state.content(id).and_then(|it| content_owner(state, &it.spec)),
        _ => objects::describe(state, object).and_then(|it| state.tenants.reserving(it.name)),
    };

    let owner = owner.map(|tenant| tenant.name.clone());
    state.tenants.set_owner(object, owner);
}

/// Sets the restrictions of the service's owner in `spec`, and removes the short name that `stack
/// deploy` adds from shared networks, where many stacks have a `web`.
///
/// An adopted service gets the restrictions with its first change, so that deploying the rest of its
/// stack does not restart a database.
pub fn confine(state: &State, old: Option<&Service>, spec: &mut ServiceSpec) {
    restrict(state, service_owner(state, old, spec), spec);

    // A manager of 0.3 restricts the service with any write.
    let Some(old) = old.filter(|_| state.needs >= Releases::SINCE) else { return };
    if old.spec.task.confinement.is_none()
        && spec.task.confinement.is_some()
        && is_same_workload(&old.spec, spec)
    {
        Arc::make_mut(&mut spec.task).confinement = None;
    }
}

/// Returns whether `new`, without its restrictions, keeps the running tasks of `old` and adds none.
/// Labels count, because they can have commands that run in those tasks.
fn is_same_workload(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let ServiceSpec { name: _, labels, task, endpoint, mode, update: _, rollback: _ } = new;
    let unrestricted = TaskSpec { confinement: None, ..TaskSpec::clone(task) };

    !mode.is_job()
        && (labels, endpoint, mode) == (&old.labels, &old.endpoint, &old.mode)
        && (&task.placement, &task.restart) == (&old.task.placement, &old.task.restart)
        && !needs_new_containers(&old.task, &unrestricted)
}

fn restrict(state: &State, tenant: Option<&Tenant>, spec: &mut ServiceSpec) {
    let confinement = tenant.map(|tenant| confinement(tenant, &spec.name));
    if spec.task.confinement != confinement {
        Arc::make_mut(&mut spec.task).confinement = confinement;
    }

    let Some(tenant) = tenant else { return };
    let is_short = |alias: &str| {
        let stack = spec.name.strip_suffix(alias).and_then(|start| start.strip_suffix('_'));
        stack.is_some_and(|stack| tenant.has_stack(stack)) && !tenant.has_name(alias)
    };

    let mut networks = spec.task.networks.clone();
    for attachment in &mut networks {
        if !owns_network(state, tenant, attachment.network) {
            attachment.aliases.retain(|alias| !is_short(alias));
        }
    }

    if networks != spec.task.networks {
        Arc::make_mut(&mut spec.task).networks = networks;
    }
}

/// Returns the restrictions of a tenant's service. That of a preview has only the preview's volumes.
pub(crate) fn confinement(tenant: &Tenant, service: &str) -> Arc<Confinement> {
    let stacks = match tenant.preview_of(service) {
        Some(stack) => [stack.to_owned()].into(),
        None => tenant.stacks.clone(),
    };

    Arc::new(Confinement {
        tenant: tenant.name.clone(),
        tenant_created_at: tenant.created_at,
        stacks,
        volumes: volumes::granted(tenant).cloned().collect(),
        memory_bytes: tenant.limit(Quota::TaskMemory),
        pids: tenant.limit(Quota::TaskPids),
    })
}

fn owns_network(state: &State, tenant: &Tenant, id: NetworkId) -> bool {
    state.tenants.owner(ObjectId::Network(id)).is_some_and(|owner| owner.name == tenant.name)
}

/// Requires that a [confined](confine) service may be created, or changed from `old`. `author` is
/// the tenant of the client, or `None` for an administrator.
///
/// # Errors
/// [`ApplyError::Denied`] with the field, and the grant if one would allow it.
pub fn check_service(
    state: &State,
    author: Option<&str>,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), ApplyError> {
    let owner = service_owner(state, old, spec);
    check(state, author, owner, |check| check.service(old, spec))
}

/// Requires that the new routes of a service are valid, and that no other service of its owner has
/// them.
///
/// # Errors
/// [`ApplyError::InvalidRoute`] with the label.
pub fn check_routes(state: &State, id: ServiceId, spec: &ServiceSpec) -> Result<(), ApplyError> {
    let old = state.service(id).map(AsRef::as_ref);
    let owner = service_owner(state, old, spec);
    ingress::check_service(state, owner, id, spec)
}

/// Requires that a standalone container may have this name.
///
/// # Errors
/// [`ApplyError::Denied`] if a tenant has reserved it.
pub fn check_container_name(state: &State, name: &str) -> Result<(), ApplyError> {
    check(state, None, None, |check| check.unreserved("Name", name, NO_UNDO))
}

/// Returns the deployer's tenant that owns the target of `write`. A command has one author,
/// so it cannot combine the rights or quotas of several tenants.
#[must_use]
pub fn author_of<'a>(state: &State, tenants: &[&'a str], write: &Write) -> Option<&'a str> {
    let is_owner = |name: &&str| match write {
        Write::Audit(object, _) => {
            object.and_then(|it| state.tenants.owner(it)).is_some_and(|it| it.name == *name)
        }
        // Only the owner gets the same decision as an administrator.
        _ => check_write(state, Some(name), write) == check_write(state, None, write),
    };
    tenants.iter().copied().find(is_owner)
}

/// Requires that `author` may make `write`, and that the result suits the object's owner.
pub(crate) fn check_write(state: &State, author: Option<&str>, write: &Write) -> Result<(), ApplyError> {
    if author.is_none() && state.tenants.iter().len() == 0 {
        return Ok(());
    }

    let existing = |object| check(state, author, state.tenants.owner(object), |_| ());
    match write {
        Write::ServiceCreate(service) => check_service(state, author, None, &service.spec),
        Write::ServiceSpec(id, spec) => {
            let old = state.service(*id).ok_or(ApplyError::NotFound(ObjectId::Service(*id)))?;
            check_service(state, author, Some(old), spec)
        }
        Write::NetworkCreate(network) => {
            let owner = state.tenants.reserving(&network.spec.name);
            check(state, author, owner, |check| check.network(&network.spec))
        }
        Write::ContentCreate(content) => {
            let ContentSpec { name, labels, .. } = &content.spec;
            let owner = content_owner(state, &content.spec);
            check(state, author, owner, |check| check.identity("Spec.", name, labels))
        }
        Write::ContentLabels(id, labels) => {
            let name = state.content(*id).map_or("", |content| &content.spec.name);
            let owner = state.tenants.owner(ObjectId::Content(*id));
            check(state, author, owner, |check| check.identity("Spec.", name, labels))
        }
        Write::ServiceUpdate(id, _)
        | Write::ServiceRemove(id)
        | Write::JobRerun(id)
        | Write::RunRenew { job: id, .. }
        | Write::Rollout(id, _) => existing(ObjectId::Service(*id)),
        Write::NetworkRemove(id) => existing(ObjectId::Network(*id)),
        Write::ContentRemove(id) => existing(ObjectId::Content(*id)),
        Write::Release(write) => match &**write {
            ReleaseWrite::Submit(release) => check_release(state, author, release),
            ReleaseWrite::Progress(_) | ReleaseWrite::DataRestored(_) => check(state, author, None, |_| ()),
            ReleaseWrite::Cancel { id, .. } => check(state, author, release_owner(state, *id), |_| ()),
            ReleaseWrite::RemoveAll { stack } | ReleaseWrite::RemovePreview { stack, .. } => {
                check(state, author, state.tenants.of_stack(stack), |_| ())
            }
        },
        Write::Stack(write) => check(state, author, state.tenants.of_stack(write.stack()), |_| ()),
        Write::Upload(write) => match &**write {
            UploadWrite::Add(upload) => check(state, author, state.tenants.of_stack(&upload.stack), |_| ()),
            UploadWrite::Holder { .. } | UploadWrite::Expire { .. } | UploadWrite::Evict(_) => {
                check(state, author, None, |_| ())
            }
        },
        Write::Source(write) => match &**write {
            SourceWrite::Resume { name } | SourceWrite::Report { name, .. } => {
                let owner = state.sources.get(name).and_then(|it| state.tenants.of_stack(&it.target()));
                check(state, author, owner, |_| ())
            }
            SourceWrite::Put(_) | SourceWrite::Remove { .. } => check(state, author, None, |_| ()),
        },
        Write::Protection(write) if state.needs >= Stacks::SINCE => {
            let is_own_backup = |tenant: &&Tenant| {
                matches!(&**write, ProtectionWrite::Work(Work::Backup(volume), WorkChange::Requested)
                    if state.is_volume_of(tenant, volume))
            };
            let owner = author.and_then(|name| state.tenants.get(name)).filter(is_own_backup);
            check(state, author, owner, |_| ())
        }
        Write::Audit(..) => Ok(()),
        _ => check(state, author, None, |check| match write {
            Write::Attach { networks, .. } => check.networks(networks),
            Write::ClusterVolumeCreate(volume) => check.unreserved("Name", &volume.name, NO_UNDO),
            Write::Container(write) => match &write.change {
                ContainerChange::Create(container) => check.container(container),
                ContainerChange::Rename(name) => check.unreserved("Name", name, NO_UNDO),
                _ => {}
            },
            _ => {}
        }),
    }
}

/// Requires that `author` may deploy the stack, and could write each of its services. The label
/// ties the leader's later writes to the same owner.
fn check_release(state: &State, author: Option<&str>, release: &Release) -> Result<(), ApplyError> {
    check(state, author, state.tenants.of_stack(&release.stack), |check| {
        if release.services.iter().any(|it| stack_of(&it.spec.labels) != Some(release.stack.as_str())) {
            check.forbid(&format!("Spec.Labels.{STACK_LABEL}"), "a service outside the stack", NO_UNDO);
        }
    })?;

    for service in &release.services {
        check_revival(state, &service.spec.name)?;

        let old = state.service_named(&service.spec.name).map(AsRef::as_ref);
        let mut spec = service.spec.clone();
        if let Some(old) = old {
            spec.endpoint.keep_assigned_ports(&old.spec.endpoint);
        }

        confine(state, old, &mut spec);
        check_service(state, author, old, &spec)?;
    }
    Ok(())
}

/// Requires that `author` is the owner or an administrator, and that `rules` finds no problem.
fn check<'a>(
    state: &'a State,
    author: Option<&str>,
    owner: Option<&'a Tenant>,
    rules: impl FnOnce(&mut Check<'a>),
) -> Result<(), ApplyError> {
    if let Some(author) = author
        && owner.is_none_or(|owner| owner.name != author)
    {
        return Err(Denial::not_owner(state, author).into());
    }

    let problems = Check::run(state, owner, rules);
    match Denial::of_problems(owner, &problems) {
        Some(denial) => Err(denial.into()),
        None => Ok(()),
    }
}

/// Returns the target of an automatic rollback, if the service has one that a client could restore
/// now. The leader's writes are not checked again.
#[must_use]
pub fn rollback_target(state: &State, service: &Service) -> Option<ServiceSpec> {
    let previous = state.previous_revision(service)?;
    let mut spec = restored_spec(state, Some(&service.spec), &previous, Scope::Service);
    confine(state, Some(service), &mut spec);
    check_service(state, None, Some(service), &spec).ok()?;
    check_routes(state, service.id, &spec).ok()?;

    // A port, network or secret of the revision may no longer be available. The leader would
    // propose a rejected rollback forever, so try the write on a copy, as a command of the leader.
    let writes = vec![Write::ServiceSpec(service.id, spec.clone())];
    let command = Command { term: Some(0), writes, ..Command::default() };
    let mut after = state.clone();
    after.apply(state.applied() + 1, 0, command).ok()?;

    if let Some(tenant) = service_owner(state, Some(service), &spec) {
        check_growth(state, &after, tenant).ok()?;
    }
    Some(spec)
}
