//! What passes between the leader and a node in a session.

use std::sync::Arc;
use std::time::Duration;

use super::{Assignments, VolumeList};
use crate::mesh::Routes;
use crate::model::{NetworkId, NodeDescription, NodeId, NodeTrust, Role, TaskId, TaskStatus};
use crate::task::EngineHealth;

/// Who manages the cluster, and who is a member no longer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Managers with their addresses, `ip:port`.
    pub managers: Vec<(NodeId, String)>,
    /// Removed nodes, which nobody talks to any more.
    pub removed: Vec<NodeId>,
}

/// A message to a node in its session.
#[derive(Debug, Clone, PartialEq)]
pub enum Message {
    /// Answer to its heartbeat of this number.
    Heartbeat(u64),
    /// Its reports up to this number are committed.
    Acknowledged(u64),
    Tasks(Assignments),
    /// The cluster as it is now.
    Cluster {
        view: Arc<ClusterView>,
        /// The role that the node shall have.
        role: Role,
    },
    /// Networks that were removed: their ranges are not reused until the node reports that its host has nothing of them.
    NetworksRemoved(Vec<NetworkId>),
    /// Ask another node whether it lives, and report that within this time.
    Probe {
        /// Names the question.
        number: u64,
        node: NodeId,
        /// `ip:port`.
        addr: String,
        within: Duration,
    },
    /// The node is to renew its certificate now: the cluster's root is being replaced.
    Renew,
    /// Grants the lease request with this number.
    LeaseGranted(u64),
    /// The session ends; the node opens another.
    Closed,
    /// The node was removed from the cluster.
    Removed,
}

/// What the dispatcher wants done, in this order.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Send a node a message.
    Send(NodeId, Message),
    /// Send routes of published ports and of networks to each of these nodes.
    SendRoutes(Vec<NodeId>, Routes),
    /// Close the node's connection, once what was sent before has left.
    Close(NodeId),
}

/// A message from a node in its session.
#[derive(Debug, Clone, PartialEq)]
pub enum Incoming {
    /// The number counts up.
    Heartbeat(u64),
    /// States of its tasks.
    Reports {
        /// Acknowledged once they are committed.
        number: u64,
        reports: Vec<(TaskId, TaskStatus)>,
    },
    /// Its description has changed.
    Described(NodeDescription),
    /// Whether another node answered it, which the leader had asked about.
    Probed {
        /// Of the question.
        number: u64,
        node: NodeId,
        answers: bool,
    },
    /// The health of its container engine.
    Engine(EngineHealth),
    /// It stops. Its tasks stay.
    Leaving,
    /// Its host has nothing of these removed networks.
    NetworksCleared(Vec<NetworkId>),
    /// By what it proves itself and verifies others, now that it is on its disk.
    Trust(NodeTrust),
    /// All of its named volumes.
    Volumes(VolumeList),
    /// Requests a renewal of its lease. The grant repeats the number.
    RenewLease(u64),
}
