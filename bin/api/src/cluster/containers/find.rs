//! Resolves a container's name or ID to its node.
//!
//! The cluster state is consulted before any engine, so that a node cannot claim the name or ID of a
//! cluster container or task on another node.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use shoal_model::{ClusterContainer, ContainerId, NodeId, ObjectId, SHORT_ID_LEN, Task, is_engine_id};
use shoal_state::store::State;

use super::settings::is_name;
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT, Reply};
use crate::engine::fleet::{is_manager, silent_manager};
use crate::engine::remote;
use crate::handlers::forward::{self, Target};
use crate::http::error::HttpError;
use crate::http::query::escape;

/// A cluster container, a task's container, or a container that Shoal does not manage.
#[derive(Debug, Clone, Default)]
pub(super) struct Found {
    pub(super) record: Option<Arc<ClusterContainer>>,
    pub(super) task: Option<Arc<Task>>,
    /// `None` while a cluster container is pending.
    pub(super) node: Option<NodeId>,
    /// The full ID that clients see.
    pub(super) id: String,
    pub(super) name: String,
}

impl Found {
    pub(super) fn of_record(record: &Arc<ClusterContainer>) -> Self {
        let (node, id, name) = (record.node, record.public_id(), record.name.clone());
        Self { record: Some(Arc::clone(record)), task: None, node, id, name }
    }

    pub(super) fn of_task(task: &Arc<Task>) -> Self {
        let (node, id, name) = (task.node_id, forward::container_id(task).to_owned(), task.name());
        Self { record: None, task: Some(Arc::clone(task)), node, id, name }
    }

    /// Returns the node whose engine has the container.
    ///
    /// # Errors
    /// 409 if no engine has created it yet.
    pub(super) fn existing_node(&self) -> Result<NodeId, HttpError> {
        let waiting = self.record.as_ref().filter(|record| !record.state.exists());
        self.node.filter(|_| waiting.is_none()).ok_or_else(|| {
            let reason = waiting.map(|record| record.message.as_str()).filter(|reason| !reason.is_empty());
            let reason = reason.unwrap_or("try again later");
            HttpError::conflict(format!("container {} is still being created: {reason}", self.name))
        })
    }

    /// Returns where to send requests for the container.
    ///
    /// # Errors
    /// 409 if no engine has created it yet, 503 if its node is down.
    pub(super) fn target(&self, context: &Context) -> Result<Target, HttpError> {
        let engine = engines::engine_of(context, self.existing_node()?)?;
        if let Some(task) = &self.task {
            return Ok(Target::of_task(task, engine));
        }
        let audit_log = self.record.as_ref().map_or(ObjectId::CONTAINERS, |it| ObjectId::Container(it.id));
        Ok(Target { engine, id: self.id.clone(), name: format!("container {}", self.name), audit_log })
    }
}

pub(super) fn no_such_container(wanted: &str) -> HttpError {
    HttpError::not_found(format!("No such container: {wanted}"))
}

/// Finds a container by name, ID, unique ID prefix or `NODE/NAME`.
///
/// # Errors
/// 404 if there is none, 400 or 409 if `wanted` is ambiguous.
pub(super) async fn find(context: &Context, wanted: &str) -> Result<Found, HttpError> {
    let name = wanted.trim_start_matches('/');
    let (node, name) = name.split_once('/').map_or((None, name), |(node, name)| (Some(node), name));
    if !is_name(name) && !name.starts_with(|first: char| first.is_ascii_hexdigit()) || name.contains('/') {
        return Err(no_such_container(wanted));
    }
    // Try the local copy of the cluster state first, so that existing containers can be found
    // without a quorum.
    let mut state = context.api.state()?;
    let node =
        node.map(|node| node_named(&state, node).ok_or_else(|| no_such_container(wanted))).transpose()?;
    let is_on_node = |found: &Found| node.is_none() || found.node == node;
    if let Some(found) = in_state(&state, name)?.filter(is_on_node) {
        return Ok(found);
    }
    let first = node.or_else(|| context.api.local().node_id).ok_or_else(|| no_such_container(wanted))?;
    let target = format!("/containers/{}/json", escape(name));
    let reply = engines::fetch(context, first, Method::GET, &target, Bytes::new()).await;
    if let (Some(_), Err(error)) = (node, &reply) {
        return Err(error.clone());
    }
    state = context.read().await?.state;
    if let Some(found) = in_state(&state, name)?.filter(is_on_node) {
        return Ok(found);
    }
    let mut matches: Vec<Found> = unmanaged(&state, first, name, &reply).into_iter().collect();
    // As in Docker, a name takes precedence over an ID prefix.
    if matches.first().is_none_or(|found| found.name != name) {
        matches.extend(with_prefix(&state, name).map(Found::of_record).filter(is_on_node).take(2));
    }
    if matches.len() > 1 {
        return Err(HttpError::invalid(format!("multiple IDs found with provided prefix: {name}")));
    }
    // A short ID prefix such as `db` may also be the name of a container on another node. Report
    // that as ambiguous: the client may mean the named container, but a malicious node could also
    // have chosen the name to intercept requests that use the prefix.
    let is_prefix = matches.first().is_some_and(|found| found.name != name && name.len() < SHORT_ID_LEN);
    if node.is_none() && (matches.is_empty() || is_prefix) {
        let replies = engines::gather(context, &state, Method::GET, &target, LIST_TIMEOUT).await;
        let others = replies.iter().filter_map(|(node, reply)| unmanaged(&state, node.id, name, reply));
        matches.extend(others.filter(|found| !is_prefix || found.name == name));
        let is_on_worker =
            |found: &Found| replies.iter().any(|(node, _)| Some(node.id) == found.node && !is_manager(node));
        if let Some(manager) = silent_manager(&replies)
            && matches.iter().any(|found| found.name == name && is_on_worker(found))
        {
            return Err(HttpError::unavailable(format!(
                "failed to find container {name}: manager {} did not respond; use NODE/{name} or the ID",
                manager.name()
            )));
        }
    }
    if matches.len() > 1 {
        return Err(HttpError::conflict(format!(
            "several containers match {name}: use NODE/{name} or a longer ID"
        )));
    }
    matches.pop().ok_or_else(|| no_such_container(wanted))
}

/// Returns the only node with this ID or name.
pub(super) fn node_named(state: &State, wanted: &str) -> Option<NodeId> {
    let mut named = state.nodes().filter(|node| node.name() == wanted).map(|node| node.id);
    let by_id = wanted.parse().ok().filter(|id| state.node(*id).is_some());
    by_id.or_else(|| named.next().filter(|_| named.next().is_none()))
}

/// Returns the cluster containers whose public ID starts with `prefix`.
fn with_prefix<'a>(state: &'a State, prefix: &'a str) -> impl Iterator<Item = &'a Arc<ClusterContainer>> {
    let waiting = state.unfinished_containers().filter(move |it| it.public_id().starts_with(prefix));
    state.containers_with_id_prefix(prefix).chain(waiting)
}

/// Looks up a name, or an ID that is long enough to be unique.
fn in_state(state: &State, wanted: &str) -> Result<Option<Found>, HttpError> {
    let by_id = || (wanted.len() >= SHORT_ID_LEN).then(|| with_prefix(state, wanted).next()).flatten();
    let by_name = || state.container_named(wanted);
    let by_stable_id = || state.container(ContainerId::of_stable_id(wanted)?);
    match if is_engine_id(wanted) {
        by_id().or_else(by_stable_id).or_else(by_name)
    } else {
        by_name().or_else(by_id)
    } {
        Some(record) => Ok(Some(Found::of_record(record))),
        None => Ok(forward::find(state, wanted)?.as_ref().map(Found::of_task)),
    }
}

/// Returns whether a container that `node` reports has the ID or name of a cluster container or an
/// obsolete copy.
pub(super) fn imitates_record(state: &State, node: NodeId, id: &str, name: &str) -> bool {
    let is_copy = |copy: &Arc<ClusterContainer>| {
        copy.engine_id == id || copy.engine_id.is_empty() && copy.node == Some(node) && copy.name == name
    };
    with_prefix(state, id.get(..SHORT_ID_LEN).unwrap_or(id)).next().is_some()
        || state.container_named(name).is_some()
        || state.obsolete_containers().any(is_copy)
}

/// Identifies the container in a node's response to an inspect request for `wanted`. Returns `None`
/// if it does not match `wanted`, or if it imitates a cluster container or task.
fn unmanaged(state: &State, node: NodeId, wanted: &str, reply: &Reply) -> Option<Found> {
    let Ok((StatusCode::OK, bytes)) = reply else { return None };
    let id = remote::field(bytes, "Id").ok().filter(|id| is_engine_id(id))?;
    let name = remote::field(bytes, "Name").ok()?.strip_prefix('/').filter(|name| is_name(name))?.to_owned();
    // Skip the name check if the client asked for this exact name. With `NODE/NAME`, it may mean an
    // unmanaged container that has the same name as a cluster container.
    let other_name = if name == wanted { "" } else { &name };
    let is_obsolete = state.obsolete_containers().any(|copy| copy.node == Some(node) && copy.name == name);
    if name != wanted && !id.starts_with(wanted)
        || is_obsolete
        || imitates_record(state, node, &id, other_name)
    {
        return None;
    }
    match forward::find(state, &id[..SHORT_ID_LEN]).ok()? {
        Some(task) => (name != wanted).then(|| Found::of_task(&task)).filter(|found| found.id == id),
        None => Some(Found { node: Some(node), id, name, ..Found::default() }),
    }
}
