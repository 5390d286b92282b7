//! Converts volume moves to JSON.

use shoal_api_types::v1;
use shoal_model::{NodeId, VolumeMove};
use shoal_state::storage;
use shoal_state::store::State;

use crate::clock;

pub(crate) fn move_json(state: &State, moving: &VolumeMove) -> v1::VolumeMove {
    let name = |id: NodeId| state.node(id).map_or_else(|| id.to_string(), |node| node.name().to_owned());
    let (phase, message) = match storage::awaited_node(state, moving) {
        Some(node) => ("paused", format!("waiting for node {}", node.name())),
        None if storage::is_queued(state, moving) => ("queued", moving.message.clone()),
        None => (moving.phase.as_str(), moving.message.clone()),
    };
    // A host directory keeps its path.
    let retired = |volume: &String| match state.volume(volume).and_then(|it| it.directory()) {
        Some(path) => path.to_owned(),
        None => moving.retired_name(volume),
    };
    v1::VolumeMove {
        id: moving.id.to_string(),
        volumes: moving.volumes.iter().cloned().collect(),
        source: name(moving.source),
        target: name(moving.target),
        state: phase.to_owned(),
        message,
        copied_bytes: moving.copied_bytes,
        retired_volumes: moving.volumes.iter().map(retired).collect(),
        created_at: clock::text(moving.created_at),
    }
}
