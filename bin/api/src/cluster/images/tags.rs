//! Creates tags, and keeps them unambiguous among the managers.
//!
//! A manager resolves a name in its own engine first. So when a tag moves to a new image on one
//! manager, the outdated tag is removed from the other managers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, StatusCode};
use shoal_agent::image::{ImageOffer, ImageStore as _, TransferLimits};
use shoal_model::{BoxFuture, Digest, NodeId, Reference, SHORT_ID_LEN};
use shoal_runtime_docker::DockerController;
use shoal_state::storage::{DataReader, StreamError};

use super::catalog::{self, Catalog, Image};
use super::{copies, inspect_path};
use crate::context::Context;
use crate::engine::engines;
use crate::engine::fleet::{self, Fleet, call, is_manager, shares_engine};
use crate::engine::proxy::{self, CloseSignal};
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::query::escape;

/// Timeout for inspecting, tagging or removing an image.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// Repository for an image that has lost its name but is still needed. Without a tag, the engine
/// would delete it.
const SUPERSEDED: &str = "shoal-superseded";

/// Joins the `repo` and `tag` parameters of a request. The tag may be a digest.
pub(super) fn join(name: &str, tag: Option<&str>) -> String {
    let repository = Reference::parse(name).repository;
    match tag {
        None => name.to_owned(),
        Some(digest) if digest.contains(':') => format!("{repository}@{digest}"),
        Some(tag) => format!("{repository}:{tag}"),
    }
}

/// Tags an image on one engine.
pub(super) async fn apply(context: &Context, node: NodeId, image: &str, name: &str) -> Result<(), HttpError> {
    let name = Reference::parse(name);
    let (repository, tag) = (escape(name.repository), escape(name.version()));
    let target = format!("/images/{}/tag?repo={repository}&tag={tag}", escape(image));
    fleet::success(call(context, node, Method::POST, &target, TIMEOUT).await).map(drop)
}

async fn inspect(context: &Context, node: NodeId, name: &str) -> Result<Image, HttpError> {
    let json = fleet::parse(call(context, node, Method::GET, &inspect_path(name), TIMEOUT).await)?;
    Image::parse(json).ok_or_else(|| HttpError::bad_gateway("the engine reported an invalid image ID"))
}

/// Removes `names` from the other managers where they refer to a different image than on `holder`.
pub(super) async fn supersede(fleet: &Fleet<'_>, holder: NodeId, names: &[String]) {
    let context = fleet.context;
    let others = fleet.only(|node| is_manager(node) && !shares_engine(context, node.id, holder));
    for name in names.iter().filter(|name| !others.nodes.is_empty() && !name.contains('@')) {
        let name = &Reference::parse(name).exact();
        let Ok(current) = inspect(context, holder, name).await else { continue };
        for (node, _) in copies(&others, name).await.into_iter().filter(|(_, id)| *id != current.id) {
            if let Err(error) = untag(fleet, node.id, name).await {
                tracing::warn!(image = name, node = node.name(), %error, "failed to remove outdated tag");
            }
        }
    }
}

async fn untag(fleet: &Fleet<'_>, node: NodeId, name: &str) -> Result<(), HttpError> {
    let (context, state) = (fleet.context, fleet.context.api.state()?);
    let old = inspect(context, node, name).await?;
    if old.tags.len() == 1 && catalog::needed(&state).into_iter().any(|(name, it)| old.provides(&name, it)) {
        let id = old.id.to_string();
        let short = &id.trim_start_matches("sha256:")[..SHORT_ID_LEN];
        apply(context, node, &id, &format!("{SUPERSEDED}:{short}")).await?;
    }
    let target = format!("/images/{}?force=1", escape(name));
    fleet::success(call(context, node, Method::DELETE, &target, TIMEOUT).await).map(drop)
}

/// A snapshot of the local engine's tags. It is used to detect tags that a request creates without
/// naming them, as `docker load` does.
struct TagWatch {
    context: Arc<Context>,
    own: NodeId,
    before: BTreeSet<(String, Digest)>,
}

impl TagWatch {
    /// Returns `None` if there is no other manager.
    async fn start(context: &Arc<Context>) -> Option<Self> {
        let own = context.api.local().node_id?;
        context.api.state().ok()?.nodes().find(|node| is_manager(node) && node.id != own)?;
        Some(Self { context: Arc::clone(context), own, before: Self::tags(context, own).await? })
    }

    async fn tags(context: &Context, own: NodeId) -> Option<BTreeSet<(String, Digest)>> {
        let list = fleet::parse(call(context, own, Method::GET, "/images/json", TIMEOUT).await).ok()?;
        let node = Arc::clone(context.api.state().ok()?.node(own)?);
        let images = Catalog::new(vec![(node, list)]).engines.into_iter().flat_map(|(_, images)| images);
        Some(images.flat_map(|image| image.tags.into_iter().map(move |tag| (tag, image.id))).collect())
    }

    /// Removes outdated tags from the other managers, for `names` and for every local tag that has
    /// changed since the snapshot.
    async fn finish(self, mut names: Vec<String>) {
        let after = Self::tags(&self.context, self.own).await.unwrap_or_default();
        names.extend(after.difference(&self.before).map(|(tag, _)| tag.clone()));
        names.sort();
        names.dedup();
        if let Ok(fleet) = Fleet::current(&self.context).await {
            supersede(&fleet, self.own, &names).await;
        }
    }
}

/// Forwards a build, pull, import or load to the local engine. The response ends once the other
/// managers have removed their outdated tags. `names` are the tags that the request lists.
pub(in crate::cluster) async fn forward(
    context: &Arc<Context>,
    names: Vec<String>,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let watch = TagWatch::start(context).await;
    let response = proxy::forward(context, request).await?;
    let Some(watch) = watch.filter(|_| response.status() == StatusCode::OK) else { return Ok(response) };
    let (mut head, output) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let steps = stream::unfold(Some((output.into_data_stream(), watch, names)), async |step| {
        let (mut output, watch, mut names) = step?;
        let Some(chunk) = output.next().await else {
            // Spawn the cleanup, so that it completes even if the client disconnects.
            drop(tokio::spawn(watch.finish(names)).await);
            return None;
        };
        // A failed request has not updated the named tags, so the other managers must keep theirs.
        let marker = br#""errorDetail":"#;
        if chunk.as_ref().is_ok_and(|chunk| chunk.windows(marker.len()).any(|part| part == marker)) {
            names.clear();
        }
        Some((chunk, Some((output, watch, names))))
    });
    Ok(HttpResponse::from_parts(head, Body::from_stream(steps)))
}

/// Forwards a BuildKit connection to the local engine. When the connection closes, removes outdated
/// versions of any new tags from the other managers.
pub(in crate::cluster) async fn forward_session(
    context: &Arc<Context>,
    mut request: Request,
) -> Result<HttpResponse, HttpError> {
    if let Some(watch) = TagWatch::start(context).await {
        let (sender, mut closed) = tokio::sync::mpsc::channel(1);
        request.extensions_mut().insert(CloseSignal { _sender: sender });
        tokio::spawn(async move {
            closed.recv().await;
            watch.finish(Vec::new()).await;
        });
    }
    proxy::forward(context, request).await
}

/// Copies an image from `node` to this manager, and tags it there. Returns its local ID. Images on
/// managers are trusted, so `node` must be a manager or have been selected by the client.
///
/// # Errors
/// 502 if the content does not match the image's ID, or the engine's error.
pub(in crate::cluster) async fn adopt(
    context: &Context,
    node: NodeId,
    image: &str,
    names: &[String],
) -> Result<String, HttpError> {
    let fleet = Fleet::current(context).await?;
    let own = context.api.local().node_id.ok_or(shoal_actors::api::ApiError::NotInCluster)?;
    let found = inspect(context, node, image).await?;
    let mut id = found.id.to_string();
    if inspect(context, own, &id).await.is_err() {
        let is_trusted = fleet.state.node(node).is_some_and(|node| is_manager(node));
        let size = found.json.get("Size").and_then(|size| size.as_u64()).filter(|_| is_trusted);
        id = transfer(context, own, ImageOffer { id: found.id, size, holder: node, layers: Vec::new() })
            .await?;
    }
    for name in names {
        apply(context, own, &id, name).await?;
    }
    supersede(&fleet, own, names).await;
    Ok(id)
}

async fn transfer(context: &Context, own: NodeId, offer: ImageOffer) -> Result<String, HttpError> {
    let ImageOffer { id, size, holder, .. } = offer;
    let failed = |cause: &str| {
        HttpError::bad_gateway(format!("failed to copy image {id} from node {holder}: {cause}"))
    };
    let socket = context.server.engine.socket().ok_or_else(|| failed("this manager has no Docker engine"))?;
    let request = engines::request(Method::GET, &format!("/images/{id}/get"), Bytes::new())?;
    let export = proxy::send_to(context, engines::engine_of(context, holder)?, request);
    let export = tokio::time::timeout(TransferLimits::for_size(size).total, export).await;
    let response = export.map_err(|_| failed("the export timed out"))??;
    if response.status() != StatusCode::OK {
        return Err(failed(&format!("the export failed with status {}", response.status().as_u16())));
    }
    let archive = Box::new(Archive(Body::new(response.into_body())));
    let engine = DockerController::connect(&socket.to_string_lossy(), own);
    engine.import_image(id, size, archive).await.map_err(|cause| failed(&cause))
}

struct Archive(Body);

impl DataReader for Archive {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let frame = self.0.frame().await.transpose().map_err(StreamError::broken)?;
            Ok(frame.map(|frame| frame.into_data().unwrap_or_default().into()))
        })
    }
}
