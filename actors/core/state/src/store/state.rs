//! The cluster state. It uses persistent maps, so a clone is a cheap, consistent snapshot.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use shoal_model::labels::CONSUL_API;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Attachment, AttachmentId, ChangeLog, Cluster, Content, ContentId, ContentKind, MoveId, Network,
    NetworkId, NetworkInfo, Node, NodeId, NodeKeys, NodeTrust, ObjectId, Preemption, Rollout, RootRotation,
    ScaleStatus, ScheduleStatus, Service, ServiceId, Slot, StopRecord, Task, TaskId, TaskSpec, Timestamp,
    UnlockKey, Volume, VolumeMove,
};

use super::addresses::{addresses_of, holds};
use super::containers::Containers;
use super::task_specs::{self, TaskSpecs};
use crate::tables::auth::{AuditLog, RemoteApi, Tokens};
use crate::tables::backup::{BackupKey, Recovery};
use crate::tables::catalog::Catalog;
use crate::tables::departures::Departures;
use crate::tables::ingress::Ingress;
use crate::tables::kv::{Kv, Results};
use crate::tables::notifications::Notifications;
use crate::tables::peering::Peers;
use crate::tables::protection::Protection;
use crate::tables::releases::Releases;
use crate::tables::sources::Sources;
use crate::tables::stacks::Stacks;
use crate::tables::tenancy::Tenants;
use crate::tables::uploads::Uploads;

/// The replicated state of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub(crate) applied: u64,
    /// The oldest Shoal version that can read everything ever written to this state.
    pub(crate) needs: ShoalVersion,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: OrdMap<NodeId, Arc<Node>>,
    pub(crate) removed_nodes: OrdMap<NodeId, Timestamp>,
    pub(crate) services: OrdMap<ServiceId, Arc<Service>>,
    pub(crate) tasks: OrdMap<TaskId, Arc<Task>>,
    pub(crate) networks: OrdMap<NetworkId, Arc<Network>>,
    pub(crate) attachments: OrdMap<AttachmentId, Arc<Attachment>>,
    /// The addresses that await the next task of a slot. See the `slot_addresses` module.
    pub(crate) kept_addresses: OrdMap<IpAddr, (ServiceId, Slot)>,
    /// Nodes that may have host resources for each network. See the `bridges` module.
    pub(crate) bridges: OrdMap<NetworkId, OrdSet<NodeId>>,
    /// Removed networks that some node has not cleaned up yet.
    pub(crate) retired: OrdMap<NetworkId, Arc<NetworkInfo>>,
    pub(crate) contents: OrdMap<ContentId, Arc<Content>>,
    /// Schedule status of each scheduled job.
    pub(crate) schedules: OrdMap<ServiceId, Arc<ScheduleStatus>>,
    /// The autoscaler's last change to each service.
    pub(crate) scales: OrdMap<ServiceId, Arc<ScaleStatus>>,
    /// When the replica count of each autoscaled service was last changed manually.
    pub(crate) manually_scaled_at: OrdMap<ServiceId, Timestamp>,
    /// Change history of each object.
    pub(crate) changes: OrdMap<ObjectId, Arc<ChangeLog>>,
    /// The task specs of the latest revisions of each service, by their numbers in its history.
    pub(crate) revisions: OrdMap<(ServiceId, u32), Arc<TaskSpec>>,
    /// Maps a task to the replacement that self-healing started alongside it.
    pub(crate) replacements: OrdMap<TaskId, TaskId>,
    /// The latest preemption made for each service slot.
    pub(crate) preemptions: OrdMap<(ServiceId, Slot), Preemption>,
    /// Key that encrypts the managers' data directories while autolock is on.
    pub(crate) unlock_key: Option<UnlockKey>,
    /// Rollout progress of services that are running two revisions.
    pub(crate) rollouts: OrdMap<ServiceId, Rollout>,
    pub(crate) root_rotation: Option<Arc<RootRotation>>,
    /// Nodes that have not confirmed the current CA rotation stage, with their last known trust
    /// state.
    pub(crate) nodes_behind: OrdMap<NodeId, NodeTrust>,
    /// When a node that holds the newest root key first stopped being a manager.
    pub(crate) root_key_exposed: Option<Timestamp>,
    /// Named volumes, by name.
    pub(crate) volumes: OrdMap<String, Arc<Volume>>,
    /// The volume names of each node that has reported them.
    pub(crate) node_volumes: OrdMap<NodeId, OrdSet<String>>,
    pub(crate) volume_moves: OrdMap<MoveId, Arc<VolumeMove>>,
    pub(crate) stop_records: OrdMap<TaskId, Arc<StopRecord>>,
    /// When the drain of each drained node began.
    pub(crate) drains: OrdMap<NodeId, Timestamp>,
    pub(crate) node_keys: OrdMap<NodeId, NodeKeys>,
    pub(crate) containers: Containers,
    /// Number of commands that have changed the key-value store, the sessions or the catalog.
    pub(crate) discovery_changes: u64,
    pub(crate) kv: Kv,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) peers: Peers,
    pub(crate) tokens: Tokens,
    pub(crate) remote_api: Option<Arc<RemoteApi>>,
    pub(crate) audit_log: AuditLog,
    pub(crate) tenants: Tenants,
    pub(crate) ingress: Ingress,
    pub(crate) protection: Protection,
    pub(crate) notifications: Notifications,
    pub(crate) sources: Sources,
    pub(crate) stacks: Stacks,
    pub(crate) departures: Departures,
    pub(crate) releases: Releases,
    pub(crate) uploads: Uploads,
    pub(crate) backup_key: Option<BackupKey>,
    /// When a node that holds the backup key first stopped being a manager.
    pub(crate) backup_key_exposed: Option<Timestamp>,
    /// The most recent restore from a backup.
    pub(crate) recovery: Option<Arc<Recovery>>,
    // This field and the following ones are derived indexes, which are rebuilt on load.
    /// See [`Self::usage`].
    pub(crate) size: u64,
    pub(crate) task_specs: TaskSpecs,
    pub(crate) contents_by_name: OrdMap<(ContentKind, String), ContentId>,
    pub(crate) services_by_name: OrdMap<String, ServiceId>,
    pub(crate) services_by_network: OrdSet<(NetworkId, ServiceId)>,
    pub(crate) services_by_static_address: OrdSet<(IpAddr, ServiceId)>,
    pub(crate) tasks_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(crate) tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    pub(crate) tasks_by_address: OrdSet<(IpAddr, TaskId)>,
    pub(crate) addresses: OrdSet<IpAddr>,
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

    /// Returns whether the start of a container is stored before it is healthy. Managers of version
    /// 0.3 would count the wait as a stable run.
    #[must_use]
    pub fn tracks_container_starts(&self) -> bool {
        self.needs >= ShoalVersion::new(0, 4)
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

    #[must_use]
    pub fn tenants(&self) -> &Tenants {
        &self.tenants
    }

    #[must_use]
    pub fn ingress(&self) -> &Ingress {
        &self.ingress
    }

    #[must_use]
    pub fn protection(&self) -> &Protection {
        &self.protection
    }

    #[must_use]
    pub const fn notifications(&self) -> &Notifications {
        &self.notifications
    }

    #[must_use]
    pub const fn releases(&self) -> &Releases {
        &self.releases
    }

    #[must_use]
    pub const fn sources(&self) -> &Sources {
        &self.sources
    }

    #[must_use]
    pub const fn stacks(&self) -> &Stacks {
        &self.stacks
    }

    #[must_use]
    pub const fn departures(&self) -> &Departures {
        &self.departures
    }

    /// Returns the sorted addresses of the managers' TLS API, even while it is disabled.
    #[must_use]
    pub fn api_endpoints(&self) -> Vec<SocketAddr> {
        let Some(settings) = &self.remote_api else { return Vec::new() };
        let managers = self.nodes().filter_map(|node| node.manager.as_ref()?.addr.parse::<SocketAddr>().ok());

        let mut endpoints: Vec<_> = managers.map(|addr| SocketAddr::new(addr.ip(), settings.port)).collect();
        endpoints.sort();
        endpoints.dedup();
        endpoints
    }

    #[must_use]
    pub const fn uploads(&self) -> &Uploads {
        &self.uploads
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

    /// Returns whether the Consul API is turned on.
    #[must_use]
    pub fn has_consul_api(&self) -> bool {
        self.cluster().is_some_and(|cluster| CONSUL_API.stored(&cluster.spec.labels) == Some(true))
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

    pub(crate) fn index_service(&mut self, service: &Service) {
        self.services_by_name.insert(service.spec.name.clone(), service.id);
        self.services_by_network.extend(service.networks.iter().map(|it| (it.network, service.id)));
        self.services_by_static_address
            .extend(service.spec.task.static_addresses.iter().map(|address| (*address, service.id)));
    }

    pub(crate) fn unindex_service(&mut self, service: &Service) {
        self.services_by_name.remove(&service.spec.name);
        for membership in &service.networks {
            self.services_by_network.remove(&(membership.network, service.id));
        }
        for address in &service.spec.task.static_addresses {
            self.services_by_static_address.remove(&(*address, service.id));
        }
    }

    pub(crate) fn index_task(&mut self, task: &Task) {
        task_specs::add(&mut self.task_specs, task);
        self.tasks_by_service.entry(task.service_id).or_default().insert(task.id);
        if let Some(node) = task.node_id {
            self.tasks_by_node.entry(node).or_default().insert(task.id);
        }
        if holds(task) {
            self.addresses.extend(addresses_of(task));
            self.tasks_by_address.extend(addresses_of(task).map(|address| (address, task.id)));
        }
    }

    pub(crate) fn unindex_task(&mut self, task: &Task) {
        task_specs::remove(&mut self.task_specs, task);
        if holds(task) {
            self.release_task_addresses(task);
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

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Applied {
    /// The changes, in order.
    pub events: Vec<Event>,
    /// The results of the command's key-value transaction, if it has one.
    pub results: Results,
}
