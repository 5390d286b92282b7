//! Finds the engines that have a volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use shoal_model::{ClusterVolume, Node, NodeId, is_engine_id};
use shoal_state::store::State;

use super::{merge, path, record_json};
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{self, Fleet, Object, is_manager, shares_engine, string_map, text};
use crate::http::error::HttpError;

/// An engine's description of a volume, or the reason why there is none.
pub(super) type Described = (Arc<Node>, Result<Object, HttpError>);

async fn describe(fleet: &Fleet<'_>, name: &str) -> Vec<Described> {
    let replies = fleet.ask(Method::GET, &path(name), LIST_TIMEOUT).await;
    replies.into_iter().map(|(node, reply)| (node, fleet::parse(reply))).collect()
}

fn is_silent((_, live): &Described) -> bool {
    live.as_ref().is_err_and(|error| error.status != StatusCode::NOT_FOUND)
}

/// An engine that does not respond has the volume if its node has reported it before.
fn has_volume(state: &State, name: &str, described: &Described) -> bool {
    let was_reported = state.volume(name).is_some_and(|volume| volume.copies.contains_key(&described.0.id));
    described.1.as_ref().is_ok_and(|live| text(live, "Name") == name) || is_silent(described) && was_reported
}

/// Returns the engines that have a volume.
pub(super) async fn copies(fleet: &Fleet<'_>, name: &str) -> Vec<Described> {
    describe(fleet, name).await.into_iter().filter(|it| has_volume(&fleet.state, name, it)).collect()
}

/// Like [`copies`], for a request that creates the unrecorded volume `name` if it does not exist.
///
/// # Errors
/// 503 if an engine that does not respond may have the volume without having reported it. A new,
/// empty volume would hide it.
pub(super) async fn existing(fleet: &Fleet<'_>, name: &str) -> Result<Vec<Described>, HttpError> {
    let (context, state, own) = (fleet.context, &fleet.state, fleet.context.api.local().node_id);
    let is_unreported = |node: &Node| node.description.is_some() && !state.has_reported_volumes(node.id);
    let mut replies = describe(fleet, name).await;
    let required = |it: &&mut Described| is_silent(it) && (Some(it.0.id) == own || is_unreported(&it.0));
    let mut retries = Vec::new();
    for (node, live) in replies.iter_mut().filter(required) {
        retries.push(async move {
            let reply = engines::fetch(context, node.id, Method::GET, &path(name), Bytes::new()).await;
            *live = fleet::parse(reply);
        });
    }
    join_all(retries).await;
    let (found, others): (Vec<_>, Vec<_>) = replies.into_iter().partition(|it| has_volume(state, name, it));
    // Nodes do not report generated names, which always refer to an existing volume.
    let is_likely =
        |node: &Node| Some(node.id) == own || found.is_empty() && (is_engine_id(name) || is_unreported(node));
    if let Some((node, _)) = others.iter().find(|it| is_silent(it) && is_likely(&it.0)) {
        return Err(HttpError::unavailable(format!(
            "failed to find volume {name}: node {} did not respond; try again, or run `docker volume \
             create NODE/{name}` for an empty one",
            node.name()
        )));
    }
    Ok(found)
}

/// Returns the nodes where a container can mount the unrecorded volume `name`, including those that
/// are unreachable. Local volumes of one name have different data, so only the most trusted engine
/// counts, unless the request `selects_node` in another way.
///
/// # Errors
/// 409 if several engines rank equally, or the error of [`existing`].
pub(in crate::cluster) async fn holders(
    context: &Context,
    state: &State,
    name: &str,
    selects_node: bool,
) -> Result<BTreeSet<NodeId>, HttpError> {
    let (fleet, own) = (Fleet::of(context, state).await, context.api.local().node_id);
    let (mut found, is_generated) = (existing(&fleet, name).await?, is_engine_id(name));
    let is_shared = |(_, live): &Described| {
        live.as_ref().is_ok_and(|live| {
            let (driver, options) = (text(live, "Driver").to_owned(), string_map(live, "Options"));
            !ClusterVolume { driver, options, ..ClusterVolume::default() }.is_local()
        })
    };
    if (is_generated || !selects_node) && !found.iter().all(is_shared) {
        let rank = |(node, _): &Described| (Some(node.id) != own, !is_manager(node));
        let best = found.iter().map(rank).min();
        found.retain(|it| Some(rank(it)) == best);
        if let [(first, _), _, ..] = &found[..] {
            return Err(HttpError::conflict(format!(
                "{} nodes have different volumes named {name}: remove all but one, or select a node, \
                 as in constraint:node=={}",
                found.len(),
                first.name()
            )));
        }
    }
    Ok(found.iter().flat_map(|(node, _)| fleet.users_of(node.id)).map(|node| node.id).collect())
}

/// Describes the volume that a name refers to.
///
/// # Errors
/// 503 if only unreachable nodes have it.
pub(super) async fn find(fleet: &Fleet<'_>, name: &str) -> Result<Option<Object>, HttpError> {
    let asked = match fleet.state.cluster_volume(name) {
        Some(record) if !record.is_created => return Ok(Some(record_json(record, None))),
        Some(record) => {
            fleet.only(|node| record.node.is_none_or(|it| shares_engine(fleet.context, it, node.id)))
        }
        None => fleet.only(|_| true),
    };
    let (mut lists, mut failures) = (Vec::new(), fleet::Failures::default());
    for (node, live) in copies(&asked, name).await {
        match live {
            Ok(live) => lists.push((node, vec![live])),
            Err(error) => failures.add(&node, error),
        }
    }
    match merge(fleet, lists).remove(name) {
        Some((_, json)) => Ok(Some(json)),
        None => failures.check(&format!("inspect volume {name}")).map(|()| None),
    }
}
