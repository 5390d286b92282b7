//! `/images` on the cluster endpoint.
//!
//! Image names are resolved on the managers first. A worker's image is used only if no manager has
//! that name or ID. It is copied to a manager only if the client explicitly selects that worker.

pub(super) mod catalog;
pub(super) mod newest;
mod period;
pub(super) mod pull;
pub(super) mod removal;
pub(super) mod tags;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use shoal_model::{Digest, Expression, ImageUser, Node, NodeId, Reference};
use shoal_state::store::State;

use self::catalog::Catalog;
use self::period::Period;
pub(super) use self::tags::adopt;
use super::objects::Target;
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT, Reply};
use crate::engine::fleet::{self, Fleet, is_manager};
use crate::engine::proxy;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::escape;

/// Time that an image affinity waits for a node's images. It is longer than for a list, because a
/// missed response would misplace the container.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(8);

/// The fields that are read from the response to an image inspection.
#[derive(Deserialize)]
struct Inspected {
    #[serde(rename = "Id")]
    id: String,
}

fn inspect_path(name: &str) -> String {
    format!("/images/{}/json", escape(name))
}

/// Returns whether `name` is a prefix of the image ID `id`.
fn is_id_of(name: &str, id: Digest) -> bool {
    let digits = name.strip_prefix("sha256:").unwrap_or(name);
    !digits.is_empty() && id.to_string().starts_with(&format!("sha256:{digits}"))
}

/// Returns the engines that have an image, with its ID on each.
async fn copies(fleet: &Fleet<'_>, name: &str) -> Vec<(Arc<Node>, Digest)> {
    holding(name, fleet.ask(Method::GET, &inspect_path(name), LIST_TIMEOUT).await)
}

/// Reads the engines' responses to an inspection of `name`.
fn holding(name: &str, replies: Vec<(Arc<Node>, Reply)>) -> Vec<(Arc<Node>, Digest)> {
    let id = |reply| fleet::parse::<Inspected>(reply).ok()?.id.parse().ok();
    let found = replies.into_iter().filter_map(|(node, reply)| Some((node, id(reply)?)));
    let is_id = Reference::parse(name).is_id();
    found.filter(|(node, id)| is_manager(node) || !is_id || is_id_of(name, *id)).collect()
}

/// Returns the most trusted engine that has an image. Workers are asked only if every manager has
/// responded that it does not have the image.
async fn source(fleet: &Fleet<'_>, name: &str) -> Option<(Arc<Node>, Digest)> {
    let (own, mut is_certain) = (fleet.context.api.local().node_id, true);
    for is_own in [true, false] {
        let managers = fleet.only(|node| is_manager(node) && (Some(node.id) == own) == is_own);
        let replies = managers.ask(Method::GET, &inspect_path(name), LIST_TIMEOUT).await;
        is_certain &= fleet::silent_manager(&replies).is_none();
        if let Some(found) = holding(name, replies).into_iter().next() {
            return Some(found);
        }
    }
    copies(&fleet.only(|node| is_certain && !is_manager(node)), name).await.into_iter().next()
}

/// Returns the ID that an image name has in the cluster.
pub(super) async fn resolve(context: &Context, name: &str) -> Result<Option<Digest>, HttpError> {
    if let Some(image) = context.api.find_image(name, None, &ImageUser::Administrator).await? {
        return Ok(Some(image.id));
    }
    Ok(source(&Fleet::current(context).await?, name).await.map(|(_, id)| id))
}

/// Returns the nodes that have an image whose ID, name or repository matches `expression`.
pub(super) async fn holders(context: &Context, state: &State, expression: &Expression) -> BTreeSet<NodeId> {
    let fleet = Fleet::of(context, state).await;
    let catalog = Catalog::new(fleet.get_within("/images/json", PLACEMENT_TIMEOUT).await);
    let engines = catalog.holders(&expression.pattern());
    engines.into_iter().flat_map(|node| fleet.users_of(node)).map(|node| node.id).collect()
}

/// `GET /images/json`
pub(super) async fn list(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let (fleet, filters) = (Fleet::current(context).await?, target.filters()?);
    let selected = fleet.only(|node| fleet.passes(&filters, node.id));
    let period = Period::of(&fleet, &filters).await?;
    let path = target.with(&[("filters", &filters.encode_without(&["before", "node", "since"]))]);
    let matching = Catalog::new(selected.list(&path).await?);
    // Also read the unfiltered lists. A manager's image takes precedence over a worker's image with
    // the same name or ID, even if the filters exclude the manager's image.
    let is_filtered = target.query()?.get("filter").is_some() || filters != Default::default();
    let all = if is_filtered { Some(Catalog::read(&fleet, "/images/json").await) } else { None };
    let images = all.as_ref().unwrap_or(&matching).merge(&matching, &filters);
    Ok(body::json(StatusCode::OK, &period.select(&fleet, images).await))
}

/// `GET /images/{name}/json` and `GET /images/{name}/history`
pub(super) async fn show(
    context: &Arc<Context>,
    name: &str,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    match source(&Fleet::current(context).await?, name).await {
        Some((node, _)) => proxy::forward_to(context, engines::engine_of(context, node.id)?, request).await,
        None => proxy::forward(context, request).await,
    }
}

/// `GET /images/get` and `GET /images/{name}/get`
pub(super) async fn save(
    context: &Arc<Context>,
    names: Vec<String>,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let (fleet, mut sources) = (Fleet::current(context).await?, Vec::new());
    for name in &names {
        // If no engine has this name, let the local engine handle the request. It returns the
        // error, or expands a repository name to all of its tags.
        let Some(found) = source(&fleet, name).await else { return proxy::forward(context, request).await };
        sources.push(found);
    }
    if let Some((first, _)) = sources.first()
        && sources.iter().all(|(node, _)| node.id == first.id)
    {
        return proxy::forward_to(context, engines::engine_of(context, first.id)?, request).await;
    }
    for (name, (node, id)) in names.iter().zip(sources) {
        fetch_from_manager(context, name, &node, id).await?;
    }
    proxy::forward(context, request).await
}

/// Copies an image to this manager under the same name.
///
/// # Errors
/// 409 if `node` is a worker.
async fn fetch_from_manager(context: &Context, name: &str, node: &Node, id: Digest) -> Result<(), HttpError> {
    if !is_manager(node) {
        return Err(only_on_worker(name, node));
    }
    if context.api.local().node_id != Some(node.id) {
        let is_tag = !is_id_of(name, id) && Reference::parse(name).digest.is_none();
        adopt(context, node.id, &id.to_string(), is_tag.then(|| name.to_owned()).as_slice()).await?;
    }
    Ok(())
}

fn only_on_worker(name: &str, node: &Node) -> HttpError {
    HttpError::conflict(format!(
        "image {name} exists only on worker {}: pull or build it through this endpoint, or accept \
         the worker's copy with `docker tag {}/{name} NAME`",
        node.name(),
        node.id
    ))
}

/// `POST /images/{name}/push`. Only the local engine receives the registry credentials.
pub(super) async fn push(
    context: &Arc<Context>,
    name: &str,
    target: &Target,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let name = tags::join(name, target.query()?.get("tag"));
    if let Some((node, id)) = source(&Fleet::current(context).await?, &name).await {
        fetch_from_manager(context, &name, &node, id).await?;
    }
    proxy::forward(context, request).await
}

/// `POST /images/create` and `POST /images/load`
pub(super) async fn receive(
    context: &Arc<Context>,
    target: &Target,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let query = target.query()?;
    let name = query.get("fromImage").or_else(|| query.get("repo"));
    let names = name.map(|name| tags::join(name, query.get("tag")));
    tags::forward(context, names.into_iter().collect(), request).await
}

/// `POST /images/{name}/tag`
pub(super) async fn tag(
    context: &Arc<Context>,
    name: &str,
    target: &Target,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let (fleet, query) = (Fleet::current(context).await?, target.query()?);
    let Some(repository) = query.get("repo") else { return proxy::forward(context, request).await };
    let new = tags::join(repository, query.get("tag"));
    // A worker chooses its own hostname, so only its ID proves that the client means this node.
    let selected =
        name.split_once('/').and_then(|(node, name)| Some((fleet.state.node(node.parse().ok()?)?, name)));
    if let Some((node, name)) = selected {
        adopt(context, node.id, name, &[new]).await?;
        return Ok(body::empty(StatusCode::CREATED));
    }
    let Some((node, id)) = source(&fleet, name).await else { return proxy::forward(context, request).await };
    if is_manager(&node) {
        tags::apply(context, node.id, &id.to_string(), &new).await?;
        tags::supersede(&fleet, node.id, &[new]).await;
    } else if copies(&fleet.only(is_manager), &new).await.is_empty() {
        let mut failures = fleet::Failures::default();
        for (node, reply) in
            fleet.only(|node| !is_manager(node)).ask(Method::POST, target.as_str(), tags::TIMEOUT).await
        {
            match fleet::success(reply) {
                Err(error) if error.status != StatusCode::NOT_FOUND && !node.is_down() => {
                    failures.add(&node, error);
                }
                _ => {}
            }
        }
        failures.check(&format!("tag image {name}"))?;
    } else {
        return Err(only_on_worker(name, &node));
    }
    Ok(body::empty(StatusCode::CREATED))
}
