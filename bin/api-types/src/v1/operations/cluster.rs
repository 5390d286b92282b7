//! The status of the cluster and its nodes, scheduling, and dry runs.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Peer;
use crate::v1::operation::operations;
use crate::v1::{
    ApplyResponse, Bounds, Container, ContainerCreateRequest, ContainerExplanation, Diagnosis, Engine,
    Explanation, History, Integer, ManagersRequest, OneOf, Overview, Plan, PlanRequest, PlanResponse,
    PublishedPorts, Schedule, ServiceAddresses, Tunnel,
};

/// The values of [`GetHistory::points`].
pub const HISTORY_POINTS: Bounds = Bounds { min: 1, max: 1_000, default: 60 };

const NO_OBJECT: Failure = failure(404, "The object does not exist.");
const NO_SERVICE: Failure = failure(404, "The service does not exist.");

operations! {
    const CLUSTER;

    /// Summarize the cluster's problems, nodes and services.
    GetOverview: Get "/overview" {
        access: View,
        response: Overview,
        errors: [NOT_A_MANAGER],
    }

    /// Check this node and, on a manager, all other nodes.
    Diagnose: Get "/doctor" {
        access: Administer,
        query: {
            /// Check only this node.
            local: bool,
        },
        response: Diagnosis,
        errors: [],
    }

    /// Get the metrics and changes of one object, or the changes of all objects.
    GetHistory: Get "/history" {
        access: View,
        query: {
            /// Name or ID of a service.
            service: Option<String>,
            /// Name or ID of a node.
            node: Option<String>,
            /// Name or ID of a task.
            task: Option<String>,
            /// Start, as a time or a duration before now. Defaults to `1h`.
            since: Option<String>,
            /// End, in the same format as `since`. Defaults to now.
            until: Option<String>,
            /// Maximum number of points per metric.
            points: Option<Integer> [HISTORY_POINTS],
        },
        response: History,
        errors: [failure(400, "A parameter is invalid."), NO_OBJECT, NOT_A_MANAGER],
    }

    /// Upgrade the connection to a TCP connection to a task.
    ForwardPort: Post "/tasks/{name}/forward" {
        access: Deploy,
        path: {
            /// The task's ID or name, or the name of its slot.
            name,
        },
        query: {
            /// The port in the task's container. Required.
            port: Option<Integer>,
        },
        response: Tunnel,
        errors: [INVALID, NO_OBJECT, failure(409, "The task does not accept the connection."), NOT_A_MANAGER],
    }

    /// List the addresses and tasks of services that have a network or a published port.
    ListServiceAddresses: Get "/names" {
        access: View,
        query: {
            /// Filter by service name or ID.
            service: Option<String>,
        },
        response: Vec<ServiceAddresses>,
        errors: [NO_SERVICE, NOT_A_MANAGER],
    }

    /// Get statistics of the published ports on this node.
    ListPorts: Get "/ports" {
        access: View,
        query: {
            /// Filter by service name.
            service: Option<String>,
        },
        response: PublishedPorts,
        errors: [],
    }

    /// Evaluate every node for a service's pending tasks, or for a cluster container.
    ExplainScheduling: Get "/explain" {
        access: View,
        query: {
            /// Name or ID of a service.
            service: Option<String>,
            /// Name or ID of a cluster container, instead of `service`.
            container: Option<String>,
        },
        response: OneOf<Explanation, ContainerExplanation>,
        errors: [failure(400, "Both parameters are missing."), NO_OBJECT, NOT_A_MANAGER],
    }

    /// Evaluate every node for a container without creating it.
    ExplainContainer: Post "/explain/container" {
        access: Administer,
        query: {
            /// The container's name.
            name: Option<String>,
            /// The platform of the image, such as `linux/arm64`.
            platform: Option<String>,
        },
        request: ContainerCreateRequest,
        response: ContainerExplanation,
        errors: [
            INVALID,
            failure(403, "The cluster does not allow the requested host access."),
            failure(404, "A network or container that the request refers to does not exist."),
            failure(409, "The name is in use."),
            NOT_A_MANAGER,
        ],
        is_change: false,
    }

    /// List the containers that were created through the cluster endpoint.
    ListContainers: Get "/containers" {
        access: View,
        query: {
            /// Filter by node name or ID.
            node: Option<String>,
        },
        response: Vec<Container>,
        errors: [failure(404, "The node does not exist."), NOT_A_MANAGER],
    }

    /// List the services and networks on every node's engine, including Docker Swarm's.
    ListEngines: Get "/engines" {
        access: ViewCluster,
        response: Vec<Engine>,
        errors: [NOT_A_MANAGER],
    }

    /// List cron jobs and their runs.
    ListSchedules: Get "/schedules" {
        access: View,
        query: {
            /// Filter by service name or ID.
            service: Option<String>,
        },
        response: Vec<Schedule>,
        errors: [NO_SERVICE, NOT_A_MANAGER],
    }

    /// Evaluate API requests without changing anything (dry run).
    CreatePlan: Post "/plan" {
        access: Deploy,
        query: {
            /// Also predict the effect on tasks, and return a plan.
            forecast: bool,
            /// Skip registry lookups. Ignored with `forecast`.
            validate: bool,
        },
        request: PlanRequest,
        response: PlanResponse,
        errors: [
            INVALID,
            failure(404, "A node in `Lost` does not exist."),
            failure(409, "The saved plan is out of date."),
            NOT_A_MANAGER,
        ],
        is_change: false,
        needs_quorum: false,
    }

    /// Apply a saved plan atomically.
    ApplyPlan: Post "/apply" {
        access: Deploy,
        request: Plan,
        response: ApplyResponse,
        errors: [
            failure(400, "The plan is invalid, was modified or belongs to another cluster."),
            failure(409, "An object that the plan depends on has changed. Nothing was applied."),
            NOT_A_MANAGER,
        ],
        // The commit confirms the user.
        needs_quorum: false,
    }

    /// Give this node the new addresses of managers that have moved.
    SetManagers: Post "/managers" {
        access: Administer,
        request: ManagersRequest,
        response: Vec<Peer>,
        errors: [INVALID],
    }
}
