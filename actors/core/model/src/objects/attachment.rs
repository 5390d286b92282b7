//! Attachments of standalone containers to overlay networks.

use serde::{Deserialize, Serialize};

use super::{AttachmentId, Meta, NodeId, SHORT_ID_LEN, TaskId, TaskNetwork};
use crate::fields::InfoSince;

/// A user-created container and its memberships in overlay networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub meta: Meta,
    pub id: AttachmentId,
    /// The node that runs the container.
    pub node: NodeId,
    /// Container ID. Empty until the container is created.
    pub container: String,
    pub name: String,
    /// The container's networks. Never empty.
    pub networks: Vec<TaskNetwork>,
    /// Whether the standalone container has run and is now stopped. It keeps its addresses, but its
    /// names do not resolve.
    #[serde(default, with = "InfoSince::<4>")]
    pub has_exited: bool,
}

impl Attachment {
    /// Returns the short container ID, which is also a DNS name.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.container.get(..SHORT_ID_LEN).unwrap_or(&self.container)
    }

    /// Returns the display name: the container's name, or else the attachment ID.
    #[must_use]
    pub fn title(&self) -> String {
        if self.name.is_empty() { self.id.to_string() } else { self.name.clone() }
    }
}

impl AttachmentId {
    /// Converts to a task ID, for tables that identify address owners by task ID.
    #[must_use]
    pub const fn as_task(self) -> TaskId {
        TaskId::from_u128(self.as_u128())
    }
}

/// A network to attach a container to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRequest {
    /// Network name or full ID.
    pub network: String,
    /// Additional DNS names for the container in this network.
    pub aliases: Vec<String>,
}
