//! Pulls an image that clients see as present, but that only unsuitable workers have.
//!
//! Compose and Testcontainers inspect an image and do not pull it if the create then fails. The
//! worker's copy is not used, because a worker must not choose what other nodes run.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::Value;
use shoal_model::{NodeId, Reference, sanitize_text};

use super::inspect_path;
use crate::context::Context;
use crate::engine::engines;
use crate::engine::fleet::{self, call};
use crate::http::query::escape;

const PULL_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of the engine's progress messages.
const PROGRESS_BYTES_MAX: usize = 32 << 20;

/// Pulls the image `name` of the worker `holder` from its registry to this manager.
///
/// # Errors
/// Returns the reason why the image is not available.
pub(in crate::cluster) async fn replace_copy(
    context: &Context,
    holder: NodeId,
    name: &str,
    platform: &str,
) -> Result<(), String> {
    let own = context.api.local().node_id.ok_or("this node has left the cluster")?;
    let reference = Reference::parse(name);
    let exact = reference.exact();
    let reply = call(context, holder, Method::GET, &inspect_path(&exact), engines::LIST_TIMEOUT).await;
    let copy: Value = fleet::parse(reply).map_err(|error| error.message)?;
    // A third party may have published an image under the name of a local build.
    if reference.is_id() || copy["RepoDigests"][0].is_null() {
        return Err("it is not from a registry".to_owned());
    }
    let target = format!("/images/create?fromImage={}&platform={}", escape(&exact), escape(platform));
    let request = engines::request(Method::POST, &target, Bytes::new()).map_err(|error| error.message)?;
    let reply = engines::fetch_within(context, own, request, PULL_TIMEOUT, PROGRESS_BYTES_MAX).await;
    let failed = |cause: &str| format!("pulling it failed: {}", sanitize_text(cause));
    let progress = fleet::success(reply).map_err(|error| failed(&error.message))?;
    let last = progress.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let last: Value = serde_json::from_slice(last).unwrap_or_default();
    last["errorDetail"]["message"].as_str().map_or(Ok(()), |cause| Err(failed(cause)))
}
