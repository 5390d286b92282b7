//! The ID of any object.

use serde::{Deserialize, Serialize};

use super::{AttachmentId, ContainerId, ContentId, NetworkId, NodeId, ReleaseId, ServiceId, TaskId};

/// Identifies an object in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectId {
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
    Network(NetworkId),
    Attachment(AttachmentId),
    Content(ContentId),
    Container(ContainerId),
    Release(ReleaseId),
}

impl ObjectId {
    /// The owner of the history that all containers share. It is separate from the cluster's, so
    /// that short-lived containers do not displace other entries.
    pub const CONTAINERS: Self = Self::Container(ContainerId::from_u128(0));
}
