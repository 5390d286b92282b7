//! Removes and prunes images on all engines. Nodes that are down keep their images.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_model::{ClusterContainer, ContainerState, Digest, NodeId, Reference, SHORT_ID_LEN, Timestamp};
use shoal_state::store::State;

use super::catalog::{self, Catalog, Image, canonical};
use super::tags::TIMEOUT;
use super::{is_id_of, source};
use crate::cluster::objects::Target;
use crate::context::Context;
use crate::engine::engines::PRUNE_TIMEOUT;
use crate::engine::fleet::{self, Failures, Fleet, Object, call, is_manager, string_map, text};
use crate::handlers::prune::PruneFilter;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Filters, escape};

fn users<'a>(state: &'a State, image: &'a Image) -> impl Iterator<Item = &'a ClusterContainer> {
    state.containers().map(AsRef::as_ref).filter(|it| image.provides(&it.spec.image, it.spec.resolved_image))
}

/// Rejects the removal of an image that is in use, with Docker's messages.
fn check_unused(state: &State, name: &str, image: &Image, force: bool) -> Result<(), HttpError> {
    let id = image.id.to_string();
    let short = &id.trim_start_matches("sha256:")[..SHORT_ID_LEN];
    let container = users(state, image).max_by_key(|it| it.state == ContainerState::Running);
    let user = container.map(|it| {
        (format!("container {}", &it.public_id()[..SHORT_ID_LEN]), it.state == ContainerState::Running)
    });
    let service = state.services().find(|service| {
        let container = &service.spec.task.container;
        image.provides(&container.image, container.resolved_image)
            || container.uploads().any(|upload| upload.has_digest(image.id))
    });
    let user = user.or_else(|| Some((format!("service {}", service?.spec.name), false)));
    let Some((user, is_running)) = user else { return Ok(()) };
    Err(HttpError::conflict(match (is_id_of(name, image.id), is_running) {
        (true, true) => {
            format!(
                "conflict: unable to delete {short} (cannot be forced) - image is being used by running {user}"
            )
        }
        _ if force => return Ok(()),
        (true, false) => {
            format!(
                "conflict: unable to delete {short} (must be forced) - image is being used by stopped {user}"
            )
        }
        (false, _) => format!(
            "conflict: unable to remove repository reference {name:?} (must force) - {user} is using \
             its referenced image {short}"
        ),
    }))
}

/// Deletes a name or ID on one engine, and returns the engine's report. A missing image is not an
/// error.
async fn delete(context: &Context, node: NodeId, name: &str, query: &str) -> Result<Vec<Object>, HttpError> {
    let target = format!("/images/{}?{query}", escape(name));
    match fleet::parse(call(context, node, Method::DELETE, &target, TIMEOUT).await) {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(Vec::new()),
        other => other,
    }
}

/// Removes duplicate entries, which occur when several engines had the same image.
fn deduplicate(report: &mut Vec<Object>) {
    let mut seen = BTreeSet::new();
    report
        .retain(|entry| seen.insert((text(entry, "Untagged").to_owned(), text(entry, "Deleted").to_owned())));
}

/// `DELETE /images/{name}`
pub(in crate::cluster) async fn remove(
    context: &Context,
    name: &str,
    target: &Target,
) -> Result<HttpResponse, HttpError> {
    let (fleet, force) =
        (Fleet::current(context).await?.only(|node| !node.is_down()), target.query()?.flag("force"));
    let query = target.0.query().unwrap_or_default();
    let Some((first, id)) = source(&fleet, name).await else {
        let mut failures = Failures::default();
        for (node, reply) in
            fleet.only(is_manager).ask(Method::GET, &super::inspect_path(name), TIMEOUT).await
        {
            reply.map_or_else(|error| failures.add(&node, error), drop);
        }
        failures.check(&format!("find image {name}"))?;
        return Err(HttpError::not_found(format!("No such image: {}", Reference::parse(name).exact())));
    };
    let catalog = Catalog::read(&fleet, "/images/json").await;
    // A tag on a worker does not keep a manager's image.
    let keepers = catalog.engines.iter().filter(|(node, _)| is_manager(node) || !is_manager(&first));
    let mut tags = keepers.flat_map(|it| &it.1).filter(|image| image.id == id).flat_map(|image| &image.tags);
    let is_last = is_id_of(name, id) || tags.all(|tag| canonical(tag) == canonical(name));
    if is_last && let Some(image) = catalog.engines.iter().flat_map(|it| &it.1).find(|image| image.id == id) {
        let state =
            fleet::settle(context, |state| users(state, image).filter_map(|it| it.node).collect()).await?;
        check_unused(&state, name, image, force)?;
    }
    // A short ID could match another image on another engine.
    let exact = if is_id_of(name, id) { id.to_string() } else { Reference::parse(name).exact() };
    let mut report = delete(context, first.id, &exact, query).await?;
    let (others, mut failures) = (fleet.only(|node| node.id != first.id), Failures::default());
    let results = join_all(others.nodes.iter().map(|node| delete(context, node.id, &exact, query))).await;
    for (node, result) in others.nodes.iter().zip(results) {
        result.map_or_else(|error| failures.add(node, error), |entries| report.extend(entries));
    }
    let has_copy = |images: &[Image]| images.iter().any(|image| image.id == id && image.tags.is_empty());
    let holders =
        catalog.engines.iter().filter(|(_, images)| is_last && !is_id_of(name, id) && has_copy(images));
    let (holders, id): (Vec<_>, _) = (holders.map(|(node, _)| node).collect(), id.to_string());
    let results = join_all(holders.iter().map(|node| delete(context, node.id, &id, ""))).await;
    for (node, result) in holders.into_iter().zip(results) {
        match result {
            Ok(_) => {}
            // As in Docker, an image that a container uses only loses its name.
            Err(error) if error.status == StatusCode::CONFLICT => {
                report.retain(|it| text(it, "Deleted") != id)
            }
            Err(error) => failures.add(node, error),
        }
    }
    failures.check(&format!("remove image {name} from some nodes"))?;
    deduplicate(&mut report);
    Ok(body::json(StatusCode::OK, &report))
}

/// `POST /images/prune`
pub(in crate::cluster) async fn prune(context: &Context, target: &Target) -> Result<HttpResponse, HttpError> {
    let filter = PruneFilter::new(target.query()?.filters(&["dangling", "until", "label", "label!"])?)?;
    let filters = target.filters()?;
    if let Some(value) = filters.values("dangling").find(|it| !matches!(*it, "true" | "1" | "false" | "0")) {
        return Err(HttpError::invalid(format!("invalid filter 'dangling={value}': expected true or false")));
    }
    let fleet = Fleet::of(context, &context.read().await?.state).await.only(|node| !node.is_down());
    let results = fleet.nodes.iter().map(|node| {
        tokio::time::timeout(PRUNE_TIMEOUT, prune_engine(&fleet, node.id, target, &filters, &filter))
    });
    let (mut report, mut reclaimed, mut failures) = (Vec::new(), 0u64, Failures::default());
    for (node, result) in fleet.nodes.iter().zip(join_all(results.collect::<Vec<_>>()).await) {
        match result.unwrap_or_else(|_| Err(HttpError::unavailable("timed out"))) {
            Ok((entries, bytes)) => {
                report.extend(entries);
                reclaimed = reclaimed.saturating_add(bytes);
            }
            Err(error) => failures.add(node, error),
        }
    }
    failures.check("prune the images of some nodes")?;
    // Do not report an image as deleted if a manager still has it under a tag. Only an untagged
    // copy was removed in that case.
    let left = Catalog::read(&fleet.only(is_manager), "/images/json").await;
    report.retain(|entry| text(entry, "Deleted").parse().ok().is_none_or(|id| left.tags_of(id).is_empty()));
    deduplicate(&mut report);
    let report = Some(report).filter(|report| !report.is_empty());
    Ok(body::json(StatusCode::OK, &json!({ "ImagesDeleted": report, "SpaceReclaimed": reclaimed })))
}

/// Prunes one engine. Returns its report and the reclaimed bytes.
async fn prune_engine(
    fleet: &Fleet<'_>,
    node: NodeId,
    target: &Target,
    filters: &Filters,
    filter: &PruneFilter,
) -> Result<(Vec<Object>, u64), HttpError> {
    let context = fleet.context;
    let list =
        async |target| fleet::parse::<Vec<Object>>(call(context, node, Method::GET, target, TIMEOUT).await);
    let containers = list("/containers/json?all=1").await?;
    let used: BTreeSet<Digest> =
        containers.iter().filter_map(|it| text(it, "ImageID").parse().ok()).collect();
    let images = list("/images/json").await?.into_iter().filter_map(Image::parse);
    let needed = catalog::needed(&fleet.state);
    let is_all = filters.values("dangling").any(|value| matches!(value, "false" | "0"));
    let (kept, unused): (Vec<_>, Vec<_>) = images
        .filter(|image| !used.contains(&image.id) && (is_all || image.tags.is_empty()))
        .partition(|image| needed.iter().any(|(name, resolved)| image.provides(name, *resolved)));
    if kept.is_empty() {
        let mut pruned: Object =
            fleet::parse(call(context, node, Method::POST, target.as_str(), PRUNE_TIMEOUT).await)?;
        let entries = pruned.remove("ImagesDeleted").and_then(|it| serde_json::from_value(it).ok());
        let bytes = pruned.get("SpaceReclaimed").and_then(Value::as_u64);
        return Ok((entries.unwrap_or_default(), bytes.unwrap_or_default()));
    }
    // Delete the images one by one. The engine's own prune would also remove images that other
    // nodes or future tasks need.
    let (mut report, mut reclaimed) = (Vec::new(), 0u64);
    for image in unused {
        let number = |field: &str| image.json.get(field).and_then(Value::as_u64);
        let created = number("Created").map(|seconds| Timestamp(seconds.saturating_mul(1000)));
        if !filter.takes(&string_map(&image.json, "Labels"), created) {
            continue;
        }
        let id = image.id.to_string();
        for name in image.tags.iter().chain([&id]) {
            match delete(context, node, name, "").await {
                Ok(entries) => {
                    if entries.iter().any(|entry| text(entry, "Deleted") == id) {
                        reclaimed = reclaimed.saturating_add(number("Size").unwrap_or_default());
                    }
                    report.extend(entries);
                }
                Err(error) if error.status == StatusCode::CONFLICT => break,
                Err(error) => return Err(error),
            }
        }
    }
    Ok((report, reclaimed))
}
