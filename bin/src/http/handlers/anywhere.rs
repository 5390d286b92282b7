//! Requests about a task's container, whichever node has it: they are passed on to that node's engine as they came.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, StatusCode, Uri};
use serde_json::Value;
use shoal_core::model::{Task, TaskId};
use shoal_core::store::State;

use super::super::body::{self, Answer};
use super::super::context::Context;
use super::super::error::HttpError;
use super::super::proxy::{self, EngineOf};
use super::super::query::escape;

/// Characters of a container's id that are enough to name it.
const ID_CHARS_MIN: usize = 12;

/// The engine's id of a task's container; empty if none was made.
pub(super) fn container_id(task: &Task) -> &str {
    task.status.container.as_ref().map_or("", |container| &container.container_id)
}

/// The task whose container is meant: by the engine's id, the task's own id or its name. A slot, such as web.1, is its newest task.
pub(super) fn find(state: &State, wanted: &str) -> Option<Arc<Task>> {
    let wanted = wanted.trim_start_matches('/');
    let is_id = wanted.len() >= ID_CHARS_MIN && wanted.bytes().all(|byte| byte.is_ascii_hexdigit());
    let has_any = |task: &&Arc<Task>| !container_id(task).is_empty();
    if is_id && let Some(task) = state.tasks().find(|task| container_id(task).starts_with(wanted)) {
        return Some(Arc::clone(task));
    }
    // A name ends with the task's id.
    let own = wanted.rsplit('.').next().unwrap_or(wanted).parse().ok().and_then(|id| state.task(id));
    if let Some(task) = own.filter(|task| wanted == task.id.to_string() || wanted == task.name()) {
        return Some(task).filter(has_any).cloned();
    }
    let service = state.service_named(wanted.rsplit_once('.')?.0)?;
    let in_slot =
        state.tasks_of_service(service.id).filter(|task| task.slot_name() == wanted).filter(has_any);
    in_slot.max_by_key(|task| (state.is_running(task), task.meta.created_at)).cloned()
}

/// `/containers/{id}/…`
pub(in crate::http) async fn container(
    context: &Arc<Context>,
    mut request: Request<Incoming>,
    wanted: &str,
) -> Result<Answer, HttpError> {
    // `docker inspect` asks for a container first, and whoever gives the id of a task means the task.
    let is_task = request.uri().path().ends_with("/json") && wanted.parse::<TaskId>().is_ok();
    let found = context.api.state().ok().filter(|_| !is_task).and_then(|state| find(&state, wanted));
    let Some((task, node)) = found.and_then(|task| Some((Arc::clone(&task), task.node_id?))) else {
        return proxy::forward(context, request).await;
    };
    let is_here = context.api.local().node_id == Some(node);
    let container = container_id(&task);
    // What this node's engine calls so comes first: a user's container may have the name of a slot.
    if !container.starts_with(wanted) && wanted != task.name() && !wanted.ends_with(&task.id.to_string()) {
        let here = context.engine.ask(&format!("/containers/{}/json", escape(wanted))).await;
        if here.is_ok_and(|(status, ..)| status == StatusCode::OK) {
            return proxy::forward(context, request).await;
        }
    }
    *request.uri_mut() = renamed(request.uri(), container)?;
    let engine = if is_here { EngineOf::ThisNode } else { EngineOf::Node(node) };
    let is_exec = request.method() == Method::POST && request.uri().path().ends_with("/exec");
    let answer = proxy::forward_to(context, engine, request).await?;
    if is_here || !is_exec || answer.status() != StatusCode::CREATED {
        return Ok(answer);
    }
    let (head, content) = answer.into_parts();
    let bytes = body::collect(content).await?;
    let told: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    if let Some(id) = told["Id"].as_str() {
        context.execs.remember(id, node);
    }
    Ok(hyper::Response::from_parts(head, body::full(bytes)))
}

/// `/exec/{id}/…`
pub(in crate::http) async fn exec(
    context: &Arc<Context>,
    request: Request<Incoming>,
    id: &str,
) -> Result<Answer, HttpError> {
    let engine = context.execs.node_of(id).map_or(EngineOf::ThisNode, EngineOf::Node);
    proxy::forward_to(context, engine, request).await
}

/// The same address with another name for the container.
fn renamed(uri: &Uri, container: &str) -> Result<Uri, HttpError> {
    let mut segments: Vec<&str> = uri.path().split('/').collect();
    let container = escape(container);
    if let Some(at) = segments.iter().position(|segment| *segment == "containers")
        && let Some(name) = segments.get_mut(at + 1)
    {
        *name = &container;
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let wrong = |_| HttpError::invalid("the address cannot be read");
    let path = PathAndQuery::try_from(segments.join("/") + &query).map_err(wrong)?;
    Ok(Uri::from(path))
}

#[cfg(test)]
mod tests {
    use shoal_core::model::{ContainerStatus, ServiceId, Slot, TaskSpec, TaskStatus};
    use shoal_core::store::{Command, Write};

    use super::*;

    #[test]
    fn a_container_is_found_by_its_tasks_names_too() {
        let mut state = State::default();
        let (id, service) = (TaskId::from_u128(7), ServiceId::from_u128(3));
        let container = ContainerStatus { container_id: "c0ffee".repeat(10), ..ContainerStatus::default() };
        let status = TaskStatus { container: Some(container), ..TaskStatus::default() };
        let task =
            Task { status, ..Task::new(id, service, "web", Slot::Replica(1), Arc::new(TaskSpec::default())) };
        let name = task.name();
        let writes = vec![Write::TaskCreate(Arc::new(task))];
        state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
        let found = |wanted: &str| find(&state, wanted).is_some();
        assert!(
            found("c0ffeec0ffee") && found(&id.to_string()) && found(&name) && found(&format!("/{name}"))
        );
        // Its service is gone, and with it the meaning of its slot.
        assert!(!found("c0ffee") && !found("web.1") && !found("web") && !found("") && !found("db.1.x"));
    }

    #[test]
    fn only_the_containers_name_changes_in_an_address() {
        let renamed = |uri: &str| renamed(&uri.parse().unwrap(), "c1").unwrap().to_string();
        assert_eq!(
            renamed("/v1.41/containers/web.1/logs?tail=5&x=a%20b"),
            "/v1.41/containers/c1/logs?tail=5&x=a%20b"
        );
        assert_eq!(renamed("/containers/containers/json"), "/containers/c1/json");
    }
}
