//! `/shoal/v1/plan` and `/shoal/v1/apply`: what requests of this API would do, and to do just that.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_core::autoscale::{Decision, preview, urls};
use shoal_core::forecast::{Forecast, forecast, loss_of, object_of};
use shoal_core::model::{Service, Timestamp};
use shoal_core::store::{ApplyError, Command, Expect, ObjectId, State, Write};
use shoal_wire::codec;
use tokio::sync::Semaphore;

use super::super::body::{self, Answer};
use super::super::context::Context;
use super::super::convert::forecast::{forecast_json, name_of};
use super::super::decode::decode;
use super::super::error::HttpError;
use super::super::planned::{Changes, PlannedCluster};
use super::super::query::Query;
use super::super::seal::{self, Content};
use super::super::types::{PlanRequest, PlannedCall};
use super::super::{clock, route};
use super::nodes;

/// Bytes that the calls of a plan may have together, and a plan.
const PLAN_BYTES_MAX: usize = 4 << 20;
const CALLS_MAX: usize = 1_000;
const LOST_MAX: usize = 1_000;
/// Bytes of a change that is made as one: the log takes a little more in one command.
const CHANGE_BYTES_MAX: usize = 1_000 << 10;
/// Objects that are named at most in one error.
const NAMED_MAX: usize = 8;
/// Forecasts at once: each keeps a processor busy for a while.
static FORECASTS: Semaphore = Semaphore::const_new(2);

/// `POST /shoal/v1/plan?forecast`: answer the calls as if they were made; with `forecast`, tell what comes of them.
pub(in crate::http) async fn make(
    context: &Context,
    request: Request<Incoming>,
) -> Result<Answer, HttpError> {
    let (head, incoming) = request.into_parts();
    let query = Query::parse(head.uri.query())?;
    let wanted: PlanRequest = decode(&body::read_within(incoming, PLAN_BYTES_MAX).await?, "")?;
    let (calls, lost) = (wanted.calls.unwrap_or_default(), wanted.lost.unwrap_or_default());
    for (field, count, most) in [("Calls", calls.len(), CALLS_MAX), ("Lost", lost.len(), LOST_MAX)] {
        if count > most {
            return Err(HttpError::field(field, format!("{count} are too many: {most} at most are taken")));
        }
    }
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let cluster = Arc::new(PlannedCluster::new(Arc::clone(&context.api), state.clone()));
    let seed = wanted.seed.unwrap_or_else(|| context.draw(|rng| rng.next_u64()));
    let planning = context.planning(cluster.clone(), seed);
    if let Some(plan) = &wanted.plan {
        let Content { command, names } = seal::open(state, plan)?;
        unmoved(state, &command.expects, &names)?;
        cluster.write(command)?;
    }
    let mut answers = Vec::with_capacity(calls.len());
    for (at, call) in calls.into_iter().enumerate() {
        answers.push(Box::pin(answer(&planning, at, call)).await?);
    }
    let mut told = json!({ "Answers": answers });
    if query.flag("forecast") {
        let mut changes = cluster.changes();
        let now = clock::now();
        for name in &lost {
            changes.writes.push(loss_of(nodes::resolve(context, state, name)?.id, now));
        }
        let forecast = foretell(state, changes.writes.clone(), now, seed).await?;
        told["Forecast"] = forecast_json(state, &forecast);
        told["Forecast"]["Loads"] = loads(context, &forecast, now).await.into();
        let kept = if lost.is_empty() {
            keep(context, state, &forecast, changes)
        } else {
            Err(HttpError::invalid("the loss of a node is only supposed: there is nothing to apply"))
        };
        match kept {
            Ok(plan) => told["Plan"] = plan,
            Err(why) => told["NotKept"] = why.message.into(),
        }
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &told)))
}

/// The answer to one call.
async fn answer(planning: &Context, at: usize, call: PlannedCall) -> Result<Value, HttpError> {
    let mut request = Request::builder()
        .method(call.method.as_deref().unwrap_or("POST"))
        .uri(call.path.as_deref().unwrap_or_default());
    if let Some(auth) = &call.registry_auth {
        request = request.header("x-registry-auth", auth);
    }
    let wrong = |error: hyper::http::Error| HttpError::field(&format!("Calls.{at}"), error.to_string());
    let (head, ()) = request.body(()).map_err(wrong)?.into_parts();
    let bytes = Bytes::from(call.body.map(|body| body.to_string()).unwrap_or_default());
    let answer = route::planned(planning, &head, bytes).await.unwrap_or_else(|error| body::error(&error));
    let status = answer.status().as_u16();
    let broken =
        |error: &dyn std::fmt::Display| HttpError::internal(format!("the answer to call {at}: {error}"));
    let bytes = answer.into_body().collect().await.map_err(|error| broken(&error))?.to_bytes();
    let is_empty = bytes.iter().all(u8::is_ascii_whitespace);
    let body: Value = if is_empty {
        Value::Null
    } else {
        serde_json::from_slice(&bytes).map_err(|error| broken(&error))?
    };
    Ok(json!({ "Status": status, "Body": body }))
}

/// What the present load makes of the services that change; of all if none does.
async fn loads(context: &Context, forecast: &Forecast, now: Timestamp) -> Vec<Value> {
    let board = context.api.figures();
    let changes = |id| forecast.is_empty() || forecast.objects.contains_key(&ObjectId::Service(id));
    let asked = urls(&forecast.planned).filter(|(service, _)| changes(*service)).collect();
    let outside = context.api.outside_numbers(asked).await;
    let services =
        forecast.planned.services().map(|service| &**service).filter(|service| changes(service.id));
    let would = |(service, decision): &(&Service, Decision)| json!({ "Service": service.spec.name, "Would": decision.to_string(), "To": decision.replicas });
    preview(&forecast.planned, &board, &outside, services, now).iter().map(would).collect()
}

async fn foretell(
    state: &State,
    writes: Vec<Write>,
    now: Timestamp,
    seed: u64,
) -> Result<Forecast, HttpError> {
    let failed = |error: &dyn std::fmt::Display| HttpError::internal(format!("no forecast: {error}"));
    let _turn = FORECASTS.acquire().await.map_err(|error| failed(&error))?;
    let state = state.clone();
    // Other requests are answered meanwhile.
    let work = move || forecast(&state, writes, now, &mut StdRng::seed_from_u64(seed));
    Ok(tokio::task::spawn_blocking(work).await.map_err(|error| failed(&error))??)
}

/// The plan as it can be applied later.
fn keep(context: &Context, state: &State, forecast: &Forecast, changes: Changes) -> Result<Value, HttpError> {
    let expects = forecast.relies_on(state, changes.needs);
    let names = expects.iter().map(object_of);
    let names = names.map(|object| (object, name_of(object, state, &forecast.planned))).collect();
    let command = Command { expects, writes: changes.writes, ..Command::default() };
    let bytes = codec::encode(&command).map_err(|error| HttpError::internal(error.to_string()))?.len();
    if bytes > CHANGE_BYTES_MAX {
        return Err(HttpError::invalid(format!(
            "the change has {bytes} bytes, and {CHANGE_BYTES_MAX} at most are made as one: plan it in parts"
        )));
    }
    let mut salt = [0; 32];
    context.draw(|rng| rng.fill_bytes(&mut salt));
    let plan = seal::seal(state, &Content { command, names }, clock::text(clock::now()), salt)?;
    serde_json::to_value(plan).map_err(|error| HttpError::internal(error.to_string()))
}

/// Refuse a plan if anything that it relies on is not as it was, and say what.
fn unmoved(state: &State, expects: &[Expect], names: &BTreeMap<ObjectId, String>) -> Result<(), HttpError> {
    let problem = |expect: &Expect| {
        let command = Command { expects: vec![expect.clone()], ..Command::default() };
        let error = state.clone().apply(state.applied(), 0, command).err()?;
        let name = names.get(&object_of(expect)).map_or("an object", String::as_str);
        Some(match error {
            ApplyError::Exists(_) => format!("{name} is there already"),
            ApplyError::NotFound(_) => format!("{name} is gone"),
            _ => format!("{name} has changed"),
        })
    };
    let problems: Vec<String> = expects.iter().filter_map(problem).collect();
    if problems.is_empty() {
        return Ok(());
    }
    let more = problems.len().saturating_sub(NAMED_MAX);
    let more = if more > 0 { format!(", and {more} more") } else { String::new() };
    let problems = problems[..problems.len().min(NAMED_MAX)].join(", ");
    Err(HttpError::conflict(format!("since the plan was made {problems}{more}: nothing was done, plan anew")))
}

/// `POST /shoal/v1/apply`: make a planned change, whole or not at all.
pub(in crate::http) async fn apply(
    context: &Context,
    request: Request<Incoming>,
) -> Result<Answer, HttpError> {
    let bytes = body::read_within(request.into_body(), PLAN_BYTES_MAX).await?;
    let plan = decode(&bytes, "")?;
    let state = context.read().await?.state;
    let Content { command, names } = seal::open(&state, &plan)?;
    unmoved(&state, &command.expects, &names)?;
    let services: Vec<Value> =
        command.writes.iter().filter_map(|write| service_json(write, &state)).collect();
    let expects = command.expects.clone();
    if let Err(error) = context.propose(command.expects, command.writes).await {
        // Somebody else may have been quicker just now.
        unmoved(&context.read().await?.state, &expects, &names)?;
        return Err(error);
    }
    Ok(body::json(StatusCode::OK, &json!({ "Services": services })))
}

/// The service that a write is about, and whether it is there afterwards.
fn service_json(write: &Write, state: &State) -> Option<Value> {
    let (id, name, is_there) = match write {
        Write::ServiceCreate(service) => (service.id, service.spec.name.clone(), true),
        Write::ServiceSpec(id, spec) => (*id, spec.name.clone(), true),
        Write::ServiceRemove(id) => (*id, state.service(*id)?.spec.name.clone(), false),
        _ => return None,
    };
    Some(json!({ "ID": id.to_string(), "Name": name, "IsThere": is_there }))
}
