//! The routes of `/v1/agent` for the services and checks of the node that receives the request.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use hyper::header::ACCEPT;
use hyper::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use shoal_state::catalog::{Check, CheckKind, CheckStatus, Health, Instance, Origin, SERF_HEALTH};
use shoal_state::discovery::{Blocking, Body, Consistency, Mutation, Query, RequestError};
use tokio::time::Instant;

use crate::call::{Call, Outcome};
use crate::error::Error;
use crate::params::parse_bool;
use crate::registration::{CheckInput, ServiceInput, parse_health};
use crate::reply::{TEXT, empty, reply, set_text};
use crate::{input, json};

#[derive(Clone, Copy)]
pub(super) enum Route {
    Services,
    Service,
    Checks,
    HealthById,
    HealthByName,
    RegisterService,
    DeregisterService,
    RegisterCheck,
    DeregisterCheck,
    SetCheck(Health),
    UpdateCheck,
    ServiceMaintenance,
    NodeMaintenance,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct UpdateInput {
    status: String,
    output: String,
}

pub(super) async fn handle(call: &Call<'_>, route: Route, headers: &HeaderMap) -> Outcome {
    let id = |field| match call.name {
        "" => Err(Error::failed(format!("{field} missing"))),
        name => Ok(name.to_owned()),
    };
    let mutation = match route {
        Route::Services => return services(call).await,
        Route::Service => return service(call).await,
        Route::Checks => return checks(call).await,
        Route::HealthById => return health(call, headers, true).await,
        Route::HealthByName => return health(call, headers, false).await,
        Route::RegisterService => {
            let replace_checks = call.params.switch("replace-existing-checks")?;
            Mutation::AgentRegister(
                input::decode::<ServiceInput>(&call.body)?.into_registration(replace_checks)?,
            )
        }
        Route::RegisterCheck => {
            Mutation::AgentRegister(input::decode::<CheckInput>(&call.body)?.into_registration()?)
        }
        Route::DeregisterService => Mutation::AgentDeregisterService(id("ServiceID")?),
        Route::DeregisterCheck => Mutation::AgentDeregisterCheck(id("CheckID")?),
        Route::SetCheck(health) => {
            let output = call.params.first("note").unwrap_or_default().to_owned();
            Mutation::CheckUpdate { check_id: id("CheckID")?, status: CheckStatus { health, output } }
        }
        Route::UpdateCheck => {
            let UpdateInput { status, output } = input::decode(&call.body)?;
            let status = CheckStatus { health: parse_health(&status)?, output };
            Mutation::CheckUpdate { check_id: id("CheckID")?, status }
        }
        Route::ServiceMaintenance => maintenance(call, Some(call.require_name("service ID")?))?,
        Route::NodeMaintenance => maintenance(call, None)?,
    };
    match (call.write(mutation).await, route) {
        (Ok(_), _) | (Err(RequestError::NotFound(_)), Route::DeregisterService | Route::DeregisterCheck) => {
            Ok(empty(StatusCode::OK))
        }
        // Spring Cloud Consul recognizes this text, and registers the service again.
        (Err(RequestError::NotFound(_)), Route::SetCheck(_) | Route::UpdateCheck) => {
            Err(Error::failed(format!("CheckID {:?} does not have associated TTL", call.name)))
        }
        (Err(RequestError::NotFound(message)), Route::RegisterCheck) => Err(Error::failed(message)),
        (Err(error), _) => Err(error.into()),
    }
}

fn maintenance(call: &Call<'_>, service_id: Option<String>) -> Result<Mutation, Error> {
    let text = call.params.first("enable").ok_or_else(|| Error::invalid("Missing value for enable"))?;
    let enable =
        parse_bool(text).ok_or_else(|| Error::invalid(format!("Invalid value for enable: {text:?}")))?;
    let reason = enable.then(|| call.params.first("reason").unwrap_or_default().to_owned());
    Ok(Mutation::Maintenance { service_id, reason })
}

/// The instances and checks that belong to the agent, which excludes those that were registered on
/// its node through the catalog API.
#[derive(Default)]
struct Local {
    index: u64,
    instances: Vec<Arc<Instance>>,
    checks: Vec<Arc<Check>>,
}

impl Local {
    async fn read(call: &Call<'_>, blocking: Option<Blocking>) -> Result<Self, Error> {
        // A client must see its own registration. A Consul agent also responds without quorum.
        let response = match call.read_with(Query::Node(None), Consistency::Linearizable, blocking).await {
            Err(RequestError::Unavailable(_)) => call.read_stale(Query::Node(None)).await?,
            result => result?,
        };
        let Body::Node { instances, checks, .. } = &*response.body else { return Err(Error::unexpected()) };
        let instances: Vec<_> =
            instances.iter().filter(|instance| instance.origin != Origin::Catalog).cloned().collect();
        let is_local = |check: &&Arc<Check>| match check.spec.service_id.as_str() {
            "" => check.spec.id != SERF_HEALTH && check.spec.kind != CheckKind::Passive,
            id => instances.iter().any(|instance| instance.service.id == id),
        };
        let checks = checks.iter().filter(is_local).cloned().collect();
        Ok(Self { index: response.index, instances, checks })
    }
}

async fn services(call: &Call<'_>) -> Outcome {
    let filter = call.filter(json::SERVICE)?;
    let local = Local::read(call, None).await.or_else(Error::or_empty)?;
    let services = local
        .instances
        .iter()
        .map(|instance| (&instance.service.id, json::AgentService::new(&instance.service)));
    call.json(StatusCode::OK, &call.matching_map(&filter, services)?)
}

async fn checks(call: &Call<'_>) -> Outcome {
    let filter = call.filter(json::CHECK)?;
    let local = Local::read(call, None).await.or_else(Error::or_empty)?;
    let checks = local.checks.iter().map(|check| (&check.spec.id, json::Check::of_agent(check)));
    call.json(StatusCode::OK, &call.matching_map(&filter, checks)?)
}

/// Returns one instance. With `hash`, waits until the instance has another content hash.
async fn service(call: &Call<'_>) -> Outcome {
    let (id, deadline) = (call.require_name("service ID")?, Instant::now() + call.params.wait()?);
    let mut blocking: Option<Blocking> = None;
    loop {
        let local = Local::read(call, blocking).await?;
        let instance = local.instances.iter().find(|instance| instance.service.id == id);
        let instance =
            instance.ok_or_else(|| Error::new(StatusCode::NOT_FOUND, format!("unknown service ID: {id}")))?;
        let mut service = json::AgentService::new(&instance.service);
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(serde_json::to_vec(&service).ok());
        let (hash, wait) = (format!("{hash:x}"), deadline.saturating_duration_since(Instant::now()));
        let has_progress = blocking.is_none_or(|blocking| local.index > blocking.index);
        if call.params.first("hash") == Some(&hash) && has_progress && !wait.is_zero() {
            blocking = Some(Blocking { index: local.index, wait });
            continue;
        }
        service.content_hash = Some(hash.clone());
        let mut reply = call.json(StatusCode::OK, &service)?;
        set_text(&mut reply, "x-consul-contenthash", &hash);
        return Ok(reply);
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceHealth<'a> {
    aggregated_status: &'static str,
    service: Option<json::AgentService<'a>>,
    checks: Option<Vec<json::Check<'a>>>,
}

/// Aggregated statuses from best to worst, with their status codes.
const STATUSES: [(&str, StatusCode); 4] = [
    ("passing", StatusCode::OK),
    ("warning", StatusCode::TOO_MANY_REQUESTS),
    ("critical", StatusCode::SERVICE_UNAVAILABLE),
    ("maintenance", StatusCode::SERVICE_UNAVAILABLE),
];

/// Returns the position of the instance's status in [`STATUSES`], and its description.
fn aggregate<'a>(local: &'a Local, instance: &'a Instance) -> (usize, ServiceHealth<'a>) {
    let applies = |check: &&Arc<Check>| ["", &instance.service.id].contains(&check.spec.service_id.as_str());
    let rank = |check: &Arc<Check>| match (&check.spec.kind, check.status.health) {
        (CheckKind::Maintenance, _) => 3,
        (_, Health::Critical) => 2,
        (_, Health::Warning) => 1,
        (_, Health::Passing) => 0,
    };
    let checks = local.checks.iter().filter(applies);
    let worst = checks.clone().map(rank).max().unwrap_or(0);
    let health = ServiceHealth {
        aggregated_status: STATUSES[worst].0,
        service: Some(json::AgentService::new(&instance.service)),
        checks: Some(checks.map(|check| json::Check::of_agent(check)).collect()),
    };
    (worst, health)
}

/// Reports the health of one instance or of all instances of a service as the status code, for
/// load balancers.
async fn health(call: &Call<'_>, headers: &HeaderMap, by_id: bool) -> Outcome {
    let name = call.require_name(if by_id { "serviceID" } else { "service Name" })?;
    let local = Local::read(call, None).await?;
    let is_match = |instance: &&Arc<Instance>| {
        name == *if by_id { &instance.service.id } else { &instance.service.name }
    };
    let (ranks, found): (Vec<_>, Vec<_>) =
        local.instances.iter().filter(is_match).map(|instance| aggregate(&local, instance)).unzip();
    let (reason, status) = match ranks.into_iter().max() {
        Some(worst) => (STATUSES[worst].0.to_owned(), STATUSES[worst].1),
        None if by_id => (format!("ServiceId {name} not found"), StatusCode::NOT_FOUND),
        None => (format!("ServiceName {name} Not Found"), StatusCode::NOT_FOUND),
    };
    let accepts_text = headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/plain"));
    let mut reply = if accepts_text || call.params.first("format") == Some("text") {
        reply(status, TEXT, reason.clone())
    } else if by_id {
        let missing = ServiceHealth { aggregated_status: "critical", service: None, checks: None };
        call.json(status, found.first().unwrap_or(&missing))?
    } else {
        call.json(status, &found)?
    };
    set_text(&mut reply, "x-consul-reason", &reason);
    Ok(reply)
}
