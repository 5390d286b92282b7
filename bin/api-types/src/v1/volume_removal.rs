//! Types for the removal of volumes.

use super::responses;
use crate::object;

object! {
    /// A request to delete the data of a volume.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    VolumeRemovalRequest {
        /// The value in the volume's plan. The request fails if the volume has other copies now.
        confirmation: String,
        /// ID or name of a node. If set, only its copy is deleted.
        node: String,
    }
}

responses! {
    /// The data that a removal would delete.
    pub struct VolumeRemovalPlan {
        /// The volumes to delete.
        pub volumes: Vec<VolumeRemoval>,
        /// Why each of a stack's other volumes stays.
        pub kept: Vec<String>,
    }

    /// The data of one volume that a removal would delete.
    pub struct VolumeRemoval {
        /// The volume's name.
        pub name: String,
        /// Its copies and replicas. Empty if only its pins are left.
        pub copies: Vec<RemovedCopy>,
        /// The time of its last backup, or null if the cluster knows of none. Backups stay.
        pub backed_up_at: Option<String>,
        /// Identifies the copies in the request that deletes them.
        pub confirmation: String,
    }

    /// A volume or a replica on one node.
    pub struct RemovedCopy {
        /// The node's name.
        pub node: String,
        /// Whether it is a replica.
        pub is_replica: bool,
        /// The disk space in bytes, or null if it is unknown.
        pub size: Option<u64>,
    }
}
