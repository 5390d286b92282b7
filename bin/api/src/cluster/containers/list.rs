//! Merges the container lists of all engines. If a node does not respond, its containers are taken
//! from the cluster state.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode};
use shoal_model::{ClusterContainer, Node, NodeId, SHORT_ID_LEN, Task, is_engine_id};
use shoal_state::store::State;

use super::filter::Selection;
use super::find::{Found, imitates_record};
use super::settings::is_name;
use super::version_prefix;
use super::view::{Summary, node_ip};
use crate::context::Context;
use crate::context::extract::Call;
use crate::engine::engines::{self, LIST_TIMEOUT, Reply};
use crate::engine::remote;
use crate::handlers::forward;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::path::RequestPath;
use crate::http::stale;

/// Timeout for a node's response when the client has requested container sizes.
const SIZE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of JSON values in one node's list, enough for about 5,000 containers.
const VALUES_MAX: usize = 400_000;

/// A container in the merged list.
pub(super) struct Entry {
    pub(super) found: Found,
    pub(super) summary: Summary,
    /// Unix time in milliseconds.
    pub(super) created_at: u64,
    /// Whether an engine reported the container.
    pub(super) is_reported: bool,
    /// Whether the labels come from a trusted source: the cluster state or a manager's engine.
    pub(super) is_trusted: bool,
}

/// `GET /containers/json?all&limit&size&filters`
pub(super) async fn list(call: Call) -> Result<HttpResponse, HttpError> {
    let context = &call.context;
    let selection = Selection::parse(context, &context.api.state()?, &call.query).await?;
    let (entries, is_fresh) = collect(context, &call.path, &selection).await?;
    let summaries: Vec<&Summary> = entries.iter().map(|entry| &entry.summary).collect();
    let mut response = body::json(StatusCode::OK, &summaries);
    if !is_fresh {
        stale::mark(response.headers_mut(), "no response from the leader");
    }
    Ok(response)
}

/// Returns the selected containers, newest first, and whether the cluster state was up to date.
pub(super) async fn collect(
    context: &Context,
    path: &RequestPath,
    selection: &Selection,
) -> Result<(Vec<Entry>, bool), HttpError> {
    let before = context.api.state()?;
    let target = format!("{}/containers/json?{}", version_prefix(path), selection.engine_query());
    let timeout = if selection.has_size { SIZE_TIMEOUT } else { LIST_TIMEOUT };
    // The read brings the local copy of the cluster state up to date, so that it includes
    // containers that were created through other managers.
    let (read, mut replies) = tokio::join!(
        tokio::time::timeout(LIST_TIMEOUT, context.read()),
        engines::gather(context, &before, Method::GET, &target, timeout)
    );
    let (state, own) = (context.api.state()?, context.api.local().node_id);
    // Nodes that share an engine report the same containers. The first report of an ID is used, so
    // sort the most trusted nodes first.
    replies.sort_by_key(|(node, _)| (Some(node.id) != own, node.manager.is_none()));
    if let Some((_, Ok((StatusCode::BAD_REQUEST, bytes)))) = replies.first().filter(|it| Some(it.0.id) == own)
    {
        return Err(HttpError::invalid(remote::field(bytes, "message")?));
    }
    let mut entries = merge(&before, &state, replies);
    selection.retain(&state, &mut entries);
    // Entries are large. This sorts their keys and then moves each entry once.
    entries.sort_by_cached_key(|entry| Reverse(entry.created_at));
    entries.truncate(selection.limit.unwrap_or(usize::MAX));
    Ok((entries, matches!(read, Ok(Ok(snapshot)) if snapshot.is_fresh())))
}

/// Merges the `replies`. `before` is the cluster state from before the engines were queried.
fn merge(before: &State, state: &State, replies: Vec<(Arc<Node>, Reply)>) -> Vec<Entry> {
    let records =
        state.containers().filter_map(|record| Some((record.engine_id.get(..SHORT_ID_LEN)?, record)));
    let count = state.containers().len();
    let mut merger = Merger {
        state,
        records: records.collect(),
        tasks: HashMap::new(),
        seen: HashSet::with_capacity(count),
        entries: Vec::with_capacity(count),
    };
    for task in state.tasks().filter(|task| is_engine_id(forward::container_id(task))) {
        merger.tasks.entry(&forward::container_id(task)[..SHORT_ID_LEN]).or_default().push(task);
    }
    let mut responsive = HashSet::new();
    for (node, reply) in replies {
        let Ok((StatusCode::OK, bytes)) = reply else { continue };
        let Ok(summaries) = remote::parse::<Vec<Summary>>(&bytes, VALUES_MAX) else { continue };
        responsive.insert(Some(node.id));
        let ip = node_ip(state, Some(node.id)).map(|ip| ip.to_string());
        for summary in summaries {
            if let Some(found) = merger.identify(node.id, &summary) {
                merger.add(found, summary, ip.as_deref(), Some(&node));
            }
        }
    }
    for record in state.containers().filter(|record| {
        record.engine_id.is_empty() || {
            // Do not add a container that existed before the query and whose engine responded. If
            // the engine omitted it, it did not match the filters or has been removed.
            let existed = before.container(record.id).is_some_and(|old| old.engine_id == record.engine_id);
            !(existed && responsive.contains(&record.node))
        }
    }) {
        merger.fill_in(Found::of_record(record), responsive.contains(&record.node));
    }
    for task in state.tasks().filter(|task| !responsive.contains(&task.node_id) && state.is_running(task)) {
        let found = Found::of_task(task);
        if is_engine_id(&found.id) && !merger.records.contains_key(&found.id[..SHORT_ID_LEN]) {
            merger.fill_in(found, false);
        }
    }
    merger.entries
}

struct Merger<'a> {
    state: &'a State,
    /// The cluster containers by their short ID, which is unique.
    records: HashMap<&'a str, &'a Arc<ClusterContainer>>,
    /// The tasks by the short ID of their container.
    tasks: HashMap<&'a str, Vec<&'a Arc<Task>>>,
    seen: HashSet<String>,
    entries: Vec<Entry>,
}

impl Merger<'_> {
    /// Identifies a container that `node` reports. Returns `None` if it must be hidden.
    fn identify(&self, node: NodeId, summary: &Summary) -> Option<Found> {
        let id = Some(&summary.id).filter(|id| is_engine_id(id))?;
        if let Some(record) = self.records.get(&id[..SHORT_ID_LEN]) {
            return (record.node == Some(node) && record.engine_id == *id).then(|| Found::of_record(record));
        }
        if let Some(tasks) = self.tasks.get(&id[..SHORT_ID_LEN]) {
            let own =
                tasks.iter().find(|task| task.node_id == Some(node) && forward::container_id(task) == id);
            return own.map(|task| Found::of_task(task));
        }
        let name =
            summary.names.iter().find_map(|name| name.strip_prefix('/').filter(|name| is_name(name)))?;
        let is_taken =
            imitates_record(self.state, node, id, name) || forward::find_by_name(self.state, name).is_some();
        (!is_taken).then(|| Found {
            node: Some(node),
            id: id.clone(),
            name: name.to_owned(),
            ..Found::default()
        })
    }

    fn fill_in(&mut self, found: Found, is_responsive: bool) {
        let mut summary = Summary::from_state(self.state, &found);
        if is_responsive && found.existing_node().is_ok() {
            "Created".clone_into(&mut summary.status);
        }
        let ip = node_ip(self.state, found.node).map(|ip| ip.to_string());
        self.add(found, summary, ip.as_deref(), None);
    }

    fn add(&mut self, found: Found, mut summary: Summary, ip: Option<&str>, reporter: Option<&Node>) {
        if !self.seen.insert(found.id.clone()) {
            return;
        }
        summary.correct(self.state, &found, ip);
        let reported_at = u64::try_from(summary.created).unwrap_or(0).saturating_mul(1000);
        self.entries.push(Entry {
            created_at: found.record.as_ref().map_or(reported_at, |record| record.meta.created_at.0),
            is_reported: reporter.is_some(),
            is_trusted: found.record.is_some()
                || found.task.is_some()
                || reporter.is_some_and(|node| node.manager.is_some()),
            found,
            summary,
        });
    }
}
