//! A task: one attempt to run one container of a service in one slot.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Meta, NodeId, PortConfig, Protocol, ServiceId, TaskId, TaskNetwork, TaskSpec, Timestamp};

/// Where a task stands. Only moves forward; the numbers are Swarm's and leave room between.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    #[default]
    New = 0,
    /// Waits for the scheduler.
    Pending = 64,
    /// Given to a node.
    Assigned = 192,
    /// The node took it.
    Accepted = 256,
    /// Its image and container are made.
    Preparing = 320,
    /// Could start now.
    Ready = 384,
    Starting = 448,
    /// Runs, and is healthy where it has a health check.
    Running = 512,
    /// Ended by itself with exit code 0.
    Complete = 576,
    /// Stopped because it was asked to.
    Shutdown = 640,
    /// Failed after its start.
    Failed = 704,
    /// Failed before its start.
    Rejected = 768,
    /// To be removed; a desired state only.
    Remove = 800,
    /// On a node that is lost for good.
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

    /// Whether a task in this state will never run (again).
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// The name in Docker's API.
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

/// The place in its service that a task fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Slot {
    /// One of the replicas, from 1.
    Replica(u64),
    /// The copy of a global service on this node.
    Node(NodeId),
}

impl Slot {
    /// `web.1`, or `web.<node id>` for a global service of this name.
    #[must_use]
    pub fn of(self, service: &str) -> String {
        match self {
            Self::Replica(number) => format!("{service}.{number}"),
            Self::Node(node) => format!("{service}.{node}"),
        }
    }
}

/// What is wrong with a task's container, or was when it ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerFault {
    /// Nothing that the runtime could tell.
    #[default]
    None,
    /// The kernel killed it for lack of memory.
    OutOfMemory,
    /// Its health check failed: it takes no more traffic, and is stopped.
    Unhealthy,
}

/// A port that the engine chose on the host, for one that was published without a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChosenPort {
    pub protocol: Protocol,
    /// The port in the container.
    pub target: u16,
    /// The port on the host.
    pub published: u16,
}

/// What is known of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredContainer", into = "StoredContainer")]
pub struct ContainerStatus {
    /// The engine's id of the container, or the runtime's name for it.
    pub container_id: String,
    /// Process id on its host, while it runs.
    pub pid: Option<u32>,
    /// Exit code, once it has ended.
    pub exit_code: Option<i64>,
    pub fault: ContainerFault,
    /// Ports of its host that the engine chose.
    pub ports: Vec<ChosenPort>,
}

/// As it is stored. The first version of the state knows no ports: their place is that of the fault, whose numbers stay.
#[derive(Serialize, Deserialize)]
struct StoredContainer {
    container_id: String,
    pid: Option<u32>,
    exit_code: Option<i64>,
    fault: StoredFault,
}

#[derive(Serialize, Deserialize)]
enum StoredFault {
    None,
    OutOfMemory,
    Unhealthy,
    WithPorts(ContainerFault, Vec<ChosenPort>),
}

impl From<ContainerStatus> for StoredContainer {
    fn from(status: ContainerStatus) -> Self {
        let ContainerStatus { container_id, pid, exit_code, fault, ports } = status;
        let fault = match fault {
            fault if !ports.is_empty() => StoredFault::WithPorts(fault, ports),
            ContainerFault::None => StoredFault::None,
            ContainerFault::OutOfMemory => StoredFault::OutOfMemory,
            ContainerFault::Unhealthy => StoredFault::Unhealthy,
        };
        Self { container_id, pid, exit_code, fault }
    }
}

impl From<StoredContainer> for ContainerStatus {
    fn from(stored: StoredContainer) -> Self {
        let StoredContainer { container_id, pid, exit_code, fault } = stored;
        let (fault, ports) = match fault {
            StoredFault::None => (ContainerFault::None, Vec::new()),
            StoredFault::OutOfMemory => (ContainerFault::OutOfMemory, Vec::new()),
            StoredFault::Unhealthy => (ContainerFault::Unhealthy, Vec::new()),
            StoredFault::WithPorts(fault, ports) => (fault, ports),
        };
        Self { container_id, pid, exit_code, fault, ports }
    }
}

/// The observed state of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub state: TaskState,
    /// When it got there, by the reporter's clock.
    pub at: Timestamp,
    /// Why it waits, or what it does.
    pub message: String,
    /// What went wrong; empty if nothing. Of a task whose container was not started yet: what holds it up. Of one whose
    /// container runs: why it is being stopped.
    pub error: String,
    pub container: Option<ContainerStatus>,
}

impl TaskStatus {
    /// Whether its container was started and has not ended.
    #[must_use]
    pub fn has_started(&self) -> bool {
        let has_process = self.container.as_ref().is_some_and(|container| container.pid.is_some());
        self.state == TaskState::Running || self.state == TaskState::Starting && has_process
    }

    fn has(&self, fault: ContainerFault) -> bool {
        self.container.as_ref().is_some_and(|container| container.fault == fault)
    }

    /// Whether something went wrong with what was started, and it has not ended yet.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.has_started() && self.has(ContainerFault::Unhealthy)
    }
}

/// A task that ran for less did not last, however short the delay before it was.
const LASTED_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub meta: Meta,
    pub id: TaskId,
    pub service_id: ServiceId,
    /// Name of the service when the task was made.
    pub service_name: Arc<str>,
    pub slot: Slot,
    /// Where it runs, once it is placed.
    pub node_id: Option<NodeId>,
    /// What it runs; shared between the tasks of a service's version.
    pub spec: Arc<TaskSpec>,
    /// The service's spec version that it was made from.
    pub spec_version: u64,
    /// Ports that it takes on its node (mode host).
    pub ports: Vec<PortConfig>,
    /// Its places in its networks, once it is placed. Set by `apply` alone.
    pub networks: Vec<TaskNetwork>,
    /// What it shall become: Ready (hold before the start), Running, Shutdown or Remove.
    pub desired: TaskState,
    /// Not placed before then: its slot's last task ended by itself, and this one waits for the restart delay.
    pub start_after: Option<Timestamp>,
    /// How many tasks of the slot ended by themselves before this one, one after the other and soon after they began: it
    /// makes the restart delay grow. None once this one [has lasted](Self::has_lasted). The managers' own account, which nodes do not
    /// keep.
    #[serde(skip)]
    pub restarts: u32,
    /// How many tasks of the slot ended by themselves before this one since its specification changed, however long they
    /// lasted: what the restart policy's most attempts are compared with. As above.
    #[serde(skip)]
    pub attempts: u32,
    pub status: TaskStatus,
}

impl Task {
    /// A first task in this slot, which shall run and is placed nowhere yet.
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
            desired: TaskState::Running,
            start_after: None,
            restarts: 0,
            attempts: 0,
            status: TaskStatus { state: TaskState::Pending, ..TaskStatus::default() },
        }
    }

    /// `web.1`, or `web.<node id>` for a global service.
    #[must_use]
    pub fn slot_name(&self) -> String {
        self.slot.of(&self.service_name)
    }

    /// `web.1.<task id>`: the name of its container.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}", self.slot_name(), self.id)
    }

    /// Whether its container has run, with nothing new since its last change, for at least as long as it had been held back. All times are
    /// the managers' own. What came before it ran does not count: on a slow host, or with a large image, that takes long however soon
    /// the task ends.
    #[must_use]
    pub fn has_lasted(&self, now: Timestamp) -> bool {
        let held_back = self.start_after.map_or(Duration::ZERO, |at| at.since(self.meta.created_at));
        self.status.has_started() && now.since(self.meta.updated_at) >= held_back.max(LASTED_MIN)
    }

    /// Whether it shall run and can still do so.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.desired <= TaskState::Running && !self.status.state.is_terminal()
    }

    /// Whether it was found unhealthy and has not ended yet: it gets no traffic any more, and is being stopped.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.status.is_unhealthy()
    }

    /// Whether it runs, and as it should.
    #[must_use]
    pub fn runs_well(&self) -> bool {
        self.status.state == TaskState::Running && !self.is_unhealthy()
    }

    /// Whether it was assigned to a node that did not reject it, so its container may have started.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        self.status.state >= TaskState::Assigned && self.status.state != TaskState::Rejected
    }

    /// Whether it holds (or may hold) resources on its node: placed and not known to have ended.
    #[must_use]
    pub fn occupies_node(&self) -> bool {
        self.node_id.is_some() && self.status.state >= TaskState::Assigned && !self.status.state.is_terminal()
    }
}
