//! `/shoal/v1/history`: what was measured of a service, a node or a task.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_core::figures::{Figure, Plot, Point, Subject};
use shoal_core::model::{Change, Note, StopRecord, Task, Timestamp};
use shoal_core::store::{ObjectId, State};

use super::super::body::{self, Answer};
use super::super::clock;
use super::super::context::Context;
use super::super::convert::forecast::name_of;
use super::super::error::HttpError;
use super::super::query::Query;
use super::{nodes, services, tasks};

/// Points of each figure, unless the client wants another number.
const POINTS_DEFAULT: u32 = 60;
const POINTS_MAX: u32 = 1_000;
/// Maximum number of stopped tasks in one response. Routine stops are left out first.
const STOPS_MAX: usize = 100;
const HOUR_MS: u64 = 3_600_000;

/// Whose figures are wanted: `service`, `node` or `task` names it.
///
/// # Errors
/// 404, or 400 if none is named.
pub(in crate::http) fn subject(
    context: &Context,
    state: &State,
    query: &Query,
) -> Result<(Subject, String), HttpError> {
    if let Some(name) = query.get("service") {
        let service = services::resolve(state, name).map_err(|mut error| {
            if tasks::resolve(state, name).is_ok() {
                error.message += ": that is a task, ask with --task";
            } else if nodes::resolve(context, state, name).is_ok() {
                error.message += ": that is a node, ask with --node";
            }
            error
        })?;
        return Ok((Subject::Service(service.id), service.spec.name.clone()));
    }
    if let Some(name) = query.get("node") {
        let node = nodes::resolve(context, state, name)?;
        return Ok((Subject::Node(node.id), node.name().to_owned()));
    }
    let name = query
        .get("task")
        .ok_or_else(|| HttpError::field("service", "it is missing: a service, node or task is wanted"))?;
    let task = tasks::resolve(state, name)?;
    Ok((Subject::Task(task.id), task.slot_name()))
}

/// Whose changes stand beside the figures.
pub(in crate::http) fn object(state: &State, subject: Subject) -> Option<ObjectId> {
    match subject {
        Subject::Node(id) => Some(ObjectId::Node(id)),
        Subject::Service(_) | Subject::Task(_) => subject.service(state).map(ObjectId::Service),
    }
}

/// A time that the client names, or its default.
fn moment(query: &Query, name: &str, default: Timestamp) -> Result<Timestamp, HttpError> {
    let Some(text) = query.get(name) else { return Ok(default) };
    clock::moment(text, clock::now()).ok_or_else(|| {
        HttpError::field(
            name,
            format!("{text:?} is no time: one such as 24h or 2026-01-31T12:00:00Z is wanted"),
        )
    })
}

/// `GET /shoal/v1/history?service|node|task&since&until&points`; of none of them, what was done to all.
pub(in crate::http) async fn list(context: &Context, query: &Query) -> Result<Answer, HttpError> {
    let now = clock::now();
    let from = moment(query, "since", Timestamp(now.0.saturating_sub(HOUR_MS)))?;
    let to = moment(query, "until", now)?;
    let points = query
        .get("points")
        .map_or(Ok(POINTS_DEFAULT), str::parse)
        .ok()
        .filter(|points| (1..=POINTS_MAX).contains(points));
    let points_max = points
        .ok_or_else(|| HttpError::field("points", format!("a number from 1 to {POINTS_MAX} is wanted")))?;
    let snapshot = context.read().await?;
    if ["service", "node", "task"].iter().all(|kind| query.get(kind).is_none()) {
        let changes = all_changes(&snapshot.state, from, to);
        return Ok(snapshot.mark(body::json(StatusCode::OK, &json!({ "Changes": changes }))));
    }
    let (subject, name) = subject(context, &snapshot.state, query)?;
    let mut figures: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    // What was done to a node that is away is known all the same.
    let mut problem = None;
    for figure in Figure::ALL {
        let points = match context.api.history(Plot { subject, figure, from, to, points_max }).await {
            Ok(points) => points,
            Err(error) => {
                problem = Some(error.to_string());
                break;
            }
        };
        if !points.is_empty() {
            figures.insert(figure.name(), points.iter().map(point).collect());
        }
    }
    let state = &snapshot.state;
    let stops = match subject {
        Subject::Service(id) => stops(state, state.tasks_of_service(id), from, to),
        Subject::Node(id) => stops(state, state.tasks_of_node(id), from, to),
        Subject::Task(id) => stops(state, state.task(id).into_iter(), from, to),
    };
    let changes = object(state, subject).map(|object| state.changes(object)).unwrap_or_default();
    let changes = changes.iter().filter(|change| (from..=to).contains(&change.at));
    let mut changes: Vec<&Change> = changes.chain(stops.iter().map(|(stop, _)| stop)).collect();
    changes.sort_by_key(|change| (change.at, change.version));
    let changes: Vec<Value> = changes.into_iter().map(change).collect();
    let found = json!({ "Name": name, "Figures": figures, "Problem": problem, "Changes": changes });
    Ok(snapshot.mark(body::json(StatusCode::OK, &found)))
}

/// The stop records of tasks as changes, each with its task. They are not part of the change log,
/// where one failed node would displace everything else.
fn stops<'a>(
    state: &State,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
    from: Timestamp,
    to: Timestamp,
) -> Vec<(Change, &'a Arc<Task>)> {
    let records = tasks.filter_map(|task| Some((state.stop_record(task.id)?, task)));
    let mut records: Vec<_> = records.filter(|(record, _)| (from..=to).contains(&record.at)).collect();
    records.sort_by_key(|(record, task)| (record.is_routine, Reverse(record.at), task.slot));
    let as_change = |(record, task): (&StopRecord, &'a Arc<Task>)| {
        let node = task.node_id.map(|id| format!(" on {}", name_of(ObjectId::Node(id), state, state)));
        let what = format!("stopped {}{}: {}", task.slot_name(), node.unwrap_or_default(), record.reason);
        let version = task.meta.spec_version;
        (Change { at: record.at, version, note: Note::of_cluster(what), release: None }, task)
    };
    records.into_iter().take(STOPS_MAX).map(as_change).collect()
}

/// What was done in this time to anything, oldest first.
fn all_changes(state: &State, from: Timestamp, to: Timestamp) -> Vec<Value> {
    let changes = state.all_changes().flat_map(|(object, changes)| {
        // What concerns the cluster says so itself.
        let of = if object == ObjectId::Cluster { String::new() } else { name_of(object, state, state) };
        changes.iter().map(move |change| (change, of.clone()))
    });
    let stops = stops(state, state.tasks(), from, to);
    let changes =
        changes.chain(stops.iter().map(|(stop, task)| (stop, format!("service {}", task.service_name))));
    let mut changes: Vec<_> = changes.filter(|(change, _)| (from..=to).contains(&change.at)).collect();
    changes.sort_by_key(|(change, _)| (change.at, change.version));
    let with_object = |(one, of): &(&Change, String)| {
        let mut json = change(one);
        json["Of"] = of.as_str().into();
        json
    };
    changes.iter().map(with_object).collect()
}

fn change(change: &Change) -> Value {
    json!({
        "At": clock::text(change.at),
        "By": change.note.by.to_string(),
        "What": change.note.what,
        "Release": change.release,
        "Version": change.version,
    })
}

fn point(point: &Point) -> Value {
    json!({ "At": clock::text(point.at), "Low": point.low, "Mean": point.mean, "High": point.high })
}
