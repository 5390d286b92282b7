//! Checks the existing volumes that a deployer mounts.
//!
//! A name with the stack's prefix is not enough: the volume may be left from another stack or a
//! Compose project, or may stand for a host directory. Only the engines have this information.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use serde_json::Value;
use shoal_core::auth::{Permission, Role, STACK_LABEL, stack_of};
use shoal_core::model::{NodeId, ServiceSpec, TaskSpec, VolumeScope};
use shoal_core::store::State;

use super::specs::{is_in, may_name, volume_sources};
use crate::cluster::engines;
use crate::context::Context;
use crate::error::HttpError;
use crate::query::escape;
use crate::remote;

const CONCURRENT_REQUESTS: usize = 16;
/// Maximum number of JSON values in the description of a volume.
const VALUES_MAX: usize = 1_000;

/// Requires that every existing volume of `task` belongs to `stack`.
///
/// # Errors
/// 403 if one does not, and 503 if the node that has it does not respond.
pub(super) async fn check(
    context: &Context,
    state: &State,
    stack: &str,
    task: &TaskSpec,
) -> Result<(), HttpError> {
    // A dry run has no access to the engines, so that it cannot change them. This only reads.
    let context = &Context { api: Arc::clone(context.node()), ..context.clone() };
    let checks: Vec<_> = copies_to_check(state, stack, task)
        .into_iter()
        .map(|(name, node, is_in_use)| async move {
            let target = format!("/volumes/{}", escape(&name));
            let unavailable = |cause: String| {
                let node = state.node(node).map_or("", |node| node.name());
                HttpError::unavailable(format!(
                    "failed to check the owner of volume {name} on node {node}: {cause}"
                ))
            };
            let volume: Value =
                match engines::fetch(context, node, Method::GET, &target, Default::default()).await {
                    Ok((StatusCode::OK, bytes)) => remote::parse(&bytes, VALUES_MAX)?,
                    Ok((StatusCode::NOT_FOUND, _)) => return Ok(()),
                    Ok((status, _)) => return Err(unavailable(status.to_string())),
                    Err(error) => return Err(unavailable(error.message)),
                };
            let problem = if is_host_path(&volume) {
                "stands for a path on the host".to_owned()
            } else if !is_in_use && volume["Labels"][STACK_LABEL] != stack {
                format!("exists without the label {STACK_LABEL}={stack}")
            } else {
                return Ok(());
            };
            let reason = format!("Spec.TaskTemplate.ContainerSpec.Mounts: volume {name} {problem}");
            Err(context.deny(Permission::Administer, reason))
        })
        .collect();
    stream::iter(checks).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
}

/// Rejects an administrator's service in a stack such as `shop_admin` if a deployer of `shop` has
/// mounted one of its volumes, which it could do before that stack existed.
///
/// # Errors
/// 409 with the name of the other service.
pub(super) fn check_not_claimed(state: &State, spec: &ServiceSpec) -> Result<(), HttpError> {
    let Some(stack) = stack_of(&spec.labels).filter(|stack| stack.contains('_')) else { return Ok(()) };
    let has_deployer = |outer: &str| {
        let mut roles = state.tokens().users().map(|user| &user.role);
        roles.any(|role| matches!(role, Role::Deployer { stacks, .. } if stacks.contains(outer)))
    };
    let is_outer = |outer: &str| is_in(stack, outer) && has_deployer(outer);
    for other in state.services().filter(|it| stack_of(&it.spec.labels).is_some_and(is_outer)) {
        let is_mounted =
            |own: &&str| volume_sources(&other.spec.task).any(|it| may_name(it, own) || may_name(own, it));
        if let Some(volume) = volume_sources(&spec.task).filter(|own| is_in(own, stack)).find(is_mounted) {
            return Err(HttpError::conflict(format!(
                "Spec.TaskTemplate.ContainerSpec.Mounts: volume {volume} is mounted by service {}, which a \
                 deployer controls: choose another name for the stack",
                other.spec.name
            )));
        }
    }
    Ok(())
}

/// Returns each copy's name and node, and whether the stack already mounts it. A local copy that it
/// mounts needs no check, so that a node that is down does not block deployments.
fn copies_to_check(state: &State, stack: &str, task: &TaskSpec) -> Vec<(String, NodeId, bool)> {
    let own = state.services().filter(|service| stack_of(&service.spec.labels) == Some(stack));
    let in_use: BTreeSet<&str> = own.flat_map(|service| volume_sources(&service.spec.task)).collect();
    let mut copies = Vec::new();
    for source in volume_sources(task) {
        let is_in_use = in_use.contains(source);
        for (name, volume) in state.volumes().filter(|(name, _)| may_name(source, name)) {
            let unchecked =
                volume.copies.iter().filter(|(_, it)| !is_in_use || it.scope == VolumeScope::Shared);
            copies.extend(unchecked.map(|(node, _)| (name.to_owned(), *node, is_in_use)));
        }
    }
    copies
}

fn is_host_path(volume: &Value) -> bool {
    let flags = volume["Options"]["o"].as_str().unwrap_or_default();
    flags.split(',').any(|flag| matches!(flag.trim(), "bind" | "rbind"))
}
