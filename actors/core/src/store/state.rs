//! The cluster state. It uses persistent maps, so a clone is a cheap, consistent snapshot.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::ObjectId;
use super::addresses::{addresses_of, holds};
use super::containers::Containers;
use crate::auth::{AuditLog, ChangeCounts, RemoteApi, Tokens};
use crate::backup::{BackupKey, Recovery};
use crate::catalog::Catalog;
use crate::kv::Kv;
use crate::model::{
    Attachment, AttachmentId, ChangeLog, Cluster, Content, ContentId, ContentKind, MoveId, Network,
    NetworkId, NetworkInfo, Node, NodeId, NodeKeys, NodeTrust, Preemption, Rollout, RootRotation,
    ScaleStatus, ScheduleStatus, Service, ServiceId, Slot, StopRecord, Task, TaskId, Timestamp, UnlockKey,
    Volume, VolumeMove,
};
use crate::peering::Peers;
use crate::version::ShoalVersion;

/// The replicated state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub(super) applied: u64,
    /// The oldest Shoal version that can read everything ever written to this state.
    pub(super) needs: ShoalVersion,
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) nodes: OrdMap<NodeId, Arc<Node>>,
    pub(super) removed_nodes: OrdMap<NodeId, Timestamp>,
    pub(super) services: OrdMap<ServiceId, Arc<Service>>,
    pub(super) tasks: OrdMap<TaskId, Arc<Task>>,
    pub(super) networks: OrdMap<NetworkId, Arc<Network>>,
    pub(super) attachments: OrdMap<AttachmentId, Arc<Attachment>>,
    /// Nodes that may have host resources for each network. See the `bridges` module.
    pub(super) bridges: OrdMap<NetworkId, OrdSet<NodeId>>,
    /// Removed networks that some node has not cleaned up yet.
    pub(super) retired: OrdMap<NetworkId, Arc<NetworkInfo>>,
    pub(super) contents: OrdMap<ContentId, Arc<Content>>,
    /// Schedule status of each scheduled job.
    pub(super) schedules: OrdMap<ServiceId, Arc<ScheduleStatus>>,
    /// The autoscaler's last change to each service.
    pub(super) scales: OrdMap<ServiceId, Arc<ScaleStatus>>,
    /// When the replica count of each autoscaled service was last changed manually.
    pub(super) manually_scaled_at: OrdMap<ServiceId, Timestamp>,
    /// Change history of each object.
    pub(super) changes: OrdMap<ObjectId, Arc<ChangeLog>>,
    /// Maps a task to the replacement that self-healing started alongside it.
    pub(super) replacements: OrdMap<TaskId, TaskId>,
    /// The latest preemption made for each service slot.
    pub(super) preemptions: OrdMap<(ServiceId, Slot), Preemption>,
    /// Key that encrypts the managers' data directories while autolock is on.
    pub(super) unlock_key: Option<UnlockKey>,
    /// Rollout progress of services that are running two revisions.
    pub(super) rollouts: OrdMap<ServiceId, Rollout>,
    pub(super) root_rotation: Option<Arc<RootRotation>>,
    /// Nodes that have not confirmed the current CA rotation stage, with their last known trust
    /// state.
    pub(super) nodes_behind: OrdMap<NodeId, NodeTrust>,
    /// When a node that holds the newest root key first stopped being a manager.
    pub(super) root_key_exposed: Option<Timestamp>,
    /// Named volumes, by name.
    pub(super) volumes: OrdMap<String, Arc<Volume>>,
    /// The volume names of each node that has reported them.
    pub(super) node_volumes: OrdMap<NodeId, OrdSet<String>>,
    pub(super) volume_moves: OrdMap<MoveId, Arc<VolumeMove>>,
    pub(super) stop_records: OrdMap<TaskId, Arc<StopRecord>>,
    /// When the drain of each drained node began.
    pub(super) drains: OrdMap<NodeId, Timestamp>,
    pub(super) node_keys: OrdMap<NodeId, NodeKeys>,
    pub(super) containers: Containers,
    /// Number of commands that have changed the key-value store, the sessions or the catalog.
    pub(super) discovery_changes: u64,
    pub(super) kv: Kv,
    pub(super) catalog: Arc<Catalog>,
    pub(super) peers: Peers,
    pub(super) tokens: Tokens,
    pub(super) remote_api: Option<Arc<RemoteApi>>,
    pub(super) audit_log: AuditLog,
    pub(super) change_counts: ChangeCounts,
    pub(super) backup_key: Option<BackupKey>,
    /// When a node that holds the backup key first stopped being a manager.
    pub(super) backup_key_exposed: Option<Timestamp>,
    /// The most recent restore from a backup.
    pub(super) recovery: Option<Arc<Recovery>>,
    // This field and the following ones are derived indexes, which are rebuilt on load.
    pub(super) contents_by_name: OrdMap<(ContentKind, String), ContentId>,
    pub(super) services_by_name: OrdMap<String, ServiceId>,
    pub(super) tasks_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(super) tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    pub(super) addresses: OrdSet<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    Created,
    /// The spec changed or, for a task, its desired state or node.
    SpecChanged,
    /// The observed state changed.
    StatusChanged,
    Removed,
}

/// Notification that an object has changed.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Raft index of the command.
    pub index: u64,
    /// Proposal time of the command.
    pub at: Timestamp,
    pub object: ObjectId,
    pub kind: EventKind,
}

impl State {
    /// Returns the oldest Shoal version that can read this state and its log. It never decreases.
    #[must_use]
    pub fn needs(&self) -> ShoalVersion {
        self.needs
    }

    #[must_use]
    pub fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// Returns the settings of the TLS API, if it was ever enabled.
    #[must_use]
    pub fn remote_api(&self) -> Option<&Arc<RemoteApi>> {
        self.remote_api.as_ref()
    }

    #[must_use]
    pub fn audit_log(&self) -> &AuditLog {
        &self.audit_log
    }

    pub(crate) fn change_counts(&self) -> ChangeCounts {
        self.change_counts
    }

    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns the state with its minimum version raised to at least `release`.
    #[must_use]
    pub fn needing(self, release: ShoalVersion) -> Self {
        Self { needs: self.needs.max(release), ..self }
    }

    /// Returns the index of the last change to the key-value store, the sessions or the catalog. It
    /// starts at 1. The Raft index cannot serve this purpose, because commands share log entries.
    #[must_use]
    pub fn discovery_index(&self) -> u64 {
        self.discovery_changes + 1
    }

    /// Returns the stored catalog. It has managed instances only while the Consul API is on or the
    /// cluster has a peer.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    pub(super) fn index_task(&mut self, task: &Task) {
        self.tasks_by_service.entry(task.service_id).or_default().insert(task.id);
        if let Some(node) = task.node_id {
            self.tasks_by_node.entry(node).or_default().insert(task.id);
        }
        if holds(task) {
            self.addresses.extend(addresses_of(task));
        }
    }

    pub(super) fn unindex_task(&mut self, task: &Task) {
        if holds(task) {
            self.release(addresses_of(task));
        }
        if let Some(set) = self.tasks_by_service.get_mut(&task.service_id) {
            set.remove(&task.id);
            if set.is_empty() {
                self.tasks_by_service.remove(&task.service_id);
            }
        }
        if let Some(node) = task.node_id
            && let Some(set) = self.tasks_by_node.get_mut(&node)
        {
            set.remove(&task.id);
            if set.is_empty() {
                self.tasks_by_node.remove(&node);
            }
        }
    }
}
