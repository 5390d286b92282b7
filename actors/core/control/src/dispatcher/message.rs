//! Session messages between the leader and a node.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::mesh::Routes;
use shoal_agent::task::EngineHealth;
use shoal_model::{NetworkId, NodeDescription, NodeId, NodeKeys, NodeTrust, Role, TaskId, TaskStatus};

use super::{Assignments, VolumeList};

/// The managers and removed nodes of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Managers with their addresses, `ip:port`.
    pub managers: Vec<(NodeId, String)>,
    /// Key digests of the managers. Managers without recorded keys are omitted.
    pub manager_keys: Vec<(NodeId, NodeKeys)>,
    /// Removed nodes, which peers must no longer communicate with.
    pub removed: Vec<NodeId>,
}

/// A message from the leader to a node.
#[derive(Debug, Clone, PartialEq)]
pub enum Message {
    /// Response to a heartbeat, with the period to use from now on.
    Heartbeat(Duration),
    /// Asks for a heartbeat at once.
    Ping,
    /// Confirms that the node's reports up to this number are committed.
    Acknowledged(u64),
    Tasks(Assignments),
    /// The current cluster view.
    Cluster {
        view: Arc<ClusterView>,
        /// The node's desired role.
        role: Role,
    },
    /// Lists removed networks. Their address ranges are not reused until the node confirms cleanup.
    NetworksRemoved(Vec<NetworkId>),
    /// Asks the node to probe another node and report the result before `within` elapses.
    Probe {
        /// Identifies the probe.
        number: u64,
        node: NodeId,
        /// Address of the target node, as `ip:port`.
        addr: String,
        within: Duration,
    },
    /// Requests a certificate renewal, for a CA rotation or to record the node's key.
    Renew,
    /// Grants the lease request with this number.
    LeaseGranted(u64),
    /// The node was removed from the cluster.
    Removed,
}

/// An action for the dispatcher's caller to perform. Outputs must be handled in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Sends a message to a node.
    Send(NodeId, Message),
    /// Sends the routes for published ports and networks to each of these nodes.
    SendRoutes(Vec<NodeId>, Routes),
    /// Closes the node's connection after flushing earlier messages.
    Close(NodeId),
}

/// A message from a node to the leader.
#[derive(Debug, Clone, PartialEq)]
pub enum Incoming {
    Heartbeat,
    /// The neighbors that did not respond to the node's gossip.
    Suspects(Vec<NodeId>),
    /// Task status reports.
    Reports {
        /// Sequence number, acknowledged once the reports are committed.
        number: u64,
        reports: Vec<(TaskId, TaskStatus)>,
    },
    /// The node's description has changed.
    Described(Box<NodeDescription>),
    /// The result of a probe that the leader requested.
    Probed {
        /// Number from the probe request.
        number: u64,
        node: NodeId,
        is_reachable: bool,
    },
    /// The health of the node's container engine.
    Engine(EngineHealth),
    /// The node is shutting down. Its tasks keep running.
    Leaving,
    /// The node has cleaned up these removed networks.
    NetworksCleared(Vec<NetworkId>),
    /// The node's current certificate issuer and trusted root certificates, sent once they are on
    /// disk.
    Trust(NodeTrust),
    /// The complete list of the node's named volumes.
    Volumes(VolumeList),
    /// A user has removed this copy of a volume through the node.
    VolumeRemoved(String, shoal_model::FoundCopy),
    /// Requests a renewal of the node's lease. The grant echoes the number.
    RenewLease(u64),
}
