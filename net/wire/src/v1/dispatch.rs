//! Sessions between every node and the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_core::model::{
    NetworkId, NodeDescription, NodeId, NodeTrust, Role, Task, TaskBundle, TaskId, TaskStatus, VolumeScope,
};
use shoal_core::task::EngineHealth;

/// A manager and where it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManagerAddr {
    pub node_id: NodeId,
    /// `ip:port`.
    pub addr: String,
}

/// Opens a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRequest {
    pub description: NodeDescription,
    /// Grows with each start of the node, so that a late old session never replaces a newer one.
    pub incarnation: u64,
}

/// Answer to a session's opening.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionReply {
    Open {
        /// Names the session.
        session: u64,
        /// Milliseconds between two heartbeats.
        heartbeat_ms: u64,
    },
    /// The callee does not lead; ask this one.
    Elsewhere(Option<ManagerAddr>),
    /// The node was removed from the cluster.
    Removed,
    /// Another host with the same node ID is running at this address. Since version 0.2.
    Duplicate(SocketAddr),
}

/// Identifies a running daemon, as opposed to the node identity in its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Random, and never stored.
    pub id: u64,
    /// Whether the daemon has a session with a leader.
    pub has_session: bool,
}

/// Tasks of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Assignments {
    /// All of them: the node removes what is not here.
    Complete {
        /// Number of this message.
        sequence: u64,
        tasks: Vec<Arc<Task>>,
    },
    /// Changes since message `sequence - 1`.
    Incremental {
        /// Number of this message.
        sequence: u64,
        /// New and changed tasks.
        changed: Vec<Arc<Task>>,
        /// Tasks to remove.
        removed: Vec<TaskId>,
    },
}

/// What becomes of tasks that a message does not name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extent {
    /// They stay as they are.
    Changes,
    /// This is a part of all tasks of the node: others follow.
    Part,
    /// This is the last part: the node removes what was in none of them.
    LastPart,
}

/// Tasks of a node, each specification once, as many as one frame takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUpdate {
    /// What becomes of the tasks that it does not name.
    pub extent: Extent,
    /// New and changed tasks, or all of them.
    pub tasks: TaskBundle,
    /// Tasks to remove.
    pub removed: Vec<TaskId>,
}

/// What a node signs to prove that it lives. Drawn by the leader for each question.
pub type LifeQuestion = [u8; 16];

/// What a node has signed. Others may pass it on, and can change nothing of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSignature {
    /// The node's certificate, DER, and the cross-signed one of its root if it needs that.
    pub certificate: Vec<u8>,
    /// Ed25519, by the key of the certificate.
    pub signature: Vec<u8>,
}

/// From the leader to the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToNode {
    /// First message.
    Reply(SessionReply),
    /// Answer to a heartbeat.
    Beat(u64),
    Assignments(Assignments),
    /// Managers as they are now, and the role that the node shall have: it renews its certificate if that differs.
    Cluster {
        managers: Vec<ManagerAddr>,
        /// Wanted role.
        role: Role,
        /// Nodes that were removed: no connection with them any more.
        removed: Vec<NodeId>,
    },
    /// Reports up to this number are committed.
    Acknowledged(u64),
    /// The session ends: the leader steps down or stops. Ask this one, or anyone.
    Closed(Option<ManagerAddr>),
    /// Tasks. Replaces `Assignments`, which repeats specifications and cannot be split.
    Tasks(TaskUpdate),
    /// Networks that were removed. Their address ranges are not used again until the node has sent `NetworksCleared`.
    NetworksRemoved(Vec<NetworkId>),
    /// The leader does not hear another node: ask it, and report its answer by `Probed`.
    Probe {
        /// Names the question.
        number: u64,
        node: NodeId,
        /// `ip:port`.
        addr: String,
        question: LifeQuestion,
        /// Milliseconds after which no answer is an answer.
        within_ms: u64,
    },
    /// Renew the certificate now: the cluster's root is being replaced. From then on the node tells by `Trust` what it has.
    Renew,
    /// Grants the `RenewLease` with this number. Since version 0.2.
    LeaseGranted(u64),
}

/// The status of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    pub task_id: TaskId,
    pub status: TaskStatus,
}

/// From the node to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromNode {
    /// Alive; counts up.
    Beat(u64),
    /// Reports, numbered.
    Reports {
        /// Number of this message, acknowledged once committed.
        number: u64,
        reports: Vec<TaskReport>,
    },
    /// The node's description changed.
    Described(NodeDescription),
    /// The node stops: it is not lost, but its tasks stay unless it drains.
    Leaving,
    /// The node's host has nothing of these removed networks.
    NetworksCleared(Vec<NetworkId>),
    /// What another node answered; none if it did not.
    Probed {
        /// Of the question.
        number: u64,
        node: NodeId,
        proof: Option<NodeSignature>,
    },
    /// By what the node proves itself and verifies others. Sent when the leader has said `Renew` in this session, and after each change: earlier
    /// releases do not know it.
    Trust(NodeTrust),
    /// Sent when the session opens and after each change. Since version 0.2.
    Engine(EngineHealth),
    /// All named volumes. Sent when the session opens and after each change. Since version 0.2.
    Volumes(BTreeMap<String, VolumeScope>),
    /// Sent every second while the node has at-most-one tasks. The number is opaque to the leader.
    /// Since version 0.2.
    RenewLease(u64),
}
