//! Maintenance windows, and spreading replicas.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{Evacuation, MaintenanceRequest, SpreadStatus};

const NO_NODE: Failure = failure(404, "The node does not exist.");

operations! {
    const MAINTENANCE;

    /// List the tasks that leave a node in a current or future maintenance window, and those that
    /// stay.
    GetEvacuation: Get "/nodes/{name}/maintenance" {
        access: Administer,
        path: {
            /// The node's name or ID.
            name,
        },
        response: Evacuation,
        errors: [NO_NODE, NOT_A_MANAGER],
    }

    /// Start or extend a node's maintenance window.
    BeginMaintenance: Post "/nodes/{name}/maintenance" {
        access: Administer,
        path: {
            /// The node's name or ID.
            name,
        },
        request: MaintenanceRequest,
        response: Empty,
        errors: [INVALID, NO_NODE, failure(409, "Another node is in maintenance."), NOT_A_MANAGER],
    }

    /// End a node's maintenance window, if it has one.
    EndMaintenance: Delete "/nodes/{name}/maintenance" {
        access: Administer,
        path: {
            /// The node's name or ID.
            name,
        },
        response: Empty,
        errors: [NO_NODE, NOT_A_MANAGER],
    }

    /// List the services whose stateless replicas are not spread evenly.
    GetSpread: Get "/spread" {
        access: Administer,
        response: SpreadStatus,
        errors: [NOT_A_MANAGER],
    }

    /// Start to spread the stateless replicas of all services evenly.
    StartSpread: Post "/spread" {
        access: Administer,
        response: SpreadStatus,
        errors: [NOT_A_MANAGER],
    }
}
