//! Moves volumes between nodes, and exports them.

use std::sync::Arc;

use shoal_api_types::v1;
use shoal_api_types::v1::operations::{CancelVolumeMoves, ExportVolume, ListVolumeMoves, MoveVolumes};
use shoal_control::volume_moves::{MoveError, MoveRequest, cancel_moves, plan_moves};
use shoal_model::{MoveWrite, NodeId};
use shoal_state::storage::{self, VolumeError};
use shoal_state::store::Write;

use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::convert::volume_move::move_json;
use crate::http::download::download;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

impl From<MoveError> for HttpError {
    fn from(error: MoveError) -> Self {
        match error {
            MoveError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

impl From<VolumeError> for HttpError {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::NotFound(message) => Self::not_found(message),
            VolumeError::Conflict(message) => Self::conflict(message),
            VolumeError::Invalid(message) => Self::invalid(message),
            VolumeError::Disk(message) => Self::internal(message),
            VolumeError::Unavailable(message) => Self::unavailable(message),
        }
    }
}

pub(crate) async fn list(context: &Context, _: ListVolumeMoves) -> Handled<Vec<v1::VolumeMove>> {
    let snapshot = context.read().await?;
    let mut moves: Vec<_> = snapshot.state.volume_moves().cloned().collect();
    moves.sort_by_key(|it| it.index);
    let state = snapshot.state.clone();
    Ok(snapshot.mark(Reply::list(moves.into_iter().map(move |it| move_json(&state, &it)))))
}

pub(crate) async fn start(
    context: &Context,
    MoveVolumes { request }: MoveVolumes,
) -> Handled<v1::MoveResponse> {
    let [name, from, to] =
        [request.name, request.from, request.node].map(|it| it.filter(|it| !it.is_empty()));
    if name.is_none() && from.is_none() {
        return Err(HttpError::field("Name", "missing value: expected a volume or a service, or set From"));
    }
    let state = context.read().await?.state;
    let resolve = |node: Option<String>| node.map(|it| nodes::resolve(context, &state, &it)).transpose();
    let (source, target) = (resolve(from)?.map(|node| node.id), resolve(to)?.map(|node| node.id));
    if source.is_some() && source == target {
        return Err(HttpError::field("Node", "invalid value: expected another node than From"));
    }
    let request = MoveRequest { name: name.as_deref(), source, target };
    let moves = context.with_rng(|rng| plan_moves(&state, request, clock::now(), rng))?;
    let blocked = moves.iter().filter_map(|it| state.node(it.source)).find(|node| !node.is_schedulable());
    let warning = blocked.map(|node| {
        format!(
            "node {} accepts no new tasks: if a move fails, activate it to restart the tasks",
            node.name()
        )
    });
    let response = v1::MoveResponse {
        moves: moves.iter().map(|it| move_json(&state, it)).collect(),
        warnings: warning.into_iter().collect(),
    };
    if !moves.is_empty() {
        let writes = moves.into_iter().map(|it| Write::VolumeMove(Box::new(MoveWrite::Start(it))));
        context.propose(Vec::new(), writes.collect()).await?;
    }
    Ok(Reply::json(&response))
}

pub(crate) async fn cancel(
    context: &Context,
    CancelVolumeMoves { name, force }: CancelVolumeMoves,
) -> Handled<v1::CancelMovesResponse> {
    let state = context.read().await?.state;
    if let Some(restore) = state.protection().restore_of(&name) {
        let write = shoal_control::volume_protection::fail_restore(restore.id, "cancelled by a user");
        let description = format!("cancelled the restore of volume {name}");
        context.propose_described(write, shoal_model::ObjectId::Cluster, description).await?;
        return Ok(Reply::json(&v1::CancelMovesResponse { moves_cancelled: 0, is_restore_cancelled: true }));
    }

    let (step, moves_cancelled) = cancel_moves(&state, &name, force, clock::now())?;
    let response = v1::CancelMovesResponse { moves_cancelled, is_restore_cancelled: false };
    context.propose(step.expects, step.writes).await?;
    Ok(Reply::json(&response))
}

pub(crate) async fn export(
    context: &Context,
    ExportVolume { name, node, live }: ExportVolume,
) -> Handled<v1::Archive> {
    let volume = name.clone();
    if let Some(node) = export_source(context, &name, node.as_deref())? {
        let api = Arc::clone(&context.api);
        let exporting = |mut writer| async move { api.export_volume(node, volume, live, &mut writer).await };
        return Ok(download(exporting).await?);
    }
    let store = context.api.volume_store()?;
    let exporting = |mut writer| async move { store.export(&volume, live, &mut writer).await };
    download(exporting).await.map_err(|error| match error {
        VolumeError::NotFound(_) if context.api.state().is_err() => HttpError::not_found(format!(
            "volume {name} not found on this node: a manager can export the volumes of all nodes"
        )),
        error => error.into(),
    })
}

/// Returns the node whose copy is exported, or `None` to use the local one.
fn export_source(context: &Context, name: &str, wanted: Option<&str>) -> Result<Option<NodeId>, HttpError> {
    if let Some(node) = wanted {
        return Ok(Some(nodes::resolve(context, &context.api.state()?, node)?.id));
    }
    let Ok(state) = context.api.state() else { return Ok(None) };
    storage::export_source(&state, name, context.api.local().node_id).map_err(|nodes| {
        let names = storage::node_names(&state, &nodes);
        HttpError::conflict(format!("volume {name} is on several nodes: select one of {names} with --node"))
    })
}
