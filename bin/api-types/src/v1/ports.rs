//! Types for `GET /shoal/v1/ports`.

use super::{Container, responses};

responses! {
    /// Statistics of the routing mesh on one node.
    pub struct PublishedPorts {
        /// The `ingress` ports.
        pub ports: Vec<PublishedPort>,
        /// The cluster containers that publish ports, on any node. Empty on a worker.
        pub containers: Vec<Container>,
        /// One message for each service with a port that some node cannot serve. Empty on a worker.
        pub problems: Vec<String>,
        /// Connection requests from other nodes for local tasks.
        #[serde(rename = "ServedForOthers")]
        pub peer_connections: u64,
        /// Connection requests from other nodes that were rejected.
        #[serde(rename = "RefusedToOthers")]
        pub rejected_peer_connections: u64,
        /// Connections that were reset because their task's node failed.
        #[serde(rename = "CutConnections")]
        pub aborted_connections: u64,
    }

    /// A published port on one node. Counters start when the port is published on that node.
    pub struct PublishedPort {
        /// The service's name.
        pub service: String,
        /// `tcp`, `udp` or `sctp`.
        pub protocol: String,
        /// The port that clients connect to.
        pub published_port: u16,
        /// The port in the service's containers.
        pub target_port: u16,
        /// The addresses or ranges to which the service restricts the port. Empty means all.
        pub host_addresses: Vec<String>,
        /// The addresses on which this node listens.
        pub listening_at: Vec<String>,
        /// Number of tasks that receive traffic.
        pub backends: usize,
        /// Why this node cannot listen on the port. Empty if there is no error.
        pub error: String,
        /// Connections accepted from clients.
        pub connections: u64,
        /// Connections that are currently open.
        pub open_connections: u64,
        /// Connections that no task accepted or that exceeded the connection limit.
        pub refused_connections: u64,
        /// Failed attempts to connect to a task.
        pub retries: u64,
        /// Keep-alive connections that were moved to another task.
        pub moved_connections: u64,
        /// Datagrams that were dropped because the task read too slowly.
        pub dropped_datagrams: u64,
        /// Total time spent connecting to tasks.
        pub connect_microseconds: u64,
        /// Number of HTTP/1 responses.
        #[serde(rename = "Answers")]
        pub responses: u64,
        /// Total time to the first byte of those responses.
        pub first_byte_microseconds: u64,
        /// Bytes received from clients.
        pub bytes_in: u64,
        /// Bytes sent to clients.
        pub bytes_out: u64,
    }
}
