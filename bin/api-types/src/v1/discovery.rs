//! Types for `GET /shoal/v1/names`.

use super::responses;
use crate::Port;

responses! {
    /// The addresses, ports and tasks of a service.
    pub struct ServiceAddresses {
        /// The service's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The service's name.
        pub name: String,
        /// The networks that the service is attached to.
        pub networks: Vec<NetworkAddresses>,
        /// The service's published ports.
        pub ports: Vec<Port>,
        /// The tasks that should run or have not stopped yet.
        pub tasks: Vec<TaskAddresses>,
    }

    /// A service's addresses and names in one network.
    pub struct NetworkAddresses {
        /// The network's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The network's name.
        pub name: String,
        /// The service's virtual IP addresses.
        pub virtual_addresses: Vec<String>,
        /// Additional DNS names of the service.
        pub aliases: Vec<String>,
    }

    /// A task's addresses and health.
    pub struct TaskAddresses {
        /// The task's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The task's full name, which is also its container's name.
        pub name: String,
        /// ID of the task's node. Empty if the task is not assigned.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// Hostname of the task's node. Empty if the task is not assigned.
        pub node: String,
        /// The task's IP addresses in all of its networks.
        pub addresses: Vec<String>,
        /// The ports that the task publishes in `host` mode.
        pub ports: Vec<Port>,
        /// The task's state, as in the Docker API.
        pub state: String,
        /// `waiting`, `starting`, `healthy`, `unhealthy`, `stopping`, or `unknown` if the node is
        /// down.
        pub health: String,
        /// Whether a load balancer should send traffic to the task.
        pub takes_traffic: bool,
    }
}
