//! Types for `GET /shoal/v1/engines`.

use super::responses;

responses! {
    /// What a node's engine is running, whether for Shoal or for a Docker Swarm on the same host.
    pub struct Engine {
        /// The node's hostname.
        pub node: String,
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// Why the engine could not be queried. Otherwise empty.
        pub error: String,
        /// IDs of the services that have a running container.
        pub services: Vec<String>,
        /// IDs of the services that have a container that was created, but has not started.
        pub starting_services: Vec<String>,
        /// Names of the engine's networks.
        pub networks: Vec<String>,
        /// Names of the networks that belong to neither Shoal nor a Docker Swarm.
        pub local_networks: Vec<String>,
        /// The containers that are not tasks, including stopped ones.
        pub standalone_containers: Vec<StandaloneContainer>,
    }

    /// A container that belongs to no service.
    pub struct StandaloneContainer {
        /// The container's name.
        pub name: String,
        /// Names of its networks.
        pub networks: Vec<String>,
    }
}
