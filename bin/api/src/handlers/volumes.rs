//! `/shoal/v1/volumes`: the named volumes of all nodes. Docker's `/volumes` is forwarded to the
//! local engine.

use std::sync::Arc;

use axum::extract::Request;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{InspectVolume, ListVolumes, PinVolume, UnpinVolume};
use shoal_model::problems::{Problem, Subject};
use shoal_model::{Availability, FoundCopy, Node, NodeId, NodeState, VolumeScope};
use shoal_state::auth::Permission;
use shoal_state::protection::{self, Drills, Group, WorkStatus};
use shoal_state::storage::{self, PinError, PinRequest, SetAside, VolumeStatus, VolumeSummary};
use shoal_state::store::{State, Write};

use super::{nodes, services};
use crate::clock;
use crate::context::Context;
use crate::convert::docker_names::node_state;
use crate::convert::protection::{confidential_status_json, drill_json, status_json};
use crate::engine::fleet::shares_engine;
use crate::engine::proxy;
use crate::http::body::HttpResponse;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

/// Maximum number of attempts to pin a volume. A pin can conflict with a concurrent placement by
/// the scheduler.
const PIN_ATTEMPTS: usize = 3;

impl From<PinError> for HttpError {
    fn from(error: PinError) -> Self {
        match error {
            PinError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

pub(crate) async fn list(context: &Context, _: ListVolumes) -> Handled<Vec<v1::Volume>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let summaries = storage::summaries(state);
    let alerts = protection::problems(state, clock::now());
    let volumes: Vec<_> =
        summaries.iter().map(|(name, it)| volume_json(context, state, name, it, &alerts)).collect();
    Ok(snapshot.mark(Reply::json(&volumes)))
}

pub(crate) async fn inspect(context: &Context, InspectVolume { name }: InspectVolume) -> Handled<v1::Volume> {
    let snapshot = context.read().await?;
    let summary = storage::summaries(&snapshot.state).remove(&name);
    let summary = summary.ok_or_else(|| PinError::NotFound(name.to_owned()))?;
    let volume = volume_json(
        context,
        &snapshot.state,
        &name,
        &summary,
        &protection::problems(&snapshot.state, clock::now()),
    );
    Ok(snapshot.mark(Reply::json(&volume)))
}

pub(crate) async fn pin(
    context: &Context,
    PinVolume { name, request }: PinVolume,
) -> Handled<v1::PinResponse> {
    for _ in 1..PIN_ATTEMPTS {
        match try_pin(context, &name, &request).await {
            Err(error) if error == HttpError::out_of_sequence() => {}
            result => return result,
        }
    }
    try_pin(context, &name, &request).await
}

async fn try_pin(context: &Context, volume: &str, request: &v1::PinRequest) -> Handled<v1::PinResponse> {
    let node = request.node.as_deref().filter(|node| !node.is_empty());
    let node = node.ok_or_else(|| HttpError::field("Node", "missing value: expected a node ID or name"))?;
    let state = context.read().await?.state;
    let node = nodes::resolve(context, &state, node)?;
    // A volume pin outlives its service, so a name that matches no service is used unchanged.
    let service = request.service.as_deref().filter(|name| !name.is_empty()).map(|name| {
        let has_pin = state.volume_pin(volume, name).is_some();
        let found = services::resolve(&state, name).ok().filter(|_| !has_pin);
        found.map_or_else(|| name.to_owned(), |service| service.spec.name.clone())
    });
    let allow_empty = request.allow_empty.unwrap_or_default();
    let force = request.force.unwrap_or_default();
    let request = PinRequest { volume, node: &node, service: service.as_deref(), allow_empty, force };
    let step = storage::pin(&state, request, clock::now())?;
    let stopped = step.writes.iter().filter_map(|write| match write {
        Write::TaskDesired(id, _) => Some(state.task(*id)?.slot_name()),
        _ => None,
    });
    let response = v1::PinResponse {
        node_id: node.id.to_string(),
        node: node.name().to_owned(),
        restarting: stopped.collect(),
        warnings: pin_warnings(&state, volume, &node, &step.writes),
    };
    context.propose(step.expects, step.writes).await?;
    Ok(Reply::json(&response))
}

fn pin_warnings(state: &State, volume: &str, node: &Node, writes: &[Write]) -> Vec<String> {
    let (name, mut warnings) = (node.name(), Vec::new());
    if !state.volume(volume).is_some_and(|volume| volume.copies.contains_key(&node.id)) {
        warnings.push(format!("node {name} has no volume {volume}, so tasks start with an empty one"));
    }
    if node.status.state != NodeState::Ready || node.spec.availability != Availability::Active {
        warnings.push(format!("tasks cannot start until node {name} is ready and active"));
    }
    let lost = writes.iter().find_map(|write| match write {
        Write::VolumePin(change) => storage::lost_writes(state, volume, &change.service, node.id),
        _ => None,
    });
    warnings.extend(lost);
    for write in writes {
        if let Write::TaskDesired(id, _) = write
            && let Some(task) = state.task(*id).filter(|task| state.is_on_down_node(task))
        {
            let name = task.slot_name();
            warnings.push(format!("{name} may keep using the old volume until its node reconnects"));
        }
    }
    warnings
}

pub(crate) async fn unpin(
    context: &Context,
    UnpinVolume { name }: UnpinVolume,
) -> Handled<v1::UnpinResponse> {
    let step = storage::unpin(&context.read().await?.state, &name)?;
    let removed = step.writes.len();
    if removed > 0 {
        context.propose(step.expects, step.writes).await?;
    }
    Ok(Reply::json(&v1::UnpinResponse { pins_removed: removed }))
}

/// `DELETE /volumes/{name}` on the node endpoint. The engine removes the volume, and the cluster
/// then forgets that it had data.
pub(crate) async fn remove(
    context: &Arc<Context>,
    name: &str,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    let copy = match context.api.volume_store() {
        Ok(store) => store.inspect(name).await.unwrap_or(FoundCopy::Missing),
        Err(_) => FoundCopy::Missing,
    };
    let response = proxy::forward(context, request).await?;
    if !response.status().is_success() || copy == FoundCopy::Missing {
        return Ok(response);
    }
    context.api.volume_removed(name, copy);
    // The nodes of `shoal demo up` share one engine.
    if let (Ok(state), Some(own)) = (context.api.state(), context.api.local().node_id) {
        let others =
            state.nodes().map(|node| node.id).filter(|id| *id != own && shares_engine(context, own, *id));
        let writes: Vec<_> = others.flat_map(|node| storage::forget(&state, name, node, copy)).collect();
        if !writes.is_empty() {
            context.propose(Vec::new(), writes).await?;
        }
    }
    Ok(response)
}

/// Returns whether the client may see the output of the commands that protect a volume. Those of a
/// volume that is only granted can belong to another owner.
fn shows_output(context: &Context, state: &State, volume: &str) -> bool {
    let owner = state.tenants().reserving(volume);
    context.allows(Permission::Administer) || context.is_deployer_of(owner)
}

fn volume_json(
    context: &Context,
    state: &State,
    name: &str,
    summary: &VolumeSummary,
    alerts: &[Problem],
) -> v1::Volume {
    let name_of =
        |id: NodeId, last_name: &str| state.node(id).map_or(last_name, |node| node.name()).to_owned();
    let state_of =
        |id: NodeId| state.node(id).map_or("removed", |node| node_state(node.status.state)).to_owned();
    let copies = state.volume(name).into_iter().flat_map(|volume| &volume.copies);
    let copies = copies.map(|(id, copy)| v1::VolumeCopy {
        scope: scope_name(copy.scope).to_owned(),
        generation: copy.stamp.map(|stamp| stamp.generation),
        last_used_at: copy.stamp.filter(|stamp| stamp.sequence > 0).map(|stamp| clock::text(stamp.used_at)),
        node_id: id.to_string(),
        node: name_of(*id, ""),
        node_state: state_of(*id),
    });
    let pins = summary.pins.iter().map(|(service, pin)| v1::VolumePin {
        service: service.clone(),
        node_id: pin.node.to_string(),
        node: name_of(pin.node, &pin.hostname),
        node_state: state_of(pin.node),
    });
    let status = if shows_output(context, state, name) { confidential_status_json } else { status_json };
    let record = state.protection().of(name);
    let replicas = record.replicas.iter().map(|(id, replica)| v1::VolumeReplica {
        node_id: id.to_string(),
        node: name_of(*id, ""),
        node_state: state_of(*id),
        is_local: summary.pins.values().any(|pin| pin.node == *id),
        status: status(&replica.updates),
        pause_seconds: replica.point.map_or(0.0, |point| point.pause.as_secs_f64()),
        is_consistent: replica.point.and_then(|point| point.consistency.is_consistent()),
    });
    let policy = Group::of(state, name).map(|group| group.policy).unwrap_or_default();
    let has_backups = policy.backup.is_some() || record.backups.succeeded_at.is_some();
    let is_affected =
        |it: &&Problem| matches!(&it.subject, Subject::Volumes { names, .. } if names.contains(name));
    let services = summary.services.iter().filter_map(|service| state.service_named(service));
    let unprotected = services.flat_map(|service| protection::unprotected_mounts(state, service));
    v1::Volume {
        size: (!summary.pins.is_empty() && summary.scope == VolumeScope::Local).then_some(record.bytes),
        wanted_replicas: policy.replicas,
        replicas: replicas.collect(),
        backups: has_backups.then(|| status(&record.backups)),
        is_backup_empty: record.backups.succeeded_at.is_some()
            && record.last_snapshot.as_ref().is_some_and(|it| it.is_empty),
        drills: (record.drills != Drills::default()).then(|| status(&record.drills.status)),
        last_drill: record.drills.last.as_ref().map(|it| drill_json(it, shows_output(context, state, name))),
        takeover: record.takeover.as_ref().map(|(_, status)| status_json(status)),
        takeover_error: record.reverted.clone().unwrap_or_default(),
        alerts: alerts.iter().filter(is_affected).map(|it| it.cause.clone()).collect(),
        restore: state.protection().restore_of(name).map(|it| {
            // The cause of a failed attempt can name the destination.
            let failure = it.status.failure.clone().filter(|_| context.allows(Permission::Administer));
            status_json(&WorkStatus { failure, ..it.status.clone() })
        }),
        set_aside_from: SetAside::of(state, name).map(|copy| copy.volume.to_owned()),
        set_aside: storage::set_aside_copies(state, name)
            .iter()
            .map(|it| set_aside_json(state, it))
            .collect(),
        name: name.to_owned(),
        scope: scope_name(summary.scope).to_owned(),
        status: status_name(summary.status).to_owned(),
        message: message(state, name, summary),
        mount: state.volume(name).and_then(|volume| volume.implicit()).map(ToString::to_string),
        unprotected_mounts: unprotected.map(|mount| mount.to_string()).collect(),
        services: summary.services.iter().cloned().collect(),
        pins: pins.collect(),
        copies: copies.collect(),
    }
}

fn set_aside_json(state: &State, copy: &SetAside<'_>) -> v1::SetAsideCopy {
    let nodes = state.volume(copy.name).into_iter().flat_map(|volume| volume.copies.keys());

    v1::SetAsideCopy {
        name: copy.name.to_owned(),
        content: copy.cause.content().to_owned(),
        nodes: nodes.filter_map(|id| Some(state.node(*id)?.name().to_owned())).collect(),
    }
}

/// Describes a volume's problem and its remedy. Returns an empty string if there is no problem.
fn message(state: &State, name: &str, summary: &VolumeSummary) -> String {
    let is_pinned = |node: &NodeId| summary.pins.values().any(|pin| pin.node == *node);
    if let Some(node) = state.awaited_nodes().map(|(node, _)| node).find(is_pinned) {
        return storage::unavailable_message(state, name, node, "is down");
    }
    let problem = match summary.status {
        VolumeStatus::NodeDown => "is down",
        VolumeStatus::NodeRemoved => "was removed (a host that joins again is a new node)",
        _ => return summary.conflict.as_ref().map(ToString::to_string).unwrap_or_default(),
    };
    let remedy = summary.pins.values().find_map(|pin| storage::recovery_remedy(state, name, pin.node));
    let remedy =
        remedy.unwrap_or_else(|| format!("If another node has the data, run `shoal volume pin {name} NODE`"));
    format!("volume {name} is pinned to a node that {problem}. {remedy}")
}

const fn scope_name(scope: VolumeScope) -> &'static str {
    match scope {
        VolumeScope::Local => "local",
        VolumeScope::Shared => "shared",
    }
}

const fn status_name(status: VolumeStatus) -> &'static str {
    match status {
        VolumeStatus::Unpinned => "unpinned",
        VolumeStatus::Pinned => "pinned",
        VolumeStatus::Missing => "missing",
        VolumeStatus::Outdated => "outdated",
        VolumeStatus::NodeDrained => "node drained",
        VolumeStatus::NodeDown => "node down",
        VolumeStatus::NodeRemoved => "node removed",
        VolumeStatus::Conflict => "conflict",
    }
}
