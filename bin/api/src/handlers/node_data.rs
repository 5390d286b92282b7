//! Reports the data that depends on certain nodes.
//!
//! Clients take a host down because of these responses, so they must not be stale.

use shoal_api_types::v1::operations::{ListNodeData, ListPendingReplicas};
use shoal_api_types::v1::{self, DataAction};
use shoal_control::node_data::{NodeData, Rescue, node_data};
use shoal_control::volume_moves::name_of;
use shoal_control::volume_protection::pending_replicas;
use shoal_model::units::format_duration;
use shoal_state::store::State;

use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::convert::protection::status_json;
use crate::engine::fleet::nodes_whose_engine_stays;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

pub(crate) async fn list(
    context: &Context,
    ListNodeData { nodes: names }: ListNodeData,
) -> Handled<Vec<v1::NodeData>> {
    let state = &context.read_fresh().await?;

    let mut leaving = Vec::new();
    for name in names.unwrap_or_default().split(',') {
        if name.is_empty() {
            return Err(HttpError::invalid("missing node: expected IDs or names, separated by commas"));
        }
        leaving.push(nodes::resolve(context, state, name)?.id);
    }

    let sharing = nodes_whose_engine_stays(context, state, &leaving).await;
    let mut found = node_data(state, &leaving, clock::now());
    found.retain(|data| data.volumes.is_empty() || !sharing.contains(&data.node));

    let found: Vec<_> = found.into_iter().map(|data| data_json(state, data)).collect();
    Ok(Reply::json(&found))
}

pub(crate) async fn list_pending_replicas(
    context: &Context,
    _: ListPendingReplicas,
) -> Handled<Vec<v1::PendingReplica>> {
    let state = context.read_fresh().await?;
    let pending = pending_replicas(&state, clock::now()).into_iter().map(|it| v1::PendingReplica {
        volumes: it.volumes.into_iter().collect(),
        node: name_of(&state, it.node),
        status: status_json(&it.updates),
    });

    let pending: Vec<_> = pending.collect();
    Ok(Reply::json(&pending))
}

fn data_json(state: &State, data: NodeData) -> v1::NodeData {
    let (action, target) = match data.rescue {
        Rescue::Switch { target, .. } => (DataAction::Switch, Some(target)),
        Rescue::Move { target } => (DataAction::Move, Some(target)),
        Rescue::Promote { target, .. } => (DataAction::Promote, Some(target)),
        Rescue::Restore { target: None, .. } | Rescue::NeedsNode(_) => (DataAction::AddNode, None),
        Rescue::Restore { target, .. } => (DataAction::Restore, target),
        Rescue::InProgress(_) => (DataAction::Wait, None),
        Rescue::Impossible(_) => (DataAction::Lose, None),
        Rescue::Optional(_) => (DataAction::Warn, None),
    };

    let mut retired_copies = Vec::new();
    if let Rescue::Switch { retired, .. } = &data.rescue {
        for (name, node) in retired {
            retired_copies.push(v1::RetiredCopy { name: name.clone(), node_id: node.to_string() });
        }
    }

    v1::NodeData {
        message: message(state, &data),
        loses_writes: matches!(data.rescue, Rescue::Promote { .. } | Rescue::Restore { .. }),
        lost_seconds: match data.rescue {
            Rescue::Promote { lost, .. } | Rescue::Restore { lost, .. } => lost.as_secs_f64().ceil() as u64,
            _ => 0,
        },
        name: data.name,
        node_id: data.node.to_string(),
        volumes: data.volumes.into_iter().collect(),
        services: data.services,
        action,
        target_id: target.map(|node| node.to_string()),
        retired_copies,
    }
}

fn message(state: &State, data: &NodeData) -> String {
    let has_directory =
        data.volumes.iter().any(|name| state.volume(name).is_some_and(|it| it.directory().is_some()));
    let interruption = match data.services.join(", ") {
        none if none.is_empty() => none,
        services if has_directory => format!(", which interrupts {services} while the directory is copied"),
        services => format!(", which briefly interrupts {services}"),
    };

    match &data.rescue {
        Rescue::Switch { target, .. } => format!("switch over to {}{interruption}", name_of(state, *target)),
        Rescue::Move { target } => format!("move to {}{interruption}", name_of(state, *target)),
        Rescue::Promote { target, lost } => format!(
            "promote the replica on {}, which lacks the writes of up to {}",
            name_of(state, *target),
            format_duration(*lost)
        ),
        Rescue::Restore { target, lost } => format!(
            "restore the last backup on {}, which loses the writes of up to {}",
            target.map_or_else(|| "a new node".to_owned(), |node| name_of(state, node)),
            format_duration(*lost)
        ),
        Rescue::InProgress(text)
        | Rescue::NeedsNode(text)
        | Rescue::Impossible(text)
        | Rescue::Optional(text) => text.clone(),
    }
}
