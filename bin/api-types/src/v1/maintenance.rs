//! Types for maintenance windows, and for spreading replicas.

use super::responses;
use crate::object;

object! {
    /// Starts or extends a maintenance window.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    MaintenanceRequest {
        /// The time from now until the window expires, from 1 to 86400.
        seconds: u64,
    }
}

responses! {
    /// The effect of a maintenance window on the tasks that are still on its node.
    pub struct Evacuation {
        /// The tasks that have yet to leave the node.
        pub moving: Vec<EvacuatedTask>,
        /// The tasks and running cluster containers that cannot leave the node.
        pub staying: Vec<EvacuatedTask>,
        /// The jobs, releases, updates, moves and backups that should end before the node goes down.
        pub unfinished: Vec<String>,
        /// The cluster's services that have members missing from the catalog.
        pub unready: Vec<UnreadyService>,
        /// What the node's absence means for the visitors of the ingress.
        #[serde(default)]
        pub visitors: Vec<String>,
    }

    /// A service whose tasks register themselves in the catalog, but are not all healthy there.
    pub struct UnreadyService {
        /// The service's name.
        pub name: String,
        /// The number of its tasks that are registered without a critical check.
        pub ready_tasks: u64,
    }

    /// A task on a node that is in maintenance, or is about to be.
    pub struct EvacuatedTask {
        /// The name of the task's service, or of the cluster container.
        pub service: String,
        /// The task's name, such as `web.1`.
        pub task: String,
        /// How the task moves, or why it stays.
        pub reason: String,
        /// Whether the service has no running task during the move, or while the node is down.
        pub interrupts: bool,
        /// Whether the task stays only because no other node accepts it.
        pub stranded: bool,
    }

    /// The services whose stateless replicas are not spread evenly.
    pub struct SpreadStatus {
        /// The names of the services that are being spread.
        pub moving: Vec<String>,
        /// The names of the others, once none is moving. After a request, their move has failed.
        pub uneven: Vec<String>,
    }
}
