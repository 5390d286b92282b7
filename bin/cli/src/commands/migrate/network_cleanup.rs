//! Makes every engine drop its copy of the Swarm networks that move.
//!
//! When tasks stop together, an engine can keep one of their networks. Once the Swarm has removed
//! that network, only a restart of the engine or the deletion of another of its tasks frees the name
//! and subnet. Each node therefore gets a task that is rejected because it has no image, and that is
//! deleted after the real ones have stopped.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_api_types::v1::Engine;
use shoal_model::labels::MIGRATE_RUN;

use super::apply::{POLL, Run, service_path};
use super::plan::Group;
use super::secrets::{READER, is_reader};
use super::state::{id, may_run};
use crate::client::{Client, filters};
use crate::error::Outcome;
use crate::objects::get_list;
use crate::output::{items, text};

/// How long to wait for the tasks to be rejected. Engines that join a network at the same time can
/// block each other for 30 s.
const TIMEOUT: Duration = Duration::from_secs(70);
/// How long to wait for the first task. There is none if all nodes are drained or paused.
const CREATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the tasks. This can be slow, so it must happen while the group is still running.
pub(super) async fn prepare(run: &Run, group: &Group) -> Outcome {
    let ids = group.networks.values().filter_map(|network| network.source.as_ref());
    let networks: Vec<Value> = ids.map(|id| json!({"Target": id})).collect();
    if networks.is_empty() {
        return Ok(());
    }
    let engines = run.clusters.engines().await?;
    let has_no_copy = |engine: &&Engine| {
        engine.error.is_empty() && !engine.networks.iter().any(|name| group.networks.contains_key(name))
    };
    let constraints: Vec<String> =
        engines.iter().filter(has_no_copy).map(|engine| format!("node.hostname!={}", engine.node)).collect();
    let spec = json!({
        "Name": format!("{READER}networks-{:08x}", rand::random::<u32>()),
        "Labels": {(MIGRATE_RUN.key): run.id},
        "Mode": {"Global": {}},
        "EndpointSpec": {"Mode": "dnsrr"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": format!("sha256:{}", "0".repeat(64))},
            "Placement": {"Constraints": constraints},
            "RestartPolicy": {"Condition": "none"},
            "Networks": networks,
        },
    });
    let swarm = &run.clusters.swarm;
    let service = swarm.post("/services/create", &spec).await?;
    let (path, started) = (format!("/tasks?{}", filters(&[("service", &[id(&service)])])), Instant::now());
    while started.elapsed() < TIMEOUT {
        let tasks: Vec<Value> = match get_list(swarm, &path).await {
            Ok(tasks) => tasks,
            // A concurrent run may have deleted the service.
            Err(_) => break,
        };
        if !tasks.iter().any(may_run) && (!tasks.is_empty() || started.elapsed() >= CREATION_TIMEOUT) {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Deletes the tasks on a network, including those of interrupted runs. An engine that still has the
/// network drops it 2 s later.
pub(super) async fn trigger(swarm: &Client, network: &str) -> Outcome {
    for service in get_list::<Value>(swarm, "/services").await? {
        if networks(&service).any(|it| it == network) {
            match swarm.delete(&service_path(id(&service))).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns the IDs of the networks that a service cleans up. There are none for a user's service.
pub(super) fn networks(service: &Value) -> impl Iterator<Item = &str> {
    let attachments = items(&service["Spec"]["TaskTemplate"]["Networks"]).iter();
    attachments.filter(|_| is_reader(service)).map(|attachment| text(attachment, "/Target"))
}
