//! Checks whether a container that a node reports really belongs to that node.

use std::sync::Arc;

use shoal_model::{ClusterContainer, Node, NodeId, SHORT_ID_LEN, TaskId, is_engine_id};
use shoal_state::store::State;

use crate::context::Context;
use crate::engine::fleet::{is_manager, shares_engine};

pub(in crate::cluster) enum Owner {
    Record(Arc<ClusterContainer>),
    /// A task or an unmanaged container on the node.
    Other,
    /// An obsolete copy, or a container with the ID or name of a container on another node.
    Foreign,
}

/// Classifies a container that the engine of `node` reports. `name` may be empty.
pub(in crate::cluster) fn of(context: &Context, state: &State, node: &Node, id: &str, name: &str) -> Owner {
    if !is_engine_id(id) {
        return Owner::Foreign;
    }
    let is_here = |home: Option<NodeId>| home.is_some_and(|home| shares_engine(context, home, node.id));
    let short = &id[..SHORT_ID_LEN];
    if let Some(record) = state.containers_with_id_prefix(short).next() {
        let is_genuine = record.engine_id == id && is_here(record.node);
        return if is_genuine { Owner::Record(Arc::clone(record)) } else { Owner::Foreign };
    }
    if state.obsolete_containers().any(|copy| copy.engine_id == id) {
        return Owner::Foreign;
    }
    let named = state.container_named(name);
    // The engine reports a creation before the record has the container's ID.
    if let Some(record) = named.filter(|record| record.engine_id.is_empty() && is_here(record.node)) {
        return Owner::Record(Arc::clone(record));
    }
    if is_manager(node) {
        return Owner::Other;
    }
    let task = name.rsplit('.').next().and_then(|id| id.parse::<TaskId>().ok()).and_then(|id| state.task(id));
    let mut tasks = state
        .tasks()
        .filter(|it| it.status.container.as_ref().is_some_and(|it| it.container_id.starts_with(short)));
    let is_foreign = named.is_some_and(|record| !is_here(record.node))
        || name.len() >= SHORT_ID_LEN && state.containers_with_id_prefix(name).next().is_some()
        || task.is_some_and(|task| !is_here(task.node_id))
        || tasks.any(|task| !is_here(task.node_id));
    if is_foreign { Owner::Foreign } else { Owner::Other }
}
