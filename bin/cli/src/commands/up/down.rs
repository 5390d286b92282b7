//! `shoal demo down`: stops and removes the local cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use shoal_model::labels::CLUSTER_CONTAINER_NODE;

use super::cluster::wait_for_api;
use super::layout::{ClusterRecord, Layout, ProcessId};
use super::{daemon, demo, engine, proxies, start};
use crate::args::{ConvergeArgs, DownArgs};
use crate::client::{Client, encode, filters};
use crate::commands::swarm::LEAVE_TIMEOUT;
use crate::compose::STACK_LABEL;
use crate::error::{CliError, Outcome};
use crate::local_dir::{self, NODES};
use crate::objects::volumes;
use crate::output::{self, items, text};
use crate::progress::{Goal, Watch};

/// Timeout for removing a service. Exceeds the stop grace period of the demo containers.
const REMOVAL_TIMEOUT_NANOS: i64 = 30_000_000_000;
/// Timeout for a node's API to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const NODE_GRACE: Duration = Duration::from_secs(15);
const TASK_GRACE: Duration = Duration::from_secs(3);

/// Stops and removes everything that `up` created.
pub(crate) async fn down(flags: &DownArgs) -> Outcome {
    let path = local_dir::path(flags.dir.dir.as_deref())?;
    if !path.exists() {
        output::print(&format!("Nothing to stop: no cluster found in {}.", path.display()));
        return Ok(());
    }
    let layout = Layout::open(&path)?;
    let Some(mut record) = layout.load()? else {
        output::print(&format!("Nothing to stop: no cluster found in {}.", path.display()));
        return layout.remove();
    };
    restart_exited(&layout, &mut record).await;
    let mut volumes = remove_services(&layout).await;
    // A node cannot remove its networks while containers use them.
    if record.nodes.iter().filter_map(|node| node.process).any(daemon::is_running) {
        match remove_cluster_containers(&record).await {
            Ok(mounted) => volumes.extend(mounted),
            Err(error) => print_status!("failed to remove cluster containers: {error}"),
        }
    }
    let all_left = leave(&layout, &record).await;
    stop_nodes(&record).await;
    volumes.extend(remove_leftovers(&layout, &record, all_left).await?);
    layout.remove()?;
    output::print("Cluster stopped and removed.");
    print_remaining_volumes(&record, &volumes).await;
    Ok(())
}

/// Restarts nodes that have exited. They leave a proxy, containers, networks and secret files
/// behind, which only a node can fully clean up.
async fn restart_exited(layout: &Layout, record: &mut ClusterRecord) {
    let has_ended = |process: &ProcessId| !daemon::is_running(*process);
    let ended: Vec<usize> = (0..record.nodes.len())
        .filter(|at| record.nodes[*at].process.as_ref().is_some_and(has_ended))
        .collect();
    if ended.is_empty() {
        return;
    }
    output::print(&format!("Restarting {} to clean up", output::counted(ended.len(), "stopped node")));
    for index in ended {
        let started = match daemon::node_binary() {
            Ok(node) => start::start(layout, record, &node, index),
            Err(error) => Err(error),
        };
        let responses = match started {
            Ok(()) => wait_for_api(layout, record, index).await,
            Err(error) => Err(error),
        };
        if let Err(error) = responses {
            print_status!("{error}");
        }
    }
}

/// Forces every node to leave the cluster, which removes its resources from this machine. Returns
/// whether all nodes left.
async fn leave(layout: &Layout, record: &ClusterRecord) -> bool {
    let mut all = true;
    // The first node leaves last, so that the others still have a quorum.
    for index in (0..record.nodes.len()).rev().filter(|at| record.nodes[*at].node_id.is_some()) {
        let client = layout.client(index).with_timeout(LEAVE_TIMEOUT);
        if client.get("/info").await.is_ok_and(|info| text(&info, "/Swarm/LocalNodeState") == "inactive") {
            continue;
        }
        if let Err(error) = client.post("/swarm/leave?force=true", &Value::Null).await {
            print_status!("{} failed to leave the cluster: {error}", local_dir::node_name(index));
            all = false;
        }
    }
    all
}

/// Prints the volumes that remain. They hold data, so they are not removed with the cluster.
async fn print_remaining_volumes(record: &ClusterRecord, volumes: &BTreeSet<String>) {
    let Some(engine) = engine::client(&record.engine) else { return };
    // Include the volumes of stacks that were removed earlier.
    let stack_volumes = engine.get(&format!("/volumes?{}", filters(&[("label", &[STACK_LABEL])]))).await;
    let stack_volumes = stack_volumes.unwrap_or_default();
    let stack_volumes = stack_volumes.get("Volumes").map(items).unwrap_or_default();
    let mut left: BTreeSet<&str> = stack_volumes.iter().map(|volume| text(volume, "/Name")).collect();
    for volume in volumes {
        if engine.get(&format!("/volumes/{}", encode(volume))).await.is_ok() {
            left.insert(volume);
        }
    }
    let left: Vec<&str> = left.into_iter().collect();
    if !left.is_empty() {
        let names = left.join(" ");
        output::print(&format!(
            "Kept all volumes and their data, including: {names}\nTo remove these, run: docker -H {0} volume \
             rm {names}\nTo find those of workloads that were removed earlier, run: docker -H {0} volume ls",
            record.engine
        ));
    }
}

/// Removes all services through the first node that responds, and returns their named volumes.
/// Leftover containers are later removed by label.
async fn remove_services(layout: &Layout) -> BTreeSet<String> {
    for index in 0..usize::from(NODES) {
        let client = layout.client(index).with_timeout(RESPONSE_TIMEOUT);
        let Ok(services) = client.get("/services").await else { continue };
        let services = items(&services);
        let names: Vec<(String, String)> = services
            .iter()
            .map(|service| (text(service, "/ID").to_owned(), text(service, "/Spec/Name").to_owned()))
            .collect();
        if let Err(error) = remove_all(&client, &names).await {
            print_status!("failed to remove services: {error}; removing their containers by label");
        }
        return volumes(services);
    }
    print_status!("no node is responding; removing containers by label");
    BTreeSet::new()
}

/// Removes the cluster containers from the engine, and returns their volumes.
async fn remove_cluster_containers(record: &ClusterRecord) -> Outcome<Vec<String>> {
    let Some(engine) = engine::client(&record.engine) else { return Ok(Vec::new()) };
    let removed = engine::remove_containers(&engine, record, CLUSTER_CONTAINER_NODE.key).await?;
    if !removed.is_empty() {
        output::print(&format!("Removed {}", output::counted(removed.len(), "cluster container")));
    }
    let mounts = removed.iter().flat_map(|container| items(&container["Mounts"]));
    Ok(mounts.filter_map(|mount| mount["Name"].as_str()).map(str::to_owned).collect())
}

async fn remove_all(client: &Client, services: &[(String, String)]) -> Outcome {
    for (id, name) in services {
        output::print(&format!("Removing service {name}"));
        match client.delete(&format!("/services/{}", encode(id))).await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    let flags = ConvergeArgs { timeout: Some(REMOVAL_TIMEOUT_NANOS), ..ConvergeArgs::default() };
    for (id, name) in services {
        Watch::new(client, id, name, &flags).until(Goal::Gone).await?;
    }
    Ok(())
}

async fn stop_nodes(record: &ClusterRecord) {
    let processes: Vec<_> = record.nodes.iter().filter_map(|node| node.process).collect();
    let alive = processes.iter().filter(|process| daemon::is_running(**process)).count();
    if alive > 0 {
        output::print(&format!("Stopping {}", output::counted(alive, "node")));
    }
    let killed = daemon::stop(&processes, NODE_GRACE).await;
    if killed > 0 {
        print_status!("{killed} nodes did not stop within {} s and were killed", NODE_GRACE.as_secs());
    }
}

/// Cleans up after the stopped nodes, and returns the volumes of cluster containers.
async fn remove_leftovers(layout: &Layout, record: &ClusterRecord, all_left: bool) -> Outcome<Vec<String>> {
    proxies::stop(layout).await;
    let processes = daemon::stop_marked(&demo::mark(layout.root()), TASK_GRACE).await;
    if processes > 0 {
        output::print(&format!("Stopped {processes} leftover processes"));
    }
    let Some(engine) = engine::client(&record.engine) else { return Ok(Vec::new()) };
    let mut driver = None;
    if engine::has_overlays(&engine).await {
        match proxies::start_driver().await {
            Ok(started) => driver = Some(started),
            Err(error) => print_status!("failed to start the network driver: {error}"),
        }
    }
    let removed = remove_from_engine(&engine, record, all_left).await;
    daemon::stop(driver.as_slice(), TASK_GRACE).await;
    proxies::remove_namespace();
    // Fail so that the cluster's state file is kept and the next `down` can find the containers.
    removed.map_err(|error| match error {
        CliError::Client(error) if error.is_unreachable() => CliError::Failed(format!(
            "{error}\nThe nodes are stopped. To remove their containers, run `shoal demo down` again when \
             the engine is reachable."
        )),
        error => error,
    })
}

async fn remove_from_engine(engine: &Client, record: &ClusterRecord, all_left: bool) -> Outcome<Vec<String>> {
    let tasks = engine::remove_containers(engine, record, engine::TASK_NODE_LABEL).await?.len();
    if tasks > 0 {
        output::print(&format!("Removed {}", output::counted(tasks, "leftover container")));
    }
    let volumes = remove_cluster_containers(record).await?;
    if !all_left || tasks > 0 {
        engine::remove_networks(engine).await?;
    }
    if record.owns_gateway {
        engine::remove_gateway(engine).await;
    }
    engine::remove_image(engine).await;
    Ok(volumes)
}
