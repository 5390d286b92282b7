//! Traffic of published ports between nodes.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use shoal_core::model::{NodeId, Protocol, ServiceId, TaskId};

/// Asks a node to connect to one of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectRequest {
    pub task: TaskId,
    /// The port in its container.
    pub port: u16,
    pub protocol: Protocol,
    /// The client that connected to the published port.
    pub client: SocketAddr,
    /// The address that it connected to.
    pub server: SocketAddr,
}

/// Asks for a task of a service that has none: a client waits at one of its published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeRequest {
    pub service: ServiceId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WakeResponse {
    /// So long the client may wait, in milliseconds; 0 if no task will come.
    pub hold_ms: u32,
}

/// The response to a probe with an empty body.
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

/// The first byte of the answer.
pub mod connect_answer {
    /// Connected: from here on the bytes are the connection's.
    pub const CONNECTED: u8 = 0;
    /// The task does not answer, or there is no such task.
    pub const FAILED: u8 = 1;
    /// The task is about to stop and takes nothing new.
    pub const DRAINING: u8 = 2;
}
