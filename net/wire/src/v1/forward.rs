//! Connections that a manager forwards to a task.

use serde::{Deserialize, Serialize};

/// Requests a TCP connection to a task of the callee. It has no address, so that it cannot lead
/// anywhere else.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRequest {
    /// The engine's ID of the task's container.
    pub container: String,
    pub port: u16,
    /// Whether the container may be on the host's network, where its ports are those of the host.
    pub allows_host_network: bool,
}

/// An error is the reason why the connection failed.
pub type ForwardResponse = Result<(), String>;
