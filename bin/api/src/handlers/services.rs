//! `/services`. [`shoal_control::admission`] has the rules for creating and changing them.

use std::sync::Arc;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use shoal_api_types as types;
use shoal_api_types::{ServiceCreated, ServiceStatus, ServiceUpdated};
use shoal_control::admission::{
    AdmissionError, Base, Facts, ImageFact, ServiceRequest, Target, Update, admit,
};
use shoal_control::orchestrator::{TaskCounts, task_counts};
use shoal_model::labels::UPDATE_PROMOTE;
use shoal_model::{
    EngineNetwork, ObjectId, Promote, RegistryAuth, Service, ServiceId, ServiceMode, ServiceSpec,
};
use shoal_state::auth::Permission;
use shoal_state::store::{Expect, State, Write};

use super::networks::inspect_engine_network;
use crate::access::redact;
use crate::context::{Context, Snapshot};
use crate::convert::network::INGRESS;
use crate::convert::{
    check_restored, insert_defaults, registry_auth, service_json, service_spec_with_warnings,
};
use crate::engine::identities::Identity;
use crate::engine::images::{self, REGISTRY_AUTH};
use crate::engine::swarm_conflicts;
use crate::http::body::{self, HttpResponse};
use crate::http::decode::decode_with_warning;
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::lookup::{self, pick};
use crate::{clock, names};

const FILTERS: [&str; 6] = ["id", "label", "mode", "name", "runtime", "tenant"];
/// Maximum number of attempts to generate an unused service name.
const NAME_ATTEMPTS_MAX: u32 = 16;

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
    // Tools would update or prune a one-off job, so a filter must name more than its parent.
    let is_listed = |service: &&Arc<Service>| {
        service.one_off.as_ref().is_none_or(|job| {
            filters.values("id").next().is_some()
                || filters.values("name").any(|name| name.len() > job.parent.len())
        })
    };

    let snapshot = context.read().await?;
    let services: Vec<_> = snapshot
        .state
        .services()
        .filter(is_listed)
        .filter(|service| {
            let owner = snapshot.state.tenants().owner(ObjectId::Service(service.id));
            filters.any("id", |prefix| service.id.to_string().starts_with(prefix))
                && filters.any("name", |prefix| service.spec.name.starts_with(prefix))
                && filters.any("mode", |mode| mode == mode_name(&service.spec.mode))
                && filters.labels("label", &redact::visible_labels(context, service))
                && filters.any("runtime", |runtime| runtime == "container")
                && filters.any("tenant", |name| name == owner.map_or("", |tenant| tenant.name.as_str()))
        })
        .cloned()
        .collect();
    let (context, state, has_status) = (context.clone(), snapshot.state.clone(), query.flag("status"));
    Ok(snapshot.mark(body::list(services.into_iter().map(move |service| {
        let status = has_status.then(|| status(&state, &service));
        redact::service(&context, &service, service_json(&service, &state, status))
    }))))
}

fn mode_name(mode: &ServiceMode) -> &'static str {
    match mode {
        ServiceMode::Replicated { .. } => "replicated",
        ServiceMode::Global => "global",
        ServiceMode::ReplicatedJob { .. } => "replicated-job",
        ServiceMode::GlobalJob => "global-job",
    }
}

fn status(state: &State, service: &Service) -> ServiceStatus {
    let TaskCounts { running, desired, completed } = task_counts(state, service);
    ServiceStatus {
        running_tasks: Some(running),
        desired_tasks: Some(desired),
        completed_tasks: Some(completed),
    }
}

/// `GET /services/{id}?insertDefaults`
pub(crate) async fn inspect(context: &Context, id: &str, query: &Query) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let service = resolve(&snapshot.state, id)?;
    let mut json = redact::service(context, &service, service_json(&service, &snapshot.state, None));
    if query.flag("insertDefaults") {
        insert_defaults(&mut json);
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// `POST /services/create`
pub(crate) async fn create(
    context: &Context,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let (json, unknown) = decode_with_warning::<types::ServiceSpec>(bytes, "Spec")?;
    swarm_conflicts::check_service(context, &json, None).await?;
    let snapshot = context.read().await?;
    check_network_scopes(context, &json, &snapshot.state).await?;
    let (mut spec, mut warnings) = convert_spec(context, json, credentials(headers)?, &snapshot.state)?;
    if spec.name.is_empty() {
        spec.name = generate_name(context, &snapshot.state)?;
    }
    let id = context.with_rng(|rng| ServiceId::random(rng));
    warnings.extend(unknown);
    warnings.extend(submit(context, &snapshot, ServiceRequest::Create { id, spec }).await?);
    Ok(body::json(StatusCode::CREATED, &ServiceCreated { id: id.to_string(), warnings: if_any(warnings) }))
}

/// `POST /services/{id}/update?version&registryAuthFrom&rollback&resolveImage&ifChanged`
pub(crate) async fn update(
    context: &Context,
    id: &str,
    query: &Query,
    headers: &HeaderMap,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let (version, refresh, base) = (query.version("service")?, images::refresh(query)?, base(query)?);
    if let Some(text) = query.get("rollback") {
        let invalid = |_| {
            HttpError::field("rollback", format!("invalid value {text:?}: expected previous or a revision"))
        };
        let revision = (text != "previous").then(|| text.parse()).transpose().map_err(invalid)?;
        // Clients still send a body, but it may be incomplete.
        let snapshot = context.read().await?;
        let service = resolve(&snapshot.state, id)?;
        let target = Target { id: service.id, version };
        let request = match revision {
            Some(revision) => {
                check_restored(&snapshot.state, &service, revision)?;
                ServiceRequest::Restore { target, revision }
            }
            None => ServiceRequest::Rollback { target },
        };
        return Ok(updated(submit(context, &snapshot, request).await?));
    }
    let (mut json, unknown) = decode_with_warning::<types::ServiceSpec>(bytes, "Spec")?;
    let (promotion, specifies_replicas) = (take_promotion(&mut json)?, specifies_replicas(&json));
    let snapshot = context.read().await?;
    // As in Swarm, an invalid spec is reported before a failed lookup.
    let service = resolve(&snapshot.state, id);
    if let Ok(service) = &service {
        swarm_conflicts::check_service(context, &json, Some(&service.spec)).await?;
    }
    check_network_scopes(context, &json, &snapshot.state).await?;
    let (spec, mut warnings) = convert_spec(context, json, credentials(headers)?, &snapshot.state)?;
    let target = Target { id: service?.id, version };
    let skips_unchanged = query.flag("ifChanged");
    let update = Update { spec, base, refresh, specifies_replicas, skips_unchanged };
    if let Some(how) = promotion {
        return Ok(updated(
            submit(context, &snapshot, ServiceRequest::Promote { target, update, how }).await?,
        ));
    }
    warnings.extend(unknown);
    warnings.extend(submit(context, &snapshot, ServiceRequest::Update { target, update }).await?);
    Ok(updated(warnings))
}

/// Rejects a network that only this node's engine has, with the message of Swarm. The Docker CLI
/// creates one for `driver: bridge` in a stack file.
pub(super) async fn check_network_scopes(
    context: &Context,
    json: &types::ServiceSpec,
    state: &State,
) -> Result<(), HttpError> {
    let of_task = json.task_template.as_ref().and_then(|task| task.networks.as_ref());
    let networks = of_task.filter(|it| !it.is_empty()).or(json.networks.as_ref());
    let is_unknown =
        |name: &&str| EngineNetwork::named(name).is_none() && lookup::network(state, name).is_err();
    let unknown = networks.into_iter().flatten().filter_map(|it| it.target.as_deref()).find(is_unknown);
    let Some(name) = unknown.filter(|name| !name.is_empty() && *name != INGRESS) else { return Ok(()) };
    match inspect_engine_network(context, name).await {
        Some(network) if network["Scope"] == "local" && Identity::of(&network).is_none() => {
            Err(HttpError::forbidden(format!(
                "The network {name} cannot be used with services. Only networks scoped to the swarm can \
                 be used, such as those created with the overlay driver."
            )))
        }
        _ => Ok(()),
    }
}

/// Admits and commits a request, and returns its warnings.
pub(super) async fn submit(
    context: &Context,
    snapshot: &Snapshot,
    request: ServiceRequest,
) -> Result<Vec<String>, HttpError> {
    let mut facts = Facts { now: clock::now(), is_fresh: snapshot.is_fresh(), image: ImageFact::Pending };
    let tenant = context.tenant_for(request.owner(&snapshot.state));
    let admit = |facts: &Facts| {
        admit(&snapshot.state, tenant, request.clone(), facts).inspect_err(|error| {
            if let AdmissionError::Denied(reason) = error {
                context.record_denial(reason.to_string());
            }
        })
    };
    let admitted = match admit(&facts) {
        Err(AdmissionError::NeedsImage(lookup)) => {
            facts.image = images::resolve(context, &lookup).await?;
            admit(&facts)?
        }
        decided => decided?,
    };
    if admitted.needs_commit() {
        context.await_leader(snapshot).await?;
        context.propose(admitted.expects, admitted.writes).await?;
    }
    // The Docker CLI ignores the header with this warning.
    Ok(admitted.warnings.into_iter().chain(context.expiry_warning()).collect())
}

fn updated(warnings: Vec<String>) -> HttpResponse {
    body::json(StatusCode::OK, &ServiceUpdated { warnings: if_any(warnings) })
}

fn if_any(warnings: Vec<String>) -> Option<Vec<String>> {
    Some(warnings).filter(|warnings| !warnings.is_empty())
}

/// Converts a spec and adds the request's registry credentials. Host access that the cluster does
/// not allow also counts as a denial by role.
pub(super) fn convert_spec(
    context: &Context,
    json: types::ServiceSpec,
    credentials: Option<RegistryAuth>,
    state: &State,
) -> Result<(ServiceSpec, Vec<String>), HttpError> {
    let (mut spec, warnings) = service_spec_with_warnings(json, state).map_err(|error| {
        let is_denial = error.status == StatusCode::FORBIDDEN && !context.allows(Permission::Administer);
        if is_denial { context.deny(Permission::Administer, error) } else { error }
    })?;
    Arc::make_mut(&mut spec.task).container.registry_auth = credentials;
    Ok((spec, warnings))
}

fn generate_name(context: &Context, state: &State) -> Result<String, HttpError> {
    (0..NAME_ATTEMPTS_MAX)
        .map(|attempt| context.with_rng(|rng| names::generate(rng, attempt)))
        .find(|name| state.service_named(name).is_none())
        .ok_or_else(|| HttpError::field("Spec.Name", "failed to generate an unused name: specify one"))
}

fn credentials(headers: &HeaderMap) -> Result<Option<RegistryAuth>, HttpError> {
    registry_auth("X-Registry-Auth", headers.get(REGISTRY_AUTH).map(HeaderValue::as_bytes))
}

fn base(query: &Query) -> Result<Base, HttpError> {
    match query.get("registryAuthFrom") {
        None | Some("spec") => Ok(Base::Current),
        Some("previous-spec") => Ok(Base::Previous),
        Some(other) => Err(HttpError::field(
            "registryAuthFrom",
            format!("invalid value {other:?}: expected spec or previous-spec"),
        )),
    }
}

/// Returns `false` if a replicated service omits its replica count. Docker clients omit it when the
/// stack file does.
pub(super) fn specifies_replicas(json: &types::ServiceSpec) -> bool {
    let replicated = json.mode.as_ref().and_then(|mode| mode.replicated.as_ref());
    replicated.is_none_or(|replicated| replicated.replicas.is_some())
}

/// Removes the `shoal.update.promote` label from `spec` and parses it. The label is a one-time
/// command and is never stored.
fn take_promotion(spec: &mut types::ServiceSpec) -> Result<Option<Promote>, HttpError> {
    let label = spec.labels.as_mut().and_then(|labels| labels.remove(UPDATE_PROMOTE.key));
    Ok(label.map(|text| UPDATE_PROMOTE.parse(&text)).transpose()?)
}

/// `DELETE /services/{id}`
pub(crate) async fn remove(context: &Context, id: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let service = resolve(&snapshot.state, id)?;
    let there = Expect::Exists(ObjectId::Service(service.id));
    context.propose(vec![there], vec![Write::ServiceRemove(service.id)]).await?;
    Ok(body::empty(StatusCode::OK))
}
