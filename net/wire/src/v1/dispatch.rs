//! Messages of the dispatcher session between each node and the leader.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::{IngressUpdate, Perimeter};
use shoal_agent::task::EngineHealth;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    FoundCopy, ListedVolume, NetworkId, NodeDescription, NodeId, NodeKeys, NodeTrust, Role, TaskBundle,
    TaskId, TaskStatus,
};
use shoal_state::store::needs_of;

use crate::codec::{self, CodecError};

/// A manager's node ID and address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManagerAddr {
    pub node_id: NodeId,
    /// `ip:port`.
    pub addr: String,
}

/// Request to open a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRequest {
    pub description: NodeDescription,
    /// Increases with each start of the node, so that a delayed old session never replaces a newer
    /// one.
    pub incarnation: u64,
}

/// Response to a `SessionRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionReply {
    Open {
        /// Session ID.
        session: u64,
        /// Heartbeat interval in milliseconds.
        heartbeat_ms: u64,
    },
    /// The callee is not the leader. Contains the manager to try instead, if known.
    Elsewhere(Option<ManagerAddr>),
    /// The node was removed from the cluster.
    Removed,
    /// Another host with the same node ID is running at this address.
    Duplicate(SocketAddr),
}

/// Identifies one daemon process. Hosts with copies of the same data directory have the same node
/// ID but different instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Random ID of the daemon process. It is never stored, so a cloned host gets a different one.
    pub id: u64,
    /// Whether the daemon has a session with a leader.
    pub has_session: bool,
}

/// How a `TaskUpdate` affects the tasks that it does not list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateScope {
    /// An incremental update. Unlisted tasks are unchanged.
    Changes,
    /// One part of the full task set. More parts follow.
    Part,
    /// The last part of the full set. The node removes tasks that were in none of the parts.
    LastPart,
}

/// One frame of task assignments. Specs shared by several tasks are sent once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUpdate {
    /// Whether this is an incremental update or a part of the full set.
    pub extent: UpdateScope,
    /// New and changed tasks, or a part of the full set.
    pub tasks: TaskBundle,
    /// Tasks to remove.
    pub removed: Vec<TaskId>,
}

/// Random nonce that a node signs to prove that it is alive. The leader generates one per probe.
pub type LivenessChallenge = [u8; 16];

/// A node's signature and certificate. Other nodes can relay it but not alter it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSignature {
    /// The node's certificate in DER, followed by the cross-signed root certificate if a CA
    /// rotation requires it.
    pub certificate: Vec<u8>,
    /// Ed25519 signature made with the certificate's key.
    pub signature: Vec<u8>,
}

/// Session message from the leader to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ToNode {
    /// The first message of a session.
    Reply(SessionReply),
    /// Acknowledges a heartbeat, and sets the heartbeat interval in milliseconds.
    Beat(u64),
    /// The current managers and the node's desired role. The node renews its certificate if that
    /// has a different role.
    Cluster {
        managers: Vec<ManagerAddr>,
        /// The node's desired role.
        role: Role,
        /// Removed nodes, whose connections must be rejected.
        removed: Vec<NodeId>,
    },
    /// Acknowledges that the task reports up to this sequence number are committed.
    Acknowledged(u64),
    /// Asks for a heartbeat at once.
    Ping,
    /// Task assignments.
    Tasks(TaskUpdate),
    /// Removed networks. Their subnets are not reused until the node has sent `NetworksCleared`.
    NetworksRemoved(Vec<NetworkId>),
    /// Requests an indirect probe of a node that the leader cannot reach. The result is reported
    /// with `Probed`.
    Probe {
        /// Probe ID.
        number: u64,
        node: NodeId,
        /// `ip:port`.
        addr: String,
        challenge: LivenessChallenge,
        /// Probe timeout in milliseconds.
        within_ms: u64,
    },
    /// Requests an immediate certificate renewal for a CA rotation. The node then reports its state
    /// with `Trust`.
    Renew,
    /// Grants the `FromNode::RenewLease` request with this number.
    LeaseGranted(u64),
    /// The recorded public keys of the managers. Sent before each `Cluster` message.
    ManagerKeys(Vec<(NodeId, NodeKeys)>),
    /// The node's encrypted checkpoint, which it keeps for a restore from a backup.
    Checkpoint(Vec<u8>),
    /// What tenants' tasks may reach on the nodes. Sent only if the cluster has a tenant.
    Perimeter(Perimeter),
    /// The routes and certificates of the ingress. Every session gets one, which is empty unless
    /// the node serves the ingress.
    Ingress(IngressUpdate),
}

/// The status of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    pub task_id: TaskId,
    pub status: TaskStatus,
}

/// Session message from a node to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromNode {
    /// A heartbeat.
    Beat,
    /// A batch of task status reports.
    Reports {
        /// Sequence number, acknowledged once the reports are committed.
        number: u64,
        reports: Vec<TaskReport>,
    },
    /// The node's description changed.
    Described(Box<NodeDescription>),
    /// The daemon is stopping, so the node should not be treated as lost. Its tasks stay unless it
    /// is drained.
    Leaving,
    /// Confirms that the node has cleaned up these removed networks.
    NetworksCleared(Vec<NetworkId>),
    /// Result of an indirect probe. `proof` is `None` if the probed node did not respond.
    Probed {
        /// ID of the probe.
        number: u64,
        node: NodeId,
        proof: Option<NodeSignature>,
    },
    /// The node's certificate issuer and trusted root CAs. First sent in response to
    /// `ToNode::Renew`, and then after each change.
    Trust(NodeTrust),
    /// Health of the node's container engine. Sent when the session opens and after each change.
    Engine(EngineHealth),
    /// All named volumes. Sent when the session opens and after each change.
    Volumes(BTreeMap<String, ListedVolume>),
    /// Requests a lease renewal. Sent every second while the node runs tasks that must never have
    /// two running copies (at-most-one execution). The number is opaque to the leader.
    RenewLease(u64),
    /// A user has removed this copy of a volume through the node's API.
    VolumeRemoved(String, FoundCopy),
    /// The host's addresses, which are closed to tenants' tasks. Sent when the session opens, and
    /// then periodically.
    Addresses(Vec<IpAddr>),
    /// The node serves the ingress as of this log index.
    IngressApplied(u64),
    /// The neighbors that did not respond in the node's last gossip round.
    Suspects(Vec<NodeId>),
}

impl FromNode {
    /// Maximum number of task reports in one message.
    pub const REPORTS_MAX: usize = 1_000;
    /// Maximum encoded size of any message other than `Reports`.
    pub const BYTES_MAX: usize = 192 << 10;

    /// Encodes a message that [`Self::decode`] accepts. It only reports a node's observations, so
    /// an older leader gets it without the fields of later versions.
    ///
    /// # Errors
    /// Returns an error if the message exceeds [`Self::REPORTS_MAX`] or [`Self::BYTES_MAX`].
    pub fn encode(&self, version: ShoalVersion) -> Result<Vec<u8>, CodecError> {
        let bytes = codec::encode_lossy(self, version)?;
        Self::check_size(&bytes, version)?;
        Ok(bytes)
    }

    /// Decodes a message after checking its size. A list of tiny items takes up to 30 times its
    /// encoded size in memory, so the frame size limit alone does not bound memory use.
    ///
    /// # Errors
    /// Returns an error if the message is malformed or exceeds [`Self::REPORTS_MAX`] or
    /// [`Self::BYTES_MAX`].
    pub fn decode(bytes: &[u8], version: ShoalVersion) -> Result<Self, CodecError> {
        Self::check_size(bytes, version)?;
        codec::decode(bytes, version)
    }

    fn check_size(bytes: &[u8], version: ShoalVersion) -> Result<(), CodecError> {
        /// The start of an encoded [`FromNode::Reports`].
        #[derive(Deserialize)]
        enum Prefix {
            Beat,
            Reports { _number: u64, count: usize },
        }
        let (size, most, unit) = match codec::decode_prefix(bytes, version) {
            Ok(Prefix::Reports { count, .. }) => (count, Self::REPORTS_MAX, "task reports"),
            Ok(Prefix::Beat) | Err(_) => (bytes.len(), Self::BYTES_MAX, "bytes"),
        };
        if size > most {
            return Err(CodecError::TooLarge { what: "session message", most, unit });
        }
        Ok(())
    }
}

/// Resets the fields of a node's report that are newer than `minimum`, the cluster's minimum
/// version. The log could not hold them, and a worker must not be able to raise that version.
///
/// # Errors
/// Returns an error if the report is too large for a message.
pub fn storable<T: Serialize + DeserializeOwned>(report: T, minimum: ShoalVersion) -> Result<T, CodecError> {
    if needs_of(&report).complete <= minimum { Ok(report) } else { codec::strip(&report, minimum) }
}

#[cfg(test)]
mod tests {
    use shoal_model::fields::{InfoSince, Since};

    use super::*;

    #[test]
    fn report_keeps_only_the_fields_of_the_minimum_version() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Report(u8, #[serde(with = "InfoSince::<4>")] u8, #[serde(with = "Since::<5>")] u8);

        let stored = |minor| storable(Report(1, 2, 3), ShoalVersion::new(0, minor)).unwrap();
        assert_eq!([3, 4, 5].map(stored), [Report(1, 0, 0), Report(1, 2, 0), Report(1, 2, 3)]);
    }

    #[test]
    fn oversized_session_messages_are_rejected() {
        let reports = |count, text| {
            let status = TaskStatus { message: "x".repeat(text), ..TaskStatus::default() };
            let report = TaskReport { task_id: TaskId::from_u128(1), status };
            FromNode::Reports { number: u64::MAX, reports: vec![report; count] }
        };
        let cleared = |count| FromNode::NetworksCleared(vec![NetworkId::from_u128(1); count]);
        let version = ShoalVersion::CURRENT;
        let decode =
            |message: &FromNode| FromNode::decode(&codec::encode(message, version).unwrap(), version);
        for message in [FromNode::Beat, reports(FromNode::REPORTS_MAX, 1_000), cleared(1_000)] {
            assert_eq!(decode(&message).unwrap(), message);
        }
        for message in [reports(FromNode::REPORTS_MAX + 1, 0), cleared(FromNode::BYTES_MAX)] {
            assert!(matches!(message.encode(version), Err(CodecError::TooLarge { .. })));
            assert!(matches!(decode(&message), Err(CodecError::TooLarge { .. })));
        }
    }
}
