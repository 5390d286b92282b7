//! The state as a list of records. Snapshots and backups store this list, and the size of the state
//! is measured on it. It omits the indexes and has each task spec once.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};
use shoal_faults::{Bug, is_injected};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Attachment, AuditRecord, ChangeLog, Cluster, Content, Network, NetworkId, NetworkInfo, Node, NodeId,
    NodeKeys, NodeTrust, ObjectId, Preemption, Rollout, RootRotation, ScaleStatus, ScheduleStatus, Service,
    ServiceId, Slot, StopRecord, Task, TaskId, TaskRecord, TaskSpec, Timestamp, UnlockKey, Upload, Volume,
    VolumeMove,
};

use super::containers::ContainerRecord;
use super::{State, task_specs};
use crate::difference::Difference;
use crate::tables::auth::{RemoteApi, TokenRecord};
use crate::tables::backup::{BackupKey, Recovery};
use crate::tables::catalog::CatalogRecord;
use crate::tables::departures::Departure;
use crate::tables::ingress::IngressRecord;
use crate::tables::kv;
use crate::tables::notifications::NotificationRecord;
use crate::tables::peering::PeerRecord;
use crate::tables::protection::ProtectionRecord;
use crate::tables::releases::ReleaseRecord;
use crate::tables::sources::Source;
use crate::tables::stacks::Stack;
use crate::tables::tenancy::TenantRecord;

/// A part of the state. [`StateBuilder`](super::StateBuilder) turns a list of them back into the
/// state. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Record {
    Applied(u64),
    /// See [`State::needs`].
    Needs(ShoalVersion),
    Cluster(Arc<Cluster>),
    Node(Arc<Node>),
    RemovedNode(NodeId, Timestamp),
    Service(Arc<Service>),
    /// A spec of the tasks that have this service and spec version. It precedes them.
    TaskSpec(ServiceId, u64, Arc<TaskSpec>),
    /// A task, which refers to its spec by the position among those of its service and version.
    Task(Box<TaskRecord>),
    Network(Arc<Network>),
    Attachment(Arc<Attachment>),
    /// The nodes that may have host resources for a network.
    Bridges(NetworkId, Vec<NodeId>),
    RetiredNetwork(Arc<NetworkInfo>),
    Content(Arc<Content>),
    Schedule(ServiceId, Arc<ScheduleStatus>),
    Scale(ServiceId, Arc<ScaleStatus>),
    ManuallyScaled(ServiceId, Timestamp),
    Changes(ObjectId, Arc<ChangeLog>),
    /// A task and its replacement.
    Replacement(TaskId, TaskId),
    Preemption(ServiceId, Slot, Preemption),
    UnlockKey(UnlockKey),
    Rollout(ServiceId, Rollout),
    RootRotation(Arc<RootRotation>),
    /// Trust state of a node that lags behind the CA rotation.
    NodeBehind(NodeId, NodeTrust),
    /// When a node that holds the newest root key first stopped being a manager.
    RootKeyExposed(Timestamp),
    Volume(String, Arc<Volume>),
    /// A node that has reported its volumes.
    VolumesReported(NodeId),
    VolumeMove(Arc<VolumeMove>),
    StopRecord(TaskId, Arc<StopRecord>),
    Drain(NodeId, Timestamp),
    NodeKeys(NodeId, NodeKeys),
    Container(ContainerRecord),
    /// The number of commands that have raised the discovery index.
    DiscoveryChanges(u64),
    Kv(kv::Record),
    Catalog(CatalogRecord),
    Peer(PeerRecord),
    Token(TokenRecord),
    RemoteApi(Arc<RemoteApi>),
    Audit(Arc<AuditRecord>),
    Tenant(TenantRecord),
    BackupKey(BackupKey),
    /// When a node that holds the backup key first stopped being a manager.
    BackupKeyExposed(Timestamp),
    Recovery(Arc<Recovery>),
    Ingress(IngressRecord),
    Protection(ProtectionRecord),
    Notification(NotificationRecord),
    /// The task spec of a retained revision.
    Revision(ServiceId, u32, Arc<TaskSpec>),
    Release(ReleaseRecord),
    Upload(Arc<Upload>),
    /// An address that awaits the next task of a slot.
    KeptAddress(IpAddr, ServiceId, Slot),
    Source(Arc<Source>),
    Stack(Arc<Stack>),
    Departure(Arc<Departure>),
}

impl Record {
    /// Returns the name of the table that has this record. Managers of different versions compare
    /// their states by these names, so a record must never move to another table.
    #[must_use]
    pub const fn table(&self) -> &'static str {
        match self {
            Self::Applied(_) | Self::Needs(_) | Self::Cluster(_) | Self::RemoteApi(_) => "cluster",
            Self::UnlockKey(_) | Self::RootRotation(_) | Self::RootKeyExposed(_) => "keys",
            Self::BackupKey(_) | Self::BackupKeyExposed(_) | Self::NodeKeys(..) => "keys",
            Self::Node(_) | Self::RemovedNode(..) | Self::NodeBehind(..) | Self::Drain(..) => "nodes",
            Self::Service(_) | Self::Revision(..) | Self::Rollout(..) | Self::Schedule(..) => "services",
            Self::Scale(..) | Self::ManuallyScaled(..) => "services",
            Self::TaskSpec(..) | Self::Task(_) | Self::StopRecord(..) => "tasks",
            Self::Replacement(..) | Self::Preemption(..) => "tasks",
            Self::Network(_) | Self::RetiredNetwork(_) | Self::Bridges(..) => "networks",
            Self::Attachment(_) | Self::KeptAddress(..) => "networks",
            Self::Content(_) => "secrets and configs",
            Self::Changes(..) | Self::Audit(_) => "history",
            Self::Volume(..) | Self::VolumesReported(_) | Self::VolumeMove(_) => "volumes",
            Self::Container(_) => "containers",
            Self::DiscoveryChanges(_) | Self::Catalog(_) => "catalog",
            Self::Kv(_) => "key-value store",
            Self::Peer(_) => "peers",
            Self::Token(_) => "users and tokens",
            Self::Tenant(_) => "tenants",
            Self::Recovery(_) => "recovery",
            Self::Ingress(_) => "ingress",
            Self::Protection(_) => "replicas and backups",
            Self::Notification(_) => "notifications",
            Self::Release(_) => "releases",
            Self::Upload(_) => "uploads",
            Self::Source(_) => "sources",
            Self::Stack(_) => "stacks",
            Self::Departure(_) => "departures",
        }
    }
}

impl State {
    /// Returns the whole state as records. They are produced on demand and share their objects with
    /// the state.
    pub fn records(&self) -> Box<dyn Iterator<Item = Record> + Send + '_> {
        let has_ended = |record: &Record| matches!(record, Record::Task(task) if task.is_terminal());
        let omits_ended = is_injected(Bug::SnapshotWithoutFinishedTasks);
        Box::new(self.all_records().filter(move |record| !(omits_ended && has_ended(record))))
    }

    pub(super) fn all_records(&self) -> impl Iterator<Item = Record> + Send {
        static EMPTY: LazyLock<State> = LazyLock::new(State::default);
        self.records_not_in(&EMPTY).into_iter()
    }

    /// Returns the records of this state that are missing or different in `other`.
    pub(super) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Record> {
        // There is no `..`, so that a new field does not compile until it is stored or derived.
        let Self {
            applied,
            needs,
            cluster,
            nodes,
            removed_nodes,
            services,
            tasks,
            networks,
            attachments,
            kept_addresses,
            bridges,
            retired,
            contents,
            schedules,
            scales,
            manually_scaled_at,
            changes,
            replacements,
            revisions,
            preemptions,
            unlock_key,
            rollouts,
            root_rotation,
            nodes_behind,
            root_key_exposed,
            volumes,
            node_volumes,
            volume_moves,
            stop_records,
            drains,
            node_keys,
            containers,
            discovery_changes,
            kv,
            catalog,
            peers,
            tokens,
            remote_api,
            audit_log,
            tenants,
            ingress,
            protection,
            notifications,
            sources,
            stacks,
            departures,
            releases,
            uploads,
            backup_key,
            backup_key_exposed,
            recovery,
            task_specs,
            size: _,
            contents_by_name: _,
            services_by_name: _,
            services_by_network: _,
            services_by_static_address: _,
            tasks_by_service: _,
            tasks_by_node: _,
            tasks_by_address: _,
            addresses: _,
        } = self;
        let mut list = Difference::new();
        list.value(applied, &other.applied, Record::Applied);
        list.value(needs, &other.needs, Record::Needs);
        list.option(cluster, &other.cluster, Record::Cluster);
        list.map(nodes, &other.nodes, |_, it| Record::Node(it.clone()));
        list.map(removed_nodes, &other.removed_nodes, |id, at| Record::RemovedNode(*id, *at));
        list.map(services, &other.services, |_, it| Record::Service(it.clone()));
        list.flat_map(task_specs, &other.task_specs, |&(service, version), group| {
            group.specs().map(move |spec| Record::TaskSpec(service, version, spec.clone()))
        });
        list.map(tasks, &other.tasks, |_, task| self.task_record(task));
        list.map(networks, &other.networks, |_, it| Record::Network(it.clone()));
        list.map(attachments, &other.attachments, |_, it| Record::Attachment(it.clone()));
        list.map(bridges, &other.bridges, |id, nodes| Record::Bridges(*id, nodes.iter().copied().collect()));
        list.map(retired, &other.retired, |_, it| Record::RetiredNetwork(it.clone()));
        list.map(contents, &other.contents, |_, it| Record::Content(it.clone()));
        list.map(schedules, &other.schedules, |id, it| Record::Schedule(*id, it.clone()));
        list.map(scales, &other.scales, |id, it| Record::Scale(*id, it.clone()));
        list.map(manually_scaled_at, &other.manually_scaled_at, |id, at| Record::ManuallyScaled(*id, *at));
        list.map(changes, &other.changes, |id, it| Record::Changes(*id, it.clone()));
        list.map(revisions, &other.revisions, |&(id, number), it| Record::Revision(id, number, it.clone()));
        list.map(replacements, &other.replacements, |old, new| Record::Replacement(*old, *new));
        list.map(preemptions, &other.preemptions, |&(id, slot), it| Record::Preemption(id, slot, *it));
        list.option(unlock_key, &other.unlock_key, Record::UnlockKey);
        list.map(rollouts, &other.rollouts, |id, it| Record::Rollout(*id, it.clone()));
        list.option(root_rotation, &other.root_rotation, Record::RootRotation);
        list.map(nodes_behind, &other.nodes_behind, |id, it| Record::NodeBehind(*id, it.clone()));
        list.option(root_key_exposed, &other.root_key_exposed, Record::RootKeyExposed);
        list.map(volumes, &other.volumes, |name, it| Record::Volume(name.clone(), it.clone()));
        list.map(node_volumes, &other.node_volumes, |id, _| Record::VolumesReported(*id));
        list.map(volume_moves, &other.volume_moves, |_, it| Record::VolumeMove(it.clone()));
        list.map(stop_records, &other.stop_records, |id, it| Record::StopRecord(*id, it.clone()));
        list.map(drains, &other.drains, |id, at| Record::Drain(*id, *at));
        list.map(node_keys, &other.node_keys, |id, it| Record::NodeKeys(*id, it.clone()));
        list.nest(containers.records_not_in(&other.containers), Record::Container);
        list.value(discovery_changes, &other.discovery_changes, Record::DiscoveryChanges);
        list.nest(kv.records_not_in(&other.kv), Record::Kv);
        list.nest(catalog.records_not_in(&other.catalog), Record::Catalog);
        list.nest(peers.records_not_in(&other.peers), Record::Peer);
        list.nest(tokens.records_not_in(&other.tokens), Record::Token);
        list.option(remote_api, &other.remote_api, Record::RemoteApi);
        list.nest(audit_log.records_not_in(&other.audit_log), Record::Audit);
        list.nest(tenants.records_not_in(&other.tenants), Record::Tenant);
        list.option(backup_key, &other.backup_key, Record::BackupKey);
        list.option(backup_key_exposed, &other.backup_key_exposed, Record::BackupKeyExposed);
        list.option(recovery, &other.recovery, Record::Recovery);
        list.nest(ingress.records_not_in(&other.ingress), Record::Ingress);
        list.nest(protection.records_not_in(&other.protection), Record::Protection);
        list.nest(notifications.records_not_in(&other.notifications), Record::Notification);
        list.nest(sources.records_not_in(&other.sources), Record::Source);
        list.nest(stacks.records_not_in(&other.stacks), Record::Stack);
        list.nest(departures.records_not_in(&other.departures), Record::Departure);
        list.nest(releases.records_not_in(&other.releases), Record::Release);
        list.nest(uploads.records_not_in(&other.uploads), Record::Upload);
        list.map(kept_addresses, &other.kept_addresses, |address, &(id, slot)| {
            Record::KeptAddress(*address, id, slot)
        });
        list
    }

    fn task_record(&self, task: &Task) -> Record {
        let group = self.task_specs.get(&task_specs::key(task));
        let position = group.and_then(|group| u32::try_from(group.position(&task.spec)?).ok());
        // Every task is indexed. Otherwise its record is rejected when it is read back.
        Record::Task(Box::new(TaskRecord::of(task, position.unwrap_or(u32::MAX))))
    }
}
