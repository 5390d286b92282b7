//! Types for `GET /shoal/v1/containers`.

use super::responses;

responses! {
    /// A container that was created through the cluster endpoint.
    pub struct Container {
        /// The ID that Docker clients see. It changes when the container is rescheduled.
        #[serde(rename = "ID")]
        pub id: String,
        /// The container's name, without a leading slash.
        pub name: String,
        /// The image name, as the client wrote it.
        pub image: String,
        /// Name of the container's node. Empty while the container is pending.
        pub node: String,
        /// ID of the container's node. Empty while the container is pending.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// `pending`, `creating`, `created`, `running`, `exited`, or `unreachable` if the node is
        /// down.
        pub state: String,
        /// `starting`, `healthy` or `unhealthy`. Empty unless the container is running and has a
        /// health check.
        pub health: String,
        /// The published ports that the cluster has reserved.
        pub ports: Vec<ContainerPort>,
        /// Reserved CPUs, in units of 10^-9 CPUs.
        #[serde(rename = "NanoCPUs")]
        pub nano_cpus: u64,
        /// Reserved memory in bytes.
        pub memory_bytes: u64,
        /// `on-node-failure` or `off`.
        pub reschedule: String,
        /// Number of times that the container was rescheduled.
        pub generation: u32,
        /// Why the container is waiting. Otherwise empty.
        pub message: String,
        /// When the container was first requested.
        pub created_at: String,
    }

    /// A published port of a cluster container.
    pub struct ContainerPort {
        /// `tcp`, `udp` or `sctp`.
        pub protocol: String,
        /// The port that clients connect to.
        pub published_port: u16,
        /// The port in the container.
        pub target_port: u16,
        /// `host` for a fixed port on the container's node, or `ingress` for an allocated port on
        /// all nodes.
        pub publish_mode: String,
        /// The addresses to which the port is restricted. Empty means all.
        pub host_addresses: Vec<String>,
    }
}
