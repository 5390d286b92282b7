//! Decides when an image name is resolved to a digest or image ID, and which source is trusted.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_model::labels::{IMAGE_SOURCE, stack_of};
use shoal_model::{
    EngineImage, Node, NodeId, Reference, ResolvedImage, ServiceSpec, needs_new_containers, resolved_image,
};
use shoal_state::store::State;

const EACH_NODE: &str = "each-node";
/// Minimum hostname length for the check against node ID prefixes. Shorter names, such as `db`, can
/// match by chance.
const ID_PREFIX_MIN: usize = 4;

/// Where the user wants an image name to be resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source<'a> {
    /// The registry, then the managers' engines.
    Default,
    /// The node with this hostname or full ID.
    Node(&'a str),
    /// Each node resolves the name itself, so nodes may run different images.
    EachNode,
}

impl<'a> Source<'a> {
    #[must_use]
    pub fn from_labels(labels: &'a BTreeMap<String, String>) -> Self {
        match labels.get(IMAGE_SOURCE.key).map(String::as_str) {
            None => Self::Default,
            Some(EACH_NODE) => Self::EachNode,
            Some(node) => Self::Node(node),
        }
    }
}

/// The value of [`IMAGE_SOURCE`] does not safely identify a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("node {0} not found: expected a hostname, a full node ID or {EACH_NODE}")]
    NotFound(String),
    #[error("{0} matches several nodes: use the full node ID")]
    Ambiguous(String),
    #[error(
        "the node named {0} is no longer the node that supplied the current image: use the full \
         node ID to confirm"
    )]
    Changed(String),
}

/// Finds the node that `name` refers to. Workers choose their own hostnames, so a hostname must not
/// look like the ID of another node, and must still belong to the node that supplied the `current`
/// image.
///
/// # Errors
/// See [`SourceError`].
pub fn source_node(state: &State, name: &str, current: Option<ResolvedImage>) -> Result<NodeId, SourceError> {
    if let Ok(id) = name.parse() {
        return state.node(id).map(|node| node.id).ok_or_else(|| SourceError::NotFound(name.to_owned()));
    }
    let mut named = state.nodes().filter(|node| node.hostname() == name);
    let id = named.next().ok_or_else(|| SourceError::NotFound(name.to_owned()))?.id;
    let is_short_id = |node: &Arc<Node>| {
        name.len() >= ID_PREFIX_MIN && node.id != id && node.id.to_string().starts_with(name)
    };
    if named.next().is_some() || state.nodes().any(is_short_id) {
        return Err(SourceError::Ambiguous(name.to_owned()));
    }
    match current {
        Some(ResolvedImage::Engine(image)) if image.node != id => Err(SourceError::Changed(name.to_owned())),
        _ => Ok(id),
    }
}

/// Policy for resolving an unchanged image name again during an update. A forced update always
/// resolves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refresh {
    /// Every update, even if nothing else changes.
    Always,
    /// Only updates that replace the containers, for which Swarm would also pull the tag.
    OnReplacement,
    /// Only updates that are forced or change the image name or source.
    OnChange,
}

/// Why a registry did not return a digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The registry does not have the image, or denies access.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Unreachable(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolution {
    pub image: ResolvedImage,
    /// Set if the image may not be the one that the user expects.
    pub warning: Option<String>,
}

impl From<ResolvedImage> for Resolution {
    fn from(image: ResolvedImage) -> Self {
        Self { image, warning: None }
    }
}

/// Copies the recorded image to the next revision if its name and source are unchanged.
pub fn inherit(old: &ServiceSpec, new: &mut ServiceSpec) {
    let container = &old.task.container;
    if container.resolved_image.is_some() && has_same_origin(old, new) {
        Arc::make_mut(&mut new.task).container.resolved_image = container.resolved_image;
    }
}

fn has_same_origin(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.task.container.image == new.task.container.image
        && old.task.container.uploaded_image == new.task.container.uploaded_image
        && Source::from_labels(&old.labels) == Source::from_labels(&new.labels)
}

/// Returns whether the image of `new` has to be resolved. Call [`inherit`] first.
#[must_use]
pub fn needs_resolution(old: Option<&ServiceSpec>, new: &ServiceSpec, refresh: Refresh) -> bool {
    // In a registry, a third party may own the name of an uploaded image.
    let container = &new.task.container;
    if !container.uploaded_image.is_empty() || Reference::parse(&container.image).digest.is_some() {
        return false;
    }
    let Some(old) = old else { return true };
    !has_same_origin(old, new)
        || old.task.force_update != new.task.force_update
        || match refresh {
            Refresh::Always => true,
            Refresh::OnReplacement => needs_new_containers(&old.task, &new.task),
            Refresh::OnChange => false,
        }
}

/// Records `image` in the service spec. If the spec already records an image with the same content,
/// that record is kept, so that an unchanged deployment creates no revision and does not run a job
/// again.
pub fn record(spec: &mut ServiceSpec, image: ResolvedImage) {
    if !spec.task.container.resolved_image.is_some_and(|known| known.is_same(image)) {
        Arc::make_mut(&mut spec.task).container.resolved_image = Some(image);
    }
}

/// Chooses the image of `spec` after the registry lookup has failed. `cached` is the image of that
/// name on a manager.
#[must_use]
pub fn resolve_without_registry(
    state: &State,
    spec: &ServiceSpec,
    error: &LookupError,
    cached: Option<EngineImage>,
) -> Resolution {
    let name = &spec.task.container.image;
    let reference = Reference::parse(name);
    let of_same_tag = |other: &ServiceSpec| {
        let is_comparable = Reference::parse(&other.task.container.image).has_tag_of(&reference)
            && Source::from_labels(&other.labels) == Source::Default;
        resolved_image(&other.task.container)
            .filter(|image| is_comparable && *image != ResolvedImage::Unresolved)
    };
    let previous = state.service_named(&spec.name).and_then(|service| of_same_tag(&service.spec));
    let remedy = match error {
        LookupError::Rejected(_) => " If it is private, run `docker login` and add --with-registry-auth.",
        LookupError::Unreachable(_) => "",
    };
    let warn = |image, outcome: String| Resolution {
        image,
        warning: Some(format!("failed to look up image {name} in its registry: {error}.{remedy} {outcome}")),
    };
    let keep = |image| {
        let outcome = format!(
            "The service keeps its current image. To use a node's copy, add the service label {IMAGE_SOURCE}=NODE"
        );
        warn(image, outcome)
    };
    match (previous, cached) {
        // Keep the previous image. Pulling by digest does not update tags, so a manager's tagged
        // image may be older than the recorded digest.
        (Some(image @ ResolvedImage::Registry(_)), _) | (Some(image), None) => keep(image),
        (_, Some(image)) => {
            let (node, resolved) = (node_name(state, image.node), ResolvedImage::Engine(image));
            match previous {
                Some(ResolvedImage::Engine(old)) if old.node != image.node && old.id != image.id => {
                    let old = node_name(state, old.node);
                    let warning = format!(
                        "image {name} now comes from manager {node} instead of {old}, and may be older. To always use one \
                         node's build, add the service label {IMAGE_SOURCE}=NODE"
                    );
                    Resolution { image: resolved, warning: Some(warning) }
                }
                _ if may_be_stale(&reference, &image, error) => {
                    warn(resolved, format!("Using the copy on manager {node}"))
                }
                _ => resolved.into(),
            }
        }
        (None, None) => {
            // Another tenant could pair the tag with a digest of its choice.
            let stack = stack_of(&spec.labels);
            let others = state.services().filter(|other| stack_of(&other.spec.labels) == stack);
            let others = others.filter_map(|other| Some((other, of_same_tag(&other.spec)?)));
            match others.max_by_key(|(other, _)| other.task_spec_version) {
                Some((other, image)) => {
                    warn(image, format!("Using the image of service {}", other.spec.name))
                }
                None if spec.task.confinement.is_some() => warn(
                    ResolvedImage::Unresolved,
                    "No manager has such an image that this tenant may use".to_owned(),
                ),
                None => warn(
                    ResolvedImage::Unresolved,
                    format!(
                        "No manager has it either, so nodes may run different versions. If it was built on \
                         a worker, add the service label {IMAGE_SOURCE}=NODE"
                    ),
                ),
            }
        }
    }
}

/// Returns whether a registry may have a newer version of a cached image. The containerd image
/// store reports the ID as the digest even for local builds, so this also considers the name.
fn may_be_stale(reference: &Reference<'_>, image: &EngineImage, error: &LookupError) -> bool {
    let is_unreachable = matches!(error, LookupError::Unreachable(_));
    reference.repository.contains('/')
        || image.digest.is_some_and(|digest| is_unreachable || digest != image.id)
}

fn node_name(state: &State, id: NodeId) -> String {
    state.node(id).map_or_else(|| id.to_string(), |node| node.name().to_owned())
}
