//! `/shoal/v1/plan` and `/shoal/v1/apply`: dry-run a batch of API calls, then apply the saved plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::Request;
use hyper::http::request::Parts;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::Value;
use shoal_api_types::v1::operations::{ApplyPlan, CreatePlan};
use shoal_api_types::v1::{self, Operation, PlannedCall};
use shoal_control::autoscale::{Decision, preview, urls};
use shoal_control::dry_run::{Prediction, lose_nodes, object_of, prediction};
use shoal_model::release::Release;
use shoal_model::{Availability, NodeId, ObjectId, Service, Timestamp};
use shoal_state::auth::Permission;
use shoal_state::protection::{loss_with_node, mounts_lost_with};
use shoal_state::releases::ReleaseWrite;
use shoal_state::store::{ApplyError, Command, Expect, State, Write};
use shoal_wire::codec;
use tokio::sync::Semaphore;
use tower::ServiceExt as _;

use super::dry_run_cluster::{Changes, PlannedCluster};
use super::nodes;
use super::plan_file::{self, Content};
use crate::clock;
use crate::commit::CHANGE_BYTES_MAX;
use crate::context::Context;
use crate::convert::dry_run::{dry_run_json, name_of};
use crate::engine::remote;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::input::Deferred;
use crate::http::reply::{Handled, Reply};
use crate::status::node_name;

const CALLS_MAX: usize = 1_000;
const LOST_MAX: usize = 1_000;
/// Maximum number of objects listed in one error message.
const NAMED_MAX: usize = 8;
/// Maximum size of all responses in a deployer's plan. A short request can ask for large ones.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of JSON values in a deployer's plan. Decoding can take 100 times their size.
const VALUES_MAX: usize = 200_000;
/// Timeout for a deployer's plan. Each of its calls can wait for a registry.
const DEPLOYER_TIMEOUT: Duration = Duration::from_secs(120);
/// Limits the number of concurrent dry-run simulations, which are CPU-intensive.
static DRY_RUN_PERMITS: Semaphore = Semaphore::const_new(2);

/// Returns the responses to the calls without committing them. With `forecast`, also predicts
/// their effects.
pub(crate) async fn make(context: &Context, call: Deferred<CreatePlan>) -> Handled<v1::PlanResponse> {
    let Some(_turn) = deployer_turn(context, call.body_bytes()).await else {
        return run(context, call).await;
    };
    tokio::time::timeout(DEPLOYER_TIMEOUT, run(context, call)).await.unwrap_or_else(|_| {
        Err(HttpError::unavailable(format!(
            "failed to make the plan within {} s: check that its registries respond, or split it",
            DEPLOYER_TIMEOUT.as_secs()
        )))
    })
}

/// Waits until a deployer's request may be read. Returns `None` for an administrator, and for
/// the calls of a plan, which has the turn.
pub(super) async fn deployer_turn(context: &Context, body_bytes: Option<u64>) -> Option<impl Sized> {
    let user = context.restricted_user().filter(|_| context.dry_run.is_none())?;
    context.server.plan_queue.enter(user, body_bytes).await
}

/// Reads a request that may exceed the usual size limit.
pub(super) async fn read<O: Operation>(
    context: &Context,
    mut call: Deferred<O>,
    bytes_max: usize,
) -> Result<O, HttpError> {
    let bytes = body::read_within(call.take_body(), bytes_max).await?;
    if !context.allows(Permission::Administer) && remote::has_more_values(&bytes, VALUES_MAX) {
        return Err(HttpError::invalid(format!(
            "invalid request: expected at most {VALUES_MAX} JSON values"
        )));
    }
    call.decode(bytes)
}

async fn run(context: &Context, call: Deferred<CreatePlan>) -> Handled<v1::PlanResponse> {
    let CreatePlan { forecast, validate, request: wanted } = read(context, call, v1::PLAN_BYTES_MAX).await?;
    let (calls, lost) = (wanted.calls.unwrap_or_default(), wanted.lost.unwrap_or_default());
    for (field, count, most) in [("Calls", calls.len(), CALLS_MAX), ("Lost", lost.len(), LOST_MAX)] {
        if count > most {
            return Err(HttpError::field(
                field,
                format!("too many entries ({count}): the maximum is {most}"),
            ));
        }
    }
    let is_trusted = context.allows(Permission::Administer);
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let cluster = Arc::new(PlannedCluster::new(Arc::clone(&context.api), state.clone()));
    let seed = wanted.seed.unwrap_or_else(|| context.with_rng(|rng| rng.next_u64()));
    let is_validating = validate && !forecast;
    let planning = context.planning(cluster.clone(), seed, is_validating);
    if let Some(plan) = &wanted.plan {
        let Content { mut command, names } = plan_file::open(state, plan)?;
        check_unchanged(state, &command.expects, &names)?;
        submissions(&mut command).try_for_each(|release| check_is_next(state, release))?;
        planning.commit(command.expects, command.writes).await??;
    }
    let mut bytes_left = if is_trusted { usize::MAX } else { RESPONSE_BYTES_MAX };
    let mut responses = Vec::with_capacity(calls.len());
    for (at, call) in calls.into_iter().enumerate() {
        responses.push(Box::pin(run_call(&planning, at, call, &mut bytes_left)).await?);
    }
    let mut response = v1::PlanResponse { responses, ..v1::PlanResponse::default() };
    if forecast {
        let mut changes = cluster.changes();
        let now = clock::now();
        let resolved = lost.iter().map(|name| Ok(nodes::resolve(context, state, name)?.id));
        let lost = resolved.collect::<Result<BTreeSet<_>, HttpError>>()?;
        changes.writes.extend(lose_nodes(state, &lost, now));
        let lost_volumes = losses(state, &lost, now);
        let prediction = predict(context, state, changes.writes.clone(), now, seed).await?;
        let autoscaling = loads(context, state, &prediction, now).await;
        response.forecast =
            Some(v1::Forecast { autoscaling, lost_volumes, ..dry_run_json(state, &prediction) });
        let kept = if lost.is_empty() {
            keep(context, state, &prediction, changes)
        } else {
            Err(HttpError::invalid("the node loss is only simulated: there is nothing to apply"))
        };
        match kept {
            Ok(plan) => response.plan = Some(plan),
            Err(why) => response.plan_error = Some(why.message),
        }
    }
    Ok(snapshot.mark(Reply::json(&response)))
}

/// Describes the data that is on the nodes in `lost`.
fn losses(state: &State, lost: &BTreeSet<NodeId>, now: Timestamp) -> Vec<v1::VolumeLoss> {
    let mut losses = Vec::new();
    for (name, volume) in state.volumes() {
        let Some(loss) = loss_with_node(state, name, lost, now) else { continue };
        let mount = volume.implicit().map(|mount| format!("{mount} ")).unwrap_or_default();
        losses.push(v1::VolumeLoss { volume: name.to_owned(), message: mount + &loss });
    }

    for unprotected in mounts_lost_with(state, lost) {
        let message = unprotected.to_string();
        losses.push(v1::VolumeLoss { volume: unprotected.mount.source, message });
    }
    losses
}

/// Runs the call at index `at` against the planned state and returns its status and body.
/// Subtracts the size of the body from `bytes_left`.
async fn run_call(
    planning: &Context,
    at: usize,
    call: PlannedCall,
    bytes_left: &mut usize,
) -> Result<v1::CallResponse, HttpError> {
    let mut request = Request::builder()
        .method(call.method.as_deref().unwrap_or("POST"))
        .uri(call.path.as_deref().unwrap_or_default());
    if let Some(auth) = &call.registry_auth {
        request = request.header("x-registry-auth", auth);
    }
    let invalid = |error: hyper::http::Error| HttpError::field(&format!("Calls.{at}"), error.to_string());
    let (head, ()) = request.body(()).map_err(invalid)?.into_parts();
    let bytes = Bytes::from(call.body.map(|body| body.to_string()).unwrap_or_default());
    let response = send_planned(planning, head, bytes).await;
    let status = response.status().as_u16();
    let broken = |error: &dyn std::fmt::Display| {
        HttpError::internal(format!("failed to read the response to call {at}: {error}"))
    };
    let bytes = match Limited::new(response.into_body(), *bytes_left).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            let problem = format!("the responses exceed {RESPONSE_BYTES_MAX} bytes: split the plan");
            return Err(HttpError::field("Calls", problem));
        }
        Err(error) => return Err(broken(&error)),
    };
    *bytes_left -= bytes.len();
    let is_empty = bytes.iter().all(u8::is_ascii_whitespace);
    let body: Value = if is_empty {
        Value::Null
    } else {
        serde_json::from_slice(&bytes).map_err(|error| broken(&error))?
    };
    Ok(v1::CallResponse { status, body })
}

/// Previews autoscaling decisions under the current load for the changed services, or for all
/// services if nothing changes.
async fn loads(
    context: &Context,
    state: &State,
    prediction: &Prediction,
    now: Timestamp,
) -> Vec<v1::ScalingDecision> {
    let cache = context.api.node_metrics();
    let changes = |id| prediction.is_empty() || prediction.objects.contains_key(&ObjectId::Service(id));
    let requested = urls(&prediction.planned).filter(|(service, _)| changes(*service)).collect();
    let external = context.api.external_metrics(requested).await;
    let services =
        prediction.planned.services().map(|service| &**service).filter(|service| changes(service.id));
    let preview_of = |(service, decision): &(&Service, Decision)| v1::ScalingDecision {
        service: service.spec.name.clone(),
        message: decision.to_string(),
        replicas: decision.replicas,
    };
    preview(state, &cache, &external, services, now).iter().map(preview_of).collect()
}

async fn predict(
    context: &Context,
    state: &State,
    writes: Vec<Write>,
    now: Timestamp,
    seed: u64,
) -> Result<Prediction, HttpError> {
    let state = state.clone();
    let work = move || prediction(&state, writes, now, &mut StdRng::seed_from_u64(seed));

    let predicted = context.run_blocking(&DRY_RUN_PERMITS, work).await;
    Ok(predicted
        .map_err(|error| HttpError::internal(format!("failed to simulate the change: {error}")))??)
}

/// Serializes and seals the plan so that it can be applied later.
fn keep(
    context: &Context,
    state: &State,
    prediction: &Prediction,
    changes: Changes,
) -> Result<v1::Plan, HttpError> {
    let expects = prediction.relies_on(state, changes.needs);
    let names = expects.iter().map(object_of);
    let names = names.map(|object| (object, name_of(object, state, &prediction.planned))).collect();
    let command = Command { expects, writes: changes.writes, ..Command::default() };
    let bytes = codec::size(&command).map_err(|error| HttpError::internal(error.to_string()))?;
    if bytes > CHANGE_BYTES_MAX {
        return Err(HttpError::invalid(format!(
            "the change is {bytes} bytes, which exceeds the limit of {CHANGE_BYTES_MAX}: split it \
             into smaller plans"
        )));
    }
    let mut salt = [0; 32];
    context.with_rng(|rng| rng.fill_bytes(&mut salt));
    plan_file::seal(state, &Content { command, names }, clock::text(clock::now()), salt)
}

/// Checks that the objects that a plan depends on are unchanged. Otherwise returns a 409 that lists
/// the changed ones.
fn check_unchanged(
    state: &State,
    expects: &[Expect],
    names: &BTreeMap<ObjectId, String>,
) -> Result<(), HttpError> {
    let problem = |expect: &Expect| {
        let command = Command { expects: vec![expect.clone()], ..Command::default() };
        let error = state.clone().apply(state.applied(), 0, command).err()?;
        let name = names.get(&object_of(expect)).map_or("an object", String::as_str);
        Some(match error {
            ApplyError::Exists(_) => format!("{name} already exists"),
            ApplyError::NotFound(_) => format!("{name} was removed"),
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
    Err(out_of_date(&format!("{problems}{more}")))
}

fn out_of_date(reason: &str) -> HttpError {
    HttpError::conflict(format!("the plan is out of date ({reason}): nothing was applied, create a new plan"))
}

/// Applies a saved plan atomically.
pub(crate) async fn apply(context: &Context, call: Deferred<ApplyPlan>) -> Handled<v1::ApplyResponse> {
    let _turn = deployer_turn(context, call.body_bytes()).await;
    let plan = read(context, call, v1::PLAN_BYTES_MAX).await?.request;
    let state = context.read().await?.state;
    let Content { mut command, names } = plan_file::open(&state, &plan)?;
    check_unchanged(&state, &command.expects, &names)?;

    let author = context.client().await.author();
    let mut submitted = Vec::new();
    for release in submissions(&mut command) {
        check_is_next(&state, release)?;
        release.author.clone_from(&author);
        submitted.push(release.id);
    }

    let services = command.writes.iter().filter_map(|write| service_json(write, &state)).collect();
    let drained_nodes = command.writes.iter().filter_map(|write| drained_json(write, &state)).collect();
    let expects = command.expects.clone();
    if let Err(error) = context.propose(command.expects, command.writes).await {
        // If a concurrent change caused the failure, report which objects changed.
        check_unchanged(&context.read().await?.state, &expects, &names)?;
        return Err(error);
    }

    let mut releases = Vec::new();
    for id in submitted {
        let (_, release) = context.committed_release(id).await?;
        releases.push(v1::AppliedRelease { stack: release.stack.clone(), number: release.number });
    }
    Ok(Reply::json(&v1::ApplyResponse { services, drained_nodes, releases }))
}

fn submissions(command: &mut Command) -> impl Iterator<Item = &mut Release> {
    command.writes.iter_mut().filter_map(|write| {
        let Write::Release(write) = write else { return None };
        if let ReleaseWrite::Submit(release) = &mut **write { Some(release) } else { None }
    })
}

/// Rejects a planned release if another was submitted since, which may not have changed a service
/// yet.
fn check_is_next(state: &State, planned: &Release) -> Result<(), HttpError> {
    match state.releases().latest(&planned.stack) {
        Some(latest) if latest.number >= planned.number => {
            Err(out_of_date(&format!("stack {} has the newer release {}", latest.stack, latest.number)))
        }
        _ => Ok(()),
    }
}

/// The node that a write drains, if any.
fn drained_json(write: &Write, state: &State) -> Option<v1::DrainedNode> {
    let Write::NodeSpec(id, spec) = write else { return None };
    let node = state.node(*id).filter(|_| spec.availability == Availability::Drain)?;
    Some(v1::DrainedNode { id: id.to_string(), name: node_name(node) })
}

/// Describes the service that a write affects, and whether it exists afterwards.
fn service_json(write: &Write, state: &State) -> Option<v1::AppliedService> {
    let (id, name, exists) = match write {
        Write::ServiceCreate(service) => (service.id, service.spec.name.clone(), true),
        Write::ServiceSpec(id, spec) => (*id, spec.name.clone(), true),
        Write::ServiceRemove(id) => (*id, state.service(*id)?.spec.name.clone(), false),
        _ => return None,
    };
    Some(v1::AppliedService { id: id.to_string(), name, exists })
}

/// Handles a request as part of a dry run. `context` must be backed by a `PlannedCluster`.
async fn send_planned(context: &Context, head: Parts, bytes: Bytes) -> HttpResponse {
    let mut request = Request::from_parts(head, bytes.into());
    request.extensions_mut().insert(Arc::new(context.clone()));
    let Ok(response) = context.server.routers.dry_run.clone().oneshot(request).await;
    response
}
