//! `/shoal/v1/history`: metrics and change history of a service, node or task.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_agent::metrics::{Plot, Point, Subject};
use shoal_api_types::v1::operations::{GetHistory, HISTORY_POINTS};
use shoal_api_types::v1::{self, Bounds};
use shoal_model::{AuditRecord, Metric, ObjectId, StopRecord, Task, Timestamp};
use shoal_state::auth::Permission;
use shoal_state::store::State;

use super::{nodes, services, tasks};
use crate::context::Context;
use crate::convert::dry_run::name_of;
use crate::convert::release::revision_changes;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{audit, clock};

/// Maximum number of stopped tasks in one response. Routine stops are left out first.
const STOPS_MAX: usize = 100;
const HOUR_MS: u64 = 3_600_000;

/// Resolves the `service`, `node` or `task` query parameter to a subject and its display name.
///
/// # Errors
/// 404 if the object does not exist, 400 if none of the parameters is given.
pub fn subject(context: &Context, state: &State, query: &GetHistory) -> Result<(Subject, String), HttpError> {
    if let Some(name) = &query.service {
        let service = services::resolve(state, name).map_err(|mut error| {
            if tasks::resolve(state, name).is_ok() {
                error.message += ": that is a task, use --task";
            } else if nodes::resolve(context, state, name).is_ok() {
                error.message += ": that is a node, use --node";
            }
            error
        })?;
        return Ok((Subject::Service(service.id), service.spec.name.clone()));
    }
    if let Some(name) = &query.node {
        let node = nodes::resolve(context, state, name)?;
        return Ok((Subject::Node(node.id), node.name().to_owned()));
    }
    let name = query.task.as_ref().ok_or_else(|| {
        HttpError::field("service", "missing required parameter: expected a service, node or task")
    })?;
    let task = tasks::resolve(state, name)?;
    Ok((Subject::Task(task.id), task.slot_name()))
}

/// Returns the object whose change history accompanies the subject's metrics.
pub fn object(state: &State, subject: Subject) -> Option<ObjectId> {
    match subject {
        Subject::Node(id) => Some(ObjectId::Node(id)),
        Subject::Service(_) | Subject::Task(_) => subject.service(state).map(ObjectId::Service),
    }
}

/// Parses the time in the query parameter `name`, or returns `default` if it is absent.
fn parse_time(name: &str, text: Option<&str>, default: Timestamp) -> Result<Timestamp, HttpError> {
    let Some(text) = text else { return Ok(default) };
    clock::parse_time(text, clock::now()).ok_or_else(|| {
        HttpError::field(
            name,
            format!("invalid time {text:?}: expected a value such as 24h or 2026-01-31T12:00:00Z"),
        )
    })
}

/// Without a subject, returns the changes to all objects.
pub(crate) async fn list(context: &Context, query: GetHistory) -> Handled<v1::History> {
    let now = clock::now();
    let from = parse_time("since", query.since.as_deref(), Timestamp(now.0.saturating_sub(HOUR_MS)))?;
    let to = parse_time("until", query.until.as_deref(), now)?;
    let points_max = HISTORY_POINTS.parse(query.points.as_ref()).ok_or_else(|| {
        let Bounds { min, max, .. } = HISTORY_POINTS;
        HttpError::field("points", format!("expected a number from {min} to {max}"))
    })?;
    let snapshot = context.read().await?;
    if query.service.is_none() && query.node.is_none() && query.task.is_none() {
        let changes = all_changes(context, &snapshot.state, from, to);
        let history = v1::History { changes, ..v1::History::default() };
        return Ok(snapshot.mark(Reply::json(&history)));
    }
    let state = &snapshot.state;
    let without_metrics =
        |name| removed_service(state, name, from, to).or_else(|| container(state, name, from, to));
    if let Some(history) = query.service.as_deref().and_then(without_metrics) {
        return Ok(snapshot.mark(Reply::json(&history)));
    }
    let (subject, name) = subject(context, &snapshot.state, &query)?;
    let mut metrics = BTreeMap::new();
    // Report a metrics error as a field, since the changes are available even if the node is
    // unreachable.
    let mut metrics_error = None;
    for metric in Metric::ALL {
        let points = match context.api.history(Plot { subject, metric, from, to, points_max }).await {
            Ok(points) => points,
            Err(error) => {
                metrics_error = Some(error.to_string());
                break;
            }
        };
        if !points.is_empty() {
            metrics.insert(metric.name().to_owned(), points.iter().filter_map(point).collect());
        }
    }
    let stops = match subject {
        Subject::Service(id) => stops(state, state.tasks_of_service(id), from, to),
        Subject::Node(id) => stops(state, state.tasks_of_node(id), from, to),
        Subject::Task(id) => stops(state, state.task(id).into_iter(), from, to),
    };
    let changes = object(state, subject).map(|object| state.changes(object)).unwrap_or_default();
    let changes = changes.iter().filter(|change| (from..=to).contains(&change.at));
    let mut changes: Vec<&AuditRecord> = changes.chain(stops.iter().map(|(stop, _)| stop)).collect();
    changes.sort_by_key(|change| (change.at, change.version));
    let changes = changes.into_iter().map(|record| detailed_change(state, &name, record)).collect();
    let found = v1::History { name: Some(name), metrics, metrics_error, changes };
    Ok(snapshot.mark(Reply::json(&found)))
}

/// Returns the history of a removed service, or `None` if the name is in use or the audit log has
/// no record of the removal.
///
/// Removal moves a service's entries to the cluster's log and prefixes them with its name.
fn removed_service(state: &State, name: &str, from: Timestamp, to: Timestamp) -> Option<v1::History> {
    let log = state.changes(ObjectId::Cluster);
    let (prefix, removal) = (format!("{name}: "), format!("removed service {name}"));
    let is_removal = |entry: &AuditRecord| entry.description == removal;
    if state.service_named(name).is_some() || !log.iter().any(is_removal) {
        return None;
    }
    let changes = log.iter().filter(|entry| (from..=to).contains(&entry.at)).filter_map(|entry| {
        let text = entry.description.as_str();
        let description = if is_removal(entry) { text } else { text.strip_prefix(prefix.as_str())? };
        Some(v1::Change { description: description.to_owned(), ..change(entry) })
    });
    Some(v1::History {
        name: Some(name.to_owned()),
        metrics: BTreeMap::new(),
        metrics_error: Some("the service was removed".to_owned()),
        changes: changes.collect(),
    })
}

/// Returns the entries that mention a container, or `None` if `name` is a service or is unknown.
fn container(state: &State, name: &str, from: Timestamp, to: Timestamp) -> Option<v1::History> {
    let mentions = |entry: &&AuditRecord| {
        let words: Vec<&str> = entry.description.split([' ', ':']).collect();
        words.windows(2).any(|pair| pair == ["container", name])
    };
    let entries: Vec<&AuditRecord> = state.changes(ObjectId::CONTAINERS).iter().filter(mentions).collect();
    if services::resolve(state, name).is_ok() || entries.is_empty() && state.container_named(name).is_none() {
        return None;
    }
    Some(v1::History {
        name: Some(name.to_owned()),
        metrics: BTreeMap::new(),
        metrics_error: Some("containers have no metrics history".to_owned()),
        changes: entries.into_iter().filter(|entry| (from..=to).contains(&entry.at)).map(change).collect(),
    })
}

/// Converts the stop records of `tasks` to history entries, each paired with its task. Stops are
/// not stored in the audit log, because one failed node would evict all other entries.
fn stops<'a>(
    state: &State,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
    from: Timestamp,
    to: Timestamp,
) -> Vec<(AuditRecord, &'a Arc<Task>)> {
    let records = tasks.filter_map(|task| Some((state.stop_record(task.id)?, task)));
    let mut records: Vec<_> = records.filter(|(record, _)| (from..=to).contains(&record.at)).collect();
    records.sort_by_key(|(record, task)| (record.is_routine, Reverse(record.at), task.slot));
    let as_change = |(record, task): (&StopRecord, &'a Arc<Task>)| {
        let node = task.node_id.map(|id| format!(" on {}", name_of(ObjectId::Node(id), state, state)));
        let description =
            format!("stopped {}{}: {}", task.slot_name(), node.unwrap_or_default(), record.reason);
        let version = task.meta.spec_version;
        (AuditRecord { at: record.at, version, ..AuditRecord::by_cluster(description) }, task)
    };
    records.into_iter().take(STOPS_MAX).map(as_change).collect()
}

/// Returns the changes to all objects in the time range, oldest first.
fn all_changes(context: &Context, state: &State, from: Timestamp, to: Timestamp) -> Vec<v1::Change> {
    // The cluster's own history describes users, tokens and peers.
    let is_visible = |object| object != ObjectId::Cluster || context.allows(Permission::Administer);
    let changes =
        state.all_changes().filter(|(object, _)| is_visible(*object)).flat_map(|(object, changes)| {
            // The entries of the shared logs name their objects themselves.
            let is_shared = matches!(object, ObjectId::Cluster | ObjectId::CONTAINERS);
            let of = if is_shared { String::new() } else { name_of(object, state, state) };
            changes.iter().map(move |change| (change, of.clone()))
        });
    let stops = stops(state, state.tasks(), from, to);
    let changes =
        changes.chain(stops.iter().map(|(stop, task)| (stop, format!("service {}", task.service_name))));
    let mut changes: Vec<_> = changes.filter(|(change, _)| (from..=to).contains(&change.at)).collect();
    changes.sort_by_key(|(change, _)| (change.at, change.version));
    changes.into_iter().map(|(entry, object)| v1::Change { object: Some(object), ..change(entry) }).collect()
}

/// The leader's record of a release's update names only the image, so this lists the fields.
fn detailed_change(state: &State, service: &str, record: &AuditRecord) -> v1::Change {
    let mut change = change(record);
    if let Some((number, fields)) = revision_changes(state, service, record) {
        change.description = format!("{} (release {number})", audit::differences(&fields));
    }
    change
}

fn change(change: &AuditRecord) -> v1::Change {
    v1::Change {
        time: clock::text(change.at),
        object: None,
        author: change.by.to_string(),
        description: change.description.clone(),
        revision: change.revision,
        version: change.version,
    }
}

/// Returns `None` if a value is not finite, because JSON cannot represent it.
fn point(point: &Point) -> Option<v1::MetricPoint> {
    let [min, mean, max] = [point.low, point.mean, point.high].map(f64::from);
    let is_finite = [min, mean, max].iter().all(|value| value.is_finite());
    is_finite.then(|| v1::MetricPoint { time: clock::text(point.at), min, mean, max })
}
