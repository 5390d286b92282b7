//! Load balancing modes.

use serde::{Deserialize, Serialize};

/// How published ports and the ingress distribute traffic over tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Balance {
    /// Each new connection goes to the next task.
    #[default]
    RoundRobin,
    /// Round robin, with HTTP/1 keep-alive connections also moving to the next task after each
    /// response.
    PerRequest,
    /// The task with the fewest connections from the node that accepted the client. A task on that
    /// node wins a tie.
    LeastConnections,
    /// Round robin over the tasks on the node that accepted the client. Falls back to other nodes
    /// if no local task accepts connections. This is the only mode that also affects virtual IPs.
    Local,
}

impl Balance {
    pub(crate) const NAMES: [(&str, Self); 4] = [
        ("round-robin", Self::RoundRobin),
        ("per-request", Self::PerRequest),
        ("least-connections", Self::LeastConnections),
        ("local", Self::Local),
    ];
}
