//! Commands: transactions over the state. Everything random or timed in them was decided by the proposer.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{
    AttachmentId, Cluster, Content, ContentId, ManagerStatus, Network, NetworkAttachment, NetworkId,
    NextRoot, Node, NodeDescription, NodeId, NodeSpec, NodeStatus, NodeTrust, Note, PinChange, PortConfig,
    Role, Rollout, RootDigest, ScaleStatus, ScheduleStatus, Service, ServiceId, ServiceSpec, Slot,
    StopRecord, Task, TaskId, TaskState, TaskStatus, Timestamp, UnlockKey, UpdateFailure, UpdateStatus,
    VolumeCopy,
};
use crate::release::{self, Feature, Release};

/// Names any object of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectId {
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
    Network(NetworkId),
    Attachment(AttachmentId),
    Content(ContentId),
}

/// What a command relies on. If one does not hold, nothing of the command is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// The object's specification still has this version.
    SpecVersion(ObjectId, u64),
    /// The object has not changed at all since this revision.
    Revision(ObjectId, u64),
    Exists(ObjectId),
    Absent(ObjectId),
    /// The node's specification still has this version, and the node is ready: what is placed on it may be.
    Placeable(NodeId, u64),
    /// The node's certificate still carries this role.
    Role(NodeId, Role),
}

/// One change. Each names its object; what the object must be beforehand is checked by `Expect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Create or replace the cluster object (counts as a change of its spec).
    Cluster(Box<Cluster>),
    /// Create a node, or take one in again under its id.
    NodeCreate(Box<Node>),
    /// The user's settings of a node.
    NodeSpec(NodeId, NodeSpec),
    /// What the node reports of itself.
    NodeDescription(NodeId, NodeDescription),
    NodeStatus(NodeId, NodeStatus),
    /// The role that its newest certificate carries.
    NodeRole(NodeId, Role),
    /// Its address as a voter, or none.
    NodeManager(NodeId, Option<ManagerStatus>),
    /// The node leaves for good: its id is refused from now on.
    NodeRemove(NodeId),
    /// Create a service. Refused if the name is taken.
    ServiceCreate(Box<Service>),
    /// A new specification; the old one is kept as the previous. Refused if the name is taken.
    ServiceSpec(ServiceId, ServiceSpec),
    /// How far its update is.
    ServiceUpdate(ServiceId, Option<UpdateStatus>),
    /// The service goes; its tasks are then removed by the orchestrator.
    ServiceRemove(ServiceId),
    TaskCreate(Arc<Task>),
    /// Place a task: ignored unless it waits for that and shall still run.
    TaskAssign {
        id: TaskId,
        node: NodeId,
        /// Ports that it takes there.
        ports: Vec<PortConfig>,
        message: String,
        at: Timestamp,
    },
    /// What a task shall become; moves only forward, but for Ready.
    TaskDesired(TaskId, TaskState),
    /// What a task is, as reported by its node or (lost, rejected) by the leader; an older state is ignored,
    /// the same state with another message is taken.
    TaskStatus(TaskId, TaskStatus),
    TaskRemove(TaskId),
    /// Create a network. Refused if the name or the addresses are taken.
    NetworkCreate(Box<Network>),
    /// The network goes. Refused while somebody is in it.
    NetworkRemove(NetworkId),
    /// Put a standalone container into further networks. Refused if one of them is not attachable, or is full.
    Attach {
        id: AttachmentId,
        /// The node whose engine has it.
        node: NodeId,
        networks: Vec<NetworkAttachment>,
    },
    /// Which container of its node's engine it is, and its name there.
    AttachmentContainer {
        id: AttachmentId,
        /// The engine's id.
        container: String,
        /// The engine's name.
        name: String,
    },
    /// It leaves a network, or all. One that is gone is fine.
    Detach {
        id: AttachmentId,
        /// None means all.
        network: Option<NetworkId>,
    },
    /// Create a task from the specification that its service has now. Refused if the service is gone.
    TaskOfService(NewTask),
    /// Nothing of a removed network is left on a node: its ranges may be given to others once that is so everywhere.
    NetworkCleared {
        network: NetworkId,
        node: NodeId,
    },
    /// Create a secret or a config. Refused if the name is taken.
    ContentCreate(Box<Content>),
    /// Other labels; nothing else of it ever changes.
    ContentLabels(ContentId, BTreeMap<String, String>),
    ContentRemove(ContentId),
    /// How far the schedule of a service is, or that it has none any more. Refused unless the last change was the one of revision `since` (0 for
    /// none). A run without versions begins with it.
    Schedule {
        service: ServiceId,
        since: u64,
        status: Option<Box<ScheduleStatus>>,
    },
    /// Create a task from the specification that its service has now, in the run of a scheduled job that has this version.
    TaskOfRun(NewTask, u64),
    /// Tasks of lower priority make room on a node for one that waits. Ignored if that one waits no more.
    Preempt {
        task: TaskId,
        node: NodeId,
        victims: Vec<TaskId>,
    },
    /// What the managers' folders are locked with, or nothing. Written together with the cluster object, whose event tells of it.
    UnlockKey(Option<UnlockKey>),
    /// How far a service's new release is beside the old one; none once there is one release again.
    Rollout(ServiceId, Option<Rollout>),
    /// Create a task of the release that another task is of, though its service has a newer one. Refused if that task is gone.
    TaskLike(TaskId, NewTask),
    /// Have every node get a certificate of another root, or go back to the present one.
    RootRotate(Box<RootChange>),
    /// What a node proves itself by and trusts, as it said. Ignored if there never was another root.
    NodeTrust(NodeId, NodeTrust),
    /// The next root becomes the present one, and the join tokens change. Ignored unless it is this one, and every node has a certificate
    /// of it.
    RootReplace(RootDigest),
    /// The rotation is over. Ignored while some node trusts another root than the present one.
    RootRotationEnd,
    /// Somebody left the managers, and knows the key of the root.
    RootKeyExposed,
    /// Create a task of the release that a rollback of its service leads to, while two releases run. Refused if there is none.
    TaskOfFormer(NewTask),
    /// Give a replicated service the number of tasks that its load asks for.
    Scale(ServiceId, ScaleStatus),
    /// What the writes before it in the same command did to an object, and who did it. What concerns an object that is gone belongs to the
    /// cluster.
    Note(ObjectId, Box<Note>),
    /// Create a task from the specification that its service has now, beside one that ends once the new one runs.
    Succeed(TaskId, NewTask),
    /// Changes to the named volumes of a node. An empty change records that the node has none.
    NodeVolumes {
        node: NodeId,
        added: Vec<(String, VolumeCopy)>,
        removed: Vec<String>,
    },
    /// Sets or removes the node on which a service uses a volume.
    VolumePin(Box<PinChange>),
    /// Records why a task is stopped. The first reason is kept.
    TaskStopped(TaskId, Box<StopRecord>),
}

/// Another root for the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootChange {
    /// The root that signed the next one.
    pub present: RootDigest,
    /// None: nodes that have a certificate of another root go back to the present one.
    pub next: Option<NextRoot>,
    /// See [`crate::model::RootRotation::forced`].
    pub forced: u64,
}

/// A task as the log holds it: what it runs is named by its service, not repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    pub id: TaskId,
    /// Whose task it is, and whose specification it gets.
    pub service: ServiceId,
    pub slot: Slot,
    /// Running, or Ready: held back.
    pub desired: TaskState,
    /// See [`Task::start_after`].
    pub start_after: Option<Timestamp>,
    /// See [`Task::restarts`].
    pub restarts: u32,
    /// See [`Task::attempts`].
    pub attempts: u32,
    /// What it waits for.
    pub message: String,
}

impl Write {
    /// What it needs of all who read it; none if every release can. A variant that is appended here, or to an enum of what a write
    /// carries, names its row in the table of features.
    #[must_use]
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::ServiceUpdate(_, Some(update)) if update.state.awaits_promotion() => {
                Some(Feature::Canaries)
            }
            Self::ServiceUpdate(_, Some(update))
                if matches!(update.state.failure(), Some(UpdateFailure::Errors { .. })) =>
            {
                Some(Feature::Healing)
            }
            Self::Scale(..) => Some(Feature::Autoscaling),
            Self::Succeed(..) => Some(Feature::Healing),
            Self::Note(..) | Self::TaskStopped(..) => Some(Feature::Changes),
            Self::NodeVolumes { .. } | Self::VolumePin(_) => Some(Feature::Volumes),
            Self::Rollout(..) | Self::TaskLike(..) | Self::TaskOfFormer(_) => Some(Feature::Canaries),
            Self::Cluster(cluster) => Feature::of_node_or_cluster_labels(&cluster.spec.labels),
            Self::NodeSpec(_, spec) => Feature::of_node_or_cluster_labels(&spec.labels),
            Self::NodeCreate(_)
            | Self::NodeDescription(..)
            | Self::NodeStatus(..)
            | Self::NodeRole(..)
            | Self::NodeManager(..)
            | Self::NodeRemove(_)
            | Self::ServiceUpdate(..)
            | Self::ServiceRemove(_)
            | Self::TaskCreate(_)
            | Self::TaskAssign { .. }
            | Self::TaskDesired(..)
            | Self::TaskStatus(..)
            | Self::TaskRemove(_)
            | Self::NetworkCreate(_)
            | Self::NetworkRemove(_)
            | Self::Attach { .. }
            | Self::AttachmentContainer { .. }
            | Self::Detach { .. }
            | Self::TaskOfService(_)
            | Self::NetworkCleared { .. }
            | Self::ContentCreate(_)
            | Self::ContentLabels(..)
            | Self::ContentRemove(_) => None,
            // What a label asks for is refused with it, not only once it comes to that.
            Self::ServiceCreate(service) => Feature::of_labels(&service.spec.labels),
            Self::ServiceSpec(_, spec) => Feature::of_labels(&spec.labels),
            Self::Schedule { .. } | Self::TaskOfRun(..) => Some(Feature::Schedules),
            Self::Preempt { .. } => Some(Feature::Priorities),
            Self::UnlockKey(_) => Some(Feature::Autolock),
            Self::RootRotate(_)
            | Self::NodeTrust(..)
            | Self::RootReplace(_)
            | Self::RootRotationEnd
            | Self::RootKeyExposed => Some(Feature::CaRotation),
        }
    }

    /// The oldest release that can read it, or that the cluster shall have by it.
    #[must_use]
    pub fn needs(&self) -> Release {
        let needs = self.feature().map_or(Release::EARLIEST, Feature::since);
        match self {
            Self::Cluster(cluster) => release::of_labels(&cluster.spec.labels).unwrap_or_default().max(needs),
            _ => needs,
        }
    }

    /// Bytes that it takes in the log at most. None for writes that carry a whole object, which are as large as what
    /// users made of it.
    #[must_use]
    pub fn bytes_max(&self) -> Option<usize> {
        /// Ids, numbers, times and lengths of any of them.
        const FIXED: usize = 160;
        let port = |port: &PortConfig| 24 + port.name.len() + port.at.len() * 24;
        Some(match self {
            Self::TaskDesired(..)
            | Self::TaskRemove(_)
            | Self::NodeRole(..)
            | Self::NodeRemove(_)
            | Self::ServiceRemove(_)
            | Self::NetworkRemove(_)
            | Self::NetworkCleared { .. }
            | Self::ContentRemove(_)
            | Self::UnlockKey(_)
            | Self::RootReplace(_)
            | Self::RootRotationEnd
            | Self::RootKeyExposed
            | Self::Detach { .. }
            | Self::Rollout(..) => FIXED,
            Self::TaskOfService(task)
            | Self::TaskOfRun(task, _)
            | Self::TaskLike(_, task)
            | Self::Succeed(_, task)
            | Self::TaskOfFormer(task) => FIXED + task.message.len(),
            Self::Scale(_, status) => FIXED + status.why.len(),
            Self::Note(_, note) => FIXED + note.bytes(),
            Self::TaskStopped(_, record) => FIXED + record.reason.len(),
            Self::VolumePin(change) => FIXED + change.volume.len() + change.service.len(),
            Self::Preempt { victims, .. } => FIXED + victims.len() * 20,
            Self::Schedule { status, .. } => FIXED + status.as_ref().map_or(0, |status| status.bytes_max()),
            Self::TaskAssign { ports, message, .. } => {
                FIXED + message.len() + ports.iter().map(port).sum::<usize>()
            }
            Self::TaskStatus(_, status) => {
                let container = status.container.as_ref();
                let container = container.map_or(0, |it| it.container_id.len() + it.ports.len() * 8);
                FIXED + status.message.len() + status.error.len() + container
            }
            Self::NodeTrust(_, trust) => FIXED + size_of_val(&*trust.roots),
            Self::NodeStatus(_, status) => FIXED + status.message.len(),
            Self::NodeManager(_, manager) => FIXED + manager.as_ref().map_or(0, |manager| manager.addr.len()),
            Self::ServiceUpdate(_, update) => FIXED + update.as_ref().map_or(0, UpdateStatus::text_bytes),
            Self::AttachmentContainer { container, name, .. } => FIXED + container.len() + name.len(),
            Self::Cluster(_)
            | Self::NodeCreate(_)
            | Self::NodeSpec(..)
            | Self::NodeDescription(..)
            | Self::ServiceCreate(_)
            | Self::ServiceSpec(..)
            | Self::TaskCreate(_)
            | Self::NetworkCreate(_)
            | Self::Attach { .. }
            | Self::ContentCreate(_)
            | Self::ContentLabels(..)
            | Self::NodeVolumes { .. }
            | Self::RootRotate(_) => return None,
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// If set, the entry must be of this raft term: a leader's actors act only under their own term.
    pub term: Option<u64>,
    /// When it was proposed, by the proposer's clock.
    pub at: Timestamp,
    pub expects: Vec<Expect>,
    pub writes: Vec<Write>,
}

impl Command {
    /// The oldest release that can read it.
    #[must_use]
    pub fn needs(&self) -> Release {
        self.writes.iter().map(Write::needs).max().unwrap_or_default()
    }
}
