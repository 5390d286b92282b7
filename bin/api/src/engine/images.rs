//! Resolves the image of a service revision. `shoal_agent::image` has the rules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, StatusCode};
use serde_json::Value;
use shoal_actors::leader::image_updates::LookUpImage;
use shoal_agent::image::{self, LookupError, Refresh, Source};
use shoal_control::admission::{ImageFact, ImageLookup};
use shoal_model::labels::IMAGE_SOURCE;
use shoal_model::{ContainerSpec, EngineImage, ImageUser, NodeState, Reference, ResolvedImage};
use shoal_state::store::State;

use crate::context::Context;
use crate::context::lookups::{Key, Lookup};
use crate::http::body;
use crate::http::client::{Engine, EngineProxy};
use crate::http::error::HttpError;
use crate::http::query::{Query, escape};

/// Header with the credentials for the image's registry.
pub(crate) const REGISTRY_AUTH: &str = "x-registry-auth";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const MESSAGE_CHARS_MAX: usize = 300;

/// Parses the `resolveImage` parameter of a service update.
pub(crate) fn refresh(query: &Query) -> Result<Refresh, HttpError> {
    match query.get("resolveImage") {
        None => Ok(Refresh::OnReplacement),
        Some("always") => Ok(Refresh::Always),
        Some("changed") => Ok(Refresh::OnChange),
        Some(other) => Err(HttpError::field(
            "resolveImage",
            format!("invalid value {other:?}: expected always or changed"),
        )),
    }
}

/// Looks up the image of a spec in its registry or on a node.
///
/// # Errors
/// Fails if the service's image source label names a node that is unknown (400), is unreachable
/// (503), or does not have the image (400).
pub(crate) async fn resolve(context: &Context, lookup: &ImageLookup) -> Result<ImageFact, HttpError> {
    if !context.server.engine.is_configured() {
        return Ok(ImageFact::Skipped);
    }
    let (state, old, spec) = (context.api.state()?, lookup.base.as_ref(), &lookup.spec);
    let (container, user) = (&spec.task.container, &ImageUser::of(&spec.task));
    Ok(ImageFact::Resolved(match Source::from_labels(&spec.labels) {
        Source::EachNode => ResolvedImage::Unresolved.into(),
        Source::Node(node) => {
            // Read the resolved image from `old`, because `spec` does not inherit it if the image
            // name has changed.
            let old = old.filter(|old| Source::from_labels(&old.labels) == Source::Node(node));
            let current = old.and_then(|old| old.task.container.resolved_image);
            on_node(context, &state, node, &container.image, user, current).await?.into()
        }
        Source::Default if context.dry_run.as_ref().is_some_and(|it| it.is_validating) => {
            return Ok(ImageFact::Skipped);
        }
        Source::Default => match look_up(context, container).await {
            Ok(digest) => ResolvedImage::Registry(digest).into(),
            Err(error) => {
                let cached = context.api.find_image(&container.image, None, user).await?;
                let mut resolution = image::resolve_without_registry(&state, spec, &error, cached);
                let is_unchanged = container.resolved_image.is_some_and(|it| it.is_same(resolution.image));
                let is_forced = old.is_some_and(|old| old.task.force_update != spec.task.force_update);
                if let Some(own) =
                    cached.filter(|_| is_forced && is_unchanged && resolution.warning.is_none())
                {
                    resolution.warning = other_build(context, &state, &container.image, user, own).await;
                }
                resolution
            }
        },
    }))
}

/// Returns a warning if another manager has a different image with this name, since the user may
/// have built the image on that manager.
async fn other_build(
    context: &Context,
    state: &State,
    name: &str,
    user: &ImageUser,
    used: EngineImage,
) -> Option<String> {
    let others = state.nodes().filter(|node| node.manager.is_some() && node.id != used.node);
    let lookups = others.filter(|node| node.status.state == NodeState::Ready).map(|node| async move {
        let found = context.api.find_image(name, Some(node.id), user).await.ok()??;
        (found.id != used.id).then(|| node.name().to_owned())
    });
    let other = join_all(lookups.collect::<Vec<_>>()).await.into_iter().flatten().next()?;
    Some(format!(
        "image {name} is unchanged, but manager {other} has a different one. To use it, repeat the command \
         there or add the service label {IMAGE_SOURCE}={other}"
    ))
}

async fn on_node(
    context: &Context,
    state: &State,
    node: &str,
    name: &str,
    user: &ImageUser,
    current: Option<ResolvedImage>,
) -> Result<ResolvedImage, HttpError> {
    let invalid = |problem: String| HttpError::field(&format!("Spec.Labels.{IMAGE_SOURCE}"), problem);
    let id = image::source_node(state, node, current).map_err(|error| invalid(error.to_string()))?;
    match context.api.find_image(name, Some(id), user).await {
        // Drop the digest, which the node could have forged. Otherwise this image could be mistaken
        // for the registry's once the image source label is removed.
        Ok(Some(image)) => Ok(ResolvedImage::Engine(EngineImage { digest: None, ..image })),
        Ok(None) => Err(invalid(format!("node {node} does not have image {name}: build or load it there"))),
        Err(error) => {
            Err(HttpError::unavailable(format!("failed to look up image {name} on node {node}: {error}")))
        }
    }
}

/// Queries the registry for the digest of a tag. The local engine makes the request, so its
/// mirrors, proxies and certificates apply.
async fn look_up(context: &Context, container: &ContainerSpec) -> Lookup {
    let reference = Reference::parse(&container.image);
    if reference.is_id() {
        return Err(LookupError::Rejected("the name is an image ID".to_owned()));
    }
    let registry = Key::Registry(reference.registry().map(str::to_owned));
    let planned = context.dry_run.as_ref().map(|it| Key::Planned(it.seed, container.image.clone()));
    if let Some(known) = planned.iter().chain([&registry]).find_map(|key| context.server.lookups.get(key)) {
        return known;
    }
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, request_digest(&context.server.engine, container))
        .await
        .unwrap_or_else(|_| {
            let error = Err(timed_out());
            context.server.lookups.insert(registry, error.clone());
            error
        });
    if let Some(key) = planned {
        context.server.lookups.insert(key, lookup.clone());
    }
    lookup
}

/// Returns the function with which the leader looks up tags through the engine at `socket`.
#[must_use]
pub fn image_lookup(socket: PathBuf) -> LookUpImage {
    Arc::new(move |container: ContainerSpec| {
        let engine = Engine::new(EngineProxy { socket: Some(socket.clone()) });
        Box::pin(async move {
            let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, request_digest(&engine, &container)).await;
            lookup.unwrap_or_else(|_| Err(timed_out()))
        })
    })
}

fn timed_out() -> LookupError {
    LookupError::Unreachable(format!("request timed out after {} s", LOOKUP_TIMEOUT.as_secs()))
}

async fn request_digest(engine: &Engine, container: &ContainerSpec) -> Lookup {
    let failed = |error: &dyn std::fmt::Display| LookupError::Unreachable(error.to_string());
    let name = escape(&Reference::parse(&container.image).exact());
    let mut request = Request::get(format!("/distribution/{name}/json")).header(HOST, "docker");
    if let Some(auth) = &container.registry_auth {
        let mut value = HeaderValue::from_bytes(auth.header()).map_err(|error| failed(&error))?;
        value.set_sensitive(true);
        request = request.header(REGISTRY_AUTH, value);
    }
    let request = request.body(body::full(Bytes::new())).map_err(|error| failed(&error))?;
    let (head, body) = engine.send(request).await.map_err(|error| failed(&error.message))?.into_parts();
    let body = body::collect(body, RESPONSE_BYTES_MAX).await.map_err(|error| failed(&error.message))?;
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    if head.status == StatusCode::OK {
        return json["Descriptor"]["digest"]
            .as_str()
            .unwrap_or_default()
            .parse()
            .map_err(|error| failed(&error));
    }
    let words: Vec<&str> =
        json["message"].as_str().unwrap_or(head.status.as_str()).split_whitespace().collect();
    let message = words.join(" ").chars().filter(|it| !it.is_control()).take(MESSAGE_CHARS_MAX).collect();
    Err(if head.status.is_client_error() && head.status != StatusCode::TOO_MANY_REQUESTS {
        LookupError::Rejected(message)
    } else {
        LookupError::Unreachable(message)
    })
}
