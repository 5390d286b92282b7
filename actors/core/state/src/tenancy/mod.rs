//! Tenants, which isolate stacks from each other and from the hosts.
//!
//! A name determines its owner, because a tenant reserves the prefixes of its stacks. Each write is
//! checked against its owner's profile, whoever makes it. No check compares an object with those
//! of other owners, except when a tenant itself changes.

mod adoption;
mod profile;
mod quota;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use adoption::{Obstacle, adopt, register};
use profile::{Check, Problem};
pub(crate) use quota::check_growth;
pub use quota::{allows_run, check_changes, has_too_many_stopping_tasks, usage};
use shoal_model::{Confinement, ContentSpec, NetworkId, ObjectId, Service, ServiceId, ServiceSpec};

use crate::ingress;
use crate::store::{ApplyError, Command, ContainerChange, State, Write};
pub use crate::tables::tenancy::*;

/// Maximum number of missing grants in an error.
const GRANTS_LISTED_MAX: usize = 16;
/// Follows a stack's name in the name of the config in which the dashboard saves its file.
pub const STACK_FILE_SUFFIX: &str = "_shoal.source";

/// Returns the owner that a new secret or config gets. A new version stays with the earlier ones,
/// which can have been adopted without a prefix.
fn content_owner<'a>(state: &'a State, spec: &ContentSpec) -> Option<&'a Tenant> {
    state.tenants.reserving(&spec.name).or_else(|| {
        let name = Some(spec.version().0).filter(|name| *name != spec.name)?;
        let versions = state.content_versions(spec.kind, name);
        state.tenants.owner(ObjectId::Content(versions.iter().find(|it| it.spec.name != spec.name)?.id))
    })
}

/// Returns the owner of a service that is created, or changed from `old`.
#[must_use]
pub fn service_owner<'a>(state: &'a State, old: Option<&Service>, spec: &ServiceSpec) -> Option<&'a Tenant> {
    match old {
        Some(old) => state.tenants.owner(ObjectId::Service(old.id)),
        None => state.tenants.reserving(&spec.name),
    }
}

/// Stores the owner of a new object.
pub(crate) fn assign_owner(state: &mut State, object: ObjectId) {
    let owner = match object {
        ObjectId::Content(id) => state.content(id).and_then(|it| content_owner(state, &it.spec)),
        _ => adoption::describe(state, object).and_then(|(_, name, _)| state.tenants.reserving(name)),
    };
    let owner = owner.map(|tenant| tenant.name.clone());
    state.tenants.set_owner(object, owner);
}

/// Sets the restrictions of the service's owner in `spec`, and removes the short name that `stack
/// deploy` adds from shared networks, where many stacks have a `web`.
pub fn confine(state: &State, old: Option<&Service>, spec: &mut ServiceSpec) {
    let tenant = service_owner(state, old, spec);
    let confinement = tenant.map(confinement);
    if spec.task.confinement != confinement {
        Arc::make_mut(&mut spec.task).confinement = confinement;
    }
    let Some(tenant) = tenant else { return };
    let is_short = |alias: &str| {
        let stack = spec.name.strip_suffix(alias).and_then(|start| start.strip_suffix('_'));
        stack.is_some_and(|stack| tenant.stacks.contains(stack)) && !tenant.has_name(alias)
    };
    let mut networks = spec.task.networks.clone();
    for attachment in networks.iter_mut().filter(|it| !owns_network(state, tenant, it.network)) {
        attachment.aliases.retain(|alias| !is_short(alias));
    }
    if networks != spec.task.networks {
        Arc::make_mut(&mut spec.task).networks = networks;
    }
}

pub(crate) fn confinement(tenant: &Tenant) -> Arc<Confinement> {
    let volume =
        |grant: &TenantGrant| if let TenantGrant::Volume(it) = grant { Some(it.clone()) } else { None };
    Arc::new(Confinement {
        tenant: tenant.name.clone(),
        tenant_created_at: tenant.created_at,
        stacks: tenant.stacks.clone(),
        volumes: tenant.grants.iter().filter_map(volume).collect(),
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
    ingress::check_service(state, service_owner(state, state.service(id).map(AsRef::as_ref), spec), id, spec)
}

/// Requires that a standalone container may have this name.
///
/// # Errors
/// [`ApplyError::Denied`] if a tenant has reserved it.
pub fn check_container_name(state: &State, name: &str) -> Result<(), ApplyError> {
    check(state, None, None, |check| check.unreserved("Name", name, ""))
}

/// Requires that `author` may make `write`, and that the result suits the object's owner.
pub(crate) fn check_write(state: &State, author: Option<&str>, write: &Write) -> Result<(), ApplyError> {
    let existing = |object| check(state, author, state.tenants.owner(object), |_| ());
    match write {
        _ if author.is_none() && state.tenants.iter().len() == 0 => Ok(()),
        Write::ServiceCreate(service) => check_service(state, author, None, &service.spec),
        Write::ServiceSpec(id, spec) => {
            let old = state.service(*id).ok_or(ApplyError::NotFound(ObjectId::Service(*id)))?;
            check_service(state, author, Some(old), spec)
        }
        Write::NetworkCreate(network) => {
            check(state, author, state.tenants.reserving(&network.spec.name), |it| it.network(&network.spec))
        }
        Write::ContentCreate(content) => {
            let ContentSpec { name, labels, .. } = &content.spec;
            check(state, author, content_owner(state, &content.spec), |it| it.identity("Spec.", name, labels))
        }
        Write::ContentLabels(id, labels) => {
            let name = state.content(*id).map_or("", |content| &content.spec.name);
            let owner = state.tenants.owner(ObjectId::Content(*id));
            check(state, author, owner, |check| check.identity("Spec.", name, labels))
        }
        Write::ServiceUpdate(id, _)
        | Write::ServiceRemove(id)
        | Write::JobRerun(id)
        | Write::Rollout(id, _) => existing(ObjectId::Service(*id)),
        Write::NetworkRemove(id) => existing(ObjectId::Network(*id)),
        Write::ContentRemove(id) => existing(ObjectId::Content(*id)),
        Write::Audit(..) => Ok(()),
        _ => check(state, author, None, |check| match write {
            Write::Attach { networks, .. } => check.networks(networks),
            Write::ClusterVolumeCreate(volume) => check.unreserved("Name", &volume.name, ""),
            Write::Container(write) => match &write.change {
                ContainerChange::Create(container) => check.container(container),
                ContainerChange::Rename(name) => check.unreserved("Name", name, ""),
                _ => {}
            },
            _ => {}
        }),
    }
}

fn check<'a>(
    state: &'a State,
    author: Option<&str>,
    owner: Option<&'a Tenant>,
    rules: impl FnOnce(&mut Check<'a>),
) -> Result<(), ApplyError> {
    if let Some(author) = author.filter(|author| owner.is_none_or(|owner| owner.name != *author)) {
        let stacks = state.tenants.get(author).into_iter().flat_map(|tenant| &tenant.stacks);
        let prefixes = stacks.map(|stack| format!("{stack}_")).collect::<Vec<_>>().join(" or ");
        return Err(ApplyError::Denied(format!(
            "Spec.Name: tenant {author} may change only its own objects, whose names start with {prefixes}"
        )));
    }
    let problems = Check::run(state, owner, rules);
    let Some(Problem { text, grant, .. }) = problems.first() else { return Ok(()) };
    // Asking an administrator for one grant at a time would take a deployment each.
    let missing: BTreeSet<_> = problems.iter().filter_map(|it| it.grant.as_ref()).collect();
    let options: String =
        missing.iter().take(GRANTS_LISTED_MAX).map(|it| format!(" --allow '{it}'")).collect();
    Err(ApplyError::Denied(match (owner.map(|tenant| &tenant.name), grant) {
        (Some(tenant), Some(grant)) => {
            format!(
                "{text}: missing grant {grant} (an administrator can run `shoal tenant update {tenant}{options}`)"
            )
        }
        (Some(tenant), None) => format!("{text} (in tenant {tenant})"),
        (None, _) => text.clone(),
    }))
}

/// Returns the target of an automatic rollback, if the service has one that a client could restore
/// now. The leader's writes are not checked again.
#[must_use]
pub fn rollback_target(state: &State, service: &Service) -> Option<ServiceSpec> {
    let mut spec = state.previous_revision(service)?;
    confine(state, Some(service), &mut spec);
    check_service(state, None, Some(service), &spec).ok()?;
    check_routes(state, service.id, &spec).ok()?;
    // A port, network or secret of the revision may no longer be available. The leader would
    // propose a rejected rollback forever, so try the write on a copy, as a command of the leader.
    let writes = vec![Write::ServiceSpec(service.id, spec.clone())];
    let mut after = state.clone();
    after.apply(state.applied() + 1, 0, Command { term: Some(0), writes, ..Command::default() }).ok()?;
    if let Some(tenant) = service_owner(state, Some(service), &spec) {
        check_growth(state, &after, tenant).ok()?;
    }
    Some(spec)
}
