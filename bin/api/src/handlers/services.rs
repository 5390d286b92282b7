//! `/services`

use std::sync::Arc;

use hyper::{HeaderMap, StatusCode};
use shoal_core::auth::Permission;
use shoal_core::image::{self, Refresh};
use shoal_core::labels::{
    LABEL_PREFIX, SCALE, ScaleOptions, UPDATE_PROMOTE, URL_LABELS, container_label_warning,
    rollout_label_warning, stack_of, start_first_warning,
};
use shoal_core::mesh::hostname_warning;
use shoal_core::model::{
    ObjectId, Promote, RegistryAuth, RollbackCause, Secret, Service, ServiceId, ServiceMode, ServiceSpec,
    UpdateState, UpdateStatus,
};
use shoal_core::orchestrator::promote;
use shoal_core::store::{Expect, State, Write};
use shoal_core::{attach, catalog};

use super::schedules;
use crate::access::writes::authorize_service;
use crate::access::{confinement, redact};
use crate::context::Context;
use crate::convert::{insert_defaults, service_json, service_spec_with_warnings};
use crate::engine::images::{self, REGISTRY_AUTH};
use crate::engine::swarm_conflicts;
use crate::http::body::{self, HttpResponse};
use crate::http::decode::decode_with_warning;
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::lookup::pick;
use crate::status::status;
use crate::{clock, names};
use shoal_api_types as types;
use shoal_api_types::{ServiceCreated, ServiceUpdated};

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];
/// Maximum number of attempts to generate an unused service name.
const NAME_ATTEMPTS_MAX: u32 = 16;
/// Maximum size of the `X-Registry-Auth` header.
const REGISTRY_AUTH_BYTES_MAX: usize = 64 << 10;

/// Finds a service by ID, name or ID prefix.
///
/// # Errors
/// 404 if nothing matches, 400 if `wanted` is ambiguous.
pub fn resolve(state: &State, wanted: &str) -> Result<Arc<Service>, HttpError> {
    pick("service", wanted, state.services(), |s| s.id.to_string(), |s| s.spec.name == wanted).cloned()
}

/// `GET /services?filters&status`
pub(crate) async fn list(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let filters = query.filters(&FILTERS)?;
    for mode in filters.values("mode") {
        if !matches!(mode, "replicated" | "global" | "replicated-job" | "global-job") {
            return Err(HttpError::invalid(format!(
                "invalid mode filter '{mode}': expected replicated, global, replicated-job or \
                 global-job"
            )));
        }
    }
    let snapshot = context.read().await?;
    let services: Vec<_> = snapshot
        .state
        .services()
        .filter(|service| {
            filters.any("id", |prefix| service.id.to_string().starts_with(prefix))
                && filters.any("name", |prefix| service.spec.name.starts_with(prefix))
                && filters.any("mode", |mode| mode == mode_name(&service.spec.mode))
                && filters.labels("label", &redact::visible_labels(context, service))
                && filters.any("runtime", |runtime| runtime == "container")
        })
        .map(|service| {
            let status = query.flag("status").then(|| status(&snapshot.state, service));
            redact::service(context, service_json(service, &snapshot.state, status))
        })
        .collect();
    Ok(snapshot.mark(body::json(StatusCode::OK, &services)))
}

fn mode_name(mode: &ServiceMode) -> &'static str {
    match mode {
        ServiceMode::Replicated { .. } => "replicated",
        ServiceMode::Global => "global",
        ServiceMode::ReplicatedJob { .. } => "replicated-job",
        ServiceMode::GlobalJob => "global-job",
    }
}

/// `GET /services/{id}?insertDefaults`
pub(crate) async fn inspect(context: &Context, id: &str, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let mut json = service_json(&*resolve(&snapshot.state, id)?, &snapshot.state, None);
    json = redact::service(context, json);
    if query.flag("insertDefaults") {
        insert_defaults(&mut json);
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// Converts a spec. Host access that the cluster does not allow also counts as a denial by role.
fn convert_spec(
    context: &Context,
    json: types::ServiceSpec,
    state: &State,
) -> Result<(ServiceSpec, Vec<String>), HttpError> {
    service_spec_with_warnings(json, state).map_err(|error| {
        let is_denial = error.status == StatusCode::FORBIDDEN && !context.allows(Permission::Administer);
        if is_denial { context.deny(Permission::Administer, error) } else { error }
    })
}

/// `POST /services/create`
pub(crate) async fn create(
    context: &Context,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let (json, unknown) = decode_with_warning::<types::ServiceSpec>(bytes, "Spec")?;
    swarm_conflicts::check_service(context, &json, None).await?;
    // A referenced network or secret may have just been created through another manager.
    let state = if references_objects(&json) { context.read().await?.state } else { State::default() };
    let (mut spec, ignored) = convert_spec(context, json, &state)?;
    if let Some(auth) = registry_auth(headers)? {
        Arc::make_mut(&mut spec.task).container.options.registry_auth = Some(auth);
    }
    if spec.name.is_empty() {
        spec.name = generate_name(context, &context.api.state()?)?;
    }
    let local_state = context.api.state()?;
    let requested = Arc::clone(&spec.task);
    confinement::restrict(context, &local_state, None, &mut spec);
    authorize_service(context, &local_state, None, &spec)?;
    check_dns_conflicts(&state, None, &spec)?;
    check_script_checks(context, None, &spec).await?;
    let image_warning = images::resolve(context, None, &mut spec, Refresh::Always).await?;
    let id = context.with_rng(|rng| ServiceId::random(rng));
    let service = Service::new(id, spec);
    // The Docker CLI waits for a job to finish, so warn if the job is scheduled.
    let first = schedules::next(&service, None, clock::now());
    let schedule_warning = first.map(|at| {
        format!(
            "the first run is due at {at}; the Docker CLI waits indefinitely unless you use \
             --detach"
        )
    });
    let warnings = warnings(
        ignored,
        [
            unknown,
            schedule_warning,
            confinement::short_name_warning(&requested, &service.spec),
            image_warning,
            start_first_warning(&service.spec),
            hostname_warning(&state, &service.spec),
            container_label_warning(&service.spec),
            rollout_label_warning(&service.spec),
        ],
    );
    let mut expects = granted(&service.spec);
    expects.push(Expect::Absent(ObjectId::Service(id)));
    context.propose(expects, vec![Write::ServiceCreate(Box::new(service))]).await?;
    Ok(body::json(StatusCode::CREATED, &ServiceCreated { id: id.to_string(), warnings }))
}

fn warnings<const N: usize>(mut found: Vec<String>, candidates: [Option<String>; N]) -> Option<Vec<String>> {
    found.extend(candidates.into_iter().flatten());
    Some(found).filter(|found| !found.is_empty())
}

/// Rejects a spec whose DNS names conflict with a standalone container in the same network.
fn check_dns_conflicts(
    state: &State,
    before: Option<&ServiceSpec>,
    after: &ServiceSpec,
) -> Result<(), HttpError> {
    attach::hidden(state, before, after).map_or(Ok(()), |hidden| Err(HttpError::conflict(hidden.to_string())))
}

/// Rejects Registrator's script checks while the Consul API is on. While it is off, they may be
/// meant for a real Registrator. A service that already has one can still be scaled and updated.
async fn check_script_checks(
    context: &Context,
    before: Option<&ServiceSpec>,
    after: &ServiceSpec,
) -> Result<(), HttpError> {
    let check = |spec: &ServiceSpec| {
        let container = &spec.task.container;
        catalog::reject_script_checks(&container.env, &[&container.labels, &spec.labels])
    };
    if let Err(error) = check(after)
        && before.is_none_or(|before| check(before).is_ok())
        && context.read().await?.state.has_consul_api()
    {
        return Err(HttpError::invalid(error.to_string()));
    }
    Ok(())
}

fn references_objects(json: &types::ServiceSpec) -> bool {
    let task = json.task_template.as_ref();
    let container = task.and_then(|task| task.container_spec.as_ref());
    let has_any = |list: Option<usize>| list.is_some_and(|items| items > 0);
    // These labels are validated against the cluster's settings.
    let labels = container.and_then(|container| container.labels.as_ref());
    labels.is_some_and(|labels| labels.keys().any(|label| label.starts_with(LABEL_PREFIX)))
        || json
            .labels
            .as_ref()
            .is_some_and(|labels| URL_LABELS.iter().any(|label| labels.contains_key(*label)))
        || has_any(json.networks.as_ref().map(Vec::len))
        || has_any(task.and_then(|task| task.networks.as_ref()).map(Vec::len))
        || has_any(container.and_then(|container| container.secrets.as_ref()).map(Vec::len))
        || has_any(container.and_then(|container| container.configs.as_ref()).map(Vec::len))
}

/// Returns preconditions that the spec's secrets and configs still exist at commit time.
fn granted(spec: &ServiceSpec) -> Vec<Expect> {
    let grants = &spec.task.container.options.grants;
    grants.iter().map(|grant| Expect::Exists(ObjectId::Content(grant.content))).collect()
}

fn generate_name(context: &Context, state: &State) -> Result<String, HttpError> {
    (0..NAME_ATTEMPTS_MAX)
        .map(|attempt| context.with_rng(|rng| names::generate(rng, attempt)))
        .find(|name| state.service_named(name).is_none())
        .ok_or_else(|| HttpError::field("Spec.Name", "failed to generate an unused name: specify one"))
}

/// Returns the request's registry credentials, still in the client's encoding.
fn registry_auth(headers: &HeaderMap) -> Result<Option<RegistryAuth>, HttpError> {
    let Some(value) = headers.get(REGISTRY_AUTH) else { return Ok(None) };
    let bytes = value.as_bytes();
    if bytes.len() > REGISTRY_AUTH_BYTES_MAX {
        return Err(HttpError::field("X-Registry-Auth", "too long"));
    }
    // Some clients send empty credentials: `e30=` is `{}` in base64.
    let is_empty_auth = bytes.is_empty() || bytes == b"e30=" || bytes == b"e30";
    Ok((!is_empty_auth).then(|| RegistryAuth(Secret(bytes.to_vec()))))
}

/// `POST /services/{id}/update?version&registryAuthFrom&rollback&resolveImage`
pub(crate) async fn update(
    context: &Context,
    id: &str,
    query: &Query,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let version = query.version("service")?;
    let refresh = images::refresh(query)?;
    let rollback = match query.get("rollback") {
        None => false,
        Some("previous") => true,
        Some(other) => {
            return Err(HttpError::field("rollback", format!("invalid value {other:?}: expected previous")));
        }
    };
    // A rollback ignores the body. Clients still send one, but it may be incomplete.
    let decoded = (!rollback).then(|| decode_with_warning::<types::ServiceSpec>(bytes, "Spec"));
    let (mut wanted, unknown) = decoded.transpose()?.unzip();
    let promotion = wanted.as_mut().map(take_promotion).transpose()?.flatten();
    let specifies_replicas = wanted.as_ref().is_none_or(specifies_replicas);
    let snapshot = context.read().await?;
    if let Ok(service) = resolve(&snapshot.state, id) {
        // Check this first, because the responses below reveal whether a guessed spec is right.
        context.require(Permission::Deploy(stack_of(&service.spec.labels)))?;
        if let Some(json) = &wanted {
            swarm_conflicts::check_service(context, json, Some(&service.spec)).await?;
        }
    }
    let (wanted, ignored) =
        wanted.map(|json| convert_spec(context, json, &snapshot.state)).transpose()?.unzip();
    let service = resolve(&snapshot.state, id)?;
    if service.meta.spec_version != version {
        return Err(HttpError::out_of_sequence());
    }
    let mut spec = match wanted {
        Some(spec) => with_inherited(spec, &service, query, headers)?,
        None => previous(&service)?,
    };
    // Redeploying a stack file without a replica count must not reset an autoscaled service.
    let are_replicated = [&spec.mode, &service.spec.mode]
        .into_iter()
        .all(|mode| matches!(mode, ServiceMode::Replicated { .. }));
    if !specifies_replicas && are_replicated && spec.labels.contains_key(SCALE.key) {
        spec.mode = service.spec.mode.clone();
    }
    spec.endpoint.keep_assigned_ports(&service.spec.endpoint);
    let requested = Arc::clone(&spec.task);
    let is_restricted = confinement::restrict(context, &snapshot.state, Some(&service.spec), &mut spec);
    // `docker service update --cap-add` only removes a dropped capability from the inspected spec.
    // Unlike `docker stack deploy`, that command sends `registryAuthFrom`.
    let is_edit = !rollback && query.get("registryAuthFrom") == Some("spec");
    let raw_sockets_warning =
        (is_restricted && is_edit && !confinement::has_default(&service.spec.task.container)).then(|| {
            "NET_RAW stays dropped, because the stack has a deployer: an administrator can grant it with \
         `shoal service update --cap-add NET_RAW`"
                .to_owned()
        });
    authorize_service(context, &snapshot.state, Some(&service), &spec)?;
    if let Some(how) = promotion {
        return promote_rollout(context, &snapshot.state, &service, &spec, how).await;
    }
    check_same_kind(&service.spec, &spec)?;
    if !rollback {
        check_constraint_conflict(&service.spec, &spec)?;
        check_script_checks(context, Some(&service.spec), &spec).await?;
    }
    check_dns_conflicts(&snapshot.state, Some(&service.spec), &spec)?;
    // A rollback may reference a secret or config that has since been removed.
    let grants = &spec.task.container.options.grants;
    if let Some(gone) = grants.iter().find(|grant| snapshot.state.content(grant.content).is_none()) {
        return Err(HttpError::invalid(format!(
            "the previous spec requires {} {}, which was removed: update the service instead",
            gone.kind, gone.name
        )));
    }
    // Do not resolve the image for a rollback, which restores the recorded one. A client that rolls
    // back by sending the previous spec also gets that revision's image.
    let base = origin(&service, query)?.unwrap_or(&service.spec);
    let image_warning =
        if rollback { None } else { images::resolve(context, Some(base), &mut spec, refresh).await? };
    if !rollback {
        // A tag that refers to a new image also changes the task.
        confinement::restrict(context, &snapshot.state, Some(&service.spec), &mut spec);
        check_strategy_removal(&service, &spec)?;
    }
    let is_rewritten = spec.task.notation().overrides != service.spec.task.notation().overrides;
    let mut expects = granted(&spec);
    expects.push(Expect::SpecVersion(ObjectId::Service(service.id), version));
    let warnings = warnings(
        ignored.unwrap_or_default(),
        [
            unknown.flatten(),
            autoscale_range_warning(&spec),
            image_warning,
            raw_sockets_warning,
            confinement::short_name_warning(&requested, &spec),
            start_first_warning(&spec),
            hostname_warning(&snapshot.state, &spec),
            container_label_warning(&spec),
            rollout_label_warning(&spec),
        ],
    );
    let reruns = spec.settings().reruns_on_update();
    if !rollback && spec == service.spec && !is_rewritten && !reruns {
        // Rewriting an identical spec would make it the rollback target. Instead, only resume a
        // paused update and clear any rollback status, which clients would report as their own
        // failure.
        let is_stale = |state: &UpdateState| state.is_rollback() || matches!(state, UpdateState::Paused(_));
        let clears_status = service.update.as_ref().is_some_and(|update| is_stale(&update.state));
        if clears_status || !snapshot.is_fresh() {
            let writes = clears_status.then_some(Write::ServiceUpdate(service.id, None));
            context.propose(expects, writes.into_iter().collect()).await?;
        }
        return Ok(body::json(StatusCode::OK, &ServiceUpdated { warnings }));
    }
    let mut writes = vec![Write::ServiceSpec(service.id, spec)];
    writes.extend(reruns.then_some(Write::JobRerun(service.id)));
    if rollback {
        // This status selects the service's rollback config and marks the update as a rollback.
        writes.push(Write::ServiceUpdate(
            service.id,
            Some(UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), clock::now())),
        ));
    } else if service.update.is_some() {
        // Clear the previous update's status. This also resumes a paused update.
        writes.push(Write::ServiceUpdate(service.id, None));
    }
    context.propose(expects, writes).await?;
    Ok(body::json(StatusCode::OK, &ServiceUpdated { warnings }))
}

/// Returns a warning if the replica count is outside the service's autoscaling range.
fn autoscale_range_warning(spec: &ServiceSpec) -> Option<String> {
    let ScaleOptions { min, max, .. } = spec.settings().scale()?;
    let replicas = spec.mode.slots().filter(|replicas| *replicas > 0 && !(min..=max).contains(replicas))?;
    let kept = replicas.clamp(min, max);
    Some(format!(
        "{SCALE} allows {min} to {max} tasks, so the service will run {kept}: change the \
         label to allow {replicas}"
    ))
}

/// Returns `false` if a replicated service omits its replica count. Docker clients omit it when the
/// stack file does.
fn specifies_replicas(json: &types::ServiceSpec) -> bool {
    let replicated = json.mode.as_ref().and_then(|mode| mode.replicated.as_ref());
    replicated.is_none_or(|replicated| replicated.replicas.is_some())
}

/// Removes the `shoal.update.promote` label from `spec` and parses it. The label is a one-time
/// command and is never stored.
fn take_promotion(spec: &mut types::ServiceSpec) -> Result<Option<Promote>, HttpError> {
    let label = spec.labels.as_mut().and_then(|labels| labels.remove(UPDATE_PROMOTE.key));
    Ok(label.map(|text| UPDATE_PROMOTE.parse(&text)).transpose()?)
}

fn promotion_error(problem: impl AsRef<str>) -> HttpError {
    UPDATE_PROMOTE.error(problem.as_ref()).into()
}

/// Continues a rollout that is waiting for manual promotion.
async fn promote_rollout(
    context: &Context,
    state: &State,
    service: &Service,
    wanted: &ServiceSpec,
    how: Promote,
) -> Result<HttpResponse, HttpError> {
    let writes = promote(state, service, how).map_err(|error| HttpError::conflict(error.to_string()))?;
    if *wanted != service.spec {
        return Err(promotion_error(
            "promoting a rollout cannot be combined with other changes: make them in a separate \
             update",
        ));
    }
    let expects = vec![Expect::SpecVersion(ObjectId::Service(service.id), service.meta.spec_version)];
    context.propose(expects, writes).await?;
    Ok(body::json(StatusCode::OK, &ServiceUpdated { warnings: None }))
}

fn previous(service: &Service) -> Result<ServiceSpec, HttpError> {
    service.previous_spec.clone().ok_or_else(|| {
        HttpError::invalid(format!(
            "rpc error: code = FailedPrecondition desc = service {} does not have a previous spec",
            service.id
        ))
    })
}

/// Returns the revision that an update is based on, as selected by `registryAuthFrom`.
fn origin<'a>(service: &'a Service, query: &Query) -> Result<Option<&'a ServiceSpec>, HttpError> {
    match query.get("registryAuthFrom") {
        None | Some("spec") => Ok(Some(&service.spec)),
        Some("previous-spec") => Ok(service.previous_spec.as_ref()),
        Some(other) => Err(HttpError::field(
            "registryAuthFrom",
            format!("invalid value {other:?}: expected spec or previous-spec"),
        )),
    }
}

/// Fills in the fields that clients omit from an update: the registry credentials, the resolved
/// image and, if empty, the name.
fn with_inherited(
    mut spec: ServiceSpec,
    service: &Service,
    query: &Query,
    headers: &HeaderMap,
) -> Result<ServiceSpec, HttpError> {
    let origin = origin(service, query)?;
    image::inherit(origin.unwrap_or(&service.spec), &mut spec);
    let kept = origin.and_then(|spec| spec.task.container.options.registry_auth.clone());
    if let Some(auth) = registry_auth(headers)?.or(kept) {
        Arc::make_mut(&mut spec.task).container.options.registry_auth = Some(auth);
    }
    if spec.name.is_empty() {
        spec.name.clone_from(&service.spec.name);
    }
    Ok(spec)
}

/// Rejects an update that adds a constraint while keeping one that contradicts it, because no node
/// could run the service.
///
/// This usually means that `--constraint-rm` had no effect: the Docker CLI matches the exact text,
/// but specs without a stored `Notation` show constraints without their original spaces.
fn check_constraint_conflict(old: &ServiceSpec, new: &ServiceSpec) -> Result<(), HttpError> {
    if !old.task.notation().is_empty() {
        return Ok(());
    }
    let before = &old.task.placement.constraints;
    let (kept, added): (Vec<_>, Vec<_>) =
        new.task.placement.constraints.iter().partition(|it| before.contains(it));
    let Some(missed) = kept.iter().find(|kept| added.iter().any(|added| added.contradicts(kept))) else {
        return Ok(());
    };
    Err(HttpError::field(
        "Spec.TaskTemplate.Placement.Constraints",
        format!("the new constraint contradicts {missed}: remove that one with --constraint-rm '{missed}'"),
    ))
}

/// Rejects a switch to rolling updates while an update awaits promotion, because the rolling update
/// would deploy the revision that was not promoted. Restoring the previous task spec is allowed.
fn check_strategy_removal(service: &Service, new: &ServiceSpec) -> Result<(), HttpError> {
    let awaits_promotion = service.update.as_ref().is_some_and(|update| update.state.awaits_promotion());
    let restores_previous = new.task != service.spec.task
        && service.previous_spec.as_ref().is_some_and(|previous| previous.task == new.task);
    if !awaits_promotion || restores_previous || !new.settings().rollout().is_rolling() {
        return Ok(());
    }
    let name = &service.spec.name;
    Err(HttpError::conflict(format!(
        "service {name} has an update awaiting promotion, which a rolling update would deploy to all \
         tasks: first run `shoal service promote --all {name}` or `shoal service rollback {name}`"
    )))
}

fn check_same_kind(old: &ServiceSpec, new: &ServiceSpec) -> Result<(), HttpError> {
    if old.name != new.name {
        return Err(HttpError::unsupported(
            "rpc error: code = Unimplemented desc = renaming services is not supported: create a \
             new service with that name",
        ));
    }
    if mode_name(&old.mode) != mode_name(&new.mode) {
        return Err(HttpError::unsupported(
            "rpc error: code = Unimplemented desc = service mode change is not allowed: create another service",
        ));
    }
    Ok(())
}

/// `DELETE /services/{id}`
pub(crate) async fn remove(context: &Context, id: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let service = resolve(&snapshot.state, id)?;
    let there = Expect::Exists(ObjectId::Service(service.id));
    context.propose(vec![there], vec![Write::ServiceRemove(service.id)]).await?;
    Ok(body::empty(StatusCode::OK))
}
