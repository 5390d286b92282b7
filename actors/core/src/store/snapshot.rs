//! The state as it is written into snapshots: objects alone, no index, each task specification once.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdSet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::addresses::{places_of, virtuals_of};
use super::{ObjectId, State};
use crate::model::{
    Attachment, BundleError, ChangeLog, Cluster, Content, Network, NetworkId, NetworkInfo, Node, NodeId,
    NodeTrust, Preemption, Rollout, RootRotation, ScaleStatus, ScheduleStatus, Service, ServiceId, Slot,
    StopRecord, Task, TaskBundle, TaskId, TaskSpec, Timestamp, UnlockKey, Volume,
};
use crate::planted::{Bug, is_planted};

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

/// Why objects are no state.
#[derive(Debug, thiserror::Error)]
enum ImageError {
    #[error(transparent)]
    Tasks(#[from] BundleError),
    #[error("services {0} and {1} have one name")]
    Name(ServiceId, ServiceId),
}

/// Whether a snapshot holds the task.
fn is_kept(task: &&Arc<Task>) -> bool {
    !(is_planted(Bug::SnapshotWithoutEnded) && task.status.state.is_terminal())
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
    /// The state with its indexes.
    fn open(mut self) -> Result<State, ImageError> {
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
                return Err(ImageError::Name(other, service.id));
            }
            state.addresses.extend(virtuals_of(&service));
            state.services.insert(service.id, service);
        }
        for attachment in self.attachments {
            state.addresses.extend(places_of(&attachment.networks));
            state.attachments.insert(attachment.id, attachment);
        }
        for task in self.tasks.open()? {
            state.index_task(&task);
            state.tasks.insert(task.id, Arc::new(task));
        }
        Ok(state)
    }
}

/// What a snapshot has beside the objects of [`State`]'s own image: all that came later, so that older snapshots stay readable. Variants are
/// only ever appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Extra {
    Content(Arc<Content>),
    Schedule(ServiceId, Arc<ScheduleStatus>),
    Preemption(ServiceId, Slot, Preemption),
    UnlockKey(UnlockKey),
    Rollout(ServiceId, Rollout),
    RootRotation(Arc<RootRotation>),
    /// What a node has that is behind in the rotation of the root.
    NodeBehind(NodeId, NodeTrust),
    /// When the first node left the managers that knows the key of the newest root.
    RootKeyExposed(Timestamp),
    Scale(ServiceId, Arc<ScaleStatus>),
    Changes(ObjectId, Arc<ChangeLog>),
    /// A task, and the one that takes its place.
    Successor(TaskId, TaskId),
    ScaledByHand(ServiceId, Timestamp),
    Volume(String, Arc<Volume>),
    /// A node that has reported its volumes.
    VolumesReported(NodeId),
    StopRecord(TaskId, Arc<StopRecord>),
    Drain(NodeId, Timestamp),
}

impl State {
    /// Secrets and configs, as snapshots have them where there is nothing else beside the state's own image.
    #[must_use]
    pub fn contents_image(&self) -> Vec<Arc<Content>> {
        self.contents.values().cloned().collect()
    }

    /// All that the state's own image lacks.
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
        let root = rotation.chain(behind).chain(exposed);
        let scales = self.scales.iter().map(|(id, status)| Extra::Scale(*id, Arc::clone(status)));
        let by_hand = self.scaled_by_hand.iter().map(|(id, at)| Extra::ScaledByHand(*id, *at));
        let of_services = schedules.chain(preemptions).chain(rollouts).chain(scales).chain(by_hand);
        let successors = self.successors.iter().map(|(old, new)| Extra::Successor(*old, *new));
        let changes = self.changes.iter().map(|(object, log)| Extra::Changes(*object, Arc::clone(log)));
        let volumes = self.volumes.iter().map(|(name, it)| Extra::Volume(name.clone(), Arc::clone(it)));
        let reported = self.node_volumes.keys().copied().map(Extra::VolumesReported);
        let stops = self.stop_records.iter().map(|(id, record)| Extra::StopRecord(*id, Arc::clone(record)));
        let drains = self.drains.iter().map(|(node, at)| Extra::Drain(*node, *at));
        let of_tasks = successors.chain(volumes).chain(reported).chain(stops).chain(drains);
        contents.chain(of_services).chain(unlock_key).chain(root).chain(changes).chain(of_tasks).collect()
    }

    /// The state with what its own image lacked.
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
                Extra::ScaledByHand(service, at) => drop(self.scaled_by_hand.insert(service, at)),
                Extra::Changes(object, log) => drop(self.changes.insert(object, log)),
                Extra::Successor(old, new) => drop(self.successors.insert(old, new)),
                Extra::Volume(name, volume) => {
                    for node in volume.copies.keys() {
                        self.node_volumes.entry(*node).or_default().insert(name.clone());
                    }
                    self.volumes.insert(name, volume);
                }
                Extra::VolumesReported(node) => {
                    self.node_volumes.entry(node).or_default();
                }
                Extra::StopRecord(task, record) => drop(self.stop_records.insert(task, record)),
                Extra::Drain(node, at) => drop(self.drains.insert(node, at)),
                Extra::RootKeyExposed(at) => self.root_key_exposed = Some(at),
            }
        }
        self
    }
}

/// A state out of a snapshot of the first version, in which each task had a copy of its specification.
#[derive(Debug)]
pub struct StateV1(pub State);

#[derive(Deserialize)]
struct ImageV1 {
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
        let old = ImageV1::deserialize(deserializer)?;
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
        // Which nodes have a network was not written down: those that have somebody in it.
        let tasks = old.tasks.iter().filter_map(|task| Some((task.node_id?, &task.networks)));
        tasks.for_each(|(node, places)| state.record_bridges(node, places));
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
    fn two_services_of_one_name_are_no_state() {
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
        assert!(matches!(image(vec![service(1), service(2)]).open(), Err(ImageError::Name(..))));
    }
}
