//! `/services`

use std::sync::Arc;

use hyper::{HeaderMap, StatusCode};
use shoal_core::attach;
use shoal_core::autoscale::{SCALE_LABEL, ScaleOptions};
use shoal_core::failure_policy::start_first_warning;
use shoal_core::model::{
    LABEL_PREFIX, RegistryAuth, RollbackCause, Secret, Service, ServiceId, ServiceMode, ServiceSpec, Task,
    TaskState, UpdateState, UpdateStatus,
};
use shoal_core::orchestrator::{PROMOTE_LABEL, Promote, has_newest_spec, promote};
use shoal_core::store::{Expect, ObjectId, State, Write};

use super::super::body::{self, Answer};
use super::super::clock;
use super::super::context::Context;
use super::super::convert::{insert_defaults, service_json, service_spec};
use super::super::decode::decode;
use super::super::error::HttpError;
use super::super::names;
use super::super::query::Query;
use super::super::types::{self, ServiceCreated, ServiceStatus, ServiceUpdated};
use super::{pick, schedules};

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];
/// Header with the credentials of the image's registry.
const REGISTRY_AUTH: &str = "x-registry-auth";
/// Names that are invented at most before a service is refused one.
const INVENTIONS_MAX: u32 = 16;
/// Bytes of credentials.
const REGISTRY_AUTH_BYTES_MAX: usize = 64 << 10;

/// Find a service by id, name or the beginning of an id.
///
/// # Errors
/// 404, or 400 if several fit.
pub(in crate::http) fn resolve(state: &State, wanted: &str) -> Result<Arc<Service>, HttpError> {
    pick("service", wanted, state.services(), |s| s.id.to_string(), |s| s.spec.name == wanted).cloned()
}

/// `GET /services?filters&status`
pub(in crate::http) async fn list(context: &Context, query: &Query) -> Result<Answer, HttpError> {
    let filters = query.filters(&FILTERS)?;
    for mode in filters.values("mode") {
        if !matches!(mode, "replicated" | "global" | "replicated-job" | "global-job") {
            return Err(HttpError::invalid(format!(
                "invalid mode filter '{mode}': replicated, global, replicated-job or global-job is wanted"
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
                && filters.labels("label", &service.spec.labels)
                && filters.any("runtime", |runtime| runtime == "container")
        })
        .map(|service| {
            let status = query.flag("status").then(|| status(&snapshot.state, service));
            service_json(service, &snapshot.state, status)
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

/// How many tasks a service has and shall have.
pub(in crate::http) fn status(state: &State, service: &Service) -> ServiceStatus {
    let live = || state.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let reachable = || live().filter(|task| !state.is_on_down_node(task));
    // Those of another release that have no traffic are there besides.
    let serves = |task: &&Arc<Task>| state.rollout(service.id).is_none_or(|rollout| !rollout.withholds(task));
    let running =
        reachable().filter(|task| task.status.state == TaskState::Running).filter(serves).count() as u64;
    let desired = match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::ReplicatedJob { concurrent, .. } => concurrent,
        ServiceMode::Global | ServiceMode::GlobalJob => {
            reachable().filter(|task| !task.status.state.is_terminal()).count() as u64
        }
    };
    let is_done =
        |task: &&Arc<Task>| task.status.state == TaskState::Complete && has_newest_spec(service, task);
    let completed = if service.spec.mode.is_job() { live().filter(is_done).count() as u64 } else { 0 };
    ServiceStatus {
        running_tasks: Some(running),
        desired_tasks: Some(desired),
        completed_tasks: Some(completed),
    }
}

/// `GET /services/{id}?insertDefaults`
pub(in crate::http) async fn inspect(
    context: &Context,
    id: &str,
    query: &Query,
) -> Result<Answer, HttpError> {
    let snapshot = context.read().await?;
    let mut json = service_json(&*resolve(&snapshot.state, id)?, &snapshot.state, None);
    if query.flag("insertDefaults") {
        insert_defaults(&mut json);
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// `POST /services/create`
pub(in crate::http) async fn create(
    context: &Context,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<Answer, HttpError> {
    let json: types::ServiceSpec = decode(bytes, "Spec")?;
    // A network or a secret may have been made a moment ago, at another manager.
    let state = if names_objects(&json) { context.read().await?.state } else { State::default() };
    let mut spec = service_spec(json, &state)?;
    if let Some(auth) = registry_auth(headers)? {
        Arc::make_mut(&mut spec.task).container.options.registry_auth = Some(auth);
    }
    if spec.name.is_empty() {
        spec.name = invent_name(context, &context.api.state()?)?;
    }
    stays_visible(&state, None, &spec)?;
    let id = context.draw(|rng| ServiceId::random(rng));
    let service = Service::new(id, spec);
    // Docker's client waits until a job is done.
    let first = schedules::next(&service, None, clock::now());
    let schedule_warning = first.map(|at| {
        format!(
            "the first run is due at {at}; Docker's client waits without end unless it is told not to, with --detach"
        )
    });
    let warnings = warnings([schedule_warning, start_first_warning(&service.spec)]);
    let mut expects = granted(&service.spec);
    expects.push(Expect::Absent(ObjectId::Service(id)));
    context.propose(expects, vec![Write::ServiceCreate(Box::new(service))]).await?;
    Ok(body::json(StatusCode::CREATED, &ServiceCreated { id: id.to_string(), warnings }))
}

fn warnings<const N: usize>(candidates: [Option<String>; N]) -> Option<Vec<String>> {
    Some(candidates.into_iter().flatten().collect::<Vec<_>>()).filter(|found| !found.is_empty())
}

/// Refuse a name in a network that a user's container has there already.
fn stays_visible(state: &State, before: Option<&ServiceSpec>, after: &ServiceSpec) -> Result<(), HttpError> {
    attach::hidden(state, before, after).map_or(Ok(()), |hidden| Err(HttpError::conflict(hidden.to_string())))
}

fn names_objects(json: &types::ServiceSpec) -> bool {
    let task = json.task_template.as_ref();
    let container = task.and_then(|task| task.container_spec.as_ref());
    let has_any = |list: Option<usize>| list.is_some_and(|items| items > 0);
    // What these ask for has to be allowed by the cluster.
    let labels = container.and_then(|container| container.labels.as_ref());
    labels.is_some_and(|labels| labels.keys().any(|label| label.starts_with(LABEL_PREFIX)))
        || has_any(json.networks.as_ref().map(Vec::len))
        || has_any(task.and_then(|task| task.networks.as_ref()).map(Vec::len))
        || has_any(container.and_then(|container| container.secrets.as_ref()).map(Vec::len))
        || has_any(container.and_then(|container| container.configs.as_ref()).map(Vec::len))
}

/// The secrets and configs of a specification are there when it is committed, too.
fn granted(spec: &ServiceSpec) -> Vec<Expect> {
    let grants = &spec.task.container.options.grants;
    grants.iter().map(|grant| Expect::Exists(ObjectId::Content(grant.content))).collect()
}

fn invent_name(context: &Context, state: &State) -> Result<String, HttpError> {
    (0..INVENTIONS_MAX)
        .map(|attempt| context.draw(|rng| names::invent(rng, attempt)))
        .find(|name| state.service_named(name).is_none())
        .ok_or_else(|| HttpError::field("Spec.Name", "no free name could be invented: give one"))
}

/// The credentials that came with a request, as the client encoded them.
fn registry_auth(headers: &HeaderMap) -> Result<Option<RegistryAuth>, HttpError> {
    let Some(value) = headers.get(REGISTRY_AUTH) else { return Ok(None) };
    let bytes = value.as_bytes();
    if bytes.len() > REGISTRY_AUTH_BYTES_MAX {
        return Err(HttpError::field("X-Registry-Auth", "too long"));
    }
    // `{}` in base 64: some clients send credentials that hold nothing.
    let holds_nothing = bytes.is_empty() || bytes == b"e30=" || bytes == b"e30";
    Ok((!holds_nothing).then(|| RegistryAuth(Secret(bytes.to_vec()))))
}

/// `POST /services/{id}/update?version&registryAuthFrom&rollback`
pub(in crate::http) async fn update(
    context: &Context,
    id: &str,
    query: &Query,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<Answer, HttpError> {
    let version = query.version("service")?;
    let rollback = match query.get("rollback") {
        None => false,
        Some("previous") => true,
        Some(other) => {
            return Err(HttpError::field("rollback", format!("{other:?} is unknown: previous is wanted")));
        }
    };
    // The body counts for nothing in a rollback; clients send one all the same, and not always a whole one.
    let mut wanted: Option<types::ServiceSpec> = if rollback { None } else { Some(decode(bytes, "Spec")?) };
    let promotion = wanted.as_mut().map(take_promotion).transpose()?.flatten();
    let names_replicas = wanted.as_ref().is_none_or(names_replicas);
    let snapshot = context.read().await?;
    let wanted = wanted.map(|json| service_spec(json, &snapshot.state)).transpose()?;
    let service = resolve(&snapshot.state, id)?;
    if service.meta.spec_version != version {
        return Err(HttpError::out_of_sequence());
    }
    let mut spec = match wanted {
        Some(spec) => with_auth(spec, &service, query, headers)?,
        None => previous(&service)?,
    };
    // A stack file that leaves the number to the load must not reset it with each deploy.
    let are_replicated = [&spec.mode, &service.spec.mode]
        .into_iter()
        .all(|mode| matches!(mode, ServiceMode::Replicated { .. }));
    if !names_replicas && are_replicated && spec.labels.contains_key(SCALE_LABEL) {
        spec.mode = service.spec.mode.clone();
    }
    if let Some(how) = promotion {
        return go_on(context, &snapshot.state, &service, &spec, how).await;
    }
    check_same_kind(&service.spec, &spec)?;
    stays_visible(&snapshot.state, Some(&service.spec), &spec)?;
    // A rollback may want back what was removed since.
    let grants = &spec.task.container.options.grants;
    if let Some(gone) = grants.iter().find(|grant| snapshot.state.content(grant.content).is_none()) {
        return Err(HttpError::invalid(format!(
            "the former specification needs {} {}, which was removed: update the service instead",
            gone.kind, gone.name
        )));
    }
    if !rollback && service.update.is_none() && spec == service.spec && snapshot.is_fresh() {
        // A stack that is deployed again as it is costs no write, and its services can still be rolled back to what they were.
        let warnings = warnings([start_first_warning(&spec)]);
        return Ok(body::json(StatusCode::OK, &ServiceUpdated { warnings }));
    }
    let mut expects = granted(&spec);
    expects.push(Expect::SpecVersion(ObjectId::Service(service.id), version));
    let warnings = warnings([beyond_limits(&spec), start_first_warning(&spec)]);
    let mut writes = vec![Write::ServiceSpec(service.id, spec)];
    if rollback {
        // A rollback goes by the service's rollback settings, and is shown as one.
        writes.push(Write::ServiceUpdate(
            service.id,
            Some(UpdateStatus::new(UpdateState::RollbackStarted(RollbackCause::User), clock::now())),
        ));
    } else if service.update.is_some() {
        // The status of the last update does not hold for this one, and a paused one goes on.
        writes.push(Write::ServiceUpdate(service.id, None));
    }
    context.propose(expects, writes).await?;
    Ok(body::json(StatusCode::OK, &ServiceUpdated { warnings }))
}

/// What is said to somebody who asks for a number of tasks that the service's own label does not allow.
fn beyond_limits(spec: &ServiceSpec) -> Option<String> {
    let ScaleOptions { min, max, .. } = ScaleOptions::of_labels(&spec.labels).ok()??;
    let replicas = spec.mode.slots().filter(|replicas| *replicas > 0 && !(min..=max).contains(replicas))?;
    let kept = replicas.clamp(min, max);
    Some(format!(
        "{SCALE_LABEL} allows {min} to {max} tasks, so there will be {kept}: change the label for {replicas}"
    ))
}

/// Whether a replicated service's number of tasks is said. Docker's clients send none for stack files without it.
fn names_replicas(json: &types::ServiceSpec) -> bool {
    let replicated = json.mode.as_ref().and_then(|mode| mode.replicated.as_ref());
    replicated.is_none_or(|replicated| replicated.replicas.is_some())
}

/// How far an update shall go on, if a label says that it shall. The label is an order: it is not kept.
fn take_promotion(spec: &mut types::ServiceSpec) -> Result<Option<Promote>, HttpError> {
    let label = spec.labels.as_mut().and_then(|labels| labels.remove(PROMOTE_LABEL));
    match label.as_deref() {
        None => Ok(None),
        Some("next") => Ok(Some(Promote::Next)),
        Some("all") => Ok(Some(Promote::All)),
        Some(other) => Err(promotion_refused(format!("{other:?} is unknown: next or all is wanted"))),
    }
}

fn promotion_refused(problem: impl AsRef<str>) -> HttpError {
    HttpError::field(&format!("Spec.Labels.{PROMOTE_LABEL}"), problem)
}

/// Let an update go on that waits for somebody to say so.
async fn go_on(
    context: &Context,
    state: &State,
    service: &Service,
    wanted: &ServiceSpec,
    how: Promote,
) -> Result<Answer, HttpError> {
    let writes = promote(state, service, how).map_err(|error| HttpError::conflict(error.to_string()))?;
    if *wanted != service.spec {
        return Err(promotion_refused(
            "it goes on with an update and changes nothing else: leave other changes away",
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

/// The specification with the credentials that came along, or those that the service has.
fn with_auth(
    mut spec: ServiceSpec,
    service: &Service,
    query: &Query,
    headers: &HeaderMap,
) -> Result<ServiceSpec, HttpError> {
    let kept = match query.get("registryAuthFrom") {
        None | Some("spec") => Some(&service.spec),
        Some("previous-spec") => service.previous_spec.as_ref(),
        Some(other) => {
            return Err(HttpError::field(
                "registryAuthFrom",
                format!("{other:?} is unknown: spec or previous-spec is wanted"),
            ));
        }
    };
    let kept = kept.and_then(|spec| spec.task.container.options.registry_auth.clone());
    if let Some(auth) = registry_auth(headers)?.or(kept) {
        Arc::make_mut(&mut spec.task).container.options.registry_auth = Some(auth);
    }
    if spec.name.is_empty() {
        spec.name.clone_from(&service.spec.name);
    }
    Ok(spec)
}

fn check_same_kind(old: &ServiceSpec, new: &ServiceSpec) -> Result<(), HttpError> {
    if old.name != new.name {
        return Err(HttpError::unsupported(
            "rpc error: code = Unimplemented desc = renaming services is not supported: create one of that name",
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
pub(in crate::http) async fn remove(context: &Context, id: &str) -> Result<Answer, HttpError> {
    let snapshot = context.read().await?;
    let service = resolve(&snapshot.state, id)?;
    let there = Expect::Exists(ObjectId::Service(service.id));
    context.propose(vec![there], vec![Write::ServiceRemove(service.id)]).await?;
    Ok(body::empty(StatusCode::OK))
}
