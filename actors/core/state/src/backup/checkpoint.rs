//! The part of the cluster state that each node keeps for a later restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{
    Network, NetworkId, NodeId, ServiceId, Task, TaskId, TaskState, VolumePin, VolumeStamp,
    is_assigned_to_node,
};

use super::{BackupWrite, Record, Report, ServiceRecord, Tasks};
use crate::store::State;

/// Maximum number of tasks in one record, which must fit into a command.
const RECORD_TASKS_MAX: usize = 512;

/// The objects that concern one node. The leader encrypts and authenticates it, so the node can
/// neither read nor change it. The node can only withhold it or return an older one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub node: NodeId,
    /// The Raft index of the state.
    pub index: u64,
    /// Each record follows those that it refers to.
    pub records: Vec<Record>,
    /// The node's tasks that are being stopped.
    pub stopping: Vec<TaskId>,
}

impl Checkpoint {
    /// Returns the checkpoint of a node, or `None` if it is not a member.
    #[must_use]
    pub fn of(state: &State, node: NodeId) -> Option<Self> {
        let access = Record::Access {
            nodes: state.nodes().map(|node| node.id).collect(),
            managers: state.all_managers().collect(),
            removed_nodes: state.removed_nodes().map(|(id, _)| id).collect(),
            tokens: state.tokens().versions().collect(),
            peers: state.peers().names().map(str::to_owned).collect(),
        };
        let mut records = vec![access, Record::Node(Arc::clone(state.node(node)?))];
        let mut by_service: BTreeMap<ServiceId, Vec<Arc<Task>>> = BTreeMap::new();
        let (mut networks, mut stopping) = (BTreeSet::<NetworkId>::new(), Vec::new());
        for task in state.tasks_of_node(node).filter(|task| is_assigned_to_node(task, node)) {
            if task.occupies_node() {
                networks.extend(task.networks.iter().map(|it| it.network.id));
                if task.desired > TaskState::Running || state.service(task.service_id).is_none() {
                    stopping.push(task.id);
                }
            }
            by_service.entry(task.service_id).or_default().push(Arc::clone(task));
        }
        let services: Vec<_> =
            by_service.iter().filter_map(|(id, tasks)| Some((state.service(*id)?, tasks))).collect();
        let attachments: Vec<_> = state.attachments_of_node(node).cloned().collect();
        networks.extend(services.iter().flat_map(|(it, _)| &it.networks).map(|it| it.network));
        networks.extend(attachments.iter().flat_map(|it| &it.networks).map(|it| it.network.id));
        for network in networks.into_iter().filter_map(|id| state.network(id)) {
            // The cursors change with every allocation on any node.
            records
                .push(Record::Network(Box::new(Network { cursors: Vec::new(), ..Network::clone(network) })));
        }
        let mut volumes: BTreeSet<String> = state.volumes_of_node(node).map(str::to_owned).collect();
        for (service, tasks) in services {
            // A node may not have reported a new volume yet.
            volumes.extend(service.spec.task.container.mounts.iter().map(|mount| mount.source.clone()));
            volumes.extend(tasks.iter().flat_map(|task| task.implicit_volumes.keys().cloned()));
            records.extend(tasks.chunks(RECORD_TASKS_MAX).map(|tasks| {
                Record::Service(Box::new(ServiceRecord {
                    service: Arc::clone(service),
                    rollout: state.rollout(service.id).cloned(),
                    schedule: state.schedule(service.id).cloned(),
                    tasks: Tasks(tasks.to_vec()),
                }))
            }));
        }
        // The only other node that knows of a takeover may be the one that has missed it.
        let is_taken_over = |pin: &VolumePin| pin.claim.stamp.is_some_and(|stamp| stamp.generation > 0);
        volumes.extend(
            state
                .volumes()
                .filter(|(_, it)| it.pins.values().any(is_taken_over))
                .map(|(name, _)| name.to_owned()),
        );
        for name in volumes {
            records.extend(state.cluster_volume(&name).cloned().map(Record::Volume));
            if let Some(volume) = state.volume(&name).filter(|volume| !volume.pins.is_empty()) {
                let mut pins = volume.pins.clone();
                // The sequence changes all the time.
                for stamp in pins.values_mut().filter_map(|pin| pin.claim.stamp.as_mut()) {
                    *stamp = VolumeStamp {
                        generation: stamp.generation,
                        is_sealed: stamp.is_sealed,
                        ..VolumeStamp::new(stamp.id)
                    };
                }
                records.push(Record::Pins(name, pins));
            }
        }
        let containers = state.containers_of_node(node).filter(|container| container.state.exists());
        records.extend(containers.cloned().map(Record::Container));
        records.extend(attachments.into_iter().map(Record::Attachment));
        Some(Self { node, index: state.applied(), records, stopping })
    }

    /// Returns whether both checkpoints have the same objects.
    #[must_use]
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        self.records == other.records && self.stopping == other.stopping
    }

    fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        let services = self.records.iter().filter_map(|record| match record {
            Record::Service(record) => Some(record),
            _ => None,
        });
        services.flat_map(|record| &record.tasks.0)
    }
}

/// Returns the writes for a node's response to a restored cluster, in the order in which they must
/// be committed. `running` has the tasks whose containers the node claims to run. The checkpoint of
/// another node is ignored.
#[must_use]
pub fn report_writes(
    state: &State,
    node: NodeId,
    checkpoint: Option<Checkpoint>,
    running: BTreeSet<TaskId>,
) -> Vec<BackupWrite> {
    let mut report = Report { node, running, assigned: BTreeSet::new(), obsolete: BTreeSet::new() };
    let (mut writes, epoch) = (Vec::new(), state.recovery().map_or(0, |recovery| recovery.epoch));
    if let Some(checkpoint) = checkpoint.filter(|it| it.node == node && it.index < epoch) {
        let unfinished = checkpoint.tasks().filter(|task| task.occupies_node());
        report.assigned = unfinished.map(|task| task.id).collect();
        report.obsolete.extend(&checkpoint.stopping);
        let index = checkpoint.index;
        if state.recovery().is_some_and(|recovery| index > recovery.backup_index) {
            writes.extend(checkpoint.records.into_iter().map(|record| BackupWrite::Merge { index, record }));
        } else if state.recovery().is_some_and(|recovery| !recovery.never_recovered.contains(&node)) {
            // The backup is newer, so the tasks that it lacks were removed.
            report.obsolete.extend(report.assigned.iter().filter(|id| state.task(**id).is_none()));
        }
    }
    writes.push(BackupWrite::Reported(report));
    writes
}
