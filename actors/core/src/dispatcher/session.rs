//! Sessions: at most one for each node, that of its newest start.

use std::net::SocketAddr;

use super::AssignmentSet;
use super::duplicates::Contenders;
use super::reachability::Reachability;
use crate::model::{NodeDescription, NodeId, Timestamp};
use crate::task::EngineHealth;

/// Names a session; never used twice by one manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// What a node sends when it opens a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hello {
    /// Grows with each start of the node.
    pub incarnation: u64,
    pub description: NodeDescription,
    /// Source address of the connection.
    pub source: Option<SocketAddr>,
    /// Whether the node's version reports engine health.
    pub reports_engine: bool,
}

/// Why a node gets no session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("node {0} was removed from this cluster")]
    Removed(NodeId),
    #[error("node {0} is not a member of this cluster")]
    Unknown(NodeId),
    /// The node must retry until it is known whether the other session is alive.
    #[error("node {0} already has a session from another address")]
    Contested(NodeId),
    #[error("duplicate node ID: node {node} is already running at {original}")]
    Duplicate { node: NodeId, original: SocketAddr },
    /// A session of a later start of the node is open.
    #[error("node {node} has a session of incarnation {known}, newer than {offered}")]
    Stale {
        node: NodeId,
        /// Incarnation of its session.
        known: u64,
        offered: u64,
    },
}

#[derive(Debug)]
pub(super) struct Session {
    /// When the node's last message came.
    pub(super) spoke_at: Timestamp,
    pub(super) id: SessionId,
    pub(super) incarnation: u64,
    pub(super) sent: AssignmentSet,
    /// The advertised address.
    pub(super) addr: String,
    pub(super) source: Option<SocketAddr>,
    pub(super) contenders: Contenders,
    /// `None` while a node that has just started waits for its engine's first response.
    pub(super) engine: Option<EngineHealth>,
    pub(super) reachability: Reachability,
}
