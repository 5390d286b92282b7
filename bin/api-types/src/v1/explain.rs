//! Types for `GET /shoal/v1/explain`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::responses;

/// The body of Docker's `POST /containers/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ContainerCreateRequest(pub Value);

responses! {
    /// The scheduler's evaluation of all nodes for a service.
    pub struct Explanation {
        /// The service's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The service's name.
        pub name: String,
        /// Tasks that cannot be moved to another node.
        pub bound_tasks: Vec<BoundTask>,
        /// One entry per group of equivalent pending tasks. If no task is pending, one entry for an
        /// additional task.
        #[serde(rename = "Explained")]
        pub placements: Vec<Placement>,
    }

    /// The scheduler's evaluation of all nodes for a cluster container.
    pub struct ContainerExplanation {
        /// The container's name. Empty for a create request without one.
        pub name: String,
        /// Name of the node that has the container, or that would get it. Empty if no node fits.
        pub node: String,
        /// Why no node fits, or why the container waits. Otherwise empty.
        pub message: String,
        /// The result for each node.
        pub placement: Placement,
        /// What must happen before the container can be created, such as pulling its image.
        pub warnings: Vec<String>,
    }

    /// A task that is pinned by a volume, or held on a node that is down or drained.
    pub struct BoundTask {
        /// The task's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The task's name, such as `db.1`.
        pub name: String,
        /// Name of the task's node.
        pub node: String,
        /// The volumes that pin the task to the node.
        pub volumes: Vec<String>,
        /// Why the task is not replaced although its node is down or drained. Otherwise empty.
        pub hold_reason: String,
    }

    /// The evaluation of all nodes for a group of equivalent tasks.
    pub struct Placement {
        /// The pending tasks. Empty if an additional task was evaluated.
        #[serde(rename = "Waiting")]
        pub pending_tasks: Vec<PendingTask>,
        /// Number of eligible nodes.
        #[serde(rename = "Fitting")]
        pub eligible_nodes: usize,
        /// A summary of the other nodes, with one entry per rejection reason.
        #[serde(rename = "Refused")]
        pub rejections: Vec<String>,
        /// The result for each node.
        pub nodes: Vec<NodeEvaluation>,
    }

    /// A task that is waiting for a node.
    pub struct PendingTask {
        /// The task's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The task's name, such as `web.3`.
        pub name: String,
        /// The task's status message.
        pub message: String,
    }

    /// Whether a node can run a task, and how it ranks.
    pub struct NodeEvaluation {
        /// The node's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The node's name.
        pub name: String,
        /// Whether the node is eligible.
        pub fits: bool,
        /// Why the node is not eligible.
        pub reasons: Vec<String>,
        /// The lower-priority tasks that would be preempted to free resources.
        #[serde(rename = "MakesRoom")]
        pub preempted_tasks: Vec<String>,
        /// The node's ranking, if it is eligible.
        pub score: Option<Score>,
        /// Number of the service's tasks on the node.
        pub service_tasks: u32,
        /// Total number of tasks on the node.
        pub tasks: u32,
    }

    /// An eligible node's rank. Nodes are compared by `Spread`, `AvoidedAs`, `KeepsFailing`,
    /// `ServiceTasks` and `Tasks`, in that order. A `Strategy` replaces the last two with its own
    /// order.
    pub struct Score {
        /// 1 for the node that gets the next task, 2 for the next best, and so on.
        pub rank: u32,
        /// The node's group for each spread preference.
        pub spread: Vec<SpreadGroup>,
        /// Why a preview avoids the node: `preview build node`, `build node` or `manager`, from the
        /// least to the most avoided. Null for other nodes and services.
        pub avoided_as: Option<String>,
        /// Whether the service's tasks have recently failed repeatedly on the node.
        pub keeps_failing: bool,
        /// Number of the service's tasks on the node.
        pub service_tasks: u32,
        /// Total number of tasks on the node.
        pub tasks: u32,
        /// `spread`, `binpack` or `random`. Null for a service without a strategy.
        pub strategy: Option<String>,
        /// Reserved percentage of the node's CPUs after the placement. Null if none are requested.
        #[serde(rename = "ReservedCPUPercent")]
        pub reserved_cpu_percent: Option<f64>,
        /// Reserved percentage of the node's memory after the placement. Null if none is requested.
        pub reserved_memory_percent: Option<f64>,
    }

    /// The nodes that have the same value for the attribute of a spread preference.
    pub struct SpreadGroup {
        /// The attribute, such as `node.labels.zone`.
        pub attribute: String,
        /// The attribute's value, or null for the nodes that lack it.
        pub value: Option<String>,
        /// Number of the service's tasks in the group.
        pub service_tasks: u32,
    }
}
