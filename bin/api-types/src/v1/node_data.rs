//! Types for the data of nodes that reboot or leave.

use super::protection::WorkStatus;
use super::responses;

/// The way to save the data of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataAction {
    /// Move it to a node that has a replica.
    Switch,
    /// Move it to another node.
    Move,
    /// Continue from a replica.
    Promote,
    /// Continue from a backup.
    Restore,
    /// The cluster is already saving it.
    Wait,
    /// Only a new node can take it.
    AddNode,
    /// The cluster cannot save it.
    Lose,
    /// It is normally redundant, and is not saved.
    Warn,
    /// An action of a later version. Clients must treat it as a loss.
    #[default]
    #[serde(other)]
    Unknown,
}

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
        #[cfg_attr(test, schema(value_type = String))]
        pub action: DataAction,
        /// Describes the action, or the obstacle and its remedy.
        pub message: String,
        /// Whether the data can only be saved without its last writes.
        pub loses_writes: bool,
        /// The time of those writes in seconds, rounded up.
        #[serde(default)]
        pub lost_seconds: u64,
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
