//! The requests of deployers to the containers of their tenant's tasks.
//!
//! These requests go directly to the container of the task that was authorized. The regular
//! handlers would look up the name again, and could find another container.

use std::sync::Arc;

use axum::extract::Request;
use hyper::Uri;
use serde_json::Value;
use shoal_model::{Purpose, Task, TaskId};
use shoal_runtime_docker::json::fold;
use shoal_state::auth::Permission;
use shoal_state::store::State;

use crate::access::engine_view;
use crate::context::Context;
use crate::engine::proxy::{self, EngineOf};
use crate::handlers::forward::{self, Target};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::Query;

/// The fields of an exec request that reach the engine.
const EXEC_FIELDS: &str =
    "AttachStderr AttachStdin AttachStdout Cmd ConsoleSize DetachKeys Env Tty User WorkingDir";

/// Returns whether the user has created the exec instance `id` with its current rights.
pub(crate) fn owns_exec(context: &Context, id: &str) -> bool {
    let owner = context.server.execs.get(id).and_then(|exec| exec.owner);
    owner.is_some() && owner == context.exec_owner()
}

/// Returns whether a request for logs asks for details, which can contain environment values. The
/// engine uses the first of several values, so any one of them counts.
pub(crate) fn has_details(uri: &Uri) -> bool {
    let is_details = |pair| Query::parse(Some(pair)).map_or(true, |query| query.flag("details"));
    uri.query().unwrap_or_default().split(['&', ';']).any(is_details)
}

/// `GET /containers/{id}/{action}`
pub(crate) async fn read(
    context: &Arc<Context>,
    id: &str,
    request: Request,
    action: &str,
) -> Result<HttpResponse, HttpError> {
    // `docker inspect` tries containers first, but a task ID should resolve to the task itself.
    if action == "json" && id.parse::<TaskId>().is_ok() {
        return Err(engine_view::not_found(&["containers", id]));
    }

    let task = find_task(&context.api.state()?, id)?;
    relay(context, &task, request, action).await
}

/// `POST /containers/{id}/exec`
pub(crate) async fn exec(
    context: &Arc<Context>,
    id: &str,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let (parts, incoming) = request.into_parts();
    let bytes = body::read(incoming).await?;

    let state = context.api.state()?;
    let task = find_task(&state, id)?;
    context.require_exec(&state, &task)?;

    let mut exec = serde_json::from_slice(&bytes).unwrap_or_default();
    fold(&mut exec, &format!("Privileged {EXEC_FIELDS}"))?;
    let Value::Object(mut fields) = exec else {
        return Err(HttpError::invalid("invalid exec request: expected a JSON object"));
    };
    if fields.get("Privileged").is_some_and(|value| *value == true) {
        return Err(context.deny(Permission::Administer, "Privileged: a privileged exec"));
    }

    // A newer engine could have other fields that grant privileges.
    fields.retain(|name, _| EXEC_FIELDS.split(' ').any(|known| known == name));
    let request = proxy::with_body(parts, Value::Object(fields).to_string().into());
    relay(context, &task, request, "exec").await
}

/// Returns the task with this name if it is a one-off command in which the user could use `exec`.
pub(crate) fn attached_run(context: &Context, name: &str) -> Option<Arc<Task>> {
    let state = context.api.state().ok()?;
    let task = forward::find_by_name(&state, name).filter(|task| context.allows_exec(task))?;
    state.service(task.service_id)?.has_purpose(Purpose::Attached).then_some(task)
}

/// `POST /containers/{id}/attach` and `POST /containers/{id}/resize`
pub(crate) async fn attach(
    context: &Arc<Context>,
    id: &str,
    request: Request,
    action: &str,
) -> Result<HttpResponse, HttpError> {
    let task = attached_run(context, id).ok_or_else(|| engine_view::not_found(&["containers", id]))?;
    context.require_exec(&context.api.state()?, &task)?;

    relay(context, &task, request, action).await
}

fn find_task(state: &State, id: &str) -> Result<Arc<Task>, HttpError> {
    forward::find(state, id)?.ok_or_else(|| engine_view::not_found(&["containers", id]))
}

async fn relay(
    context: &Arc<Context>,
    task: &Task,
    mut request: Request,
    action: &str,
) -> Result<HttpResponse, HttpError> {
    let node =
        task.node_id.ok_or_else(|| HttpError::conflict(format!("task {} has no node", task.name())))?;

    // A local task is addressed like a remote one, so that its exec instance gets an owner.
    let target = Target::of_task(task, EngineOf::Node(node));
    *request.uri_mut() = forward::renamed(request.uri(), &target.id)?;
    forward::relay(context, request, &target, &[action]).await
}
