//! Commands, which are transactions on the state. The proposer supplies all timestamps and random
//! values.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use shoal_model::{
    AttachmentId, AuditRecord, Cluster, ClusterVolume, Content, ContentId, ImageCheck, KeyDigest,
    Maintenance, ManagerStatus, Network, NetworkAttachment, NetworkId, NextRoot, Node, NodeDescription,
    NodeId, NodeSpec, NodeStatus, NodeTrust, ObjectId, PinChange, PortConfig, Role, Rollout, RootDigest,
    ScaleStatus, ScheduleStatus, Service, ServiceId, ServiceSpec, StopRecord, TaskId, TaskState, TaskStatus,
    Timestamp, UnlockKey, UpdateStatus, VolumeCopy,
};

use super::{ContainerWrite, NewTask};
use crate::tables::auth::{RemoteApi, TokenWrite};
use crate::tables::backup::BackupWrite;
use crate::tables::catalog::CatalogWrite;
use crate::tables::departures::DepartureWrite;
use crate::tables::ingress::IngressWrite;
use crate::tables::kv::KvWrite;
use crate::tables::notifications::NotificationWrite;
use crate::tables::peering::PeerWrite;
use crate::tables::protection::ProtectionWrite;
use crate::tables::releases::ReleaseWrite;
use crate::tables::sources::SourceWrite;
use crate::tables::stacks::StackWrite;
use crate::tables::tenancy::Tenant;
use crate::tables::uploads::UploadWrite;

/// A precondition of a command. If any fails, the whole command is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// The object's specification still has this version.
    SpecVersion(ObjectId, u64),
    /// The object's `Meta::revision` still has this value, so neither its spec nor its status has
    /// changed.
    Revision(ObjectId, u64),
    Exists(ObjectId),
    Absent(ObjectId),
    /// The node is ready and its spec still has this version, so tasks may be placed on it.
    Placeable(NodeId, u64),
    /// The node's certificate still carries this role.
    Role(NodeId, Role),
    /// The command is from a user of this tenant, and changes only its objects.
    Tenant(String),
    /// The stack's newest release has this number, or it has none if that is 0. It must accompany a
    /// [`Write::Release`], which keeps it from older managers.
    LatestRelease {
        stack: String,
        number: u32,
    },
}

/// A single change to the state. Preconditions are expressed separately with `Expect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Creates or replaces the cluster object. Counts as a spec change.
    Cluster(Box<Cluster>),
    /// Creates a node. Rejected if the ID exists or belongs to a removed node.
    NodeCreate(Box<Node>),
    /// Sets the node's user-defined settings.
    NodeSpec(NodeId, NodeSpec),
    /// Sets the node's self-reported description.
    NodeDescription(NodeId, NodeDescription),
    NodeStatus(NodeId, NodeStatus),
    /// Sets the role of the node's newest certificate.
    NodeRole(NodeId, Role),
    /// Sets or clears the node's manager status, which holds its Raft address.
    NodeManager(NodeId, Option<ManagerStatus>),
    /// Removes a node permanently. Its ID is rejected from then on.
    NodeRemove(NodeId),
    /// Creates a service. Rejected if the name is taken.
    ServiceCreate(Box<Service>),
    /// Updates a service's spec and keeps a previous spec for rollback. Rejected if the name is
    /// taken.
    ServiceSpec(ServiceId, ServiceSpec),
    /// Sets the status of a service's rolling update. The start of an automatic rollback also
    /// discards the previous spec, so that no later rollback deploys the revision that has failed.
    ServiceUpdate(ServiceId, Option<UpdateStatus>),
    /// Removes a service. The orchestrator removes its tasks afterwards.
    ServiceRemove(ServiceId),
    /// Creates a task. Rejected if the ID exists, or if the source of its spec or the task that it
    /// replaces was removed.
    TaskCreate(NewTask),
    /// Assigns a task to a node. Ignored unless the task is pending and should still run.
    TaskAssign {
        id: TaskId,
        node: NodeId,
        /// Host ports that the task uses on the node.
        ports: Vec<PortConfig>,
        message: String,
        at: Timestamp,
    },
    /// Sets a task's desired state. Ignored unless it moves forward.
    TaskDesired(TaskId, TaskState),
    /// Sets a task's observed status, as reported by its node or, if lost or rejected, by the
    /// leader. Ignored if the state would move backwards or is already terminal. The same state
    /// with a new message is accepted.
    TaskStatus(TaskId, TaskStatus),
    TaskRemove(TaskId),
    /// Creates a network. Rejected if the name or a subnet is taken.
    NetworkCreate(Box<Network>),
    /// Removes a network. Rejected while it is in use.
    NetworkRemove(NetworkId),
    /// Attaches a standalone container to more networks. Rejected if one is full or not attachable.
    Attach {
        id: AttachmentId,
        /// The node that runs the container.
        node: NodeId,
        networks: Vec<NetworkAttachment>,
        /// Static addresses, each for the network that contains it. Rejected if one is in use.
        addresses: Vec<IpAddr>,
    },
    /// Records which engine container an attachment belongs to.
    AttachmentContainer {
        id: AttachmentId,
        /// The container ID.
        container: String,
        /// The container name.
        name: String,
    },
    /// Detaches a standalone container from one or all networks. A missing attachment is ignored.
    Detach {
        id: AttachmentId,
        /// The network to leave, or `None` for all.
        network: Option<NetworkId>,
    },
    /// Records that a node has cleaned up a removed network. The subnets can be reused once all
    /// nodes have.
    NetworkCleared {
        network: NetworkId,
        node: NodeId,
    },
    /// Creates a secret or config. Rejected if the name is taken.
    ContentCreate(Box<Content>),
    /// Replaces the labels of a secret or config, which is otherwise immutable.
    ContentLabels(ContentId, BTreeMap<String, String>),
    ContentRemove(ContentId),
    /// Sets or clears a service's schedule status. Rejected unless the current status has revision
    /// `since` (0 if there is none). If the newest run in `status` has not started yet, this write
    /// starts it and assigns its range of spec versions.
    Schedule {
        service: ServiceId,
        since: u64,
        status: Option<Box<ScheduleStatus>>,
    },
    /// Stops lower-priority tasks on a node to free capacity for `task`. Ignored if `task` is no
    /// longer pending.
    Preempt {
        task: TaskId,
        node: NodeId,
        victims: Vec<TaskId>,
    },
    /// Sets or clears the autolock key. Written together with the cluster object, whose event
    /// signals the change.
    UnlockKey(Option<UnlockKey>),
    /// Sets the progress of a rollout, or clears it once only one revision remains.
    Rollout(ServiceId, Option<Rollout>),
    /// Starts a root CA rotation, or cancels one and returns to the current root.
    RootRotate(Box<RootChange>),
    /// Records a node's reported certificate issuer and trusted roots. Ignored if the root has
    /// never been rotated.
    NodeTrust(NodeId, NodeTrust),
    /// Makes the next root the current one and replaces the join tokens. Ignored unless the digest
    /// matches and every node has a certificate from that root.
    RootReplace(RootDigest),
    /// Completes the rotation. Ignored while any node still trusts an old root.
    RootRotationEnd,
    /// Records that a manager was demoted or removed, so that a former manager has the root CA key.
    RootKeyExposed,
    /// Sets a replicated service's replica count on behalf of the autoscaler.
    Scale(ServiceId, ScaleStatus),
    /// Records the named volumes that were added to or removed from a node. An empty first report
    /// records that the node has none.
    NodeVolumes {
        node: NodeId,
        added: Vec<(String, VolumeCopy)>,
        removed: Vec<String>,
    },
    /// Sets or removes the node on which a service uses a volume.
    VolumePin(Box<PinChange>),
    /// Records why a task is stopped. The first reason is kept.
    TaskStopped(TaskId, Box<StopRecord>),
    /// Records that the node authenticated with the key `proven` and received a certificate for the
    /// key `issued`. Rejected if the node has recorded keys and `proven` is not one of them.
    NodeKey {
        node: NodeId,
        proven: KeyDigest,
        issued: KeyDigest,
    },
    /// Discards all node keys, which may be outdated in a state that is recovered from a backup.
    NodeKeysReset,
    /// Changes a cluster container.
    Container(ContainerWrite),
    /// Records a volume of the cluster endpoint. Ignored if the name exists, as in Docker.
    ClusterVolumeCreate(Box<ClusterVolume>),
    /// Removes the record of a volume. Rejected while a cluster container mounts it.
    ClusterVolumeRemove(String),
    /// Changes the key-value store or its sessions.
    Kv(KvWrite),
    /// Changes the peer datacenters.
    Peer(Box<PeerWrite>),
    /// Creates or revokes an API token.
    Token(TokenWrite),
    /// Changes the registered entries of the catalog.
    Catalog(CatalogWrite),
    /// Starts a new run of a job, even if its task spec is unchanged.
    JobRerun(ServiceId),
    /// Starts or advances a volume move.
    VolumeMove(Box<shoal_model::MoveWrite>),
    /// Sets the backup key, or advances the recovery from a backup.
    Backup(Box<BackupWrite>),
    /// Replaces the settings of the TLS API. Counts as a change of the cluster's spec.
    RemoteApi(Box<RemoteApi>),
    /// Adds a record to the history of an object, if one is given, and to the audit log if its
    /// author is a client. It follows the writes that it describes. Records of removed objects go
    /// to the cluster's history.
    Audit(Option<ObjectId>, Box<AuditRecord>),
    /// Creates or replaces a tenant, which adopts the objects of its stacks. A tenant without
    /// stacks is removed, and its objects return to the administrators.
    Tenant(Box<Tenant>),
    /// Changes the settings, the ACME account or a certificate of the ingress.
    Ingress(Box<IngressWrite>),
    /// Changes the replicas and backups of volumes, or the destination of backups.
    Protection(Box<ProtectionWrite>),
    /// Changes a target of notifications, or its undelivered events.
    Notification(Box<NotificationWrite>),
    /// Submits, advances or removes releases of a stack.
    Release(Box<ReleaseWrite>),
    /// Records that the client of a one-off command is still there, and optionally starts the command.
    RunRenew {
        job: ServiceId,
        starts: bool,
    },
    /// Records or expires uploads, or changes their holders.
    Upload(Box<UploadWrite>),
    /// Records that a standalone container has stopped or started again. A missing attachment is
    /// ignored.
    AttachmentState {
        id: AttachmentId,
        has_exited: bool,
    },
    /// Sets the state of a service's image updates. A missing service is ignored.
    ImageCheck(ServiceId, Option<Box<ImageCheck>>),
    /// Changes a Git source, or records one of its polls.
    Source(Box<SourceWrite>),
    /// Starts, extends or ends a node's maintenance window. Counts as a change of its spec.
    NodeMaintenance(NodeId, Option<Maintenance>),
    /// Sets [`Service::is_spreading`]. A missing service is ignored.
    ServiceSpreading(ServiceId, bool),
    /// Changes the record of a stack.
    Stack(Box<StackWrite>),
    /// Changes a procedure that takes nodes out of service.
    Departure(Box<DepartureWrite>),
}

/// A request to start or cancel a root CA rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootChange {
    /// The current root, which cross-signed the next one.
    pub present: RootDigest,
    /// The new root, or `None` to cancel the rotation and return all nodes to the current root.
    pub next: Option<NextRoot>,
    /// See [`shoal_model::RootRotation::forced`].
    pub forced: u64,
}

impl Write {
    /// Returns the [`Write::Audit`] for `record`, whose texts are truncated to their limits.
    #[must_use]
    pub fn audit(object: impl Into<Option<ObjectId>>, record: AuditRecord) -> Self {
        Self::Audit(object.into(), Box::new(record.truncated()))
    }

    /// Returns an upper bound on the encoded size in bytes, or `None` for writes that carry a whole
    /// object of user-defined size.
    #[must_use]
    pub fn bytes_max(&self) -> Option<usize> {
        /// Upper bound for any write's IDs, numbers, timestamps and length prefixes.
        const FIXED: usize = 160;
        let port = |port: &PortConfig| 24 + port.name.len() + port.at.len() * 24;
        Some(match self {
            Self::TaskDesired(..)
            | Self::TaskRemove(_)
            | Self::NodeRole(..)
            | Self::NodeMaintenance(..)
            | Self::ServiceSpreading(..)
            | Self::NodeRemove(_)
            | Self::ServiceRemove(_)
            | Self::NetworkRemove(_)
            | Self::NetworkCleared { .. }
            | Self::ContentRemove(_)
            | Self::UnlockKey(_)
            | Self::RootReplace(_)
            | Self::RootRotationEnd
            | Self::RootKeyExposed
            | Self::NodeKey { .. }
            | Self::NodeKeysReset
            | Self::JobRerun(_)
            | Self::RunRenew { .. }
            | Self::AttachmentState { .. }
            | Self::Detach { .. }
            | Self::Rollout(..) => FIXED,
            Self::TaskCreate(task) => FIXED + task.text_bytes()?,
            Self::Scale(_, status) => FIXED + status.why.len(),
            Self::Audit(_, record) => FIXED + record.bytes(),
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
                let mounts: usize = status.mounts().iter().map(|mount| mount.bytes_max()).sum();
                FIXED + status.message.len() + status.error.len() + container + mounts
            }
            Self::NodeTrust(_, trust) => FIXED + size_of_val(&*trust.roots),
            Self::NodeStatus(_, status) => FIXED + status.reason.text().len(),
            Self::NodeManager(_, manager) => FIXED + manager.as_ref().map_or(0, |manager| manager.addr.len()),
            Self::ServiceUpdate(_, update) => FIXED + update.as_ref().map_or(0, UpdateStatus::text_bytes),
            Self::AttachmentContainer { container, name, .. } => FIXED + container.len() + name.len(),
            Self::Container(write) => FIXED + write.change.bytes()?,
            Self::ClusterVolumeRemove(name) => FIXED + name.len(),
            Self::Cluster(_)
            | Self::ClusterVolumeCreate(_)
            | Self::Peer(_)
            | Self::Token(_)
            | Self::Kv(_)
            | Self::Catalog(_)
            | Self::NodeCreate(_)
            | Self::NodeSpec(..)
            | Self::NodeDescription(..)
            | Self::ServiceCreate(_)
            | Self::ServiceSpec(..)
            | Self::ImageCheck(..)
            | Self::NetworkCreate(_)
            | Self::Attach { .. }
            | Self::ContentCreate(_)
            | Self::ContentLabels(..)
            | Self::NodeVolumes { .. }
            | Self::VolumeMove(_)
            | Self::Backup(_)
            | Self::Source(_)
            | Self::Stack(_)
            | Self::Departure(_)
            | Self::Tenant(_)
            | Self::Ingress(_)
            | Self::Protection(_)
            | Self::Notification(_)
            | Self::Release(_)
            | Self::Upload(_)
            | Self::RemoteApi(_)
            | Self::RootRotate(_) => return None,
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// If set, the entry must be committed in this Raft term. This fences off deposed leaders.
    pub term: Option<u64>,
    /// Proposal time, according to the proposer's clock.
    pub at: Timestamp,
    pub expects: Vec<Expect>,
    pub writes: Vec<Write>,
}

impl Command {
    /// Returns whether the command acts for a release. The leader then has only a client's rights.
    pub(crate) fn is_for_release(&self) -> bool {
        self.writes.iter().any(|write| matches!(write, Write::Release(_)))
    }
}
