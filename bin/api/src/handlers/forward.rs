//! Forwards requests for a container to the engine on the node that runs it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Response, StatusCode, Uri};
use serde_json::{Value, json};
use shoal_model::{AuditKind, NodeId, ObjectId, Task, TaskId};
use shoal_state::store::State;

use super::container_views;
use super::containers::{self, Host};
use crate::context::Context;
use crate::context::exec_streams::ExecStreams;
use crate::context::execs::RemoteExec;
use crate::engine::proxy::{self, EngineOf};
use crate::engine::remote;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::version_of;
use crate::http::query::{Query, escape};

/// Minimum length of a container ID prefix.
const ID_CHARS_MIN: usize = 12;
/// Length of the engine's container and exec IDs.
const ID_CHARS: usize = 64;
/// Maximum size of a container inspect response from another node.
const INSPECT_BYTES_MAX: usize = 2 << 20;
/// Maximum time that a response waits for its audit entry to be committed.
pub(super) const AUDIT_WAIT: Duration = Duration::from_secs(1);

/// A container whose node is known.
pub(crate) struct Target {
    pub(crate) engine: EngineOf,
    /// The engine's ID of the container.
    pub(crate) id: String,
    /// How audit entries refer to the container.
    pub(crate) name: String,
    /// The object whose history gets the audit entries.
    pub(crate) audit_log: ObjectId,
}

impl Target {
    pub(crate) fn of_task(task: &Task, engine: EngineOf) -> Self {
        let (id, audit_log) = (container_id(task).to_owned(), ObjectId::Service(task.service_id));
        Self { engine, id, name: task.slot_name(), audit_log }
    }
}

/// Returns the engine's ID of the task's container, or an empty string if none was created.
pub(crate) fn container_id(task: &Task) -> &str {
    task.status.container.as_ref().map_or("", |container| &container.container_id)
}

/// Finds a task by container ID, task ID or task name. A slot name such as `web.1` resolves to the
/// slot's running task, or else its newest.
///
/// # Errors
/// 409 if several nodes report a container with this ID.
pub(crate) fn find(state: &State, wanted: &str) -> Result<Option<Arc<Task>>, HttpError> {
    let wanted = wanted.trim_start_matches('/');
    if wanted.len() >= ID_CHARS_MIN && is_hex(wanted) {
        let mut claims = state.tasks().filter(|task| container_id(task).starts_with(wanted));
        if let Some(task) = claims.next() {
            return match claims.find(|other| other.node_id != task.node_id) {
                Some(other) => Err(duplicate_id(wanted, task, &format!("task {}", other.name()))),
                None => Ok(Some(Arc::clone(task))),
            };
        }
    }
    Ok(find_by_name(state, wanted))
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn duplicate_id(id: &str, task: &Task, other: &str) -> HttpError {
    HttpError::conflict(format!(
        "container ID {id} is reported for both task {} and {other}: a node may be compromised; \
         use the container's name instead",
        task.name()
    ))
}

/// Finds a task by its ID, its name or the name of its slot.
pub(crate) fn find_by_name(state: &State, wanted: &str) -> Option<Arc<Task>> {
    let has_any = |task: &&Arc<Task>| !container_id(task).is_empty();
    // A task name ends with the task ID.
    let own = wanted.rsplit('.').next().unwrap_or(wanted).parse().ok().and_then(|id| state.task(id));
    if let Some(task) = own.filter(|task| wanted == task.id.to_string() || wanted == task.name()) {
        return Some(task).filter(has_any).cloned();
    }
    let service = state.service_named(wanted.rsplit_once('.')?.0)?;
    let in_slot =
        state.tasks_of_service(service.id).filter(|task| task.slot_name() == wanted).filter(has_any);
    in_slot.max_by_key(|task| (state.is_running(task), task.meta.created_at)).cloned()
}

/// `/containers/{id}/…`. `action` is the decoded path after the ID.
pub(crate) async fn container(
    context: &Arc<Context>,
    mut request: Request<Body>,
    wanted: &str,
    action: &[&str],
) -> Result<HttpResponse, HttpError> {
    // `docker inspect` tries containers first, but a task ID should resolve to the task itself.
    let is_task = action == ["json"] && wanted.parse::<TaskId>().is_ok();
    let state = context.api.state().ok().filter(|_| !is_task);
    let found = state.map(|state| find(&state, wanted)).transpose()?.flatten();
    let Some((task, node)) = found.and_then(|task| Some((Arc::clone(&task), task.node_id?))) else {
        return standalone(context, request, wanted, action).await;
    };
    let is_local = context.api.local().node_id == Some(node);
    if is_shadowed(context, &task, is_local, wanted).await? {
        return standalone(context, request, wanted, action).await;
    }
    let target = Target::of_task(&task, if is_local { EngineOf::ThisNode } else { EngineOf::Node(node) });
    *request.uri_mut() = renamed(request.uri(), &target.id)?;
    relay(context, request, &target, action).await
}

/// Forwards a request for a container of this node that is not a task, and audits access to its files.
async fn standalone(
    context: &Arc<Context>,
    request: Request<Body>,
    name: &str,
    action: &[&str],
) -> Result<HttpResponse, HttpError> {
    let access = describe_access(&request, action, &format!("container {name:.100}"));
    if matches!((request.method().as_str(), action), ("POST", ["start" | "restart"])) {
        containers::prepare_start(context, Host::LOCAL, name).await?;
    }
    let response = proxy::forward(context, request).await?;
    if action == ["json"] {
        return container_views::describe(context, EngineOf::ThisNode, response).await;
    }
    if let Some((kind, description)) = access.filter(|_| response.status().as_u16() < 300) {
        context.spawn_record(kind, None, description);
    }
    Ok(response)
}

/// Forwards a request whose path has the container's ID, and audits access to its files.
pub(crate) async fn relay(
    context: &Arc<Context>,
    request: Request<Body>,
    target: &Target,
    action: &[&str],
) -> Result<HttpResponse, HttpError> {
    let access = describe_access(&request, action, &target.name);
    let mut response = proxy::forward_to(context, target.engine, request).await?;
    if let EngineOf::Node(node) = target.engine
        && response.status().is_success()
    {
        response = match action {
            ["exec"] => register_exec(context, node, &target.id, response).await?,
            ["json"] => verify_inspect(&target.id, response).await?,
            _ => response,
        };
    }
    if action == ["json"] {
        return container_views::describe(context, target.engine, response).await;
    }
    if let Some((kind, description)) = access.filter(|_| response.status().as_u16() < 300) {
        let commit = context.spawn_record(kind, Some(target.audit_log), description);
        // Do not wait when attaching to a cluster container, because that would slow down every
        // `docker run`.
        if !matches!((target.audit_log, action), (ObjectId::Container(_), ["attach"])) {
            let _ = tokio::time::timeout(AUDIT_WAIT, commit).await;
        }
    }
    Ok(response)
}

/// Returns whether `wanted` is the name of another container on this node, which takes precedence
/// over the task.
///
/// # Errors
/// 409 if `wanted` matches the IDs of both the task's container and an unrelated local container.
async fn is_shadowed(
    context: &Context,
    task: &Task,
    is_local: bool,
    wanted: &str,
) -> Result<bool, HttpError> {
    let (task_id, is_id) = (task.id.to_string(), container_id(task).starts_with(wanted));
    if is_id && is_local || wanted.ends_with(&task_id) {
        return Ok(false);
    }
    let local = context.server.engine.fetch(&format!("/containers/{}/json", escape(wanted))).await;
    let Ok((StatusCode::OK, _, local)) = local else { return Ok(false) };
    let local: Value = serde_json::from_slice(&local).unwrap_or_default();
    // Several nodes may share one engine, and then both see the task's container.
    if local["Config"]["Labels"]["com.docker.swarm.task.id"] == task_id {
        return Ok(false);
    }
    if is_id { Err(duplicate_id(wanted, task, "a container on this node")) } else { Ok(true) }
}

/// Replaces the ID of a new exec instance on another node with a generated one.
async fn register_exec(
    context: &Context,
    node: NodeId,
    container: &str,
    response: HttpResponse,
) -> Result<HttpResponse, HttpError> {
    let remote_id = remote::read_field(response.into_body(), "Id").await?;
    if remote_id.len() > ID_CHARS || !is_hex(&remote_id) {
        return Err(remote::invalid("malformed exec ID"));
    }
    let (id, owner) = (context.random_engine_id(), context.exec_owner());
    context
        .server
        .execs
        .remember(&id, RemoteExec { node, id: remote_id, container: container.to_owned(), owner });
    Ok(body::json(StatusCode::CREATED, &json!({ "Id": id })))
}

/// Checks that a remote inspect response describes `container`. Clients use the returned ID in
/// their next request, so it must resolve to the same node.
async fn verify_inspect(container: &str, response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, content) = response.into_parts();
    let bytes = body::collect(content, INSPECT_BYTES_MAX).await?;
    if remote::field(&bytes, "Id")? != container || container.len() != ID_CHARS || !is_hex(container) {
        return Err(remote::invalid("it describes another container"));
    }
    Ok(Response::from_parts(head, body::full(bytes)))
}

/// Describes a request that can read or change the files of a container, including its secrets.
/// Commands are omitted, because they may contain passwords.
fn describe_access(request: &Request<Body>, action: &[&str], name: &str) -> Option<(AuditKind, String)> {
    let query = Query::parse(request.uri().query()).unwrap_or_default();
    let path = query.get("path").unwrap_or_default();
    Some(match (request.method().as_str(), action) {
        (_, ["exec"]) => (AuditKind::Exec, format!("ran a command in {name}")),
        (_, ["attach", ..]) => (AuditKind::Exec, format!("attached to {name}")),
        (_, ["export"]) => (AuditKind::Access, format!("exported {name}")),
        ("GET", ["archive"]) => (AuditKind::Access, format!("copied files from {name}: {path:?}")),
        ("PUT", ["archive"]) => (AuditKind::Access, format!("copied files to {name}: {path:?}")),
        _ => return None,
    })
}

/// `/exec/{id}/…`
pub(crate) async fn exec(
    context: &Arc<Context>,
    mut request: Request<Body>,
    id: &str,
) -> Result<HttpResponse, HttpError> {
    let streams = &context.server.exec_streams;
    if request.method() == Method::GET && streams.is_cut(id) {
        return Err(HttpError::bad_gateway(ExecStreams::CUT_MESSAGE));
    }
    if proxy::opens_stream(&request)
        && let Some(stream) = streams.begin(id)
    {
        request.extensions_mut().insert(Arc::new(stream));
    }

    let Some(exec) = context.server.execs.get(id) else { return proxy::forward(context, request).await };
    *request.uri_mut() = renamed(request.uri(), &exec.id)?;
    proxy::forward_to(context, EngineOf::Node(exec.node), request).await
}

/// Returns `uri` with its container or exec ID replaced by `id`.
pub(crate) fn renamed(uri: &Uri, id: &str) -> Result<Uri, HttpError> {
    let mut segments: Vec<&str> = uri.path().split('/').collect();
    let id = escape(id);
    if let Some(segment) = segments.get_mut(2 + usize::from(version_of(uri.path()).is_some())) {
        *segment = &id;
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let invalid = |_| HttpError::invalid("invalid request path");
    let path = PathAndQuery::try_from(segments.join("/") + &query).map_err(invalid)?;
    Ok(Uri::from(path))
}

#[cfg(test)]
mod tests {
    use shoal_model::{ContainerStatus, ServiceId, Slot, TaskSpec, TaskStatus};
    use shoal_state::store::{Command, Write};

    use super::*;

    #[test]
    fn container_is_found_by_id_task_id_or_task_name() {
        let mut state = State::default();
        let (id, service) = (TaskId::from_u128(7), ServiceId::from_u128(3));
        let container = ContainerStatus { container_id: "c0ffee".repeat(10), ..ContainerStatus::default() };
        let status = TaskStatus { container: Some(container), ..TaskStatus::default() };
        let task =
            Task { status, ..Task::new(id, service, "web", Slot::Replica(1), Arc::new(TaskSpec::default())) };
        let name = task.name();
        let writes = vec![Write::TaskCreate(task.into())];
        state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
        let found = |wanted: &str| find(&state, wanted).unwrap().is_some();
        assert!(
            found("c0ffeec0ffee") && found(&id.to_string()) && found(&name) && found(&format!("/{name}"))
        );
        // The slot name `web.1` does not resolve because the service does not exist.
        assert!(!found("c0ffee") && !found("web.1") && !found("web") && !found("") && !found("db.1.x"));
    }

    #[test]
    fn uri_rewrite_changes_only_container_id() {
        let renamed = |uri: &str| renamed(&uri.parse().unwrap(), "c1").unwrap().to_string();
        assert_eq!(
            renamed("/v1.41/containers/web.1/logs?tail=5&x=a%20b"),
            "/v1.41/containers/c1/logs?tail=5&x=a%20b"
        );
        assert_eq!(renamed("/containers/containers/json"), "/containers/c1/json");
    }
}
