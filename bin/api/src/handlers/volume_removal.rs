//! Plans the removal of volumes, and carries out a confirmed plan.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use shoal_api_types::v1::operations::{PlanVolumeRemoval, RemoveVolume};
use shoal_api_types::{Empty, v1};
use shoal_model::labels::{STACK_LABEL, VOLUME_FILES};
use shoal_model::{NodeId, ObjectId, sanitize_text};
use shoal_state::storage::{
    RemovalError, StackRemoval, VolumeRemoval, node_names, plan_removal, plan_stack_removal, stack_leftovers,
};
use shoal_state::store::State;

use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::engine::fleet;
use crate::http::error::HttpError;
use crate::http::query::escape;
use crate::http::reply::{Handled, Reply};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(30);

impl From<RemovalError> for HttpError {
    fn from(error: RemovalError) -> Self {
        match error {
            RemovalError::NotFound(_) | RemovalError::NoCopy { .. } => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

fn plan_one(
    context: &Context,
    state: &State,
    name: &str,
    node: Option<&str>,
) -> Result<VolumeRemoval, HttpError> {
    let node = node.map(|node| nodes::resolve(context, state, node)).transpose()?;
    Ok(plan_removal(state, name, node.map(|node| node.id))?)
}

/// Returns the volumes of a removed stack that have its label on every node with a copy.
async fn labeled_leftovers<'a>(
    context: &Context,
    state: &'a State,
    stack: &str,
) -> Result<Vec<&'a str>, HttpError> {
    let mut labeled = Vec::new();
    for name in stack_leftovers(state, stack) {
        let removal = match plan_removal(state, name, None) {
            Err(RemovalError::InUse { .. } | RemovalError::Outside(_)) => continue,
            planned => planned?,
        };

        let mut has_label = !removal.copies.is_empty();
        for &node in removal.copies.keys() {
            has_label &= is_labeled_on(context, node, name, stack).await?;
        }
        labeled.extend(has_label.then_some(name));
    }
    Ok(labeled)
}

async fn is_labeled_on(context: &Context, node: NodeId, name: &str, stack: &str) -> Result<bool, HttpError> {
    let filters = json!({"label": [format!("{STACK_LABEL}={stack}")]}).to_string();
    let path = format!("/volumes?filters={}", escape(&filters));
    let listed: Value = fleet::parse(fleet::call(context, node, Method::GET, &path, INSPECT_TIMEOUT).await)?;

    let mut volumes = listed["Volumes"].as_array().into_iter().flatten();
    Ok(volumes.any(|it| it["Name"] == name || it["Labels"][VOLUME_FILES.key] == name))
}

pub(crate) async fn plan(
    context: &Context,
    PlanVolumeRemoval { volume, node, stack }: PlanVolumeRemoval,
) -> Handled<v1::VolumeRemovalPlan> {
    let state = context.read().await?.state;
    let StackRemoval { removals, kept } = match (volume, stack) {
        (Some(name), None) => StackRemoval {
            removals: vec![plan_one(context, &state, &name, node.as_deref())?],
            kept: Vec::new(),
        },
        (None, Some(stack)) if node.is_none() => {
            let labeled = labeled_leftovers(context, &state, &stack).await?;
            plan_stack_removal(&state, &stack, &labeled)?
        }
        _ => {
            return Err(HttpError::invalid(
                "invalid query: expected either stack, or volume and optionally node",
            ));
        }
    };

    let mut volumes = Vec::new();
    for removal in &removals {
        volumes.push(removal_json(context, &state, removal).await);
    }
    Ok(Reply::json(&v1::VolumeRemovalPlan { volumes, kept: kept.iter().map(ToString::to_string).collect() }))
}

async fn removal_json(context: &Context, state: &State, removal: &VolumeRemoval) -> v1::VolumeRemoval {
    let name = &removal.volume;
    // The recorded size can be minutes old, and make a full volume look empty.
    let measuring: Vec<_> =
        removal.copies.keys().map(|node| context.api.measure_volume(*node, name.clone())).collect();
    let sizes = join_all(measuring).await;

    let json = |node: &NodeId, is_replica, size| v1::RemovedCopy {
        node: node_names(state, &[*node].into()),
        is_replica,
        size,
    };
    let copies = removal.copies.keys().zip(sizes).map(|(node, size)| json(node, false, size));
    let replicas = removal.replicas.iter().map(|node| {
        let point = state.protection().replica(name, *node).and_then(|replica| replica.point);
        json(node, true, point.map(|point| point.bytes))
    });

    // Backups have only the pinned copy.
    let backed_up_at = state.protection().of(name).backups.succeeded_at.filter(|_| removal.node.is_none());
    v1::VolumeRemoval {
        name: name.clone(),
        copies: copies.chain(replicas).collect(),
        backed_up_at: backed_up_at.map(clock::text),
        confirmation: removal.confirmation(),
    }
}

/// The removal continues if the client disconnects.
pub(crate) async fn remove(
    context: &Context,
    RemoveVolume { name, request }: RemoveVolume,
) -> Handled<Empty> {
    let missing =
        || HttpError::field("Confirmation", "missing value: expected the one in the removal's plan");
    let confirmation = request.confirmation.ok_or_else(missing)?;
    let state = context.read().await?.state;
    let removal = plan_one(context, &state, &name, request.node.as_deref())?;
    if removal.confirmation() != confirmation {
        return Err(RemovalError::Changed(name).into());
    }

    let place = request.node.map(|node| format!(" on {node}")).unwrap_or_default();
    let description = format!("requested the removal of volume {name}{place}");
    context.propose_described_if(Vec::new(), Vec::new(), ObjectId::Cluster, description).await?;

    let context = context.clone();
    let removed = tokio::spawn(async move { context.api.remove_volume(&removal).await }).await;
    removed.map_err(|error| HttpError::unavailable(error.to_string()))?.map_err(|error| {
        HttpError::conflict(format!("failed to remove volume {name}: {}", sanitize_text(&error.to_string())))
    })?;
    Ok(Reply::empty_object())
}
