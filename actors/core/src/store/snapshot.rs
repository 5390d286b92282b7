//! Snapshot format of the state. It omits indexes and stores each task spec once.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdSet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::State;
use super::addresses::{attachment_addresses, vips_of};
use crate::injected_bugs::{Bug, is_injected};
use crate::model::{
    Attachment, AuditRecord, BundleError, ChangeLog, Cluster, ClusterContainer, ClusterVolume, Content,
    Network, NetworkId, NetworkInfo, Node, NodeId, NodeKeys, NodeTrust, ObjectId, Preemption, Rollout,
    RootRotation, ScaleStatus, ScheduleStatus, Service, ServiceId, Slot, StopRecord, Task, TaskBundle,
    TaskId, TaskSpec, Timestamp, UnlockKey, Volume, VolumeMove,
};
use crate::tables::auth::{ChangeCounts, RemoteApi, Token, User};
use crate::tables::backup::{BackupKey, Recovery};
use crate::tables::catalog::CatalogRecord;
use crate::tables::kv;
use crate::tables::peering::{Invitation, Peer};

#[derive(Serialize, Deserialize)]
struct Image {
    applied: u64,
    cluster: Option<Arc<Cluster>>,
    nodes: Vec<Arc<Node>>,
    removed_nodes: Vec<(NodeId, Timestamp)>,
    services: Vec<Arc<Service>>,
    tasks: TaskBundle,
    networks: Vec<Arc<Network>>,
    attachments: Vec<Arc<Attachment>>,
    bridges: Vec<(NetworkId, Vec<NodeId>)>,
    retired: Vec<Arc<NetworkInfo>>,
}

/// Error returned when a snapshot's objects are inconsistent.
#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error(transparent)]
    Tasks(#[from] BundleError),
    #[error("services {0} and {1} have the same name")]
    Name(ServiceId, ServiceId),
}

/// Returns whether snapshots include the task. Always true unless a bug is injected for testing.
fn is_kept(task: &&Arc<Task>) -> bool {
    !(is_injected(Bug::SnapshotWithoutFinishedTasks) && task.status.state.is_terminal())
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let bridge =
            |(network, nodes): (&NetworkId, &OrdSet<NodeId>)| (*network, nodes.iter().copied().collect());
        Image {
            applied: self.applied,
            cluster: self.cluster.clone(),
            nodes: self.nodes.values().cloned().collect(),
            removed_nodes: self.removed_nodes.iter().map(|(id, at)| (*id, *at)).collect(),
            services: self.services.values().cloned().collect(),
            tasks: self.tasks.values().filter(is_kept).collect(),
            networks: self.networks.values().cloned().collect(),
            attachments: self.attachments.values().cloned().collect(),
            bridges: self.bridges.iter().map(bridge).collect(),
            retired: self.retired.values().cloned().collect(),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Image::deserialize(deserializer)?.open().map_err(D::Error::custom)
    }
}

impl Image {
    /// Builds the state and its indexes.
    fn open(mut self) -> Result<State, SnapshotError> {
        let specs: BTreeMap<ServiceId, &Arc<TaskSpec>> =
            self.services.iter().map(|service| (service.id, &service.spec.task)).collect();
        self.tasks.share(|service| specs.get(&service).copied());
        let mut state = State {
            applied: self.applied,
            cluster: self.cluster,
            nodes: self.nodes.into_iter().map(|node| (node.id, node)).collect(),
            removed_nodes: self.removed_nodes.into_iter().collect(),
            networks: self.networks.into_iter().map(|network| (network.id, network)).collect(),
            bridges: self.bridges.into_iter().map(|(id, nodes)| (id, OrdSet::from_iter(nodes))).collect(),
            retired: self.retired.into_iter().map(|network| (network.id, network)).collect(),
            ..State::default()
        };
        for service in self.services {
            if let Some(other) = state.services_by_name.insert(service.spec.name.clone(), service.id) {
                return Err(SnapshotError::Name(other, service.id));
            }
            state.addresses.extend(vips_of(&service));
            state.services.insert(service.id, service);
        }
        for attachment in self.attachments {
            state.addresses.extend(attachment_addresses(&attachment.networks));
            state.attachments.insert(attachment.id, attachment);
        }
        for task in self.tasks.open()? {
            state.index_task(&task);
            state.tasks.insert(task.id, Arc::new(task));
        }
        Ok(state)
    }
}

/// Snapshot data added after the original [`State`] format, stored separately so that older
/// snapshots stay readable. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Extra {
    Content(Arc<Content>),
    Schedule(ServiceId, Arc<ScheduleStatus>),
    Preemption(ServiceId, Slot, Preemption),
    UnlockKey(UnlockKey),
    Rollout(ServiceId, Rollout),
    RootRotation(Arc<RootRotation>),
    /// Trust state of a node that lags behind the CA rotation.
    NodeBehind(NodeId, NodeTrust),
    /// When a node that holds the newest root key first stopped being a manager.
    RootKeyExposed(Timestamp),
    Scale(ServiceId, Arc<ScaleStatus>),
    Changes(ObjectId, Arc<ChangeLog>),
    /// A task and its replacement.
    Replacement(TaskId, TaskId),
    ManuallyScaled(ServiceId, Timestamp),
    Volume(String, Arc<Volume>),
    /// A node that has reported its volumes.
    VolumesReported(NodeId),
    StopRecord(TaskId, Arc<StopRecord>),
    Drain(NodeId, Timestamp),
    NodeKeys(NodeId, NodeKeys),
    Container(Arc<ClusterContainer>),
    ObsoleteContainer(Arc<ClusterContainer>),
    ClusterVolume(Arc<ClusterVolume>),
    /// The number of commands that have raised the discovery index.
    DiscoveryChanges(u64),
    Kv(kv::Record),
    Peer(Arc<Peer>),
    PeerInvitation(Arc<Invitation>),
    Token(Arc<Token>),
    Catalog(CatalogRecord),
    VolumeMove(Arc<VolumeMove>),
    BackupKey(BackupKey),
    Recovery(Arc<Recovery>),
    /// When a node that holds the backup key first stopped being a manager.
    BackupKeyExposed(Timestamp),
    User(Arc<User>),
    RemoteApi(Arc<RemoteApi>),
    Audit(Arc<AuditRecord>),
    ChangeCounts(ChangeCounts),
}

impl State {
    /// Returns all secrets and configs, for the older snapshot format that stores them instead of a
    /// list of [`Extra`] values.
    #[must_use]
    pub fn snapshot_contents(&self) -> Vec<Arc<Content>> {
        self.contents.values().cloned().collect()
    }

    /// Returns all data that the base snapshot format omits.
    #[must_use]
    pub fn extras(&self) -> Vec<Extra> {
        let contents = self.contents.values().cloned().map(Extra::Content);
        let schedules = self.schedules.iter().map(|(id, status)| Extra::Schedule(*id, Arc::clone(status)));
        let preemption = |((service, slot), done): (&(ServiceId, Slot), &Preemption)| {
            Extra::Preemption(*service, *slot, *done)
        };
        let unlock_key = self.unlock_key.clone().map(Extra::UnlockKey);
        let preemptions = self.preemptions.iter().map(preemption);
        let rollouts = self.rollouts.iter().map(|(id, rollout)| Extra::Rollout(*id, rollout.clone()));
        let behind = self.nodes_behind.iter().map(|(node, trust)| Extra::NodeBehind(*node, trust.clone()));
        let rotation = self.root_rotation.iter().cloned().map(Extra::RootRotation);
        let exposed = self.root_key_exposed.map(Extra::RootKeyExposed);
        let keys = self.node_keys.iter().map(|(node, keys)| Extra::NodeKeys(*node, keys.clone()));
        let root = rotation.chain(behind).chain(exposed).chain(keys);
        let scales = self.scales.iter().map(|(id, status)| Extra::Scale(*id, Arc::clone(status)));
        let manual_scales = self.manually_scaled_at.iter().map(|(id, at)| Extra::ManuallyScaled(*id, *at));
        let of_services = schedules.chain(preemptions).chain(rollouts).chain(scales).chain(manual_scales);
        let replacements = self.replacements.iter().map(|(old, new)| Extra::Replacement(*old, *new));
        let changes = self.changes.iter().map(|(object, log)| Extra::Changes(*object, Arc::clone(log)));
        let volumes = self.volumes.iter().map(|(name, it)| Extra::Volume(name.clone(), Arc::clone(it)));
        let reported = self.node_volumes.keys().copied().map(Extra::VolumesReported);
        let stops = self.stop_records.iter().map(|(id, record)| Extra::StopRecord(*id, Arc::clone(record)));
        let drains = self.drains.iter().map(|(node, at)| Extra::Drain(*node, *at));
        let of_tasks = replacements.chain(volumes).chain(reported).chain(stops).chain(drains);
        let containers = (self.containers().cloned().map(Extra::Container))
            .chain(self.obsolete_containers().cloned().map(Extra::ObsoleteContainer))
            .chain(self.cluster_volumes().cloned().map(Extra::ClusterVolume));
        let of_cluster = unlock_key.into_iter().chain(root).chain(changes);
        let mut extras: Vec<_> =
            contents.chain(of_services).chain(of_cluster).chain(of_tasks).chain(containers).collect();
        if self.discovery_changes > 0 {
            extras.push(Extra::DiscoveryChanges(self.discovery_changes));
        }
        extras.extend(self.volume_moves().cloned().map(Extra::VolumeMove));
        extras.extend(self.catalog.records().map(Extra::Catalog));
        extras.extend(self.tokens.iter().cloned().map(Extra::Token));
        extras.extend(self.kv.records().map(Extra::Kv));
        extras.extend(self.peers.iter().cloned().map(Extra::Peer));
        extras.extend(self.peers.invitations().cloned().map(Extra::PeerInvitation));
        extras.extend(self.backup_key.clone().map(Extra::BackupKey));
        extras.extend(self.recovery.clone().map(Extra::Recovery));
        extras.extend(self.backup_key_exposed.map(Extra::BackupKeyExposed));
        extras.extend(self.tokens.users().cloned().map(Extra::User));
        extras.extend(self.remote_api.clone().map(Extra::RemoteApi));
        extras.extend(self.audit_log.iter().cloned().map(Extra::Audit));
        if self.change_counts != ChangeCounts::default() {
            extras.push(Extra::ChangeCounts(self.change_counts));
        }
        extras
    }

    /// Restores the data returned by `extras`.
    #[must_use]
    pub fn with_extras(mut self, extras: Vec<Extra>) -> Self {
        for extra in extras {
            match extra {
                Extra::Content(content) => {
                    self.contents_by_name.insert(content.spec.key(), content.id);
                    self.contents.insert(content.id, content);
                }
                Extra::Preemption(service, slot, done) => {
                    self.preemptions.insert((service, slot), done);
                }
                Extra::Schedule(service, status) => drop(self.schedules.insert(service, status)),
                Extra::UnlockKey(key) => self.unlock_key = Some(key),
                Extra::Rollout(service, rollout) => drop(self.rollouts.insert(service, rollout)),
                Extra::RootRotation(rotation) => self.root_rotation = Some(rotation),
                Extra::NodeBehind(node, trust) => drop(self.nodes_behind.insert(node, trust)),
                Extra::Scale(service, status) => drop(self.scales.insert(service, status)),
                Extra::ManuallyScaled(service, at) => drop(self.manually_scaled_at.insert(service, at)),
                Extra::Changes(object, log) => drop(self.changes.insert(object, log)),
                Extra::Replacement(old, new) => drop(self.replacements.insert(old, new)),
                Extra::Volume(name, volume) => {
                    for node in volume.copies.keys() {
                        self.node_volumes.entry(*node).or_default().insert(name.clone());
                    }
                    self.volumes.insert(name, volume);
                }
                Extra::VolumeMove(moving) => drop(self.volume_moves.insert(moving.id, moving)),
                Extra::VolumesReported(node) => {
                    self.node_volumes.entry(node).or_default();
                }
                Extra::StopRecord(task, record) => drop(self.stop_records.insert(task, record)),
                Extra::Drain(node, at) => drop(self.drains.insert(node, at)),
                Extra::NodeKeys(node, keys) => drop(self.node_keys.insert(node, keys)),
                Extra::Container(container) => self.containers.put(container),
                Extra::ObsoleteContainer(copy) => {
                    drop(self.containers.obsolete.insert((copy.id, copy.generation), copy))
                }
                Extra::ClusterVolume(volume) => {
                    drop(self.containers.volumes.insert(volume.name.clone(), volume))
                }
                Extra::DiscoveryChanges(changes) => self.discovery_changes = changes,
                Extra::Catalog(record) => Arc::make_mut(&mut self.catalog).restore(record),
                Extra::Kv(record) => self.kv.restore(record),
                Extra::Token(token) => self.tokens.insert(token),
                Extra::User(user) => self.tokens.insert_user(user),
                Extra::RemoteApi(settings) => self.remote_api = Some(settings),
                Extra::Audit(record) => self.audit_log.add(record),
                Extra::ChangeCounts(counts) => self.change_counts = counts,
                Extra::Peer(peer) => self.peers.restore_peer(peer),
                Extra::PeerInvitation(invitation) => self.peers.restore_invitation(invitation),
                Extra::BackupKey(key) => self.backup_key = Some(key),
                Extra::BackupKeyExposed(at) => self.backup_key_exposed = Some(at),
                Extra::Recovery(recovery) => self.recovery = Some(recovery),
                Extra::RootKeyExposed(at) => self.root_key_exposed = Some(at),
            }
        }
        self
    }
}

/// Deserializes a version 1 snapshot, in which each task has its own copy of its spec.
#[derive(Debug)]
pub struct StateV1(pub State);

#[derive(Deserialize)]
struct SnapshotV1 {
    applied: u64,
    cluster: Option<Arc<Cluster>>,
    nodes: Vec<Arc<Node>>,
    removed_nodes: Vec<(NodeId, Timestamp)>,
    services: Vec<Arc<Service>>,
    tasks: Vec<Arc<Task>>,
    networks: Vec<Arc<Network>>,
    attachments: Vec<Arc<Attachment>>,
}

impl<'de> Deserialize<'de> for StateV1 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let old = SnapshotV1::deserialize(deserializer)?;
        let image = Image {
            applied: old.applied,
            cluster: old.cluster,
            nodes: old.nodes,
            removed_nodes: old.removed_nodes,
            services: old.services,
            tasks: old.tasks.iter().collect(),
            networks: old.networks,
            attachments: old.attachments,
            bridges: Vec::new(),
            retired: Vec::new(),
        };
        let mut state = image.open().map_err(D::Error::custom)?;
        // Version 1 did not record which nodes have a network. Derive that from tasks and
        // attachments.
        let tasks = old.tasks.iter().filter_map(|task| Some((task.node_id?, &task.networks)));
        tasks.for_each(|(node, memberships)| state.record_bridges(node, memberships));
        for attachment in state.attachments.clone().values() {
            state.record_bridges(attachment.node, &attachment.networks);
        }
        Ok(Self(state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ServiceMode, ServiceSpec};

    #[test]
    fn snapshot_with_duplicate_service_name_is_rejected() {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Global,
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        };
        let service = |id| Arc::new(Service::new(ServiceId::from_u128(id), spec.clone()));
        let image = |services| Image {
            applied: 1,
            cluster: None,
            nodes: Vec::new(),
            removed_nodes: Vec::new(),
            services,
            tasks: TaskBundle::default(),
            networks: Vec::new(),
            attachments: Vec::new(),
            bridges: Vec::new(),
            retired: Vec::new(),
        };
        assert!(image(vec![service(1)]).open().is_ok());
        assert!(matches!(image(vec![service(1), service(2)]).open(), Err(SnapshotError::Name(..))));
    }
}
