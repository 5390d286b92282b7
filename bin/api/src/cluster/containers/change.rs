//! Requests that change a container's record as well as the container: rename, update and remove.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::Value;
use shoal_model::{AuditKind, ClusterContainer, ClusterContainerSpec, ObjectId};
use shoal_state::store::{ApplyError, ContainerChange, State};

use super::filter::Selection;
use super::find::Found;
use super::{host_of, json, list, settings};
use crate::clock;
use crate::context::Context;
use crate::context::extract::Call;
use crate::engine::fleet::Failures;
use crate::engine::{engines, proxy};
use crate::handlers::containers;
use crate::http::body::{self, BoxError, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::Query;

/// The fields of `HostConfig` that an update can change.
const UPDATE_FIELDS: &str = "BlkioWeight CpuPeriod CpuQuota CpuRealtimePeriod CpuRealtimeRuntime CpuShares \
    CpusetCpus CpusetMems KernelMemory Memory MemoryReservation MemorySwap NanoCpus PidsLimit RestartPolicy";
/// Timeout for an engine to rename, update or remove a container.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time to delay a response while a removed container's record is being deleted.
const RECORD_WAIT: Duration = Duration::from_secs(2);
/// Maximum size of the response to a wait or remove request.
const RESPONSE_BYTES_MAX: usize = 8 << 10;
/// Time that one engine has for pruning.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of containers that a prune removes concurrently on one node.
const PRUNE_CONCURRENCY: usize = 16;

async fn commit(
    context: &Context,
    record: &ClusterContainer,
    change: ContainerChange,
    description: String,
) -> Result<(), HttpError> {
    context.propose_described(change.to(record), ObjectId::Container(record.id), description).await
}

/// Commits `change` and then runs `on_engine`. If `on_engine` fails, commits `undo`.
pub(super) async fn reserve_then(
    context: &Context,
    record: &ClusterContainer,
    (change, undo): (ContainerChange, ContainerChange),
    description: String,
    on_engine: impl Future<Output = Result<HttpResponse, HttpError>>,
) -> Result<HttpResponse, HttpError> {
    commit(context, record, change, description).await?;
    let timed_out = || Err(HttpError::unavailable("the container's node did not respond"));
    let response = tokio::time::timeout(ENGINE_TIMEOUT, on_engine).await.unwrap_or_else(|_| timed_out());
    if !response.as_ref().is_ok_and(|response| response.status().is_success()) {
        let description = format!("reverted a failed change of container {}", record.name);
        if let Err(error) = commit(context, record, undo, description).await {
            tracing::warn!(%error, container = record.name, "failed to restore container record");
        }
    }
    response
}

/// `POST /containers/{id}/rename?name`
pub(super) async fn rename(
    context: Arc<Context>,
    found: Found,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let query = Query::parse(request.uri().query())?;
    let name = settings::container_name(query.get("name").unwrap_or_default())?.to_owned();
    if name == found.name {
        return Err(HttpError::invalid("Renaming a container with the same name as its current name"));
    }
    if let Some(owner) = context.read().await?.state.container_named(&name) {
        return Err(ApplyError::ContainerNameTaken { name, owner: owner.public_id() }.into());
    }
    let on_engine = containers::rename(&context, host_of(&context, &found)?, request, &found.id);
    let Some(record) = &found.record else { return on_engine.await };
    let description = format!("renamed container {} to {name}", record.name);
    let changes = (ContainerChange::Rename(name), ContainerChange::Rename(record.name.clone()));
    reserve_then(&context, record, changes, description, on_engine).await
}

/// `POST /containers/{id}/update`
pub(super) async fn update(
    context: Arc<Context>,
    found: Found,
    request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let engine = found.target(&context)?.engine;
    let Some(record) = &found.record else { return proxy::forward_to(&context, engine, request).await };
    let (parts, incoming) = request.into_parts();
    let mut update = json::object(&body::read(incoming).await?, UPDATE_FIELDS)?;
    let state = context.api.state()?;
    let mut spec = ClusterContainerSpec::clone(&record.spec);
    spec.resources = settings::resources(&state, &mut update, &spec.resources);
    let resized = Some(spec.resources.clone()).filter(|resources| *resources != record.spec.resources);
    let check_capacity = async |state: &State| match &resized {
        Some(resources) => crate::scheduler::build(&context, state)
            .await?
            .check_resize(state, record, resources)
            .map_err(HttpError::internal),
        None => Ok(()),
    };
    check_capacity(&state).await?;
    if let Some(stored) = &mut spec.reschedule_request {
        let mut create = json::create_request(&stored.body.0)?;
        json::fold_at(&mut create, "/HostConfig", UPDATE_FIELDS)?;
        for field in UPDATE_FIELDS.split(' ').filter(|field| json::is_set(&update[field])) {
            create["HostConfig"][field] = update[field].clone();
        }
        stored.body.0 = create.to_string().into_bytes();
    }
    let on_engine = proxy::forward_read_to(&context, engine, parts, update.to_string().into());
    if spec == *record.spec {
        return on_engine.await;
    }
    let on_engine = async {
        // Another update or an assignment may have taken the capacity before it was reserved.
        // Assignments that are still in flight are rejected by the store.
        check_capacity(&context.read().await?.state).await?;
        on_engine.await
    };
    let changes = (ContainerChange::Spec(Arc::new(spec)), ContainerChange::Spec(Arc::clone(&record.spec)));
    Box::pin(reserve_then(&context, record, changes, format!("updated container {}", record.name), on_engine))
        .await
}

/// `DELETE /containers/{id}?force&v`. `target` is the path and query for the engine.
pub(super) async fn remove(
    context: Arc<Context>,
    found: Found,
    target: String,
    is_forced: bool,
) -> Result<HttpResponse, HttpError> {
    let request = engines::request(Method::DELETE, &target, Bytes::new())?;
    let reply = match found.existing_node() {
        Ok(node) => engines::fetch_within(&context, node, request, ENGINE_TIMEOUT, RESPONSE_BYTES_MAX).await,
        Err(error) => Err(error),
    };
    let description = format!("removed container {}", found.name);
    let (status, bytes) = match (reply, &found.record) {
        (Ok(reply), _) => reply,
        (Err(_), Some(record)) if is_forced || record.node.is_none() => {
            commit(&context, record, ContainerChange::Abandon, description).await?;
            if context.api.state()?.container(record.id).is_some() {
                return Err(HttpError::conflict(
                    "the container was rescheduled during the request: try again",
                ));
            }
            return Ok(body::empty(StatusCode::NO_CONTENT));
        }
        (Err(error), Some(_)) => {
            let message =
                format!("{error}; use --force to remove the container as soon as its node responds");
            return Err(HttpError { message, ..error });
        }
        (Err(error), None) => return Err(error),
    };
    match &found.record {
        // Without a quorum, the node reports the removal later.
        Some(record) if status.is_success() => {
            let removal = commit(&context, record, ContainerChange::Remove, description);
            let _ = tokio::time::timeout(RECORD_WAIT, removal).await;
        }
        Some(record) if status == StatusCode::NOT_FOUND => forget(&context, record).await,
        None if status.is_success() => drop(context.spawn_record(
            AuditKind::Change,
            Some(found.target(&context)?.audit_log),
            description,
        )),
        _ => {}
    }
    if status.is_success() {
        return Ok(body::empty(StatusCode::NO_CONTENT));
    }
    Err(HttpError { status, message: crate::engine::remote::field(&bytes, "message")? })
}

/// Removes the record of a container that its engine has removed, without waiting for the node to
/// report the removal.
async fn forget(context: &Context, record: &ClusterContainer) {
    if context.api.state().is_ok_and(|state| state.container(record.id).is_some()) {
        let removal = context.commit(Vec::new(), vec![ContainerChange::Remove.to(record)]);
        let _ = tokio::time::timeout(RECORD_WAIT, removal).await;
    }
}

/// Holds back the body of a response to `wait?condition=removed` until the record is gone, so that
/// the client can reuse the name and ports at once. The headers are not delayed, because the client
/// waits for them before it starts the container.
pub(super) fn forget_after_wait(
    context: Arc<Context>,
    record: Arc<ClusterContainer>,
    response: HttpResponse,
) -> HttpResponse {
    let (head, content) = response.into_parts();
    let result = stream::once(async move {
        let bytes = Limited::new(content, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        let result: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if result["StatusCode"].is_number() && !json::is_set(&result["Error"]) {
            forget(&context, &record).await;
        }
        Ok::<_, BoxError>(bytes)
    });
    Response::from_parts(head, Body::from_stream(result))
}

/// `POST /containers/prune?filters`. The request is not forwarded to the engines, because they
/// would also remove the stopped containers of tasks, and with them the tasks' logs.
pub(super) async fn prune(call: Call) -> Result<HttpResponse, HttpError> {
    let filters = call.query.filters(&["label", "label!", "until"])?;
    let mut until = u64::MAX;
    for text in filters.values("until") {
        let invalid =
            || HttpError::invalid(format!("invalid filter 'until={text}': expected a time or duration"));
        until = until.min(clock::parse_time(text, clock::now()).ok_or_else(invalid)?.0);
    }
    let (mut entries, _) = list::collect(&call.context, &call.path, &Selection::stopped()).await?;
    entries.retain(|entry| {
        let labels = &entry.summary.labels;
        // A task that has not reported its container yet is only recognizable by its label.
        let is_task = entry.found.task.is_some() || labels.contains_key("com.docker.swarm.task");
        entry.is_reported
            && !is_task
            && entry.created_at <= until
            && filters.labels("label", labels)
            && !(filters.has("label!") && filters.labels("label!", labels))
    });
    let mut removals = BTreeMap::<_, Vec<_>>::new();
    for list::Entry { found, summary, .. } in entries {
        let (context, target) = (Arc::clone(&call.context), format!("/containers/{}", found.id));
        let node = found.node;
        let removal = async move { (node, remove(context, found, target, false).await.map(|_| summary)) };
        removals.entry(node).or_default().push(removal);
    }
    let (mut deleted, mut reclaimed) = (Vec::new(), 0i64);
    // Each node has its own queue, so that a slow one delays no other.
    let mut queues = stream::SelectAll::new();
    for of_node in removals.into_values() {
        queues.push(stream::iter(of_node).buffer_unordered(PRUNE_CONCURRENCY).boxed());
    }
    let deadline = tokio::time::Instant::now() + PRUNE_TIMEOUT;
    let late = |_| HttpError::unavailable("failed to prune the containers of some nodes: timed out");
    let (state, mut failures) = (call.context.api.state()?, Failures::default());
    while let Some((node, result)) = tokio::time::timeout_at(deadline, queues.next()).await.map_err(late)? {
        match (result, node.and_then(|node| state.node(node))) {
            (Ok(summary), _) => {
                reclaimed = reclaimed.saturating_add(summary.size_rw.unwrap_or(0).max(0));
                deleted.push(summary.id);
            }
            // Like an engine, skip a container that has started or disappeared in the meantime.
            (Err(HttpError { status: StatusCode::NOT_FOUND | StatusCode::CONFLICT, .. }), _) | (_, None) => {}
            (Err(error), Some(node)) => failures.add(node, error),
        }
    }
    failures.check("prune some containers")?;
    let deleted = Some(deleted).filter(|deleted| !deleted.is_empty());
    Ok(body::json(
        StatusCode::OK,
        &serde_json::json!({"ContainersDeleted": deleted, "SpaceReclaimed": reclaimed}),
    ))
}
