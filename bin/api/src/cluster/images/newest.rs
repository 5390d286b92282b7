//! Chooses the image of a new container if the managers disagree about its name, as happens when a
//! manager was unreachable during a build or pull.

use hyper::Method;
use serde_json::Value;
use shoal_model::{EngineImage, ImageUser, Node, Reference, ResolvedImage, Timestamp};
use shoal_state::store::State;

use super::inspect_path;
use crate::clock;
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{self, call, is_manager};
use crate::http::error::HttpError;

/// Returns the image that most recently got `name` on any manager, and a warning if the managers
/// may disagree. Returns `None` if no manager has the name.
pub(in crate::cluster) async fn find(
    context: &Context,
    state: &State,
    name: &str,
) -> Result<Option<(EngineImage, Option<String>)>, HttpError> {
    let (reference, own) = (Reference::parse(name), context.api.local().node_id);
    let is_tag = !reference.is_id() && !name.contains('@');
    let others = state.nodes().filter(|node| is_tag && is_manager(node) && Some(node.id) != own);
    let target = inspect_path(&reference.exact());
    let (image, replies) = tokio::join!(
        context.api.find_image(name, None, &ImageUser::Administrator),
        engines::gather_from(context, state, others.cloned().collect(), Method::GET, &target, LIST_TIMEOUT)
    );
    let Some(image) = image? else { return Ok(None) };
    let (mut different, mut warning) = (Vec::new(), None);
    for (node, reply) in replies {
        match fleet::parse::<Value>(reply) {
            Ok(other) if other["Id"] != image.id.to_string() => different.push((named_at(&other), node)),
            Err(error) if error.status.is_server_error() && has_supplied_other(state, &node, name, image) => {
                warning = Some(format!(
                    "image {name} may be outdated: manager {} did not respond, and has supplied a \
                     different image of that name; build or pull it again",
                    node.name()
                ));
            }
            _ => {}
        }
    }
    let Some((time, node)) = different.into_iter().max_by_key(|(time, _)| *time) else {
        return Ok(Some((image, warning)));
    };
    let found = fleet::parse(call(context, image.node, Method::GET, &target, super::tags::TIMEOUT).await)?;
    let newer = if time > named_at(&found) {
        context.api.find_image(name, Some(node.id), &ImageUser::Administrator).await?
    } else {
        None
    };
    let newest = newer.unwrap_or(image);
    let warning = format!(
        "the managers have different images named {name}: using the newest, from {}; build or pull it \
         again to replace the others",
        state.node(newest.node).map_or("", |node| node.name())
    );
    Ok(Some((newest, Some(warning))))
}

/// Estimates when an inspected image got its name. The classic image store does not set
/// `LastTagTime` for a pull or load, so such an image counts from its creation.
fn named_at(image: &Value) -> Option<Timestamp> {
    let times = [&image["Created"], &image["Metadata"]["LastTagTime"]];
    times.into_iter().filter_map(|time| clock::parse_time(time.as_str()?, clock::now())).max()
}

/// Returns whether the newest cluster container with the image `name` got an image other than
/// `image` from `manager`.
fn has_supplied_other(state: &State, manager: &Node, name: &str, image: EngineImage) -> bool {
    let users = state.containers().filter(|container| container.spec.image == name);
    let used = users.max_by_key(|container| container.meta.created_at).and_then(|it| it.spec.resolved_image);
    matches!(used, Some(ResolvedImage::Engine(used)) if used.node == manager.id && used.id != image.id)
}
