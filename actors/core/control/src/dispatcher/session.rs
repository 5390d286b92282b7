//! Session types. Each node has at most one session, which belongs to its newest incarnation (the
//! latest start of its daemon).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_agent::task::EngineHealth;
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeDescription, NodeId, TaskId, Timestamp};

use super::AssignmentSet;
use super::duplicates::Contenders;
use super::reachability::Reachability;

/// Identifies a session. A manager never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// The request that opens a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hello {
    /// Increases each time the node starts.
    pub incarnation: u64,
    pub description: NodeDescription,
    /// Source address of the connection.
    pub source: Option<SocketAddr>,
    /// The version of the session's format.
    pub version: ShoalVersion,
}

/// Reason for rejecting a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("node {0} was removed from this cluster")]
    Removed(NodeId),
    #[error("node {0} is not a member of this cluster")]
    Unknown(NodeId),
    /// The node has a session from another address. The caller must retry until it is known whether
    /// that session is alive.
    #[error("node {0} already has a session from another address")]
    Contested(NodeId),
    #[error("duplicate node ID: node {node} is already running at {original}")]
    Duplicate { node: NodeId, original: SocketAddr },
    /// A newer incarnation of the node has an open session.
    #[error("node {node} already has a session with incarnation {known}, which is newer than {offered}")]
    Stale {
        node: NodeId,
        /// Incarnation of the open session.
        known: u64,
        offered: u64,
    },
}

#[derive(Debug)]
pub(super) struct Session {
    /// When the node's last message arrived.
    pub(super) last_message_at: Timestamp,
    /// The heartbeat period that the node was last given.
    pub(super) period: Duration,
    /// When the node last reported unresponsive neighbors.
    pub(super) suspected_at: Option<Timestamp>,
    pub(super) id: SessionId,
    pub(super) incarnation: u64,
    pub(super) sent: AssignmentSet,
    pub(super) version: ShoalVersion,
    /// The assigned tasks that `version` cannot read.
    pub(super) withheld: BTreeSet<TaskId>,
    /// The node's advertised address.
    pub(super) addr: String,
    pub(super) source: Option<SocketAddr>,
    pub(super) contenders: Contenders,
    /// Health of the node's engine. `None` while a node that has just started waits for its
    /// engine's first response.
    pub(super) engine: Option<EngineHealth>,
    pub(super) reachability: Reachability,
}
