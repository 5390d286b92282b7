//! Submits and follows the departures of nodes, which the leader carries out.

use std::time::Duration;

use shoal_api_types::Node;
use shoal_api_types::v1::operations::{ListDepartures, RemoveDeparture, StartDeparture};
use shoal_api_types::v1::{DepartingNode, Departure, DepartureRequest};
use tokio::time::sleep;

use super::maintenance::call;
use super::membership::is_named;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::sanitize;

const POLL: Duration = Duration::from_millis(250);

/// Returns the departures, the oldest first. A cluster of version 0.4 has none.
pub(super) async fn list(client: &Client) -> Outcome<Vec<Departure>> {
    match call(client, ListDepartures {}).await {
        Err(CliError::Client(error)) if error.is_not_found() => Ok(Vec::new()),
        all => all,
    }
}

pub(super) async fn start(client: &Client, request: DepartureRequest) -> Outcome<Departure> {
    call(client, StartDeparture { request }).await
}

/// Checks that the cluster can remove the nodes, and returns any effect on its upgrade.
pub(super) async fn check_removal(client: &Client, nodes: Vec<String>) -> Outcome<Option<String>> {
    let request = DepartureRequest {
        nodes: Some(nodes),
        purpose: Some(Departure::REMOVAL.to_owned()),
        dry_run: Some(true),
        ..DepartureRequest::default()
    };

    match start(client, request).await {
        Ok(checked) => Ok(Some(checked.message).filter(|it| !it.is_empty())),
        Err(CliError::Client(error)) if error.is_not_found() => Err(CliError::Failed(format!(
            "{error}\nIf the manager runs Shoal 0.4, use the CLI of that version."
        ))),
        Err(error) => Err(error),
    }
}

pub(super) async fn forget(client: &Client, departure: &Departure) -> Outcome {
    call(client, RemoveDeparture { id: departure.id.clone() }).await.map(drop)
}

pub(super) fn removes(departure: &Departure) -> bool {
    departure.purpose != Departure::REBOOT
}

fn has_node(departure: &Departure, id: &str) -> bool {
    departure.nodes.iter().any(|node| node.id == id)
}

/// Finds the node with this hostname or ID in the latest removal that is completed, or is not.
fn find_in_removals<'a>(
    all: &'a [Departure],
    name: &str,
    is_completed: bool,
) -> Option<(&'a Departure, &'a DepartingNode)> {
    let removals =
        all.iter().rev().filter(|it| removes(it) && (it.phase == Departure::COMPLETED) == is_completed);
    let mut nodes = removals.flat_map(|departure| departure.nodes.iter().map(move |node| (departure, node)));
    nodes.find(|(_, node)| node.hostname == name || node.id == name)
}

/// Finds the removal of a node that has not completed.
pub(super) fn find_unfinished<'a>(all: &'a [Departure], name: &str) -> Option<&'a Departure> {
    find_in_removals(all, name, false).map(|(departure, _)| departure)
}

/// Finds a node that the cluster has already removed, unless one of the `members` has its name.
pub(super) fn find_removed<'a>(
    all: &'a [Departure],
    name: &str,
    members: &[Node],
) -> Option<(&'a Departure, &'a DepartingNode)> {
    if members.iter().any(|node| is_named(node, name)) {
        return None;
    }

    find_in_removals(all, name, true)
}

/// Prints a departure's pending conditions, and returns the departure once it has completed.
pub(super) async fn follow(client: &Client, mut departure: Departure) -> Outcome<Departure> {
    let mut printed = String::new();

    loop {
        match departure.phase.as_str() {
            Departure::COMPLETED => return Ok(departure),
            Departure::RUNNING => {}
            _ => {
                return Err(CliError::Failed(format!(
                    "the cluster has stopped: {}",
                    sanitize(&departure.message)
                )));
            }
        }

        if !departure.message.is_empty() && departure.message != printed {
            print_status!("Waiting: {}", sanitize(&departure.message));
            printed.clone_from(&departure.message);
        }
        sleep(POLL).await;

        // A repeated request takes the place of this one.
        let is_same = |other: &Departure| {
            other.purpose == departure.purpose && departure.nodes.iter().all(|node| has_node(other, &node.id))
        };
        let current = list(client).await?.into_iter().find(is_same);
        departure = current
            .ok_or_else(|| CliError::failed("another command has canceled or finished the procedure"))?;
    }
}
