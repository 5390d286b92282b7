//! Messages of the routing mesh, which carries published port traffic between nodes.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, Protocol, ServiceId, TaskId};

/// Request for a node's proxy to connect to one of its tasks. It starts a TCP connection between two
/// proxies, after one byte with its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectRequest {
    pub task: TaskId,
    /// Target port inside the task's container.
    pub port: u16,
    pub protocol: Protocol,
    /// The client that connected to the published port.
    pub client: SocketAddr,
    /// The address that the client connected to.
    pub server: SocketAddr,
}

/// Request to start a task of a service that is scaled to zero, because a client is waiting on its
/// published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeRequest {
    pub service: ServiceId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeResponse {
    /// How long the client may wait, in milliseconds. 0 means that no task will be started.
    pub hold_ms: u32,
}

/// Response to a `Kind::PeerStatus` request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Nodes that the sender cannot reach. The receiver confirms this with its own probes.
    pub unreachable: Vec<NodeId>,
    /// The sender's tasks that have stopped or are unhealthy.
    pub stopped: Vec<TaskId>,
}

impl PeerStatus {
    /// Maximum length of each list.
    pub const ENTRIES_MAX: usize = 1_024;
    /// Maximum encoded size.
    pub const BYTES_MAX: usize = 40 << 10;
}

/// Status byte that starts the response to a `ConnectRequest`.
pub mod connect_status {
    /// Connected. All following bytes belong to the proxied connection.
    pub const CONNECTED: u8 = 0;
    /// The task does not exist or did not accept the connection.
    pub const FAILED: u8 = 1;
    /// The task is draining and accepts no new connections.
    pub const DRAINING: u8 = 2;
}
