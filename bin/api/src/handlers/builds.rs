//! Keeps builds from filling the disk of their node.

use std::sync::Arc;

use shoal_api_types::Empty;
use shoal_api_types::v1::operations::CheckBuild;
use shoal_model::Node;
use shoal_model::disk_limits::BuildPhase;
use shoal_model::host::DiskSpace;
use shoal_model::units::format_size;

use super::nodes;
use super::uploads::denied;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(crate) async fn check(context: &Context, CheckBuild { request }: CheckBuild) -> Handled<Empty> {
    let node = build_node(context, request.node.as_deref().unwrap_or_default()).await?;
    let phase = if request.is_running == Some(true) { BuildPhase::Running } else { BuildPhase::Starting };

    let disk = context.server.node.upload_store()?.check_build(node.id, phase).await.map_err(|cause| {
        HttpError::unavailable(format!("failed to check the disk of node {}: {cause}", node.name()))
    })?;

    match disk.filter(|disk| !phase.fits(disk)) {
        Some(disk) => Err(HttpError::conflict(describe_shortage(node.name(), &disk))),
        None => Ok(Reply::empty_object()),
    }
}

/// Returns the node on which the client builds.
async fn build_node(context: &Context, wanted: &str) -> Result<Arc<Node>, HttpError> {
    let state = context.read().await?.state;
    let token = context.user().map(|user| user.token);

    match state.sources().iter().find(|source| Some(source.token) == token).and_then(|it| it.build_node) {
        Some(id) => nodes::resolve(context, &state, &id.to_string()),
        None if context.is_deployer() => {
            Err(denied(context, "only administrators and Git sources may build on a node".to_owned()))
        }
        None => nodes::resolve(context, &state, wanted),
    }
}

fn describe_shortage(node: &str, disk: &DiskSpace) -> String {
    let size = |bytes: u64| format_size(bytes as f64);
    let needed = BuildPhase::Starting.needed_bytes(disk);

    let shortage = if disk.free_bytes < needed {
        format!(
            "{} of {} are free, and a build needs {}",
            size(disk.free_bytes),
            size(disk.total_bytes()),
            size(needed)
        )
    } else {
        format!("{}% of its inodes are used", disk.used_inodes_percent())
    };
    format!(
        "the disk of build node {node} is nearly full: {shortage}. Free space there (`docker system df` shows \
         the engine's usage), or build on another node"
    )
}
