//! The backup key, the progress of a restore, and the records that a restored cluster merges.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use rand::Rng;
use serde::{Deserialize, Serialize};
use shoal_model::{
    Attachment, BundleError, ClusterContainer, ClusterVolume, KeyDigest, Network, Node, NodeId, ObjectId,
    Role, Rollout, ScheduleStatus, Service, ServiceId, Task, TaskBundle, TaskId, Timestamp, VolumePin,
};

/// The 256-bit secret that encrypts backups. It is part of the replicated state.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupKey(pub [u8; 32]);

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey(…)")
    }
}

impl BackupKey {
    /// Generates a key. `rng` must be cryptographically secure.
    pub fn random(rng: &mut dyn Rng) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self(bytes)
    }
}

/// The reason that a node gets no session from a restored cluster. Its containers keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Awaited {
    /// The node has not responded yet.
    Report,
    /// The node runs this many containers that belong to no known task. A session would remove
    /// them.
    Confirmation(usize),
}

/// The most recent restore. It is kept after all nodes and services have recovered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// See [`epoch`](crate::backup::epoch).
    pub epoch: u64,
    /// The Raft index of the backup.
    pub backup_index: u64,
    pub backup_at: Timestamp,
    pub restored_at: Timestamp,
    /// Whether the leader is still waiting for the first reports. Until then, it manages no tasks.
    pub is_collecting: bool,
    /// The other managers of the lost cluster. Each gets its role back when it returns.
    pub former_managers: BTreeSet<NodeId>,
    /// Describes what the restore has removed or ended.
    pub dropped: Vec<String>,
    /// The index of the newest checkpoint, as of which the managers and revocations are known. It
    /// is 0 if none is newer than the backup.
    pub checkpoint_index: u64,
    /// The nodes that have not listed their volumes since the restore.
    pub(crate) unlisted: BTreeSet<NodeId>,
    pub(crate) awaited: BTreeMap<NodeId, Awaited>,
    /// The nodes that an earlier restore still awaited when the backup was taken. The backup may
    /// lack their tasks, although its index is higher than that of their checkpoints.
    pub(crate) never_recovered: BTreeSet<NodeId>,
    /// The services whose tasks are neither created nor stopped.
    pub(crate) held: BTreeSet<ServiceId>,
    /// Tasks that are running according to the state, but not according to their node.
    pub(crate) exited: BTreeSet<TaskId>,
    /// For each restored or merged node, network and service: its new spec version, and the index
    /// of its last change in the lost cluster.
    pub(crate) versions: BTreeMap<ObjectId, (u64, u64)>,
    /// The index as of which the pins of each volume are known, if it is later than the backup.
    pub(crate) pins: BTreeMap<String, u64>,
}

impl Recovery {
    /// Returns the reason that a node gets no session yet, if any.
    #[must_use]
    pub fn awaited(&self, node: NodeId) -> Option<Awaited> {
        self.awaited.get(&node).copied()
    }
}

/// The tasks of a node, as sent to a restored cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: NodeId,
    /// The tasks whose containers are running.
    pub running: BTreeSet<TaskId>,
    /// The unfinished tasks in the node's checkpoint.
    pub assigned: BTreeSet<TaskId>,
    /// The tasks that the lost cluster wanted to stop.
    pub obsolete: BTreeSet<TaskId>,
}

/// A change to the backup key or to the [`Recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupWrite {
    /// Sets the key. Ignored if there is one, unless `replaces` is set.
    Key {
        key: BackupKey,
        replaces: bool,
    },
    /// Merges a record from a checkpoint with this index. Where objects conflict, the newer one
    /// wins.
    Merge {
        index: u64,
        record: Record,
    },
    /// Ends the wait for a node whose checkpoint has been merged.
    Reported(Report),
    /// Ends the wait for the first reports.
    Collected,
    Release(ServiceId),
    /// Gives a session to a node that waits for [`Awaited::Confirmation`].
    Confirm(NodeId),
    /// Gives an awaited node's identity to the host that has lost it, and has joined with this key
    /// and a token for this role.
    Rejoin {
        node: NodeId,
        key: KeyDigest,
        role: Role,
    },
    /// Promotes one of the [`Recovery::former_managers`].
    Reinstate(NodeId),
}

/// One part of a [`Checkpoint`](crate::backup::Checkpoint).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The nodes, tokens and peers that have access. A restore must not undo a revocation.
    Access {
        /// All members, so that a restore also awaits those that joined after the backup.
        nodes: Vec<NodeId>,
        managers: Vec<NodeId>,
        removed_nodes: Vec<NodeId>,
        /// The [`short_digest`](crate::auth::Token::short_digest) of each API token, with the last
        /// change of its user.
        tokens: Vec<(u64, Timestamp)>,
        /// The names of all peer datacenters.
        peers: Vec<String>,
    },
    Node(Arc<Node>),
    /// A network without its allocation cursors.
    Network(Box<Network>),
    Service(Box<ServiceRecord>),
    /// The pins of the volume with this name, by service name.
    Pins(String, BTreeMap<String, VolumePin>),
    Volume(Arc<ClusterVolume>),
    Container(Arc<ClusterContainer>),
    Attachment(Arc<Attachment>),
}

/// A service and some of its tasks on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub(crate) service: Arc<Service>,
    pub(crate) rollout: Option<Rollout>,
    pub(crate) schedule: Option<Arc<ScheduleStatus>>,
    pub(crate) tasks: Tasks,
}

/// Tasks that are compared by pointer first, and are encoded with one copy of each spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "TaskBundle", into = "TaskBundle")]
pub(crate) struct Tasks(pub(crate) Vec<Arc<Task>>);

impl From<Tasks> for TaskBundle {
    fn from(tasks: Tasks) -> Self {
        tasks.0.iter().collect()
    }
}

impl TryFrom<TaskBundle> for Tasks {
    type Error = BundleError;

    fn try_from(bundle: TaskBundle) -> Result<Self, BundleError> {
        Ok(Self(bundle.open()?.into_iter().map(Arc::new).collect()))
    }
}
