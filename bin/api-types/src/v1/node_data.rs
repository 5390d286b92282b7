//! Types for the data of nodes that reboot or leave.

use super::protection::WorkStatus;
use super::responses;

responses! {
    /// Data that would be lost with a node.
    pub struct NodeData {
        /// Names the data and its node.
        pub name: String,
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The volumes that are saved together. Empty for other data.
        pub volumes: Vec<String>,
        /// The services that these volumes pin to the node.
        pub services: Vec<String>,
        /// `switch`, `move`, `promote`, `restore`, `wait`, `add-node`, `lose` or `warn`.
        pub action: String,
        /// Describes the action, or the obstacle and its remedy.
        pub message: String,
        /// Whether the data can only be saved without its last writes.
        pub loses_writes: bool,
        /// The ID of the node that gets the data, if there is one.
        #[serde(rename = "TargetID")]
        pub target_id: Option<String>,
        /// For `switch`, the copies from earlier moves that are no longer needed.
        pub retired_copies: Vec<RetiredCopy>,
    }

    /// The outdated copy that a move has left on its source.
    pub struct RetiredCopy {
        /// The copy's name.
        pub name: String,
        /// The ID of its node.
        #[serde(rename = "NodeID")]
        pub node_id: String,
    }

    /// A replica that has yet to be created or brought up to date.
    pub struct PendingReplica {
        /// The volumes that are replicated together.
        pub volumes: Vec<String>,
        /// The name of the replica's node.
        pub node: String,
        /// The replica's updates.
        pub status: WorkStatus,
    }
}
