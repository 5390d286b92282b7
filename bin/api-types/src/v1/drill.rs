//! Types for the drills that test the backups of volumes.

use super::responses;
use crate::object;

object! {
    /// A request to test the default backup of a volume.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    DrillRequest {
        /// Overrides the label `shoal.volume.drill.command`.
        command: String,
        /// Overrides the label `shoal.volume.drill.timeout`.
        timeout: String,
        /// ID or name of the node that runs the drill. If unset, it is the volume's node if possible.
        node: String,
    }
}

responses! {
    /// An accepted request for a drill.
    pub struct DrillResponse {
        /// The value that the drill's result will have in `RequestedAt`.
        pub requested_at: Option<String>,
    }

    /// The result of a drill.
    pub struct DrillResult {
        /// When a user requested the drill. Null for a scheduled one.
        pub requested_at: Option<String>,
        /// The ID of the tested backup.
        pub backup: String,
        /// The time of the backup's data.
        pub backup_created_at: String,
        /// Why the check has failed. Empty if it has passed.
        pub error: String,
    }
}
