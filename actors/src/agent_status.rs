//! The status of a node's session with the leader. The dispatcher's agent publishes it.

use shoal_model::NodeId;
use tokio::time::Instant;

/// The agent's connection status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// The leader, while a session is open.
    pub leader: Option<NodeId>,
    /// Whether the last session ended because another manager announced its election.
    pub follows_election: bool,
    /// Number of sessions opened so far.
    pub sessions: u64,
    /// When the last session ended.
    pub closed_at: Option<Instant>,
    /// The error of the last failed attempt. Cleared when a session opens.
    pub error: String,
    /// Whether a manager has presented a certificate from an unknown CA since the last session.
    pub is_outdated: bool,
}
