//! Read-only queries on the state.

use std::sync::Arc;

use shoal_model::labels::{Permissions, SCALE, SHARED_ENGINE};
use shoal_model::{
    Attachment, AttachmentId, AuditRecord, Cluster, Content, ContentId, ContentKind, Meta, MoveId, Network,
    NetworkId, Node, NodeId, NodeState, ObjectId, Preemption, Rollout, ScaleStatus, ScheduleStatus, Service,
    ServiceId, ServiceSpec, StopRecord, Task, TaskId, TaskSpec, TaskState, Timestamp, UnlockKey, Volume,
    VolumeMove, VolumePin,
};

use super::State;

impl State {
    /// Returns the Raft index of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the cluster object, or `None` before the cluster is initialized.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// Returns the autolock key, or `None` if autolock is off.
    #[must_use]
    pub fn unlock_key(&self) -> Option<&UnlockKey> {
        self.unlock_key.as_ref()
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)
    }

    /// Returns all nodes, ordered by ID.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// Counts the nodes that are not down, up to `limit`.
    #[must_use]
    pub fn active_nodes(&self, limit: usize) -> usize {
        self.nodes().filter(|node| !node.is_down()).take(limit).count()
    }

    /// Returns the number and the task spec of each retained revision of a service, oldest first.
    pub fn revisions(&self, service: ServiceId) -> impl DoubleEndedIterator<Item = (u32, &Arc<TaskSpec>)> {
        self.revisions.range((service, 0)..=(service, u32::MAX)).map(|((_, number), spec)| (*number, spec))
    }

    /// Returns the task specs of all services, and all that a release or a rollback can deploy.
    pub fn retained_specs(&self) -> impl Iterator<Item = &Arc<TaskSpec>> {
        let of_services = self.services().flat_map(|service| service.specs()).map(|spec| &spec.task);
        of_services.chain(self.revisions.values()).chain(self.releases.task_specs())
    }

    /// Returns an object's recent changes, oldest first. The cluster's history includes removed
    /// objects.
    #[must_use]
    pub fn changes(&self, object: ObjectId) -> &[AuditRecord] {
        self.changes.get(&object).map_or(&[], |log| &log.changes)
    }

    /// Returns the permissions that the cluster grants to services.
    #[must_use]
    pub fn permissions(&self) -> Permissions<'_> {
        self.cluster().map(|cluster| Permissions::from_labels(&cluster.spec.labels)).unwrap_or_default()
    }

    /// Returns the target of an automatic rollback, which is the service's previous spec. Returns
    /// `None` if there is none, if its task spec equals the current one, or if it needs a removed
    /// secret or config, or a permission that the cluster no longer grants.
    pub(crate) fn previous_revision(&self, service: &Service) -> Option<ServiceSpec> {
        let former = service.previous_spec.as_ref().filter(|former| former.task != service.spec.task)?;
        self.permissions().check(&former.task).ok()?;
        let mut grants = former.task.container.grants.iter();
        let is_complete = grants.all(|one| self.content(one.content).is_some());
        // Keep an autoscaled service's replica count, because changing it would count as manual
        // scaling.
        let mode = if former.labels.contains_key(SCALE.key) { &service.spec.mode } else { &former.mode };
        // Keep the current name, because another service may have taken the old one.
        is_complete.then(|| ServiceSpec {
            name: service.spec.name.clone(),
            mode: mode.clone(),
            ..former.clone()
        })
    }

    /// Returns the live replacement that self-healing created for `task`, if any. `task` is stopped
    /// once the replacement is running.
    #[must_use]
    pub fn replacement_task(&self, task: TaskId) -> Option<&Arc<Task>> {
        self.replacements.get(&task).and_then(|next| self.tasks.get(next)).filter(|next| next.is_live())
    }

    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name).map(Arc::as_ref)
    }

    /// Returns all named volumes, ordered by name.
    pub fn volumes(&self) -> impl ExactSizeIterator<Item = (&str, &Volume)> {
        self.volumes.iter().map(|(name, volume)| (name.as_str(), volume.as_ref()))
    }

    /// Returns the names of the volumes that start with `prefix`, in order.
    pub(crate) fn volume_names_with_prefix(&self, prefix: String) -> impl Iterator<Item = &str> {
        let from = self.volumes.range(prefix.clone()..).map(|(name, _)| name.as_str());
        from.take_while(move |name| name.starts_with(&prefix))
    }

    /// Returns the named service's pin on a volume.
    #[must_use]
    pub fn volume_pin(&self, volume: &str, service: &str) -> Option<&VolumePin> {
        self.volume(volume)?.pins.get(service)
    }

    #[must_use]
    pub fn volume_move(&self, id: MoveId) -> Option<&Arc<VolumeMove>> {
        self.volume_moves.get(&id)
    }

    /// Returns the unfinished and the most recent finished volume moves, ordered by ID.
    pub fn volume_moves(&self) -> impl ExactSizeIterator<Item = &Arc<VolumeMove>> {
        self.volume_moves.values()
    }

    /// Returns whether a move forbids new tasks on `node` to use the volume.
    pub(crate) fn is_volume_held(&self, volume: &str, node: NodeId) -> bool {
        let mut syncing = self.volume_moves().filter(|it| it.phase.holds_tasks());
        syncing.any(|it| it.source == node && it.volumes.contains(volume))
    }

    /// Returns the names of the volumes that a node has reported.
    pub fn volumes_of_node(&self, node: NodeId) -> impl Iterator<Item = &str> {
        self.node_volumes.get(&node).into_iter().flatten().map(String::as_str)
    }

    /// Returns whether the state has a node's list of volumes. A list from a backup does not count.
    #[must_use]
    pub fn has_reported_volumes(&self, node: NodeId) -> bool {
        self.node_volumes.contains_key(&node) && self.recovery().is_none_or(|it| !it.unlisted.contains(&node))
    }

    /// Returns whether a task of the named service may have run on the node.
    pub(crate) fn has_tasks_on(&self, service: &str, node: NodeId) -> bool {
        self.tasks_of_node(node).any(|task| *task.service_name == *service && task.may_have_run())
    }

    /// Returns whether the task's node is down or removed, so that its status may be outdated.
    #[must_use]
    pub fn is_on_down_node(&self, task: &Task) -> bool {
        task.node_id.is_some_and(|id| self.node(id).is_none_or(|node| node.status.state == NodeState::Down))
    }

    /// Returns whether the task was last reported as running and its node is not down.
    #[must_use]
    pub fn is_running(&self, task: &Task) -> bool {
        task.status.state == TaskState::Running && !self.is_on_down_node(task)
    }

    /// Returns the reason the cluster stopped or replaced a task.
    #[must_use]
    pub fn stop_record(&self, task: TaskId) -> Option<&StopRecord> {
        self.stop_records.get(&task).map(Arc::as_ref)
    }

    /// Returns when a node's drain began. Approximate if it began before an upgrade.
    #[must_use]
    pub fn drain_started_at(&self, node: &Node) -> Timestamp {
        self.drains.get(&node.id).copied().unwrap_or(node.meta.updated_at)
    }

    /// Returns the recent changes of all objects.
    pub fn all_changes(&self) -> impl Iterator<Item = (ObjectId, &[AuditRecord])> {
        self.changes.iter().map(|(object, log)| (*object, &log.changes[..]))
    }

    /// Returns whether the node was permanently removed.
    #[must_use]
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed_nodes.contains_key(&id)
    }

    /// Returns all permanently removed nodes with their removal times.
    pub fn removed_nodes(&self) -> impl ExactSizeIterator<Item = (NodeId, Timestamp)> {
        self.removed_nodes.iter().map(|(id, at)| (*id, *at))
    }

    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.services.get(&id)
    }

    /// Returns the services other than one-off jobs.
    pub fn regular_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services().filter(|service| service.one_off.is_none())
    }

    /// Iterates over the services that are attached to a network, including one-off jobs.
    pub fn services_of_network(&self, id: NetworkId) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.services_by_network.range((id, ServiceId::from_u128(0))..);
        from.take_while(move |(network, _)| *network == id).filter_map(|(_, service)| self.service(*service))
    }

    #[must_use]
    pub fn service_named(&self, name: &str) -> Option<&Arc<Service>> {
        self.services_by_name.get(name).and_then(|id| self.services.get(id))
    }

    /// Returns a job's schedule status, or `None` if it has no schedule or has not been evaluated
    /// yet.
    #[must_use]
    pub fn schedule(&self, id: ServiceId) -> Option<&Arc<ScheduleStatus>> {
        self.schedules.get(&id)
    }

    /// Returns the autoscaler's last change to a service.
    #[must_use]
    pub fn scale(&self, id: ServiceId) -> Option<&Arc<ScaleStatus>> {
        self.scales.get(&id)
    }

    /// Returns when a user last changed the replica count of an autoscaled service.
    #[must_use]
    pub fn manually_scaled_at(&self, id: ServiceId) -> Option<Timestamp> {
        self.manually_scaled_at.get(&id).copied()
    }

    /// Returns the preemption recorded for the task's slot and revision, if any.
    #[must_use]
    pub fn preemption(&self, task: &Task) -> Option<&Preemption> {
        let known = self.preemptions.get(&(task.service_id, task.slot));
        known.filter(|known| known.spec_version == task.spec_version)
    }

    /// Returns the job run that a task belongs to, identified by the run's first spec version.
    /// Returns `None` if that run is no longer recorded.
    #[must_use]
    pub fn run_of(&self, task: &Task) -> Option<u64> {
        match self.schedule(task.service_id) {
            Some(status) => status.run_of(task.spec_version).map(|run| run.first),
            None => {
                let started_at = self.service(task.service_id)?.task_spec_version;
                (task.spec_version >= started_at).then_some(started_at)
            }
        }
    }

    /// Returns the rollout progress of a service that is running two revisions.
    #[must_use]
    pub fn rollout(&self, id: ServiceId) -> Option<&Rollout> {
        self.rollouts.get(&id)
    }

    /// Returns all services, ordered by ID.
    pub fn services(&self) -> impl ExactSizeIterator<Item = &Arc<Service>> {
        self.services.values()
    }

    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id)
    }

    /// Returns all tasks, ordered by ID.
    pub fn tasks(&self) -> impl ExactSizeIterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// Returns a service's tasks, ordered by ID, even if the service was removed.
    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_service.get(&id).into_iter().flatten().filter_map(|id| self.tasks.get(id))
    }

    /// Returns the number of a service's tasks, including finished ones.
    #[must_use]
    pub fn count_tasks_of_service(&self, id: ServiceId) -> usize {
        self.tasks_by_service.get(&id).map_or(0, |tasks| tasks.len())
    }

    /// Returns the tasks assigned to a node, ordered by ID.
    pub fn tasks_of_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_node.get(&id).into_iter().flatten().filter_map(|id| self.tasks.get(id))
    }

    /// Returns the IDs of all services that have tasks, including removed services.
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

    /// Returns all networks, ordered by ID.
    pub fn networks(&self) -> impl ExactSizeIterator<Item = &Arc<Network>> {
        self.networks.values()
    }

    /// Returns whether no network was written between the two states, in constant time.
    pub fn shares_networks(&self, other: &Self) -> bool {
        self.networks.ptr_eq(&other.networks)
    }

    /// Returns whether no service was written between the two states, in constant time.
    pub fn shares_services(&self, other: &Self) -> bool {
        self.services.ptr_eq(&other.services)
    }

    #[must_use]
    pub fn attachment(&self, id: AttachmentId) -> Option<&Arc<Attachment>> {
        self.attachments.get(&id)
    }

    /// Returns all standalone container attachments, ordered by ID.
    pub fn attachments(&self) -> impl ExactSizeIterator<Item = &Arc<Attachment>> {
        self.attachments.values()
    }

    /// Returns a node's attachments, ordered by ID.
    pub fn attachments_of_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Attachment>> {
        self.attachments().filter(move |attachment| attachment.node == node)
    }

    /// Returns whether an administrator has marked the node as one of those that use one engine.
    pub(crate) fn shares_engine(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| SHARED_ENGINE.stored_or_default(&node.spec.labels))
    }

    #[must_use]
    pub fn content(&self, id: ContentId) -> Option<&Arc<Content>> {
        self.contents.get(&id)
    }

    /// Returns all secrets or all configs, ordered by ID.
    pub fn contents(&self, kind: ContentKind) -> impl Iterator<Item = &Arc<Content>> {
        self.contents.values().filter(move |content| content.spec.kind == kind)
    }

    /// Returns all versions of the secret or config `name`, newest first. The plain name refers to
    /// the newest.
    #[must_use]
    pub fn content_versions(&self, kind: ContentKind, name: &str) -> Vec<&Arc<Content>> {
        let prefix = name.to_ascii_lowercase();
        let rest = self.contents_by_name.range((kind, prefix.clone())..);
        let similar = rest.take_while(|(key, _)| key.0 == kind && key.1.starts_with(&prefix));
        let similar = similar.filter_map(|(_, id)| self.content(*id));
        let mut versions: Vec<_> = similar.filter(|it| it.spec.version().0 == name).collect();
        versions.sort_by_key(|content| (std::cmp::Reverse(content.spec.version().1), content.id));
        versions
    }

    /// Returns an object's versions and timestamps.
    #[must_use]
    pub fn meta(&self, object: ObjectId) -> Option<Meta> {
        match object {
            ObjectId::Cluster => self.cluster.as_ref().map(|c| c.meta),
            ObjectId::Node(id) => self.nodes.get(&id).map(|n| n.meta),
            ObjectId::Service(id) => self.services.get(&id).map(|s| s.meta),
            ObjectId::Task(id) => self.tasks.get(&id).map(|t| t.meta),
            ObjectId::Network(id) => self.networks.get(&id).map(|n| n.meta),
            ObjectId::Attachment(id) => self.attachments.get(&id).map(|a| a.meta),
            ObjectId::Container(id) => self.container(id).map(|c| c.meta),
            ObjectId::Content(id) => self.contents.get(&id).map(|c| c.meta),
            ObjectId::Release(id) => self.releases.get(id).map(|r| r.meta),
        }
    }

    /// Returns when a node was permanently removed.
    #[must_use]
    pub fn removed_at(&self, id: NodeId) -> Option<Timestamp> {
        self.removed_nodes.get(&id).copied()
    }
}
