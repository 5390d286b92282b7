//! Maintenance windows and the spreading of replicas, as steps of the commands that manage hosts.

use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_api_types::Node;
use shoal_api_types::v1::operations::{
    BeginMaintenance, EndMaintenance, GetEvacuation, GetSpread, StartSpread,
};
use shoal_api_types::v1::{Evacuation, MaintenanceRequest, Operation};

use super::session::wait_for;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::progress::{ProgressDisplay, call_with_retries};

/// Longer than the time after which the leader abandons a move.
const SPREAD_TIMEOUT: Duration = Duration::from_mins(15);

/// Returns what a window does to the tasks that are on the node now.
pub(super) async fn preview(client: &Client, node: &Node) -> Outcome<Evacuation> {
    call(client, GetEvacuation { name: node.id().to_owned() }).await
}

/// Starts or extends the node's window. Fails while another node has one.
pub(super) async fn begin(client: &Client, node: &Node, duration: Duration) -> Outcome {
    let request = MaintenanceRequest { seconds: Some(duration.as_secs()) };
    let result = call(client, BeginMaintenance { name: node.id().to_owned(), request }).await;
    result
        .map(drop)
        .map_err(|error| error.failed_to(&format!("start the maintenance of {}", node.hostname())))
}

pub(super) async fn end(client: &Client, node: &Node) -> Outcome {
    let result = call(client, EndMaintenance { name: node.id().to_owned() }).await;
    result.map(drop).map_err(|error| error.failed_to(&format!("end the maintenance of {}", node.hostname())))
}

/// Waits until the tasks that can move have stopped on the node.
pub(super) async fn await_evacuation(client: &Client, node: &Node, timeout: Duration) -> Outcome {
    let has_moved = async || {
        let evacuation = preview(client, node).await.map_err(|error| error.to_string())?;
        evacuation.moving.first().map_or(Ok(()), |it| {
            Err(format!("task {} is moving: {} (see `shoal service ps {}`)", it.task, it.reason, it.service))
        })
    };

    let moved = Box::pin(wait_for(timeout, has_moved)).await;
    moved.map_err(|reason| {
        CliError::Failed(format!("failed to move the tasks off {}: {reason}", node.hostname()))
    })
}

/// Spreads the stateless replicas of all services, and waits for the result.
pub(super) async fn spread(client: &Client) -> Outcome {
    let started = call(client, StartSpread {}).await;
    let requested = started.map_err(|error| error.failed_to("spread the replicas"))?.moving;
    if requested.is_empty() {
        return Ok(());
    }

    let has_ended = async || match call(client, GetSpread {}).await {
        Ok(status) if status.moving.is_empty() => Ok(status),
        Ok(status) => Err(format!("the cluster is spreading the replicas of {}", status.moving.join(", "))),
        Err(error) => Err(error.to_string()),
    };
    let status = Box::pin(wait_for(SPREAD_TIMEOUT, has_ended))
        .await
        .map_err(|reason| CliError::NotConverged(format!("{reason}: follow it with `shoal service ps`")))?;

    let Some(service) = status.uneven.iter().find(|name| requested.contains(name)) else { return Ok(()) };
    Err(CliError::Failed(format!(
        "failed to spread the replicas of {service}: a new task did not start, so the old one keeps \
         running; run `shoal service ps {service}`"
    )))
}

/// Calls an idempotent operation, and repeats it while a manager restarts or is elected.
pub(super) async fn call<O>(client: &Client, operation: O) -> Outcome<O::Response>
where
    O: Operation<Upload = (), Response: DeserializeOwned> + Clone,
{
    Box::pin(call_with_retries(client, &operation, &ProgressDisplay::new(true))).await
}
