//! Labels of task containers. The standard ones use Docker Swarm's names.

use std::collections::{BTreeMap, HashMap};

use bollard::models::ContainerSummary;
use shoal_model::labels::{
    BRIDGE_NETWORK, CLUSTER_CONTAINER_GENERATION, CLUSTER_CONTAINER_ID, CLUSTER_CONTAINER_NODE,
    CONTAINER_ATTACHMENT, CONTAINER_IMAGE, CONTAINER_LEASE, CONTAINER_NETWORKS, CONTAINER_PARENT,
    CONTAINER_RESOURCES, CONTAINER_TENANT, CONTAINER_TENANT_CREATED,
};
use shoal_model::one_off::is_job_name_of;
use shoal_model::{ContainerId, NodeId, Task};

/// Marks every task container. The value is empty, as in Docker.
pub(crate) const TASK: &str = "com.docker.swarm.task";
pub(crate) const TASK_ID: &str = "com.docker.swarm.task.id";
/// Container label with the task's name.
pub const TASK_NAME: &str = "com.docker.swarm.task.name";
pub(crate) const SERVICE_ID: &str = "com.docker.swarm.service.id";
pub(crate) const SERVICE_NAME: &str = "com.docker.swarm.service.name";
/// Container label with the ID of the node that created the container.
pub const NODE_ID: &str = "com.docker.swarm.node.id";

/// Container label with the comma-separated IDs of its networks.
pub(crate) const NETWORKS: &str = CONTAINER_NETWORKS.key;
pub(crate) const NETWORK_ID: &str = BRIDGE_NETWORK.key;

/// Container label with the name of its image, if the engine knows the image by another one.
pub(crate) const IMAGE: &str = CONTAINER_IMAGE.key;

/// Container label with its assigned generic resources, as comma-separated `kind=name` pairs.
pub(crate) const RESOURCES: &str = CONTAINER_RESOURCES.key;

/// Marks the container of a task that must never have two running copies (at-most-one execution),
/// so that the node can find and stop it even without a record of the task.
pub(crate) const LEASE: &str = CONTAINER_LEASE.key;
pub(crate) const TENANT: &str = CONTAINER_TENANT.key;
pub(crate) const TENANT_CREATED: &str = CONTAINER_TENANT_CREATED.key;
/// Label of a standalone container with the ID of its network attachment.
pub(crate) const ATTACHMENT: &str = CONTAINER_ATTACHMENT.key;

pub(crate) const CLUSTER_ID: &str = CLUSTER_CONTAINER_ID.key;
pub(crate) const CLUSTER_GENERATION: &str = CLUSTER_CONTAINER_GENERATION.key;
pub(crate) const CLUSTER_NODE: &str = CLUSTER_CONTAINER_NODE.key;

/// Returns the ID and generation in the labels of a cluster container.
pub(crate) fn owner(labels: &HashMap<String, String>) -> Option<(ContainerId, u32)> {
    Some((labels.get(CLUSTER_ID)?.parse().ok()?, labels.get(CLUSTER_GENERATION)?.parse().ok()?))
}

/// Returns the task ID of a task's container. Containers inherit the labels of their image, so a
/// cluster container can have those of a task, and vice versa. The name decides then.
pub(crate) fn task_of(container: &ContainerSummary) -> Option<&str> {
    let labels = container.labels.as_ref()?;
    let task = labels.get(TASK_ID)?;
    let has_task_name = container.names.iter().flatten().any(|name| name.ends_with(task));
    (has_task_name || owner(labels).is_none()).then_some(task)
}

/// Returns the service to which a container's data and retained logs belong.
pub(crate) fn workload_name(labels: &HashMap<String, String>) -> Option<&str> {
    let service = labels.get(SERVICE_NAME)?;
    // An image can have this label too, and must not add lines to the logs of another service.
    let parent = labels.get(CONTAINER_PARENT.key).filter(|parent| is_job_name_of(service, parent));
    Some(parent.unwrap_or(service))
}

/// Returns the labels of a task's container. System labels override the user's, so a service cannot
/// forge ownership.
pub(crate) fn of(task: &Task, node: NodeId) -> BTreeMap<String, String> {
    let mut labels = task.spec.container.labels.clone();
    labels.extend(
        [
            (TASK, String::new()),
            (TASK_ID, task.id.to_string()),
            (TASK_NAME, task.name()),
            (SERVICE_ID, task.service_id.to_string()),
            (SERVICE_NAME, task.public_service_name().to_owned()),
            (NODE_ID, node.to_string()),
        ]
        .map(|(name, value)| (name.to_string(), value)),
    );
    labels.remove(CONTAINER_PARENT.key);
    if task.spec.job_name.is_some() {
        labels.insert(CONTAINER_PARENT.key.to_owned(), task.service_name.to_string());
    }
    labels.remove(NETWORKS);
    labels.remove(RESOURCES);
    labels.remove(LEASE);
    labels.remove(IMAGE);
    labels.remove(TENANT);
    labels.remove(TENANT_CREATED);
    if let Some(confinement) = &task.spec.confinement {
        labels.insert(TENANT.to_owned(), confinement.tenant.clone());
        labels.insert(TENANT_CREATED.to_owned(), confinement.tenant_created_at.0.to_string());
    }
    labels.extend(task.spec.lease.map(|_| (LEASE.to_owned(), String::new())));
    if !task.networks.is_empty() {
        let ids: Vec<String> =
            task.networks.iter().map(|membership| membership.network.id.to_string()).collect();
        labels.insert(NETWORKS.to_string(), ids.join(","));
    }
    labels
}
