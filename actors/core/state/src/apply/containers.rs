//! Applies writes for cluster containers and their volumes.

use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::{
    ClusterContainer, ClusterVolume, ContainerHealth, ContainerState, NetworkRequest, NodeId, ObjectId,
    Restore, SHORT_ID_LEN, is_engine_id,
};

use super::{ApplyError, Applying};
use crate::store::{ContainerChange, ContainerWrite, EventKind};

impl Applying<'_> {
    pub(super) fn container(&mut self, write: ContainerWrite) -> Result<(), ApplyError> {
        let ContainerWrite { id, generation, change } = write;
        let object = ObjectId::Container(id);
        let current = self.state.container(id).filter(|container| container.generation == generation);
        match (change, current.map(|container| ClusterContainer::clone(container))) {
            (ContainerChange::Create(container), _) => self.container_create(*container)?,
            (ContainerChange::Cleared, _) => {
                if self.state.containers.obsolete.remove(&(id, generation)).is_some() {
                    self.event(object, EventKind::StatusChanged);
                }
            }
            (ContainerChange::Created(_) | ContainerChange::Rename(_) | ContainerChange::Spec(_), None) => {
                return Err(ApplyError::NotFound(object));
            }
            (_, None) => {}
            (ContainerChange::Assign(node), Some(container)) => self.container_assign(container, node)?,
            (ContainerChange::Wait(message), Some(container)) => {
                self.put_container(ClusterContainer { message, ..container }, EventKind::StatusChanged);
            }
            (ContainerChange::Renew, Some(container)) => {
                self.put_container(container, EventKind::StatusChanged)
            }
            (ContainerChange::Created(engine_id), Some(container)) => {
                self.container_created(container, engine_id)?;
            }
            (ContainerChange::Report(state, health), Some(container)) => {
                if container.state.exists() && state.exists() {
                    self.put_container(
                        ClusterContainer { state, health, ..container },
                        EventKind::StatusChanged,
                    );
                }
            }
            (ContainerChange::Rename(name), Some(container)) => {
                if name != container.name {
                    self.check_container_name(&name)?;
                    self.put_container(ClusterContainer { name, ..container }, EventKind::SpecChanged);
                }
            }
            (ContainerChange::Spec(spec), Some(container)) => {
                if spec.resources != container.spec.resources {
                    self.invalidate_placements(container.node);
                }
                self.put_container(ClusterContainer { spec, ..container }, EventKind::SpecChanged);
            }
            (ContainerChange::Remove, Some(container)) => self.container_remove(&container),
            (ContainerChange::Abandon, Some(container)) => {
                self.container_remove(&container);
                self.keep_obsolete(container);
            }
            (ContainerChange::Reschedule(reason), Some(container)) => {
                self.container_reschedule(container, reason);
            }
        }
        Ok(())
    }

    fn put_container(&mut self, mut container: ClusterContainer, kind: EventKind) {
        self.touch(&mut container.meta, kind != EventKind::StatusChanged);
        self.event(ObjectId::Container(container.id), kind);
        self.state.containers.put(Arc::new(container));
    }

    /// Advances a node's spec version, so that `Expect::Placeable` rejects the assignments that the
    /// scheduler has planned with the node's previous free capacity.
    fn invalidate_placements(&mut self, node: Option<NodeId>) {
        let Some(mut node) = node.and_then(|id| self.state.node(id)).cloned() else { return };
        self.touch(&mut Arc::make_mut(&mut node).meta, true);
        self.event(ObjectId::Node(node.id), EventKind::StatusChanged);
        self.state.nodes.insert(node.id, node);
    }

    /// Returns whether the ID of a cluster container or of a task's container starts with `prefix`.
    fn is_engine_id_taken(&self, prefix: &str) -> bool {
        let mut of_tasks = self.state.tasks().filter_map(|task| task.status.container.as_ref());
        self.state.containers_with_id_prefix(prefix).next().is_some()
            || of_tasks.any(|container| container.container_id.starts_with(prefix))
    }

    fn check_container_name(&self, name: &str) -> Result<(), ApplyError> {
        match self.state.container_named(name).filter(|_| !is_injected(Bug::ContainerNameNotReserved)) {
            Some(owner) => {
                Err(ApplyError::ContainerNameTaken { name: name.to_owned(), owner: owner.public_id() })
            }
            None => Ok(()),
        }
    }

    fn container_create(&mut self, mut container: ClusterContainer) -> Result<(), ApplyError> {
        let id = container.id;
        if self.state.container(id).is_some() || self.state.obsolete_copies_of(id).next().is_some() {
            return Err(ApplyError::Exists(ObjectId::Container(id)));
        }
        self.check_container_name(&container.name)?;
        self.state.allocate_ports(None, &mut container.ports)?;
        for name in &container.spec.volumes {
            self.cluster_volume_create(ClusterVolume { name: name.clone(), ..ClusterVolume::default() });
        }
        container.meta = self.fresh();
        self.put_container(container, EventKind::Created);
        Ok(())
    }

    fn container_assign(&mut self, container: ClusterContainer, node: NodeId) -> Result<(), ApplyError> {
        if container.state != ContainerState::Pending {
            return Ok(());
        }
        for name in &container.spec.volumes {
            let volume = self.state.containers.volumes.get_mut(name).filter(|volume| volume.is_local());
            let volume = volume.filter(|_| !is_injected(Bug::ContainerVolumeNotPinned));
            if volume.is_some_and(|volume| *Arc::make_mut(volume).node.get_or_insert(node) != node) {
                return Err(ApplyError::OutOfSequence(ObjectId::Container(container.id)));
            }
        }
        let (node, state) = (Some(node), ContainerState::Creating);
        let assigned = ClusterContainer { node, state, message: String::new(), ..container };
        self.put_container(assigned, EventKind::SpecChanged);
        Ok(())
    }

    fn container_created(
        &mut self,
        container: ClusterContainer,
        engine_id: String,
    ) -> Result<(), ApplyError> {
        if container.state.exists() && container.engine_id == engine_id {
            return Ok(());
        }
        if container.state != ContainerState::Creating {
            return Err(ApplyError::OutOfSequence(ObjectId::Container(container.id)));
        }
        // The ID comes from a worker, which must not receive the requests for another container.
        if !is_engine_id(&engine_id) || self.is_engine_id_taken(&engine_id[..SHORT_ID_LEN]) {
            return Err(ApplyError::InvalidContainerId);
        }
        for name in &container.spec.volumes {
            if let Some(volume) = self.state.containers.volumes.get_mut(name) {
                Arc::make_mut(volume).is_created = true;
            }
        }
        if let Ok(mut attachment) = self.attachment(container.id.as_attachment()) {
            let object = Arc::make_mut(&mut attachment);
            (object.container, object.name) = (engine_id.clone(), container.name.clone());
            self.put_attachment(attachment, EventKind::StatusChanged);
        }
        // The node starts a rescheduled container before it confirms the creation.
        let is_started = container.restore.as_ref().is_some_and(|restore| restore.start);
        let state = if is_started { ContainerState::Running } else { ContainerState::Created };
        let created =
            ClusterContainer { engine_id, state, message: String::new(), restore: None, ..container };
        self.put_container(created, EventKind::StatusChanged);
        Ok(())
    }

    fn container_remove(&mut self, container: &ClusterContainer) {
        self.state.containers.remove(container.id);
        self.detach(container.id.as_attachment(), None);
        self.release_unused_volumes(container);
        self.event(ObjectId::Container(container.id), EventKind::Removed);
    }

    fn container_reschedule(&mut self, old: ClusterContainer, reason: String) {
        let attachment = self.state.attachment(old.id.as_attachment());
        let networks = attachment.into_iter().flat_map(|attachment| &attachment.networks).map(|membership| {
            NetworkRequest {
                network: membership.network.name.to_string(),
                aliases: membership.aliases.clone(),
            }
        });
        let observed = Restore { start: old.state == ContainerState::Running, networks: networks.collect() };
        let next = ClusterContainer {
            generation: old.generation.saturating_add(1),
            node: None,
            engine_id: String::new(),
            state: ContainerState::Pending,
            health: ContainerHealth::None,
            message: reason,
            // A copy that was never created has no state of its own to restore.
            restore: Some(old.restore.clone().unwrap_or(observed)),
            ..old.clone()
        };
        self.detach(old.id.as_attachment(), None);
        self.put_container(next, EventKind::SpecChanged);
        self.keep_obsolete(old);
    }

    fn keep_obsolete(&mut self, mut copy: ClusterContainer) {
        if copy.node.is_some() && !is_injected(Bug::ObsoleteCopyForgotten) {
            self.touch(&mut copy.meta, false);
            self.state.containers.obsolete.insert((copy.id, copy.generation), Arc::new(copy));
        }
    }

    /// Frees the volumes of a removed container from their node if no engine has created them.
    fn release_unused_volumes(&mut self, container: &ClusterContainer) {
        for name in &container.spec.volumes {
            if self.state.cluster_volume(name).is_some_and(|volume| !volume.is_created)
                && self.state.containers_with_volume(name).all(|other| other.node.is_none())
                && let Some(volume) = self.state.containers.volumes.get_mut(name)
            {
                Arc::make_mut(volume).node = None;
            }
        }
    }

    pub(super) fn cluster_volume_create(&mut self, volume: ClusterVolume) {
        let volume = ClusterVolume { created_at: self.at, ..volume };
        self.state.containers.volumes.entry(volume.name.clone()).or_insert_with(|| Arc::new(volume));
    }

    pub(super) fn cluster_volume_remove(&mut self, name: String) -> Result<(), ApplyError> {
        if let Some(user) = self.state.containers_with_volume(&name).next() {
            return Err(ApplyError::VolumeInUse { volume: name.clone(), user: user.public_id() });
        }
        self.state.containers.volumes.remove(&name);
        Ok(())
    }
}
