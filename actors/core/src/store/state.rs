//! The state: persistent maps, so that a clone is a consistent snapshot for next to nothing.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::ObjectId;
use super::addresses::{addresses_of, holds};
use crate::model::{
    Attachment, AttachmentId, ChangeLog, Cluster, Content, ContentId, ContentKind, Network, NetworkId,
    NetworkInfo, Node, NodeId, NodeTrust, Preemption, Rollout, RootRotation, ScaleStatus, ScheduleStatus,
    Service, ServiceId, Slot, StopRecord, Task, TaskId, Timestamp, UnlockKey, Volume,
};
use crate::release::Release;

/// The replicated state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub(super) applied: u64,
    /// The oldest release that can read all that was ever written here.
    pub(super) needs: Release,
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) nodes: OrdMap<NodeId, Arc<Node>>,
    pub(super) removed_nodes: OrdMap<NodeId, Timestamp>,
    pub(super) services: OrdMap<ServiceId, Arc<Service>>,
    pub(super) tasks: OrdMap<TaskId, Arc<Task>>,
    pub(super) networks: OrdMap<NetworkId, Arc<Network>>,
    pub(super) attachments: OrdMap<AttachmentId, Arc<Attachment>>,
    /// Nodes that may have something of a network on their host; see `bridges`.
    pub(super) bridges: OrdMap<NetworkId, OrdSet<NodeId>>,
    /// Removed networks that some node may still have something of.
    pub(super) retired: OrdMap<NetworkId, Arc<NetworkInfo>>,
    pub(super) contents: OrdMap<ContentId, Arc<Content>>,
    /// How far the schedules of jobs are.
    pub(super) schedules: OrdMap<ServiceId, Arc<ScheduleStatus>>,
    /// What services were scaled to by their load last.
    pub(super) scales: OrdMap<ServiceId, Arc<ScaleStatus>>,
    /// When somebody else last changed the number of such a service.
    pub(super) scaled_by_hand: OrdMap<ServiceId, Timestamp>,
    /// What was done to objects.
    pub(super) changes: OrdMap<ObjectId, Arc<ChangeLog>>,
    /// Tasks that were given a successor beside them.
    pub(super) successors: OrdMap<TaskId, TaskId>,
    /// Slots that were given the place of others.
    pub(super) preemptions: OrdMap<(ServiceId, Slot), Preemption>,
    /// What the managers' folders are locked with, while autolock is on.
    pub(super) unlock_key: Option<UnlockKey>,
    /// Services of which two releases run.
    pub(super) rollouts: OrdMap<ServiceId, Rollout>,
    pub(super) root_rotation: Option<Arc<RootRotation>>,
    /// Nodes that have not said that they have what the rotation wants of them, and what they have as far as is known.
    pub(super) nodes_behind: OrdMap<NodeId, NodeTrust>,
    /// When the first node left the managers that knows the key of the newest root.
    pub(super) root_key_exposed: Option<Timestamp>,
    /// Named volumes, by name.
    pub(super) volumes: OrdMap<String, Arc<Volume>>,
    /// The volume names of each node that has reported them.
    pub(super) node_volumes: OrdMap<NodeId, OrdSet<String>>,
    pub(super) stop_records: OrdMap<TaskId, Arc<StopRecord>>,
    /// When the drain of each drained node began.
    pub(super) drains: OrdMap<NodeId, Timestamp>,
    // Indexes: derived, rebuilt on load.
    pub(super) contents_by_name: OrdMap<(ContentKind, String), ContentId>,
    pub(super) services_by_name: OrdMap<String, ServiceId>,
    pub(super) tasks_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(super) tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    pub(super) addresses: OrdSet<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    Created,
    /// Its specification changed (or, of a task, its desired state or place).
    SpecChanged,
    /// Something that is observed of it changed.
    StatusChanged,
    Removed,
}

/// A change of one object, with the object before and after.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Raft index of the command.
    pub index: u64,
    /// When it was proposed.
    pub at: Timestamp,
    pub object: ObjectId,
    pub kind: EventKind,
}

impl State {
    /// The oldest release that can read this state and the log that led to it. It never falls.
    #[must_use]
    pub fn needs(&self) -> Release {
        self.needs
    }

    /// The state as one that no older release can read.
    #[must_use]
    pub fn needing(self, release: Release) -> Self {
        Self { needs: self.needs.max(release), ..self }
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
