//! What can be asked of the state.

use std::sync::Arc;

use super::{ObjectId, State};
use crate::model::{
    Attachment, AttachmentId, Change, Cluster, Content, ContentId, ContentKind, Meta, Network, NetworkId,
    Node, NodeId, NodeState, Preemption, Rollout, ScaleStatus, ScheduleStatus, Service, ServiceId,
    ServiceSpec, StopRecord, Task, TaskId, TaskState, Timestamp, UnlockKey, Volume, VolumePin,
};
use crate::release::Feature;

impl State {
    /// Raft index of the newest applied command.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The cluster, once it is initialised.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// What the managers' folders are locked with; none while autolock is off.
    #[must_use]
    pub fn unlock_key(&self) -> Option<&UnlockKey> {
        self.unlock_key.as_ref()
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// Whether changes are noted, since every manager can read that. It begins with the first change of a new cluster, and in one that was upgraded
    /// with the first use of anything that its former release could not read.
    #[must_use]
    pub fn notes_changes(&self) -> bool {
        self.needs >= Feature::Changes.since()
    }

    /// The newest changes of an object, oldest first. Those of the cluster are of objects that are gone, too.
    #[must_use]
    pub fn changes(&self, object: ObjectId) -> &[Change] {
        self.changes.get(&object).map_or(&[], |log| &log.changes)
    }

    /// What a service goes back to if its release fails. None if its tasks would stay the same, or a secret or config of theirs is gone.
    #[must_use]
    pub fn former_release(&self, service: &Service) -> Option<ServiceSpec> {
        let former = service.previous_spec.as_ref().filter(|former| former.task != service.spec.task)?;
        let mut grants = former.task.container.options.grants.iter();
        let is_whole = grants.all(|one| self.content(one.content).is_some());
        // The name may be another service's by now, so it stays.
        is_whole.then(|| ServiceSpec { name: service.spec.name.clone(), ..former.clone() })
    }

    /// The task that takes this one's place as soon as it runs, while it lives.
    #[must_use]
    pub fn successor(&self, task: TaskId) -> Option<&Arc<Task>> {
        self.successors.get(&task).and_then(|next| self.tasks.get(next)).filter(|next| next.is_live())
    }

    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name).map(Arc::as_ref)
    }

    /// All named volumes, by name.
    pub fn volumes(&self) -> impl ExactSizeIterator<Item = (&str, &Volume)> {
        self.volumes.iter().map(|(name, volume)| (name.as_str(), volume.as_ref()))
    }

    /// The pin of a service, given by name, on a volume.
    #[must_use]
    pub fn volume_pin(&self, volume: &str, service: &str) -> Option<&VolumePin> {
        self.volume(volume)?.pins.get(service)
    }

    /// The names of the volumes that a node has reported.
    pub fn volumes_of_node(&self, node: NodeId) -> impl Iterator<Item = &str> {
        self.node_volumes.get(&node).into_iter().flatten().map(String::as_str)
    }

    #[must_use]
    pub fn has_reported_volumes(&self, node: NodeId) -> bool {
        self.node_volumes.contains_key(&node)
    }

    /// Whether volume locations are recorded. This begins together with the change history; see
    /// [`Self::notes_changes`].
    #[must_use]
    pub fn records_volumes(&self) -> bool {
        self.needs >= Feature::Volumes.since()
    }

    /// Whether a task of the service with this name may have run on the node.
    pub(super) fn has_tasks_on(&self, service: &str, node: NodeId) -> bool {
        self.tasks_of_node(node).any(|task| *task.service_name == *service && task.may_have_run())
    }

    /// Whether the task's node is down or removed, so that its last status may be outdated.
    #[must_use]
    pub fn is_on_down_node(&self, task: &Task) -> bool {
        task.node_id.is_some_and(|id| self.node(id).is_none_or(|node| node.status.state == NodeState::Down))
    }

    /// Whether the task counts as running: it last reported that, and its node is not down.
    #[must_use]
    pub fn is_running(&self, task: &Task) -> bool {
        task.status.state == TaskState::Running && !self.is_on_down_node(task)
    }

    /// Why the cluster stopped or replaced a task.
    #[must_use]
    pub fn stop_record(&self, task: TaskId) -> Option<&StopRecord> {
        self.stop_records.get(&task).map(Arc::as_ref)
    }

    /// When the drain of a node began. Approximate for a drain that began before an upgrade.
    #[must_use]
    pub fn drain_began(&self, node: &Node) -> Timestamp {
        self.drains.get(&node.id).copied().unwrap_or(node.meta.updated_at)
    }

    /// The newest changes of all objects.
    pub fn all_changes(&self) -> impl Iterator<Item = (ObjectId, &[Change])> {
        self.changes.iter().map(|(object, log)| (*object, &log.changes[..]))
    }

    /// Whether the node was removed for good.
    #[must_use]
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed_nodes.contains_key(&id)
    }

    /// Nodes that were removed for good, and when.
    pub fn removed_nodes(&self) -> impl ExactSizeIterator<Item = (NodeId, Timestamp)> {
        self.removed_nodes.iter().map(|(id, at)| (*id, *at))
    }

    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.services.get(&id)
    }

    #[must_use]
    pub fn service_named(&self, name: &str) -> Option<&Arc<Service>> {
        self.services_by_name.get(name).and_then(|id| self.services.get(id))
    }

    /// How far the service's schedule is; none before its first look, and for those without.
    #[must_use]
    pub fn schedule(&self, id: ServiceId) -> Option<&Arc<ScheduleStatus>> {
        self.schedules.get(&id)
    }

    /// How a service was scaled by its load last.
    #[must_use]
    pub fn scale(&self, id: ServiceId) -> Option<&Arc<ScaleStatus>> {
        self.scales.get(&id)
    }

    /// When a person last changed the replicas of a service that is scaled by its load.
    #[must_use]
    pub fn scaled_by_hand(&self, id: ServiceId) -> Option<Timestamp> {
        self.scaled_by_hand.get(&id).copied()
    }

    /// Whether the task's slot was given the place of others, with the specification that the task has.
    #[must_use]
    pub fn preemption(&self, task: &Task) -> Option<&Preemption> {
        let known = self.preemptions.get(&(task.service_id, task.slot));
        known.filter(|known| known.spec_version == task.spec_version)
    }

    /// The run of its job that a task belongs to, as the version that the run began with. None if there was another one since, that is
    /// not remembered.
    #[must_use]
    pub fn run_of(&self, task: &Task) -> Option<u64> {
        match self.schedule(task.service_id) {
            Some(status) => status.run_of(task.spec_version).map(|run| run.first),
            None => {
                let began = self.service(task.service_id)?.task_spec_version;
                (task.spec_version >= began).then_some(began)
            }
        }
    }

    /// How far the service's new release is beside the old one, while both run.
    #[must_use]
    pub fn rollout(&self, id: ServiceId) -> Option<&Rollout> {
        self.rollouts.get(&id)
    }

    /// All services, by id.
    pub fn services(&self) -> impl ExactSizeIterator<Item = &Arc<Service>> {
        self.services.values()
    }

    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id)
    }

    /// All tasks, by id.
    pub fn tasks(&self) -> impl ExactSizeIterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// A service's tasks, by id, the removed service's too.
    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_service.get(&id).into_iter().flatten().filter_map(|id| self.tasks.get(id))
    }

    /// How many tasks a service has, ended ones too.
    #[must_use]
    pub fn count_tasks_of_service(&self, id: ServiceId) -> usize {
        self.tasks_by_service.get(&id).map_or(0, |tasks| tasks.len())
    }

    /// The tasks placed on a node, by id.
    pub fn tasks_of_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_node.get(&id).into_iter().flatten().filter_map(|id| self.tasks.get(id))
    }

    /// Services that still have tasks, though the service itself may be gone.
    pub fn services_with_tasks(&self) -> impl Iterator<Item = ServiceId> {
        self.tasks_by_service.keys().copied()
    }

    #[must_use]
    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    #[must_use]
    pub fn network_named(&self, name: &str) -> Option<&Arc<Network>> {
        self.networks().find(|network| network.spec.name == name)
    }

    /// All networks, by id.
    pub fn networks(&self) -> impl ExactSizeIterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    #[must_use]
    pub fn attachment(&self, id: AttachmentId) -> Option<&Arc<Attachment>> {
        self.attachments.get(&id)
    }

    /// All attachments, by id.
    pub fn attachments(&self) -> impl ExactSizeIterator<Item = &Arc<Attachment>> {
        self.attachments.values()
    }

    /// Those of a node, by id.
    pub fn attachments_of_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Attachment>> {
        self.attachments().filter(move |attachment| attachment.node == node)
    }

    #[must_use]
    pub fn content(&self, id: ContentId) -> Option<&Arc<Content>> {
        self.contents.get(&id)
    }

    /// All secrets or all configs, by id.
    pub fn contents(&self, kind: ContentKind) -> impl Iterator<Item = &Arc<Content>> {
        self.contents.values().filter(move |content| content.spec.kind == kind)
    }

    /// Versions and times of an object.
    #[must_use]
    pub fn meta(&self, object: ObjectId) -> Option<Meta> {
        match object {
            ObjectId::Cluster => self.cluster.as_ref().map(|c| c.meta),
            ObjectId::Node(id) => self.nodes.get(&id).map(|n| n.meta),
            ObjectId::Service(id) => self.services.get(&id).map(|s| s.meta),
            ObjectId::Task(id) => self.tasks.get(&id).map(|t| t.meta),
            ObjectId::Network(id) => self.networks.get(&id).map(|n| n.meta),
            ObjectId::Attachment(id) => self.attachments.get(&id).map(|a| a.meta),
            ObjectId::Content(id) => self.contents.get(&id).map(|c| c.meta),
        }
    }

    /// When a node was removed for good.
    #[must_use]
    pub fn removed_at(&self, id: NodeId) -> Option<Timestamp> {
        self.removed_nodes.get(&id).copied()
    }
}
