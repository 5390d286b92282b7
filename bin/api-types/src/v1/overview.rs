//! Types for `GET /shoal/v1/overview`.

use std::collections::BTreeMap;

use super::responses;

/// Slot numbers by service name and task status, such as `{"web": {"running": [1, 2]}}`. Tasks of
/// global services use slot 0.
// The format is compact because a client may poll 20,000 tasks every second.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TaskSlots(pub BTreeMap<String, BTreeMap<String, Vec<u64>>>);

responses! {
    /// A summary of the cluster.
    pub struct Overview {
        /// Name of the leader, or null if there is none.
        pub leader: Option<String>,
        /// Up to 30 problems and alerts.
        pub problems: Vec<Problem>,
        /// Number of further problems that are not listed.
        pub omitted_problems: usize,
        /// Tasks that are waiting for a node.
        pub pending_tasks: TaskSlots,
        /// All nodes. Those that are not ready come first.
        pub nodes: Vec<NodeOverview>,
        /// All services, sorted by name.
        pub services: Vec<ServiceOverview>,
    }

    /// A problem or alert.
    pub struct Problem {
        /// `critical`, `warning` or `notice`.
        pub severity: String,
        /// The kind of the affected object: `cluster`, `node`, `service` or `container`.
        pub kind: String,
        /// Name of the object. Empty for the cluster.
        pub name: String,
        /// A description that follows the name, such as `is down`.
        pub message: String,
        /// The kind of problem, such as `node-down`.
        pub problem_kind: String,
        /// What the operator should do.
        pub remedy: String,
    }

    /// A node's status, resource usage and tasks.
    pub struct NodeOverview {
        /// The node's name.
        pub name: String,
        /// `ready`, `paused`, `drained`, `disconnected`, `down` or `unknown`.
        pub state: String,
        /// `leader`, `manager` or `worker`.
        pub role: String,
        /// Resource usage, or reservations if the node has no metrics. Empty if the node is down.
        pub gauges: Vec<Gauge>,
        /// The tasks on the node.
        pub tasks: TaskSlots,
        /// Number of cluster containers on the node, by state.
        pub containers: BTreeMap<String, usize>,
    }

    /// Utilization of one of a node's resources.
    pub struct Gauge {
        /// `CPU`, `memory`, `disk`, `CPU reserved` or `memory reserved`.
        pub name: String,
        /// Utilization in percent.
        pub percent: u64,
    }

    /// A service's status and resource usage.
    pub struct ServiceOverview {
        /// The service's name.
        pub name: String,
        /// Running and desired tasks, such as `2/3`. For a job, completed tasks, such as `2 done`.
        pub replicas: String,
        /// Whether tasks are missing, or the service has a critical problem.
        pub degraded: bool,
        /// CPUs in use, if known.
        pub cpu: Option<f64>,
        /// Bytes of memory in use, if known.
        pub memory: Option<f64>,
        /// The state of an unfinished update, or a note that the service is scaled to zero.
        pub status: Option<String>,
    }
}
