//! `/tasks`

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::USER_AGENT;
use hyper::{HeaderMap, StatusCode};
use shoal_agent::port_errors::PortProblem;
use shoal_api_types as types;
use shoal_control::orchestrator::outdated;
use shoal_model::{Service, ServiceId, Task, TaskState, has_latest_spec};
use shoal_state::store::State;
use shoal_state::traffic::retain_for_proxy;

use super::{nodes, services};
use crate::access::redact;
use crate::context::Context;
use crate::convert::{self, SpecCache, desired_state, task_json};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query};
use crate::lookup::pick;

const FILTERS: [&str; 8] =
    ["id", "label", "name", "node", "service", "desired-state", "_up-to-date", "runtime"];

/// Finds a task by container ID, task ID, ID prefix, task name or slot name.
///
/// # Errors
/// 404 if nothing matches, 400 if `wanted` is ambiguous.
pub fn resolve(state: &State, wanted: &str) -> Result<Arc<Task>, HttpError> {
    match super::forward::find(state, wanted)? {
        Some(task) => Ok(task),
        None => pick("task", wanted, state.tasks(), |t| t.id.to_string(), |t| t.name() == wanted).cloned(),
    }
}

/// Returns whether the client sends requests to every running task that it lists. No field can
/// exclude a task without misleading other clients: Prometheus scrapes the same addresses, and the
/// Docker CLI shows the same states.
fn is_proxy(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Traefik"))
}

/// `GET /tasks`
pub(crate) async fn list(
    context: &Context,
    query: &Query,
    headers: &HeaderMap,
) -> Result<HttpResponse, HttpError> {
    let filters = query.filters(&FILTERS)?;
    let snapshot = context.read().await?;
    let wanted = TaskFilter::read(context, &snapshot.state, &filters)?;
    let mut tasks = wanted.candidates(&snapshot.state);
    tasks.retain(|task| wanted.fits(context, &snapshot.state, task));
    if is_proxy(headers) {
        retain_for_proxy(&snapshot.state, &mut tasks);
    }
    tasks.sort_by_key(|task| task.service_id);
    let (state, specs, context) = (snapshot.state.clone(), SpecCache::default(), context.clone());
    let problems = context.api.node_metrics().port_problems(&state);
    let tasks = tasks.into_iter().map(move |task| {
        let listed = specs.task_json(&task, &state, redact::is_needed(&context));
        listed.map(|mut listed| {
            add_port_problem(&mut listed.rest, &task, &problems);
            listed
        })
    });
    Ok(snapshot.mark(body::try_list(tasks)))
}

/// `GET /tasks/{id}`
pub(crate) async fn inspect(context: &Context, id: &str) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    if let Some(json) = removed_task(context, &snapshot.state, id) {
        return Ok(body::json(StatusCode::OK, &json));
    }
    let task = resolve(&snapshot.state, id)?;
    let mut json = task_json(&task, &snapshot.state);
    add_port_problem(&mut json, &task, &context.api.node_metrics().port_problems(&snapshot.state));
    if redact::is_needed(context) {
        json.labels.iter_mut().for_each(convert::redact::labels);
        let service = snapshot.state.service(task.service_id);
        json.spec.iter_mut().for_each(|spec| convert::redact::task_spec(spec, service));
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &json)))
}

/// Describes a task that exists only in the logs of its service, which a client is reading.
fn removed_task(context: &Context, state: &State, id: &str) -> Option<serde_json::Value> {
    let task = context.server.logged_tasks.get(id.parse().ok().filter(|id| state.task(*id).is_none())?)?;
    Some(serde_json::json!({
        "ID": id, "ServiceID": state.service(task.service)?.id.to_string(), "NodeID": task.node.to_string(),
        "Slot": task.slot, "DesiredState": "remove", "Status": {"State": "remove"},
    }))
}

/// Adds the service's port problem to the error of a running task. Docker's API has no such field
/// for a service, and its clients display this one without treating the task as failed.
fn add_port_problem(json: &mut types::Task, task: &Task, problems: &BTreeMap<ServiceId, PortProblem>) {
    if let (Some(problem), Some(status)) = (problems.get(&task.service_id), &mut json.status)
        && task.is_live()
        && task.status.state == TaskState::Running
    {
        let text = format!("{problem}; run `shoal doctor` for a remedy");
        status.err =
            Some(shoal_control::problems::join_reasons([status.err.as_deref(), Some(text.as_str())]));
    }
}

/// Task list filters, with service and node names resolved to IDs.
struct TaskFilter<'a> {
    filters: &'a Filters,
    services: Option<BTreeSet<ServiceId>>,
    nodes: Option<BTreeSet<shoal_model::NodeId>>,
    desired: BTreeSet<TaskState>,
    up_to_date: bool,
}

impl<'a> TaskFilter<'a> {
    fn read(context: &Context, state: &State, filters: &'a Filters) -> Result<Self, HttpError> {
        let mut services = filters.has("service").then(BTreeSet::new);
        for name in filters.values("service") {
            services.get_or_insert_default().insert(services::resolve(state, name)?.id);
        }
        let mut nodes = filters.has("node").then(BTreeSet::new);
        for name in filters.values("node") {
            nodes.get_or_insert_default().insert(nodes::resolve(context, state, name)?.id);
        }
        let mut desired = BTreeSet::new();
        for value in filters.values("desired-state") {
            let state = TaskState::ALL.iter().find(|state| state.as_str() == value);
            desired.insert(*state.ok_or_else(|| {
                HttpError::invalid(format!(
                    "invalid desired-state filter '{value}': expected running, shutdown or accepted"
                ))
            })?);
        }
        let up_to_date = filters.has("_up-to-date")
            && filters.any("_up-to-date", |value| !matches!(value, "0" | "false" | "no" | "none"));
        Ok(Self { filters, services, nodes, desired, up_to_date })
    }

    /// Returns a superset of the matching tasks, using the service or node index if possible.
    fn candidates(&self, state: &State) -> Vec<Arc<Task>> {
        match (&self.services, &self.nodes) {
            (Some(ids), _) => ids.iter().flat_map(|id| state.tasks_of_service(*id)).cloned().collect(),
            (None, Some(ids)) => ids.iter().flat_map(|id| state.tasks_of_node(*id)).cloned().collect(),
            (None, None) => state.tasks().cloned().collect(),
        }
    }

    fn fits(&self, context: &Context, state: &State, task: &Task) -> bool {
        let service = state.service(task.service_id).map(Arc::as_ref);
        let filters = self.filters;
        filters.any("id", |prefix| task.id.to_string().starts_with(prefix))
            && filters.any("name", |prefix| task.name().starts_with(prefix))
            && self.services.as_ref().is_none_or(|ids| ids.contains(&task.service_id))
            && self.nodes.as_ref().is_none_or(|ids| task.node_id.is_some_and(|id| ids.contains(&id)))
            && (self.desired.is_empty() || self.desired.contains(&desired_state(task, service)))
            && (!filters.has("label")
                || service.is_some_and(|it| filters.labels("label", &redact::visible_labels(context, it))))
            && filters.any("runtime", |runtime| runtime == "container")
            && (!self.up_to_date || service.is_some_and(|service| is_up_to_date(state, service, task)))
    }
}

/// Returns whether a task needs no replacement and, in a job, belongs to the current run. An earlier
/// run can have the same spec.
fn is_up_to_date(state: &State, service: &Service, task: &Task) -> bool {
    let is_job = service.spec.mode.is_job() && !service.spec.is_scheduled();
    !outdated(state, service, task) && (!is_job || has_latest_spec(service, task))
}
