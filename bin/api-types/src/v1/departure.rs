//! Types for taking nodes out of service.

use super::{VolumeMove, responses};
use crate::object;

object! {
    /// A request to take nodes out of service. It takes the place of any earlier one for these nodes.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    DepartureRequest {
        /// The IDs or names of the nodes. Required.
        nodes: Vec<String>,
        /// `removal`, `forced-removal` or `reboot`. Required. A reboot needs a maintenance window, and
        /// only moves the volumes that have a replica.
        purpose: String,
        /// The data that may be lost. The departure stops at any other loss.
        losses: Vec<ConfirmedLoss>,
        /// The IDs of the nodes whose hosts the client uninstalls afterwards.
        uninstall: Vec<String>,
        /// Whether to only record the nodes' roles, until another request follows.
        awaits_successor: bool,
        /// Whether to only check the request. The message then names any effect on an upgrade.
        dry_run: bool,
    }
}

responses! {
    /// Data from `GET /node-data` whose loss an administrator accepts.
    pub struct ConfirmedLoss {
        /// The node's ID.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The data's name.
        pub name: String,
        /// Its volumes.
        pub volumes: Vec<String>,
        /// The time of the last writes that a recovery may lose. Null gives up all of the data.
        pub lost_seconds: Option<u64>,
    }

    /// A procedure that takes nodes out of service.
    pub struct Departure {
        /// The departure's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// As in the request.
        pub purpose: String,
        /// `awaiting-successor`, `running`, `stopped` or `completed`.
        pub phase: String,
        /// Its pending condition, or the reason for its stop. Otherwise empty.
        pub message: String,
        /// Its nodes, even after their removal.
        pub nodes: Vec<DepartingNode>,
        /// The moves of volumes that it has started.
        pub moves: Vec<VolumeMove>,
    }

    /// A node that is taken out of service.
    pub struct DepartingNode {
        /// The node's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The node's hostname.
        pub hostname: String,
        /// Its advertised IP address.
        pub addr: String,
        /// Whether it was a manager before the departure.
        pub was_manager: bool,
        /// The SSH address of a host that has to be uninstalled. Otherwise null.
        #[serde(rename = "SSHAddress")]
        pub ssh_address: Option<String>,
    }
}

/// The values of `Purpose` and `Phase`.
#[expect(missing_docs, reason = "the fields describe them")]
impl Departure {
    pub const REMOVAL: &str = "removal";
    pub const FORCED_REMOVAL: &str = "forced-removal";
    pub const REBOOT: &str = "reboot";

    pub const AWAITING_SUCCESSOR: &str = "awaiting-successor";
    pub const RUNNING: &str = "running";
    pub const STOPPED: &str = "stopped";
    pub const COMPLETED: &str = "completed";
}
