use super::{Map, NetworkAttachment, Port, TaskSpec, Version, object};

object! {
    Task {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: String,
        updated_at: String,
        name: String,
        labels: Map,
        spec: TaskSpec,
        #[serde(rename = "ServiceID")]
        service_id: String,
        slot: u64,
        #[serde(rename = "NodeID")]
        node_id: String,
        status: TaskStatus,
        desired_state: String,
        networks_attachments: Vec<NetworkAttachment>,
        generic_resources: Vec<super::GenericResource>,
        job_iteration: Version,
    }
}

object! {
    /// The observed state of a task.
    TaskStatus {
        timestamp: String,
        state: String,
        message: String,
        err: String,
        /// Shoal extension: why the task stays on a node that is down or drained.
        hold_reason: String,
        /// Shoal extension: the volumes that keep the task on a node that is down or drained.
        hold_volumes: Vec<String>,
        /// Shoal extension: why the cluster stopped or replaced the task.
        stop_reason: String,
        /// Shoal extension: describes each writable mount that no replica or backup can have.
        unprotected_mounts: Vec<String>,
        container_status: ContainerStatus,
        port_status: PortStatus,
    }
}

object! {
    /// The status of a task's container.
    ContainerStatus {
        #[serde(rename = "ContainerID")]
        container_id: String,
        #[serde(rename = "PID")]
        pid: u32,
        exit_code: i64,
    }
}

object! {
    /// The ports that a task publishes on its node.
    PortStatus {
        ports: Vec<Port>,
    }
}
