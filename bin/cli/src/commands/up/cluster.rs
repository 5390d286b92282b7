//! Forms a cluster from the started daemons, using only their APIs.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::Backoff;
use shoal_model::labels::SHARED_ENGINE;
use shoal_stack::json::put;
use tokio::time::{Instant, sleep};

use super::daemon::{is_running, log_tail};
use super::layout::{ClusterRecord, Layout};
use crate::client::Client;
use crate::commands::cluster;
use crate::error::{CliError, Outcome};
use crate::local_dir::{self, NODES};
use crate::objects::change_node;
use crate::output::{items, text};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500)).with_growth_percent(150);

/// Returns a node's `ip:port` address.
pub(crate) fn addr(index: usize, port: u16) -> String {
    format!("{}:{port}", ip(index))
}

/// Returns a node's own loopback IP: 127.0.0.1, 127.0.0.2 and so on.
pub(crate) fn ip(index: usize) -> String {
    format!("127.0.0.{}", index + 1)
}

/// Waits until the daemon's API responds.
pub(crate) async fn wait_for_api(layout: &Layout, record: &ClusterRecord, index: usize) -> Outcome {
    let client = layout.client(index);
    let (started, mut backoff) = (Instant::now(), POLL);
    loop {
        let Err(why) = client.get("/info").await else { return Ok(()) };
        let ended = record.nodes[index].process.is_none_or(|process| !is_running(process));
        if ended || started.elapsed() > START_TIMEOUT {
            let (name, log) = (local_dir::node_name(index), layout.log(index));
            let what = if ended { "exited".to_owned() } else { format!("is not responding ({why})") };
            return Err(CliError::Failed(format!(
                "{name} {what}; last lines of {}:\n{}",
                log.display(),
                log_tail(&log)
            )));
        }
        sleep(backoff.next_delay()).await;
    }
}

async fn state(client: &Client) -> Outcome<(String, String)> {
    let info = client.get("/info").await?;
    Ok((text(&info, "/Swarm/LocalNodeState").to_owned(), text(&info, "/Swarm/NodeID").to_owned()))
}

/// Joins all daemons into one cluster as managers. Existing members are left unchanged.
pub(crate) async fn form(layout: &Layout, record: &mut ClusterRecord) -> Outcome {
    let first = layout.client(0);
    if state(&first).await?.0 == "inactive" {
        let addr = addr(0, record.port);
        first.post("/swarm/init", &json!({"AdvertiseAddr": addr, "Spec": {}})).await?;
    }
    record.nodes[0].node_id = Some(wait_active(layout, &first, 0).await?);
    layout.save(record)?;
    for index in 1..usize::from(NODES) {
        let client = layout.client(index);
        if state(&client).await?.0 == "inactive" {
            join(&first, &client, index, record.port).await?;
        }
        record.nodes[index].node_id = Some(wait_active(layout, &client, index).await?);
        layout.save(record)?;
    }
    wait_ready(layout, &first).await?;

    // Otherwise a volume that the engine already has, such as one of Compose, looks like three copies.
    let label = format!("Labels/{}", SHARED_ENGINE.key);
    for id in record.nodes.iter().filter_map(|node| node.node_id.as_deref()) {
        let mark = async || {
            let changed = change_node(&first, id, |spec| put(spec, &label, "true")).await;
            changed.map(drop).map_err(|error| format!("failed to label node {id}: {error}"))
        };
        // A node that has just joined still changes, which rejects the update.
        cluster::wait(mark).await.map_err(CliError::failed)?;
    }
    Ok(())
}

async fn join(first: &Client, client: &Client, index: usize, port: u16) -> Outcome {
    let cluster = first.get("/swarm").await?;
    let own = addr(index, port);
    let body = json!({
        "AdvertiseAddr": own,
        "RemoteAddrs": [addr(0, port)],
        "JoinToken": text(&cluster, "/JoinTokens/Manager"),
    });
    client.post("/swarm/join", &body).await?;
    Ok(())
}

/// Waits until the node is an active member and returns its ID.
async fn wait_active(layout: &Layout, client: &Client, index: usize) -> Outcome<String> {
    let (started, mut backoff) = (Instant::now(), POLL);
    loop {
        let (state, id) = state(client).await?;
        if state == "active" && !id.is_empty() {
            return Ok(id);
        }
        let name = local_dir::node_name(index);
        if state == "locked" {
            return Err(CliError::Failed(format!(
                "{name} is locked because autolock is on: unlock it with `shoal --host {} cluster \
                 unlock`",
                client.host()
            )));
        }
        if started.elapsed() > FORM_TIMEOUT || state == "error" {
            let log = layout.log(index);
            return Err(CliError::Failed(format!(
                "{name} is not a member of the cluster ({state}); see its log {}",
                log.display()
            )));
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Waits until every node is ready and every manager is reachable.
async fn wait_ready(layout: &Layout, first: &Client) -> Outcome {
    let (started, mut backoff) = (Instant::now(), POLL);
    loop {
        let nodes = first.get("/nodes").await;
        if nodes.as_ref().is_ok_and(|nodes| ready(nodes) == usize::from(NODES)) {
            return Ok(());
        }
        if started.elapsed() > FORM_TIMEOUT {
            let why = match nodes {
                Ok(nodes) => format!("{} of {NODES} nodes are ready", ready(&nodes)),
                Err(error) => error.to_string(),
            };
            return Err(CliError::Failed(format!(
                "failed to form the cluster: {why}; see the logs in {}/node*/node.log",
                layout.root().display()
            )));
        }
        sleep(backoff.next_delay()).await;
    }
}

fn ready(nodes: &Value) -> usize {
    let is_ready = |node: &&Value| {
        // Workers have no reachability field, so only rule out `unreachable`.
        text(node, "/Status/State") == "ready" && text(node, "/ManagerStatus/Reachability") != "unreachable"
    };
    items(nodes).iter().filter(is_ready).count()
}
