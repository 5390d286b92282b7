//! Tasks. A task is one attempt to run a service's container in one slot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    ImplicitMount, Meta, NodeId, PortConfig, Protocol, Service, ServiceId, ServiceSpec, TaskId, TaskNetwork,
    TaskSpec, Timestamp, VolumeClaim, WritableMount,
};
use crate::fields::{InfoSince, Since};

/// The lifecycle state of a task, which only moves forward. The numeric values match Swarm's and
/// leave gaps for new states.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    #[default]
    New = 0,
    /// Waiting for the scheduler.
    Pending = 64,
    /// Assigned to a node.
    Assigned = 192,
    /// Accepted by its node.
    Accepted = 256,
    /// The image is being pulled and the container created.
    Preparing = 320,
    /// Ready to start.
    Ready = 384,
    Starting = 448,
    /// Running, and healthy if it has a health check.
    Running = 512,
    /// Exited on its own with code 0.
    Complete = 576,
    /// Stopped on request.
    Shutdown = 640,
    /// Failed after starting.
    Failed = 704,
    /// Failed before starting.
    Rejected = 768,
    /// Marked for deletion. Used only as a desired state.
    Remove = 800,
    /// On a node that is permanently lost.
    Orphaned = 832,
}

impl TaskState {
    /// Every state, in order.
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// Returns whether a task in this state will never run again.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Returns the name used in Docker's API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

/// The position that a task fills in its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Slot {
    /// A replica number, starting at 1.
    Replica(u64),
    /// The instance of a global service on this node.
    Node(NodeId),
}

impl Slot {
    /// Formats the slot name: `web.1`, or `web.<node id>` for a global service.
    #[must_use]
    pub fn of(self, service: &str) -> String {
        match self {
            Self::Replica(number) => format!("{service}.{number}"),
            Self::Node(node) => format!("{service}.{node}"),
        }
    }
}

/// A problem with a task's container, either current or at the time it exited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerFault {
    /// The runtime detected no problem.
    #[default]
    None,
    /// The container was OOM-killed.
    OutOfMemory,
    /// The health check failed. The container gets no more traffic and is stopped.
    Unhealthy,
}

/// A host port that the engine picked for a port published without a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChosenPort {
    pub protocol: Protocol,
    /// The port in the container.
    pub target: u16,
    /// The port on the host.
    pub published: u16,
}

/// The status of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// The engine's container ID, or the runtime's name for the container.
    pub container_id: String,
    /// Process ID on the host while the container runs.
    pub pid: Option<u32>,
    /// Exit code, once the container has exited.
    pub exit_code: Option<i64>,
    pub fault: ContainerFault,
    /// Host ports that the engine picked.
    pub ports: Vec<ChosenPort>,
    /// The mounts that the container can write to. Empty until it has started, or if unknown.
    #[serde(default, with = "InfoSince::<4>")]
    pub mounts: Vec<WritableMount>,
    /// Whether the node stops the container because its host is shutting down.
    #[serde(with = "InfoSince::<5>")]
    pub is_host_stopping: bool,
}

/// The observed state of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub state: TaskState,
    /// When the task entered this state, by the reporter's clock.
    pub at: Timestamp,
    /// Describes what the task is doing or waiting for.
    pub message: String,
    /// Error text, or empty. Before the container starts, it describes what blocks the task. While
    /// it runs, it describes why it is being stopped.
    pub error: String,
    pub container: Option<ContainerStatus>,
}

impl TaskStatus {
    /// Returns whether the node has stopped the task because its host was shutting down.
    #[must_use]
    pub fn has_stopped_with_host(&self) -> bool {
        let is_marked = self.container.as_ref().is_some_and(|container| container.is_host_stopping);

        // The format of version 0.4 has only this text.
        is_marked || self.error.starts_with("the host is shutting down")
    }

    /// Returns whether the container has started and not yet exited.
    #[must_use]
    pub fn has_started(&self) -> bool {
        let has_process = self.container.as_ref().is_some_and(|container| container.pid.is_some());
        self.state == TaskState::Running || self.state == TaskState::Starting && has_process
    }

    /// Returns the writable mounts that the node has reported.
    #[must_use]
    pub fn mounts(&self) -> &[WritableMount] {
        self.container.as_ref().map_or(&[], |container| &container.mounts)
    }

    fn has(&self, fault: ContainerFault) -> bool {
        self.container.as_ref().is_some_and(|container| container.fault == fault)
    }

    /// Returns whether the container is still running but has failed its health check.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.has_started() && self.has(ContainerFault::Unhealthy)
    }
}

/// The rules by which a task whose container has started becomes [`TaskState::Running`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Startup {
    /// It waits for the engine's health check, and fails if the container becomes unhealthy first.
    #[default]
    Swarm,
    /// It waits for its health check, however often that fails. Without one, it waits for its port.
    Compose {
        /// Whether the slot had a running task, which has initialized the data.
        is_replacement: bool,
        /// Whether only the engine's own checks count, because a proxy ignores a container until the
        /// engine reports it as healthy.
        awaits_engine: bool,
    },
}

impl Startup {
    #[must_use]
    pub const fn is_compose(self) -> bool {
        matches!(self, Self::Compose { .. })
    }
}

/// Minimum run time for a task to count as stable, however short its restart delay was.
const STABLE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub meta: Meta,
    pub id: TaskId,
    pub service_id: ServiceId,
    /// The service's name when the task was created. For a one-off job, it is the parent's.
    pub service_name: Arc<str>,
    pub slot: Slot,
    /// The assigned node, once the task is scheduled.
    pub node_id: Option<NodeId>,
    /// Shared by all tasks of the same service revision.
    pub spec: Arc<TaskSpec>,
    /// The service's spec version that the task was created from.
    pub spec_version: u64,
    /// Host-mode ports that the task occupies on its node.
    pub ports: Vec<PortConfig>,
    /// Network attachments, filled in when the task is scheduled. Set only by `State::apply`.
    pub networks: Vec<TaskNetwork>,
    /// The task of [`TaskSpec::network_owner`] whose network namespace it joins. Set only by
    /// `State::apply`.
    #[serde(default, with = "Since::<5>")]
    pub joined_task: Option<TaskId>,
    /// The data that the task must find in the volumes that pin it, by name. Set only by
    /// `State::apply`.
    pub volumes: BTreeMap<String, VolumeClaim>,
    /// The mounts of those `volumes` that the spec does not name. Set only by `State::apply`.
    #[serde(default, with = "Since::<4>")]
    pub implicit_volumes: BTreeMap<String, ImplicitMount>,
    /// Follows from the dialect of the service's stack. Set only by `State::apply`.
    #[serde(default, with = "Since::<5>")]
    pub startup: Startup,
    /// Whether one of its [checkouts](crate::Mount::checkout) was already meant to have another upload when
    /// the task was created. Set only by `State::apply`.
    #[serde(default, with = "Since::<5>")]
    pub has_outdated_files: bool,
    /// Desired state: `Ready` (prepare but do not start), `Running`, `Shutdown`, `Failed` (no
    /// further retries) or `Remove`.
    pub desired: TaskState,
    /// End of the restart delay, if the slot's previous task exited on its own. The task is not
    /// scheduled before then.
    pub start_after: Option<Timestamp>,
    /// Number of consecutive short-lived tasks before this one in the slot, which drives the
    /// restart backoff. Reset once this task [is stable](Self::is_stable). Tracked only by
    /// managers.
    pub restarts: u32,
    /// Number of earlier tasks in the slot that exited on their own since the spec changed, within
    /// the restart policy's `window` if it has one. Compared with `max_attempts`. Tracked only by
    /// managers.
    pub attempts: u32,
    pub status: TaskStatus,
}

impl Task {
    /// Returns a task without an ID, which shows how the templates of `spec` expand in a slot.
    #[must_use]
    pub fn sample(service_id: ServiceId, spec: &ServiceSpec, slot: Slot) -> Self {
        Self::new(TaskId::default(), service_id, &spec.name, slot, Arc::clone(&spec.task))
    }

    /// Creates the first task of a slot, unscheduled and with desired state `Running`.
    #[must_use]
    pub fn new(
        id: TaskId,
        service_id: ServiceId,
        service_name: &str,
        slot: Slot,
        spec: Arc<TaskSpec>,
    ) -> Self {
        Self {
            meta: Meta::default(),
            id,
            service_id,
            service_name: service_name.into(),
            slot,
            node_id: None,
            spec,
            spec_version: 1,
            ports: Vec::new(),
            networks: Vec::new(),
            joined_task: None,
            volumes: BTreeMap::new(),
            implicit_volumes: BTreeMap::new(),
            startup: Startup::default(),
            has_outdated_files: false,
            desired: TaskState::Running,
            start_after: None,
            restarts: 0,
            attempts: 0,
            status: TaskStatus { state: TaskState::Pending, ..TaskStatus::default() },
        }
    }

    /// Returns the service name in the container's name and labels, by which tools find replicas.
    #[must_use]
    pub fn public_service_name(&self) -> &str {
        self.spec.job_name.as_deref().unwrap_or(&self.service_name)
    }

    /// Returns `web.1`, or `web.<node id>` for a global service.
    #[must_use]
    pub fn slot_name(&self) -> String {
        self.slot.of(self.public_service_name())
    }

    /// Returns the container name, such as `web.1.<task id>`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}", self.slot_name(), self.id)
    }

    /// Returns whether the task is stable: its container has been running, with no change to the
    /// task, for at least its restart delay and at least `STABLE_AFTER`.
    ///
    /// Uses only manager timestamps. Startup time does not count, because a slow host or a large
    /// image makes it long even for a task that crashes at once.
    #[must_use]
    pub fn is_stable(&self, now: Timestamp) -> bool {
        let held_back = self.start_after.map_or(Duration::ZERO, |at| at.since(self.meta.created_at));
        self.status.has_started() && now.since(self.meta.updated_at) >= held_back.max(STABLE_AFTER)
    }

    /// Returns whether the task is meant to run and has not terminated.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.desired <= TaskState::Running && !self.status.state.is_terminal()
    }

    /// Returns whether the task is unhealthy but has not exited yet. It gets no traffic and is
    /// being stopped.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.status.is_unhealthy()
    }

    /// Returns whether the container runs and has never been ready, for which its node does not stop it.
    #[must_use]
    pub fn awaits_readiness(&self) -> bool {
        self.startup.is_compose() && self.status.state == TaskState::Starting && self.status.has_started()
    }

    /// Returns the status message, or what the task waits for if its node has only reported the start.
    #[must_use]
    pub fn status_message(&self) -> &str {
        let is_plain = self.awaits_readiness() && self.status.message == TaskState::Starting.as_str();
        if is_plain { "started, but not healthy yet" } else { &self.status.message }
    }

    /// Returns whether the task is running and not unhealthy.
    #[must_use]
    pub fn is_running_healthy(&self) -> bool {
        self.status.state == TaskState::Running && !self.is_unhealthy()
    }

    /// Returns whether the task was assigned to a node that did not reject it, so its container may
    /// have started.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        self.status.state >= TaskState::Assigned && self.status.state != TaskState::Rejected
    }

    /// Returns whether the task may hold resources on its node: it is assigned and not known to
    /// have terminated.
    #[must_use]
    pub fn occupies_node(&self) -> bool {
        self.node_id.is_some() && self.status.state >= TaskState::Assigned && !self.status.state.is_terminal()
    }
}

/// Returns whether `task` belongs in the assignments of `node`.
///
/// Includes tasks that must stop, so that the node stops them, and terminated tasks, so that it
/// keeps their logs for as long as they are in the task history.
#[must_use]
pub fn is_assigned_to_node(task: &Task, node: NodeId) -> bool {
    let is_remembered = || {
        let state = task.status.state;
        state.is_terminal() && state != TaskState::Orphaned && task.desired < TaskState::Remove
    };
    task.node_id == Some(node) && (task.occupies_node() || is_remembered())
}

/// Returns whether the task was created since the service's task spec last changed. For a job, this
/// means that it belongs to the current run.
#[must_use]
pub fn has_latest_spec(service: &Service, task: &Task) -> bool {
    task.spec_version >= service.task_spec_version
}
