//! Types for `POST /shoal/v1/plan` and `POST /shoal/v1/apply`.

use serde_json::Value;

use super::protection::VolumeLoss;
use super::responses;
use crate::object;

/// Maximum size of a plan file, and of the body of a plan or apply request.
pub const PLAN_BYTES_MAX: usize = 4 << 20;

object! {
    /// A request for a dry run.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PlanRequest {
        /// Seed for generating IDs, so that repeating the same calls yields the same IDs.
        seed: u64,
        /// API requests to simulate, in order. Each one sees the effects of the earlier ones.
        calls: Vec<PlannedCall>,
        /// IDs or names of nodes whose failure is simulated after the calls.
        lost: Vec<String>,
        /// A saved plan to re-evaluate against the current state.
        plan: Plan,
    }
}

object! {
    /// An API request to simulate.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    PlannedCall {
        /// The HTTP method. Defaults to `POST`.
        method: String,
        /// The path and query, such as `/services/web/update?version=12`.
        path: String,
        /// The value of the `X-Registry-Auth` header.
        registry_auth: String,
        /// The JSON body.
        body: Value,
    }
}

object! {
    /// A saved plan. Only the cluster that created it can decrypt and apply it.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    Plan {
        /// The format identifier, `shoal-plan/1`.
        format: String,
        /// ID of the cluster that the plan belongs to.
        cluster: String,
        /// The time at which the plan was created.
        made_at: String,
        /// The change, encrypted with a cluster key and base64-encoded.
        sealed: String,
    }
}

responses! {
    /// The result of a dry run.
    pub struct PlanResponse {
        /// The response to each call, in order.
        #[serde(rename = "Answers")]
        pub responses: Vec<CallResponse>,
        /// The predicted effects. Present only if `forecast` was requested.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub forecast: Option<Forecast>,
        /// The plan to pass to `/shoal/v1/apply`. Present only if `forecast` was requested.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub plan: Option<Plan>,
        /// Why there is no `Plan` although `forecast` was requested.
        #[serde(rename = "NotKept", skip_serializing_if = "Option::is_none")]
        pub plan_error: Option<String>,
    }

    /// The response that a simulated request would get.
    pub struct CallResponse {
        /// The HTTP status code.
        pub status: u16,
        /// The JSON body, or null if it is empty.
        pub body: Value,
    }

    /// The predicted effects of a change.
    pub struct Forecast {
        /// Whether anything would change.
        #[serde(rename = "Changes")]
        pub has_changes: bool,
        /// The objects that would be created, changed or removed.
        pub objects: Vec<ObjectChange>,
        /// The affected services, sorted by name.
        pub services: Vec<ServiceForecast>,
        /// The cluster containers that would be rescheduled, stay on a lost node or be removed with
        /// their node, sorted by name.
        pub containers: Vec<TaskChange>,
        /// Number of affected tasks by action.
        pub tasks: TaskCounts,
        /// Time until the last task or container changes, counting only configured delays and
        /// monitor periods.
        pub seconds: f64,
        /// Whether the simulation ran to completion. It stops early for very long updates.
        #[serde(rename = "IsWhole")]
        pub is_complete: bool,
        /// Set if the cluster would lose quorum.
        #[serde(rename = "Minority")]
        pub quorum_loss: Option<QuorumLoss>,
        /// The autoscaler's decisions under the current load, for the changed services, or for all
        /// services if nothing changes.
        pub autoscaling: Vec<ScalingDecision>,
        /// The volumes that are pinned to the lost nodes, sorted by name.
        pub lost_volumes: Vec<VolumeLoss>,
    }

    /// An object that would be created, changed or removed.
    pub struct ObjectChange {
        /// The object's kind, such as `service`, `node` or `network`.
        pub kind: String,
        /// The object's name.
        pub name: String,
        /// `create`, `change` or `remove`.
        #[serde(rename = "Does")]
        pub action: String,
        /// The settings that would change.
        pub fields: Vec<FieldChange>,
        /// The ports or subnets that would be allocated to the object.
        #[serde(rename = "Gets")]
        pub allocations: Vec<String>,
    }

    /// A changed setting. Values that may contain secrets are left out.
    pub struct FieldChange {
        /// The field's path. For a service, it is that of a stack file, such as `deploy.replicas`.
        pub field: String,
        /// The old value as text. Empty if it was unset.
        pub from: String,
        /// The new value as text. Empty if it is unset.
        pub to: String,
    }

    /// The predicted outcome for a service and its tasks.
    pub struct ServiceForecast {
        /// The service's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The service's name.
        pub name: String,
        /// `create`, `change`, `remove`, or `keep` if only its tasks are affected.
        #[serde(rename = "Does")]
        pub action: String,
        /// The affected tasks.
        pub tasks: Vec<TaskChange>,
        /// The batches in which new tasks would be created.
        #[serde(rename = "Waves")]
        pub batches: Vec<Batch>,
        /// Number of running tasks over the course of the change.
        pub running: RunningCounts,
        /// The final update state if the update would pause, fail or await promotion. Otherwise
        /// empty.
        #[serde(rename = "Trouble")]
        pub update_state: String,
        /// Number of tasks still to be replaced when the simulation stopped early.
        #[serde(rename = "ToFollow")]
        pub remaining_tasks: usize,
    }

    /// The predicted outcome for a task or a cluster container.
    pub struct TaskChange {
        /// The name of the task, such as `web.1`, or of the container.
        pub name: String,
        /// `start`, `stop`, `replace`, `move`, `wait` or `stay`.
        #[serde(rename = "Does")]
        pub action: String,
        /// Name of the current node. Empty if there is none.
        pub from: String,
        /// Name of the new node. Empty if there is none.
        pub to: String,
        /// ID of the new node. Empty if there is none.
        #[serde(rename = "ToID")]
        pub to_id: String,
        /// The reason for a `wait` or `stay` action. Empty for other actions.
        #[serde(rename = "Why")]
        pub reason: String,
        /// The volumes that pin the task to its node.
        pub volumes: Vec<String>,
    }

    /// Tasks that are created together.
    pub struct Batch {
        /// Time since the change, counting only configured delays.
        pub seconds: f64,
        /// The tasks' names.
        pub tasks: Vec<String>,
    }

    /// A service's number of running tasks.
    pub struct RunningCounts {
        /// Running tasks before the change.
        pub before: u32,
        /// Lowest number of running tasks during the change.
        #[serde(rename = "Least")]
        pub minimum: u32,
        /// Running tasks after the change.
        pub after: u32,
    }

    /// Number of affected tasks by action.
    pub struct TaskCounts {
        /// Tasks that start.
        #[serde(rename = "start")]
        pub started: usize,
        /// Tasks that stop.
        #[serde(rename = "stop")]
        pub stopped: usize,
        /// Tasks that are replaced on the same node.
        #[serde(rename = "replace")]
        pub replaced: usize,
        /// Tasks that move to another node.
        #[serde(rename = "move")]
        pub moved: usize,
        /// Tasks that wait for a node.
        #[serde(rename = "wait")]
        pub waiting: usize,
        /// Tasks that stay on a node that is drained or down.
        #[serde(rename = "stay")]
        pub staying: usize,
    }

    /// The managers that would remain after a loss of quorum.
    pub struct QuorumLoss {
        /// Number of managers that would still be up.
        pub up: usize,
        /// Total number of managers.
        pub managers: usize,
    }

    /// What the autoscaler would do with a service.
    pub struct ScalingDecision {
        /// The service's name.
        pub service: String,
        /// The decision and its reason.
        pub message: String,
        /// The new replica count, or null if it stays the same.
        pub replicas: Option<u64>,
    }

    /// The result of applying a plan.
    pub struct ApplyResponse {
        /// The services that were created, changed or removed.
        pub services: Vec<AppliedService>,
        /// The nodes that are now draining.
        pub drained_nodes: Vec<DrainedNode>,
        /// The releases that were submitted.
        pub releases: Vec<AppliedRelease>,
    }

    /// A release that a plan submitted.
    pub struct AppliedRelease {
        /// The stack's name.
        pub stack: String,
        /// The release's number.
        pub number: u32,
    }

    /// A service that a plan created, changed or removed.
    pub struct AppliedService {
        /// The service's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The service's name.
        pub name: String,
        /// False if the service was removed.
        #[serde(rename = "IsThere")]
        pub exists: bool,
    }

    /// A node that a plan drained.
    pub struct DrainedNode {
        /// The node's ID.
        #[serde(rename = "ID")]
        pub id: String,
        /// The node's name.
        pub name: String,
    }
}
