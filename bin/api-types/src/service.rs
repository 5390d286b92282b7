//! JSON types for services and their task templates.

use serde_json::Value;

use super::{ContainerSpec, Driver, Empty, Map, NetworkTarget, Version, VirtualIp, object};

object! {
    /// The desired state of a service.
    ServiceSpec {
        name: String,
        labels: Map,
        task_template: TaskSpec,
        mode: ServiceMode,
        update_config: UpdateConfig,
        rollback_config: UpdateConfig,
        networks: Vec<NetworkTarget>,
        endpoint_spec: EndpointSpec,
    }
}

object! {
    /// The template for a service's tasks.
    TaskSpec {
        container_spec: ContainerSpec,
        plugin_spec: Value,
        network_attachment_spec: Value,
        resources: Resources,
        restart_policy: RestartPolicy,
        placement: Placement,
        networks: Vec<NetworkTarget>,
        log_driver: Driver,
        force_update: i64,
        runtime: String,
    }
}

object! {
    ServiceMode {
        replicated: Replicated,
        global: Empty,
        replicated_job: ReplicatedJob,
        global_job: Empty,
    }
}

object! {
    /// Mode of a job that runs a fixed number of tasks to completion.
    ReplicatedJob {
        max_concurrent: i64,
        total_completions: i64,
    }
}

object! {
    /// The current iteration of a job.
    JobStatus {
        job_iteration: Version,
        last_execution: String,
    }
}

object! {
    /// Mode of a service that keeps a fixed number of tasks running.
    Replicated {
        replicas: i64,
    }
}

object! {
    /// A task's resource limits and reservations.
    Resources {
        limits: Limits,
        reservations: Reservations,
        memory_swappiness: Value,
        swap_bytes: Value,
    }
}

object! {
    /// A task's resource limits. Also used for a node's capacity, which includes generic resources.
    Limits {
        #[serde(rename = "NanoCPUs")]
        nano_cpus: i64,
        memory_bytes: i64,
        pids: i64,
        generic_resources: Vec<GenericResource>,
    }
}

object! {
    /// Resources that are reserved for a task on its node.
    Reservations {
        #[serde(rename = "NanoCPUs")]
        nano_cpus: i64,
        memory_bytes: i64,
        generic_resources: Vec<GenericResource>,
    }
}

object! {
    /// A user-defined resource, such as a GPU.
    GenericResource {
        discrete_resource_spec: GenericResourceSpec,
        named_resource_spec: Value,
    }
}

object! {
    /// A quantity of a user-defined resource.
    GenericResourceSpec {
        kind: String,
        value: i64,
    }
}

object! {
    /// Controls when tasks are restarted.
    RestartPolicy {
        condition: String,
        delay: i64,
        max_attempts: i64,
        window: i64,
    }
}

object! {
    /// Controls which nodes a task can run on.
    Placement {
        constraints: Vec<String>,
        preferences: Vec<Preference>,
        max_replicas: i64,
        platforms: Vec<Platform>,
    }
}

object! {
    /// Operating system and CPU architecture.
    Platform {
        architecture: String,
        #[serde(rename = "OS")]
        os: String,
    }
}

object! {
    /// A placement preference.
    Preference {
        spread: SpreadOver,
    }
}

object! {
    /// The node label by which tasks are spread evenly, such as `node.labels.zone`.
    SpreadOver {
        spread_descriptor: String,
    }
}

object! {
    /// Settings for a rolling update or rollback.
    UpdateConfig {
        parallelism: i64,
        delay: i64,
        failure_action: String,
        monitor: i64,
        max_failure_ratio: f64,
        order: String,
    }
}

object! {
    /// A service's requested endpoint mode and published ports.
    EndpointSpec {
        mode: String,
        ports: Vec<Port>,
    }
}

object! {
    /// A published port.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    Port {
        name: String,
        protocol: String,
        target_port: i64,
        published_port: i64,
        publish_mode: String,
    }
}

object! {
    Service {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: String,
        updated_at: String,
        spec: ServiceSpec,
        previous_spec: ServiceSpec,
        endpoint: Endpoint,
        update_status: UpdateStatus,
        service_status: ServiceStatus,
        job_status: JobStatus,
        scale_status: ScaleStatus,
        resolved_image: ResolvedImage,
    }
}

object! {
    /// The image that the current revision runs. A Shoal extension.
    ResolvedImage {
        /// Where the image was resolved: `registry`, `upload`, `node` (in one node's engine) or
        /// `each-node` (every node resolves the tag itself).
        source: String,
        /// The digest in the registry, or the image ID on the node.
        digest: String,
        #[serde(rename = "NodeID")]
        node_id: String,
    }
}

object! {
    /// The autoscaler's most recent change of the replica count. A Shoal extension.
    ScaleStatus {
        at: String,
        from: i64,
        to: i64,
        reason: String,
    }
}

object! {
    /// A service's actual endpoint, with assigned ports and virtual IPs.
    Endpoint {
        spec: EndpointSpec,
        ports: Vec<Port>,
        #[serde(rename = "VirtualIPs")]
        virtual_ips: Vec<VirtualIp>,
    }
}

object! {
    /// The progress of a service update.
    UpdateStatus {
        state: String,
        started_at: String,
        completed_at: String,
        message: String,
        /// Shoal extension: `promotion` if the update is waiting for manual promotion.
        awaits: String,
    }
}

object! {
    /// A service's task counts.
    ServiceStatus {
        running_tasks: u64,
        desired_tasks: u64,
        completed_tasks: u64,
    }
}

/// Response to `POST /services/create`.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceCreated {
    #[serde(rename = "ID")]
    pub id: String,
    pub warnings: Option<Vec<String>>,
}

/// Response to `POST /services/{id}/update`.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceUpdated {
    pub warnings: Option<Vec<String>>,
}
