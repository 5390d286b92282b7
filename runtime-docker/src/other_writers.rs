//! Keeps tasks off the volumes that another node's tasks on the same engine are writing to. They
//! belong to a Docker Swarm, or were left behind by a daemon that lost its data directory.

use std::collections::{BTreeSet, HashMap};
use std::time::SystemTime;

use bollard::Docker;
use bollard::models::ContainerSummary;
use bollard::query_parameters::ListContainersOptionsBuilder;
use shoal_agent::task::ControllerError;
use shoal_model::labels::written_volumes;
use shoal_model::{NodeId, Task};

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::labels;

/// Checks that no running task of another node has a writable mount of a volume that `task` writes
/// to. Shoal containers that were created after `started_at` are ignored: they belong to a running
/// node that shares the engine, as in `shoal demo up`.
///
/// # Errors
/// Returns [`ControllerError::Unavailable`], so that the task waits instead of failing.
pub(crate) async fn check_volumes(
    docker: &Docker,
    task: &Task,
    node: NodeId,
    started_at: SystemTime,
) -> Result<(), ControllerError> {
    let volumes = written_volumes(task);
    if volumes.is_empty() {
        return Ok(());
    }
    let filters = HashMap::from([
        ("volume", volumes.iter().cloned().collect()),
        ("label", vec![labels::NODE_ID.to_owned()]),
    ]);
    let options = ListContainersOptionsBuilder::default().filters(&filters).build();
    let listed = within(INSPECT_TIMEOUT, docker.list_containers(Some(options))).await;
    let mut others = listed.map_err(Failure::unavailable)?;
    let own = node.to_string();
    others.retain(|container| label(container, labels::NODE_ID) != own);
    if others.is_empty() {
        return Ok(());
    }
    let engine = within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?;
    let swarm_node = engine.swarm.and_then(|swarm| swarm.node_id).unwrap_or_default();
    conflict(&others, &swarm_node, started_at, &volumes)
        .map_or(Ok(()), |message| Err(ControllerError::Unavailable(message)))
}

fn label<'a>(container: &'a ContainerSummary, key: &str) -> &'a str {
    container.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str)
}

fn conflict(
    containers: &[ContainerSummary],
    swarm_node: &str,
    started_at: SystemTime,
    volumes: &BTreeSet<String>,
) -> Option<String> {
    containers.iter().find_map(|container| {
        let written = container.mounts.iter().flatten().filter(|mount| mount.rw != Some(false));
        let volume = written.filter_map(|mount| mount.name.as_ref()).find(|name| volumes.contains(*name))?;
        if !swarm_node.is_empty() && label(container, labels::NODE_ID) == swarm_node {
            return Some(format!(
                "service {} of the Docker Swarm on this host is writing to volume {volume}: stop it, or \
                 move it with `shoal import-swarm`",
                label(container, labels::SERVICE_NAME)
            ));
        }
        // The engine rounds the time down to seconds.
        let started_at = started_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        (container.created.unwrap_or_default().unsigned_abs() < started_at).then(|| {
            format!(
                "container {} of an earlier node on this host is writing to volume {volume}: remove it \
                 with `docker rm --force` on the host's engine",
                label(container, labels::TASK_NAME)
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    /// Returns the conflict with one container, for a node that started at second 100.
    fn blocks(node: &str, created: i64, volume: &str, is_writable: bool) -> Option<String> {
        let labels =
            json!({(labels::NODE_ID): node, (labels::SERVICE_NAME): "db", (labels::TASK_NAME): "db.1.x"});
        let container =
            json!({"Labels": labels, "Created": created, "Mounts": [{"Name": volume, "RW": is_writable}]});
        let started_at = SystemTime::UNIX_EPOCH + Duration::from_millis(100_500);
        conflict(
            &[serde_json::from_value(container).unwrap()],
            "swarm",
            started_at,
            &BTreeSet::from(["data".into()]),
        )
    }

    #[test]
    fn only_writing_swarm_task_blocks_a_volume() {
        assert!(blocks("swarm", 200, "data", true).unwrap().starts_with("service db of the Docker Swarm"));
        assert_eq!(blocks("swarm", 200, "data", false), None);
        assert_eq!(blocks("swarm", 200, "logs", true), None);
    }

    #[test]
    fn task_of_another_shoal_node_blocks_a_volume_only_if_it_is_older_than_this_node() {
        assert!(
            blocks("wiped", 99, "data", true).unwrap().starts_with("container db.1.x of an earlier node")
        );
        assert_eq!(blocks("wiped", 99, "data", false), None);
        assert_eq!(blocks("neighbor", 100, "data", true), None);
    }
}
