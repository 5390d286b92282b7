//! Authorizes the changes of users other than administrators.

use std::borrow::Cow;
use std::sync::Arc;

use shoal_control::admission;
use shoal_model::labels::{CONSUL_API, Labels, SAVED_BY, STACK_LABEL, stack_of};
use shoal_model::{Content, ContentSpec, ObjectId, Reference, Service, ServiceSpec};
use shoal_state::auth::stacks::assigned_stack;
use shoal_state::auth::{Permission, Role, Sequence, dns_names};
use shoal_state::store::{ApplyError, Command, State, Write};

use super::specs::{Checked, Scope};
use super::{ports, specs, volumes};
use crate::audit;
use crate::context::Context;
use crate::convert::dry_run::name_of;
use crate::http::error::HttpError;

/// Whether a request's writes have been authorized before, against an earlier state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    First,
    Repeated,
}

fn is_change(write: &Write) -> bool {
    !matches!(write, Write::Audit(..))
}

/// Returns whether the authorization of `write` can affect that of another user's write, or depend on
/// it. For an administrator, these are the writes that can take a name or port, or move an object.
pub(crate) fn can_conflict(context: &Context, write: &Write) -> bool {
    match write {
        Write::ServiceCreate(_)
        | Write::ServiceSpec(..)
        | Write::NetworkCreate(_)
        | Write::ContentCreate(_)
        | Write::ContentLabels(..)
        | Write::Cluster(_) => true,
        _ => is_change(write) && !context.allows(Permission::Administer),
    }
}

/// Requires that the client may make all of `writes`. Returns the sequence that keeps this result
/// valid until the commit, or `None` if the result does not depend on other users' changes.
///
/// # Errors
/// 403 with the missing permission, and the field if one is the cause. 409 if a deployer has taken
/// something that the changes need.
pub(crate) async fn authorize(
    context: &Context,
    writes: &[Write],
    attempt: Attempt,
) -> Result<Option<Sequence>, HttpError> {
    let changes: Vec<&Write> = writes.iter().filter(|write| is_change(write)).collect();
    if context.allows(Permission::Administer) {
        let Ok(state) = context.api.state() else { return Ok(None) };
        let Some(sequence) = Sequence::of_administrator(&state) else { return Ok(None) };
        return check_not_claimed(context, state, &changes).await.map(|()| Some(sequence));
    }
    if changes.is_empty() {
        return Ok(None);
    }
    let mut state = context.read().await?.state;
    let sequence = Sequence::of_deployer(&state);
    for (at, &write) in changes.iter().enumerate() {
        check(context, &state, write, attempt).await?;
        if at + 1 < changes.len() {
            // A later write may refer to an object that this one creates.
            let command = Command { writes: vec![write.clone()], ..Command::default() };
            state.apply(state.applied() + 1, 0, command)?;
        }
    }
    Ok(Some(sequence))
}

/// Checks an administrator's changes for conflicts with deployers.
async fn check_not_claimed(context: &Context, mut state: State, changes: &[&Write]) -> Result<(), HttpError> {
    for (at, &write) in changes.iter().enumerate() {
        match write {
            Write::ServiceCreate(service) => {
                check_service_not_claimed(&state, None, &service.spec)?;
                volumes::check_not_claimed(context, &state, &service.spec).await?;
            }
            Write::ServiceSpec(id, spec) => {
                let old = state.service(*id).map(AsRef::as_ref);
                check_service_not_claimed(&state, old, spec)?;
                if old.is_none_or(|old| old.spec.task.container.mounts != spec.task.container.mounts) {
                    volumes::check_not_claimed(context, &state, spec).await?;
                }
            }
            Write::ContentLabels(id, labels) => {
                state.content(*id).map_or(Ok(()), |content| check_adoption(&state, content, labels))?;
            }
            Write::Cluster(cluster)
                if CONSUL_API.stored(&cluster.spec.labels) == Some(true) && !state.has_consul_api() =>
            {
                specs::check_catalog_not_claimed(&state).map_err(HttpError::conflict)?;
            }
            _ => {}
        }
        if at + 1 < changes.len() {
            // The commit reports a write that fails.
            let command = Command { writes: vec![write.clone()], ..Command::default() };
            let _ = state.apply(state.applied() + 1, 0, command);
        }
    }
    Ok(())
}

/// Rejects moving a secret or config to another stack while a deployer's service uses it. The next
/// rotation would give that service the other stack's data.
fn check_adoption(state: &State, content: &Content, labels: &Labels) -> Result<(), HttpError> {
    let old = assigned_stack(state, &content.spec.labels).filter(|old| stack_of(labels) != Some(old));
    let Some(old) = old else { return Ok(()) };
    let uses = |service: &&Arc<Service>| {
        let mut grants = specs::revisions(state, service).into_iter().flat_map(|it| &it.container.grants);
        stack_of(&service.spec.labels) == Some(old) && grants.any(|grant| grant.content == content.id)
    };
    match state.services().find(uses) {
        Some(service) => Err(HttpError::conflict(format!(
            "Spec.Labels: {} {} is used by service {}, which a deployer controls: remove that service, or \
             choose another name",
            content.spec.kind, content.spec.name, service.spec.name
        ))),
        None => Ok(()),
    }
}

/// Requires that new objects have unused IDs. The client chooses the seed of a plan's IDs, and
/// could otherwise adopt the tasks or the bridge of a removed object.
///
/// # Errors
/// 409 with the name of the new object.
pub(crate) fn check_new_ids(state: &State, writes: &[Write]) -> Result<(), HttpError> {
    let reused = writes.iter().find(|write| match write {
        Write::ServiceCreate(new) => {
            state.service(new.id).is_some() || state.tasks_of_service(new.id).next().is_some()
        }
        Write::NetworkCreate(new) => {
            // A bridge's name has only a part of the ID.
            let bridge = new.id.bridge();
            state.networks().any(|it| it.id.bridge() == bridge)
                || state.retired_networks().any(|it| it.id.bridge() == bridge)
        }
        Write::ContentCreate(new) => state.content(new.id).is_some(),
        _ => false,
    });
    match reused.and_then(audit::created_name) {
        Some(name) => Err(HttpError::conflict(format!(
            "failed to create {name}: its ID is still in use: create a new plan with another seed"
        ))),
        None => Ok(()),
    }
}

impl admission::Caller for Context {
    fn is_administrator(&self) -> bool {
        self.allows(Permission::Administer)
    }

    fn authorize(&self, state: &State, old: Option<&Service>, spec: &ServiceSpec) -> Result<(), String> {
        authorize_service(self, state, old, spec).map_err(|denial| denial.message)
    }
}

/// Requires that the client may create `spec`, or update `old` to it.
///
/// # Errors
/// 403 with the missing permission, and the field if one is the cause.
fn authorize_service(
    context: &Context,
    state: &State,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), HttpError> {
    let name = format!("service {}", spec.name);
    in_stack(context, state, &name, old.map(|old| &old.spec.labels), &spec.labels, |scope| {
        old.map_or(Ok(()), |old| check_registry(old, spec))?;
        scope.check_service(old, spec)
    })
}

/// Rejects a service if a deployer of another stack has taken a name or port that it needs.
fn check_service_not_claimed(
    state: &State,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), HttpError> {
    specs::check_prefix_not_claimed(state, spec).map_err(HttpError::conflict)?;
    ports::check_not_claimed(state, old, spec).map_err(HttpError::conflict)?;
    dns_names::check_not_claimed(state, old, spec).map_err(HttpError::conflict)
}

async fn check(context: &Context, state: &State, write: &Write, attempt: Attempt) -> Result<(), HttpError> {
    let owned = |object: ObjectId| {
        let labels = labels_of(state, object)?;
        in_stack(context, state, &name_of(object, state, state), None, labels, |_| Ok(()))
    };
    let (old, spec) = match write {
        Write::ServiceCreate(service) => (None, &service.spec),
        Write::ServiceSpec(id, spec) => {
            (Some(&**state.service(*id).ok_or(ApplyError::NotFound(ObjectId::Service(*id)))?), spec)
        }
        Write::ServiceUpdate(id, _)
        | Write::ServiceRemove(id)
        | Write::JobRerun(id)
        | Write::Rollout(id, _) => {
            return owned(ObjectId::Service(*id));
        }
        Write::NetworkCreate(network) => {
            let (spec, name) = (&network.spec, format!("network {}", network.spec.name));
            return in_stack(context, state, &name, None, &spec.labels, |scope| scope.check_network(spec));
        }
        Write::NetworkRemove(id) => return owned(ObjectId::Network(*id)),
        Write::ContentCreate(content) => {
            let (spec, name) = (&content.spec, format!("{} {}", content.spec.kind, content.spec.name));
            return in_stack(context, state, &name, None, &spec.labels, |scope| check_content(scope, spec));
        }
        Write::ContentLabels(id, labels) => {
            let object = ObjectId::Content(*id);
            let (name, old) = (name_of(object, state, state), labels_of(state, object)?);
            return in_stack(context, state, &name, Some(old), labels, |scope| {
                let Some(content) = state.content(*id) else { return Ok(()) };
                check_saved_by(Some(&content.spec.labels), labels)?;
                // A label can turn an object into a version of another one.
                check_versions(scope, &ContentSpec { labels: labels.clone(), ..content.spec.clone() })
            });
        }
        Write::ContentRemove(id) => return owned(ObjectId::Content(*id)),
        _ => return Err(context.deny(Permission::Administer, "changing the cluster")),
    };
    authorize_service(context, state, old, spec)?;
    check_service_not_claimed(state, old, spec)?;
    if let Some(old) = old {
        check_rollback_target(context, state, old, spec).await?;
    }
    // A hung engine makes the remaining check so slow that other changes would overtake every attempt.
    if attempt == Attempt::Repeated {
        return Ok(());
    }
    // Scaling needs this check too, because the volume may have appeared since the last one. The
    // exception is a spec that only an administrator can have written.
    match (context.identity.caller.role(), stack_of(&spec.labels)) {
        (Some(role), Some(stack)) if (Scope { state, role, stack }).check_task(&spec.task).is_ok() => {
            volumes::check(context, state, stack, &spec.task, "Spec.TaskTemplate.ContainerSpec.Mounts").await
        }
        _ => Ok(()),
    }
}

/// Some updates keep the previous revision as the rollback target, and carry their changes over to
/// it. The cluster rolls back without a role check, so a deployer could use such an update to
/// restore settings that an administrator has removed.
async fn check_rollback_target(
    context: &Context,
    state: &State,
    old: &Service,
    spec: &ServiceSpec,
) -> Result<(), HttpError> {
    // During a canary, the target's tasks are still running, and the canary must stay correctable.
    let is_canary = state.rollout(old.id).is_some_and(|rollout| rollout.keeps_old());
    let task = Arc::clone(if is_canary { &old.spec.task } else { &spec.task });
    if (ServiceSpec { mode: old.spec.mode.clone(), task, ..spec.clone() }) == old.spec {
        return Ok(());
    }
    let mut after = state.clone();
    let writes = vec![Write::ServiceSpec(old.id, spec.clone())];
    after.apply(state.applied() + 1, 0, Command { writes, ..Command::default() })?;
    let Some(service) = after.service(old.id) else { return Ok(()) };
    in_stack(context, state, &format!("service {}", spec.name), None, &spec.labels, |scope| {
        scope.check_rollback_target(old, service).map_err(|problem| {
            format!("Spec: after this update, the service could roll back to a revision that has {problem}")
        })
    })?;
    match (service.previous_spec.as_ref().filter(|target| **target != old.spec), stack_of(&spec.labels)) {
        (Some(target), Some(stack)) => {
            let field = "Spec: after this update, the service could roll back to a revision with this mount";
            volumes::check(context, state, stack, &target.task, field).await
        }
        _ => Ok(()),
    }
}

fn labels_of(state: &State, object: ObjectId) -> Result<&Labels, ApplyError> {
    let labels = match object {
        ObjectId::Service(id) => state.service(id).map(|it| &it.spec.labels),
        ObjectId::Network(id) => state.network(id).map(|it| &it.spec.labels),
        ObjectId::Content(id) => state.content(id).map(|it| &it.spec.labels),
        _ => None,
    };
    labels.ok_or(ApplyError::NotFound(object))
}

/// Requires that the object `name` is in one of the client's stacks and stays there, and that
/// `check` accepts it.
fn in_stack(
    context: &Context,
    state: &State,
    name: &str,
    old: Option<&Labels>,
    new: &Labels,
    check: impl FnOnce(&Scope<'_>) -> Checked,
) -> Result<(), HttpError> {
    let stack = stack_of(old.unwrap_or(new));
    let scope = match (context.identity.caller.role(), stack) {
        (Some(Role::Administrator), _) => return Ok(()),
        (Some(role), Some(stack)) if role.allows(Permission::Deploy(Some(stack))) => {
            Scope { state, role, stack }
        }
        (_, found) => {
            let reason = match found {
                Some(_) => Cow::from(name),
                None => {
                    format!("{name} is not in a stack (set the label {STACK_LABEL}, or use --stack)").into()
                }
            };
            return Err(context.deny(Permission::Deploy(stack), reason));
        }
    };
    let checked = match stack_of(new) == stack {
        true => check(&scope),
        false => Err(format!("Spec.Labels.{STACK_LABEL}: moving an object out of its stack is not allowed")),
    };
    checked.map_err(|problem| {
        context.record_denial(format!("{name}: {problem}: missing permission {}", Permission::Administer));
        // The message starts with the field, from which the CLI finds the line in a stack file.
        context.forbidden(Permission::Administer, &problem)
    })
}

fn check_content(scope: &Scope<'_>, spec: &ContentSpec) -> Checked {
    scope.check_name("Spec.Name", &spec.name)?;
    check_saved_by(None, &spec.labels)?;
    check_versions(scope, spec)
}

/// The dashboard trusts a stack file that has this label.
fn check_saved_by(old: Option<&Labels>, new: &Labels) -> Checked {
    match new.contains_key(SAVED_BY.key) && old.is_none_or(|old| !old.contains_key(SAVED_BY.key)) {
        true => Err(format!("Spec.Labels.{}: the label is not allowed", SAVED_BY.key)),
        false => Ok(()),
    }
}

/// A name refers to its newest version, so a new version would replace the data for all users of
/// that name. Clients can take `NAME.2` for a version even if it is not marked as one.
fn check_versions(scope: &Scope<'_>, spec: &ContentSpec) -> Checked {
    let numbered = spec.name.rsplit_once('.').filter(|(_, number)| number.parse::<u64>().is_ok());
    let name = numbered.map_or(spec.name.as_str(), |(name, _)| name);
    let versions = scope.state.content_versions(spec.kind, name);
    match versions.iter().all(|it| stack_of(&it.spec.labels) == Some(scope.stack)) {
        true => Ok(()),
        false => Err(format!("Spec.Name: {} {name} is not part of the stack", spec.kind)),
    }
}

/// An update inherits the stored registry credentials, which the engine would send to the new
/// image's registry.
fn check_registry(old: &Service, new: &ServiceSpec) -> Checked {
    let new = &new.task.container;
    let Some(auth) = &new.registry_auth else { return Ok(()) };
    let revisions = old.specs().map(|spec| &spec.task.container);
    let sources: Vec<_> = revisions.filter(|it| it.registry_auth.as_ref() == Some(auth)).collect();
    let registry = Reference::parse(&new.image).registry();
    if sources.is_empty() || sources.iter().any(|it| Reference::parse(&it.image).registry() == registry) {
        return Ok(());
    }
    Err("Spec.TaskTemplate.ContainerSpec.Image: the stored credentials are for another registry; send new \
         ones with --with-registry-auth, or remove the service first"
        .to_owned())
}
