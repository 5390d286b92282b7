//! Maintenance windows and the spreading of replicas, as steps of the commands that manage hosts.

use std::time::Duration;

use serde::de::DeserializeOwned;
use shoal_api_types::Node;
use shoal_api_types::v1::operations::{
    BeginMaintenance, EndMaintenance, GetEvacuation, GetSpread, StartSpread,
};
use shoal_api_types::v1::{Evacuation, MaintenanceRequest, Operation};
use tokio::time::{Instant, sleep};

use super::session::wait;
use crate::client::Client;
use crate::error::{CliError, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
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

/// Waits until the tasks that can move have stopped on the node. Returns those that stay.
pub(super) async fn await_evacuation(client: &Client, node: &Node, timeout: Duration) -> Outcome<Evacuation> {
    let (host, started_at) = (node.hostname(), Instant::now());
    let mut printed = String::new();

    loop {
        let evacuation = preview(client, node).await?;
        let Some(first) = evacuation.moving.first() else { return Ok(evacuation) };
        if started_at.elapsed() >= timeout {
            return Err(CliError::Failed(format!(
                "failed to move task {} off {host} within {} s: {}; run `shoal service ps {}`",
                first.task,
                timeout.as_secs(),
                first.reason,
                first.service
            )));
        }

        let tasks: Vec<&str> = evacuation.moving.iter().map(|it| it.task.as_str()).collect();
        print_change(&mut printed, format!("{host}: moving {}", tasks.join(", ")));
        sleep(POLL_INTERVAL).await;
    }
}

/// Spreads the stateless replicas of all services, and waits for the result.
pub(super) async fn spread(client: &Client) -> Outcome {
    let mut status =
        call(client, StartSpread {}).await.map_err(|error| error.failed_to("spread the replicas"))?;
    let requested = status.moving.clone();
    let (started_at, mut printed) = (Instant::now(), String::new());

    while !status.moving.is_empty() {
        let services = status.moving.join(", ");
        if started_at.elapsed() >= SPREAD_TIMEOUT {
            return Err(CliError::NotConverged(format!(
                "the cluster is still spreading the replicas of {services}: follow it with `shoal service ps`"
            )));
        }

        print_change(&mut printed, format!("Spreading the replicas of {services}"));
        sleep(POLL_INTERVAL).await;
        status = call(client, GetSpread {}).await?;
    }

    let Some(service) = status.uneven.iter().find(|name| requested.contains(name)) else { return Ok(()) };
    Err(CliError::Failed(format!(
        "failed to spread the replicas of {service}: a new task did not start, so the old one keeps \
         running; run `shoal service ps {service}`"
    )))
}

fn print_change(printed: &mut String, line: String) {
    if *printed != line {
        print_status!("{line}");
        *printed = line;
    }
}

/// Calls an idempotent operation, and repeats it while a manager restarts or is elected.
async fn call<O>(client: &Client, operation: O) -> Outcome<O::Response>
where
    O: Operation<Upload = (), Response: DeserializeOwned> + Clone,
{
    let attempt = async || match client.call(operation.clone()).await {
        Err(error) if error.is_temporary() => Err(error.to_string()),
        result => Ok(result),
    };
    Box::pin(wait(attempt)).await.map_err(CliError::Temporary)?
}
