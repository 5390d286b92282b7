//! Keeps tasks off the volumes that a Docker Swarm on the same engine is writing to.

use std::collections::{BTreeSet, HashMap};

use bollard::Docker;
use bollard::models::ContainerSummary;
use bollard::query_parameters::ListContainersOptionsBuilder;
use shoal_core::model::{NodeId, Task};
use shoal_core::storage::written_volumes;
use shoal_core::task::ControllerError;

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::labels;

/// Checks that no running Swarm task has a writable mount of a volume that `task` writes to.
///
/// # Errors
/// Returns [`ControllerError::Unavailable`], so that the task waits instead of failing.
pub(crate) async fn check_volumes(docker: &Docker, task: &Task, node: NodeId) -> Result<(), ControllerError> {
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
    // Other Shoal nodes that share this engine use the same labels.
    let engine = within(INSPECT_TIMEOUT, docker.info()).await.map_err(Failure::unavailable)?;
    let swarm_node = engine.swarm.and_then(|swarm| swarm.node_id).unwrap_or_default();
    conflict(&others, &swarm_node, &volumes)
        .map_or(Ok(()), |message| Err(ControllerError::Unavailable(message)))
}

fn label<'a>(container: &'a ContainerSummary, key: &str) -> &'a str {
    container.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str)
}

fn conflict(containers: &[ContainerSummary], swarm_node: &str, volumes: &BTreeSet<String>) -> Option<String> {
    let is_swarm_task =
        |it: &&ContainerSummary| !swarm_node.is_empty() && label(it, labels::NODE_ID) == swarm_node;
    containers.iter().filter(is_swarm_task).find_map(|container| {
        let written = container.mounts.iter().flatten().filter(|mount| mount.rw != Some(false));
        let volume = written.filter_map(|mount| mount.name.as_ref()).find(|name| volumes.contains(*name))?;
        Some(format!(
            "service {} of the Docker Swarm on this host is writing to volume {volume}: stop it, or move it \
             with `shoal migrate`",
            label(container, labels::SERVICE_NAME)
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_writing_swarm_task_blocks_a_volume() {
        let blocks = |node: &str, volume: &str, is_writable: bool| {
            let container = json!({"Labels": {(labels::NODE_ID): node, (labels::SERVICE_NAME): "db"},
                "Mounts": [{"Name": volume, "RW": is_writable}]});
            conflict(&[serde_json::from_value(container).unwrap()], "swarm", &BTreeSet::from(["data".into()]))
        };
        assert!(blocks("swarm", "data", true).unwrap().starts_with("service db of the Docker Swarm"));
        assert_eq!(blocks("swarm", "data", false), None);
        assert_eq!(blocks("swarm", "logs", true), None);
        assert_eq!(blocks("another-shoal-node", "data", true), None);
    }
}
