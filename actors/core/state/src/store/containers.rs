//! Writes and queries for cluster containers and their volumes.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, ClusterVolume, ContainerHealth, ContainerId, ContainerState,
    NodeId,
};

use super::State;
use crate::difference::{Difference, shared};

/// A change to a cluster container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerWrite {
    pub id: ContainerId,
    /// The generation that the change applies to. With another generation, the container counts as
    /// missing.
    pub generation: u32,
    pub change: ContainerChange,
}

/// The content of a [`ContainerWrite`]. Unless noted, a change to a missing container is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerChange {
    /// Adds a pending container, allocates its unspecified ports and records the volumes that do
    /// not exist yet. Rejected if the ID, the name or a port is taken.
    Create(Box<ClusterContainer>),
    /// Assigns a pending container, and its local volumes, to a node. Rejected if one of them is on
    /// another node.
    Assign(NodeId),
    /// Sets or clears the reason why the container waits.
    Wait(String),
    /// Records that the manager that creates the container is still working on it.
    Renew,
    /// Records the ID that the engine has given to the container. Rejected if the container is
    /// missing, or if the ID is malformed or resembles that of another container or task.
    Created(String),
    /// Sets the state of an existing container, as reported by its node.
    Report(ContainerState, ContainerHealth),
    /// Rejected if the container is missing or the name is taken.
    Rename(String),
    /// Replaces the spec after a change of resource limits. Rejected if the container is missing.
    /// A changed reservation also advances the spec version of the container's node.
    Spec(Arc<ClusterContainerSpec>),
    /// Removes a container that is known not to exist on its node.
    Remove,
    /// Removes a container that may still exist on its node, and keeps it as an obsolete copy.
    Abandon,
    /// Keeps the current copy as obsolete, and makes the next generation pending. Holds the reason.
    Reschedule(String),
    /// Forgets an obsolete copy that its node has removed.
    Cleared,
}

impl ContainerChange {
    /// Returns the write that applies this change to the current generation of `container`.
    #[must_use]
    pub fn to(self, container: &ClusterContainer) -> super::Write {
        let (id, generation) = (container.id, container.generation);
        super::Write::Container(ContainerWrite { id, generation, change: self })
    }

    /// Returns the size of the variable part in bytes, or `None` if it is a whole spec.
    pub(crate) fn bytes(&self) -> Option<usize> {
        match self {
            Self::Create(_) | Self::Spec(_) => None,
            Self::Wait(text) | Self::Created(text) | Self::Rename(text) | Self::Reschedule(text) => {
                Some(text.len())
            }
            Self::Assign(_)
            | Self::Renew
            | Self::Report(..)
            | Self::Remove
            | Self::Abandon
            | Self::Cleared => Some(0),
        }
    }
}

/// All cluster containers and volumes, with their indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Containers {
    pub(crate) current: OrdMap<ContainerId, Arc<ClusterContainer>>,
    /// Copies that their nodes must remove, by ID and generation.
    pub(crate) obsolete: OrdMap<(ContainerId, u32), Arc<ClusterContainer>>,
    pub(crate) volumes: OrdMap<String, Arc<ClusterVolume>>,
    /// The containers that no engine has created yet.
    unfinished: OrdSet<ContainerId>,
    by_name: OrdMap<String, ContainerId>,
    by_engine_id: OrdMap<String, ContainerId>,
    by_node: OrdMap<NodeId, OrdSet<ContainerId>>,
}

/// A cluster container or volume in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ContainerRecord {
    Current(Arc<ClusterContainer>),
    Obsolete(Arc<ClusterContainer>),
    Volume(Arc<ClusterVolume>),
}

impl Containers {
    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, ContainerRecord> {
        let Self { current, obsolete, volumes, unfinished: _, by_name: _, by_engine_id: _, by_node: _ } =
            self;
        let mut list = Difference::new();
        list.map(current, &other.current, |_, it| ContainerRecord::Current(it.clone()));
        list.map(obsolete, &other.obsolete, |_, it| ContainerRecord::Obsolete(it.clone()));
        list.map(volumes, &other.volumes, |_, it| ContainerRecord::Volume(it.clone()));
        list
    }

    /// Adds a record from a snapshot. Shares it with `known` if it is unchanged.
    pub(crate) fn restore(&mut self, record: ContainerRecord, known: &Self) {
        match record {
            ContainerRecord::Current(container) => {
                let known = known.current.get(&container.id);
                self.put(shared(container, known));
            }
            ContainerRecord::Obsolete(copy) => _ = self.obsolete.insert((copy.id, copy.generation), copy),
            ContainerRecord::Volume(volume) => _ = self.volumes.insert(volume.name.clone(), volume),
        }
    }

    /// Inserts or replaces a container.
    pub(crate) fn put(&mut self, container: Arc<ClusterContainer>) {
        self.remove(container.id);
        self.by_name.insert(container.name.clone(), container.id);
        if !container.engine_id.is_empty() {
            self.by_engine_id.insert(container.engine_id.clone(), container.id);
        }
        if !container.state.exists() {
            self.unfinished.insert(container.id);
        }
        if let Some(node) = container.node {
            self.by_node.entry(node).or_default().insert(container.id);
        }
        self.current.insert(container.id, container);
    }

    pub(crate) fn remove(&mut self, id: ContainerId) {
        let Some(container) = self.current.remove(&id) else { return };
        self.unfinished.remove(&id);
        self.by_name.remove(&container.name);
        self.by_engine_id.remove(&container.engine_id);
        if let Some(node) = container.node
            && let Some(ids) = self.by_node.get_mut(&node)
        {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_node.remove(&node);
            }
        }
    }
}

impl State {
    #[must_use]
    pub fn container(&self, id: ContainerId) -> Option<&Arc<ClusterContainer>> {
        self.containers.current.get(&id)
    }

    /// Returns a container's state in lowercase, or `unreachable` if its node is down.
    #[must_use]
    pub fn container_status(&self, container: &ClusterContainer) -> &'static str {
        let is_down = |id| self.node(id).is_none_or(|node| node.is_down());
        match container.state {
            _ if container.node.is_some_and(is_down) => "unreachable",
            ContainerState::Pending => "pending",
            ContainerState::Creating => "creating",
            ContainerState::Created => "created",
            ContainerState::Running => "running",
            ContainerState::Exited => "exited",
        }
    }

    /// Returns all cluster containers, ordered by ID.
    pub fn containers(&self) -> impl ExactSizeIterator<Item = &Arc<ClusterContainer>> {
        self.containers.current.values()
    }

    /// Returns the containers that are pending or being created.
    pub fn unfinished_containers(&self) -> impl Iterator<Item = &Arc<ClusterContainer>> {
        self.containers.unfinished.iter().filter_map(|id| self.container(*id))
    }

    #[must_use]
    pub fn container_named(&self, name: &str) -> Option<&Arc<ClusterContainer>> {
        self.container(*self.containers.by_name.get(name)?)
    }

    /// Returns the containers whose engine ID starts with `prefix`.
    pub fn containers_with_id_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Arc<ClusterContainer>> {
        let from = self.containers.by_engine_id.range(prefix.to_owned()..);
        from.take_while(move |(id, _)| id.starts_with(prefix)).filter_map(|(_, id)| self.container(*id))
    }

    pub fn containers_of_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<ClusterContainer>> {
        self.containers.by_node.get(&node).into_iter().flatten().filter_map(|id| self.container(*id))
    }

    /// Returns the copies that were rescheduled or abandoned, and may still exist on their nodes.
    /// They keep their name, fixed ports and resources on that node.
    pub fn obsolete_containers(&self) -> impl ExactSizeIterator<Item = &Arc<ClusterContainer>> {
        self.containers.obsolete.values()
    }

    /// Returns the obsolete copies of one container, oldest first.
    pub fn obsolete_copies_of(&self, id: ContainerId) -> impl Iterator<Item = &Arc<ClusterContainer>> {
        self.containers.obsolete.range((id, 0)..=(id, u32::MAX)).map(|(_, copy)| copy)
    }

    #[must_use]
    pub fn cluster_volume(&self, name: &str) -> Option<&Arc<ClusterVolume>> {
        self.containers.volumes.get(name)
    }

    pub fn cluster_volumes(&self) -> impl ExactSizeIterator<Item = &Arc<ClusterVolume>> {
        self.containers.volumes.values()
    }

    /// Returns the cluster containers that mount a volume.
    pub fn containers_with_volume<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = &'a Arc<ClusterContainer>> {
        self.containers().filter(move |container| container.spec.volumes.iter().any(|name| name == volume))
    }
}
