//! Requests and shows the departures of nodes, which the leader carries out.

use std::time::Duration;

use shoal_api_types::v1::operations::{ListDepartures, RemoveDeparture, StartDeparture};
use shoal_api_types::{Empty, v1};
use shoal_control::departures::{Circumstances, Decision, decide, departing, end_windows, new_departure};
use shoal_model::labels::SSH_LABEL;
use shoal_model::{DepartureId, ObjectId, Quoted, Role};
use shoal_state::departures::{
    ConfirmedLoss, DepartingNode, Departure, DeparturePhase, DeparturePurpose, DepartureWrite, Departures,
};
use shoal_state::store::State;

use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::convert::volume_move::move_json;
use crate::engine::fleet::nodes_whose_engine_stays;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const PURPOSES: [(DeparturePurpose, &str); 3] = [
    (DeparturePurpose::Removal, v1::Departure::REMOVAL),
    (DeparturePurpose::ForcedRemoval, v1::Departure::FORCED_REMOVAL),
    (DeparturePurpose::Reboot, v1::Departure::REBOOT),
];

/// Clients take a host down because of this response, so it must not be stale.
pub(crate) async fn list(context: &Context, _: ListDepartures) -> Handled<Vec<v1::Departure>> {
    let state = context.read_fresh().await?;
    let mut all: Vec<_> = state.departures().iter().collect();
    all.sort_by_key(|departure| departure.requested_at);

    let all: Vec<_> = all.into_iter().map(|departure| departure_json(context, &state, departure)).collect();
    Ok(Reply::json(&all))
}

pub(crate) async fn start(
    context: &Context,
    StartDeparture { request }: StartDeparture,
) -> Handled<v1::Departure> {
    let text = request.purpose.unwrap_or_default();
    let (purpose, _) = PURPOSES.into_iter().find(|(_, name)| *name == text).ok_or_else(|| {
        let problem = format!("invalid value {}: expected removal, forced-removal or reboot", Quoted(&text));
        HttpError::field("Purpose", problem)
    })?;

    let state = context.read_fresh().await?;
    let uninstall = request.uninstall.unwrap_or_default();
    let nodes = departing_nodes(context, &state, &request.nodes.unwrap_or_default(), &uninstall).await?;
    let losses =
        request.losses.unwrap_or_default().into_iter().map(confirmed_loss).collect::<Result<_, _>>()?;

    let mut departure = new_departure(&state, context.with_rng(DepartureId::random), purpose, nodes, losses);
    if request.awaits_successor == Some(true) {
        departure.phase = DeparturePhase::AwaitingSuccessor;
    }
    check_others(&state, &departure)?;

    let message = check_upgrade(context, &state, &departure)?.to_owned();
    if request.dry_run == Some(true) {
        return Ok(Reply::json(&v1::Departure { message, ..v1::Departure::default() }));
    }

    let description = format!("requested the {text} of {}", names(&departure));
    context
        .propose_described(DepartureWrite::Start(departure.clone()).into(), ObjectId::Cluster, description)
        .await?;
    Ok(Reply::json(&departure_json(context, &state, &departure)))
}

async fn departing_nodes(
    context: &Context,
    state: &State,
    names: &[String],
    uninstall: &[String],
) -> Result<Vec<DepartingNode>, HttpError> {
    let mut found =
        names.iter().map(|name| nodes::resolve(context, state, name)).collect::<Result<Vec<_>, _>>()?;
    found.sort_by_key(|node| node.id);
    found.dedup_by_key(|node| node.id);
    if found.is_empty() {
        return Err(HttpError::field("Nodes", "missing value: expected IDs or names"));
    }

    let leaving: Vec<_> = found.iter().map(|node| node.id).collect();
    let sharing = nodes_whose_engine_stays(context, state, &leaving).await;

    let described = found.iter().map(|node| DepartingNode {
        ssh_address: node
            .spec
            .labels
            .get(SSH_LABEL)
            .filter(|_| uninstall.contains(&node.id.to_string()))
            .cloned(),
        shares_engine: sharing.contains(&node.id),
        ..departing(node)
    });
    Ok(described.collect())
}

fn confirmed_loss(loss: v1::ConfirmedLoss) -> Result<ConfirmedLoss, HttpError> {
    let invalid = |_| {
        HttpError::field("Losses", format!("invalid NodeID {}: expected a full ID", Quoted(&loss.node_id)))
    };

    Ok(ConfirmedLoss {
        node: loss.node_id.parse().map_err(invalid)?,
        volumes: loss.volumes.into_iter().collect(),
        name: loss.name,
        writes: loss.lost_seconds.map(Duration::from_secs),
    })
}

/// Returns the effect on an upgrade from 0.4, which the first departure finalizes. A reboot is too ordinary
/// for that.
fn check_upgrade(context: &Context, state: &State, departure: &Departure) -> Result<&'static str, HttpError> {
    if state.needs() >= Departures::SINCE {
        Ok("")
    } else if departure.removes() && context.server.node.members_run(Departures::SINCE) {
        Ok("finalize the upgrade, so that no node can return to Shoal 0.4")
    } else {
        Err(HttpError::conflict(
            "the upgrade from Shoal 0.4 is not complete: finish it, or use the CLI of that version",
        ))
    }
}

/// A request must not silently end the removal of a node, by taking the place of its departure.
fn check_others(state: &State, new: &Departure) -> Result<(), HttpError> {
    let is_ended_by_new = |old: &&std::sync::Arc<Departure>| {
        let is_repeated = new.removes() && old.nodes.iter().all(|node| new.has_node(node.id));
        old.is_running()
            && old.removes()
            && !is_repeated
            && old.nodes.iter().any(|node| new.has_node(node.id))
    };

    match state.departures().iter().find(is_ended_by_new) {
        Some(old) => Err(HttpError::conflict(format!(
            "the cluster is removing {0}: follow that with `shoal node rm {0}`, or add --cancel",
            names(old)
        ))),
        None => Ok(()),
    }
}

pub(crate) async fn remove(context: &Context, RemoveDeparture { id }: RemoveDeparture) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let Some(departure) = id.parse().ok().and_then(|id| state.departures().get(id)) else {
        return Ok(Reply::empty_object());
    };

    let mut writes = vec![DepartureWrite::Remove(departure.id).into()];
    writes.extend(end_windows(&state, departure).into_iter().filter(|_| departure.is_running()));

    let verb = if departure.phase == DeparturePhase::Completed { "finished" } else { "canceled" };
    let description = format!("{verb} taking {} out of service", names(departure));
    context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    Ok(Reply::empty_object())
}

fn names(departure: &Departure) -> String {
    Vec::from_iter(departure.nodes.iter().map(|node| node.hostname.as_str())).join(" ")
}

/// Returns the pending condition of a running departure. It comes from the leader's function, so that
/// no progress has to be stored.
fn waiting_reason(context: &Context, state: &State, departure: &Departure) -> String {
    let reachable = context.api.reachable_managers().into_iter().chain(context.api.local().node_id).collect();
    let circumstances = Circumstances { now: clock::now(), reachable, leader: None };

    match context.with_rng(|rng| decide(state, departure, &circumstances, rng)) {
        Decision::Wait { reason, .. } => reason,
        Decision::Commit { .. } => String::new(),
    }
}

fn departure_json(context: &Context, state: &State, departure: &Departure) -> v1::Departure {
    let (phase, message) = match &departure.phase {
        DeparturePhase::AwaitingSuccessor => (v1::Departure::AWAITING_SUCCESSOR, String::new()),
        DeparturePhase::Running => (v1::Departure::RUNNING, waiting_reason(context, state, departure)),
        DeparturePhase::Stopped(reason) => (v1::Departure::STOPPED, reason.clone()),
        DeparturePhase::Completed => (v1::Departure::COMPLETED, String::new()),
    };
    let purpose = PURPOSES.into_iter().find(|(purpose, _)| *purpose == departure.purpose);

    let nodes = departure.nodes.iter().map(|node| v1::DepartingNode {
        id: node.id.to_string(),
        hostname: node.hostname.clone(),
        addr: node.addr.clone(),
        was_manager: node.former_role == Role::Manager,
        ssh_address: node.ssh_address.clone(),
    });
    let moves = departure.moves.iter().filter_map(|id| state.volume_move(*id));

    v1::Departure {
        id: departure.id.to_string(),
        purpose: purpose.map(|(_, name)| name.to_owned()).unwrap_or_default(),
        phase: phase.to_owned(),
        message,
        nodes: nodes.collect(),
        moves: moves.map(|moving| move_json(state, moving)).collect(),
    }
}
