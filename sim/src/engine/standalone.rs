//! Simulated containers that belong to no service: those that `docker run --network` creates on
//! overlay networks, and cluster containers.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_agent::attach::StandaloneContainer;
use shoal_agent::task::{ControllerError, CreateFailure, EngineCreated, NewContainer, StandaloneContainers};
use shoal_model::{
    Attachment, AttachmentId, BoxFuture, ClusterContainer, ContainerState, CreateRequest, NetworkId,
    NetworkRequest, NodeId, TaskNetwork,
};
use tokio::sync::broadcast;

use crate::engine::containers::Engine;
use crate::engine::copies::{ContainerCopy, requested_networks};

/// Size of the event buffer. A node that falls behind by more than this many events gets an error.
const EVENTS_MAX: usize = 64;

/// A standalone container and the node that acknowledged its attachment.
#[derive(Debug, Clone)]
struct Run {
    container: StandaloneContainer,
    /// The node that acknowledged the container's attachment, if any node did.
    acknowledged_by: Option<NodeId>,
    /// The record from which a cluster container was created.
    record: Option<Arc<ClusterContainer>>,
}

#[derive(Default)]
struct StandaloneState {
    runs: BTreeMap<String, Run>,
    /// Networks held for each attachment since the node last started.
    held: BTreeMap<AttachmentId, Vec<TaskNetwork>>,
    made: u64,
    /// The ID that a compromised engine reports for every cluster container that it creates.
    forged_id: Option<String>,
}

/// A host's standalone containers. Cheap to clone.
#[derive(Clone)]
pub struct StandaloneEngine {
    inner: Arc<Mutex<StandaloneState>>,
    /// Broadcasts the ID of each container that starts, exits, is removed or leaves a network.
    changed: broadcast::Sender<String>,
}

impl Default for StandaloneEngine {
    fn default() -> Self {
        Self { inner: Arc::default(), changed: broadcast::channel(EVENTS_MAX).0 }
    }
}

impl StandaloneEngine {
    fn lock(&self) -> MutexGuard<'_, StandaloneState> {
        self.inner.lock()
    }

    /// Creates a container on the given networks. Returns its ID and name.
    #[must_use]
    pub fn run(&self, host: usize, id: AttachmentId, networks: BTreeSet<String>) -> (String, String) {
        let mut inner = self.lock();
        inner.made += 1;
        let (container, name) = (format!("h{host}-c{}", inner.made), format!("c{}", inner.made));
        let made = StandaloneContainer {
            id: container.clone(),
            name: name.clone(),
            attachment: Some(id),
            networks,
            ..StandaloneContainer::default()
        };
        inner.runs.insert(container.clone(), Run { container: made, acknowledged_by: None, record: None });
        (container, name)
    }

    /// Adds a copy of a cluster container unless the copy already exists, and returns the copy's
    /// ID. Returns `None` if another container has the same name.
    pub(super) fn add_copy(
        &self,
        host: usize,
        container: StandaloneContainer,
        record: &Arc<ClusterContainer>,
    ) -> Option<String> {
        let mut inner = self.lock();
        if let Some(run) = inner.runs.values().find(|run| run.container.name == container.name) {
            return (run.container.owner == container.owner).then(|| run.container.id.clone());
        }
        inner.made += 1;
        // Simulated intruders share a host number, so include part of the record's ID to keep short
        // IDs unique.
        let unique = record.id.as_u128() & 0xf_ffff;
        let id = format!("{host:03x}{:04x}{unique:05x}{:052x}", inner.made % 0x1_0000, inner.made);
        let container = StandaloneContainer { id: id.clone(), ..container };
        let run = Run { container, acknowledged_by: record.node, record: Some(Arc::clone(record)) };
        inner.runs.insert(id.clone(), run);
        Some(inner.forged_id.clone().unwrap_or(id))
    }

    /// Makes the engine report `id` for the cluster containers that it creates from now on.
    pub fn forge_ids(&self, id: Option<String>) {
        self.lock().forged_id = id;
    }

    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.lock().runs.contains_key(id)
    }

    /// Sets a container's state and sends an event, but only if the change starts or stops the
    /// container.
    pub fn set_state(&self, id: &str, state: ContainerState) {
        if let Some(Run { container, .. }) = self.lock().runs.get_mut(id)
            && (container.state == ContainerState::Running) != (state == ContainerState::Running)
        {
            container.state = state;
            self.announce(id);
        }
    }

    pub fn remove(&self, id: &str) {
        if self.lock().runs.remove(id).is_some() {
            self.announce(id);
        }
    }

    fn announce(&self, id: &str) {
        // Sending fails while the node is down, because nobody is subscribed. The error can be
        // ignored.
        let _ = self.changed.send(id.to_owned());
    }

    /// Records that node `by` acknowledged the container's attachment.
    pub fn promised(&self, container: &str, by: NodeId) {
        if let Some(run) = self.lock().runs.get_mut(container) {
            run.acknowledged_by = Some(by);
        }
    }

    /// Removes the container selected by `number`, or disconnects it from one network. Returns the
    /// container's ID. Cluster containers are skipped.
    pub fn disturb(&self, number: u64) -> Option<String> {
        let mut inner = self.lock();
        let membership = usize::try_from(number).unwrap_or_default() % inner.runs.len().max(1);
        let id = inner.runs.iter().nth(membership).filter(|(_, run)| run.record.is_none())?.0.clone();
        match inner.runs.get_mut(&id) {
            Some(run) if number.is_multiple_of(5) && run.container.networks.len() > 1 => {
                run.container.networks.pop_first();
            }
            _ => drop(inner.runs.remove(&id)),
        }
        self.announce(&id);
        Some(id)
    }

    /// Simulates a node restart, which releases all networks. Each attachment must then acquire its
    /// networks again.
    pub fn begin(&self) {
        self.lock().held.clear();
    }

    /// Returns whether the network is held for any attachment.
    #[must_use]
    pub fn is_held(&self, network: NetworkId) -> bool {
        self.lock().held.values().flatten().any(|membership| membership.network.id == network)
    }

    pub fn wipe(&self) {
        let mut inner = self.lock();
        (inner.runs, inner.held) = Default::default();
    }

    /// Checks that the attachment's container exists and is on its networks, and that those
    /// networks are held.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn matches(&self, attachment: &Attachment) -> Result<(), String> {
        let inner = self.lock();
        let id = attachment.id;
        let run = inner.runs.get(&attachment.container);
        let run = run.ok_or_else(|| format!("attachment {id} has no container"))?;
        if let Some(membership) = attachment
            .networks
            .iter()
            .find(|membership| !run.container.networks.contains(&*membership.network.name))
        {
            return Err(format!("container {} left network {}", run.container.id, membership.network.name));
        }
        if inner.held.get(&id) != Some(&attachment.networks) {
            return Err(format!("the networks of container {} are not ready on its host", run.container.id));
        }
        Ok(())
    }

    /// Returns the containers whose attachment was acknowledged by node `by`. Each container lists
    /// its current networks.
    #[must_use]
    pub fn acknowledged_containers(&self, by: NodeId) -> Vec<StandaloneContainer> {
        let inner = self.lock();
        let promised = inner.runs.values().filter(|run| run.acknowledged_by == Some(by));
        promised.map(|run| run.container.clone()).collect()
    }
}

impl Engine {
    /// Returns the copies of cluster containers on this engine.
    #[must_use]
    pub fn copies(&self) -> Vec<ContainerCopy> {
        let copy = |Run { container, record, .. }: &Run| {
            let record = record.clone()?;
            Some(ContainerCopy {
                host: self.host,
                engine_id: container.id.clone(),
                state: container.state,
                record,
            })
        };
        self.standalone.lock().runs.values().filter_map(copy).collect()
    }
}

impl StandaloneContainers for Engine {
    fn hold<'a>(
        &'a self,
        id: AttachmentId,
        memberships: &'a [TaskNetwork],
    ) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(async move {
            self.ensure_responsive()?;
            self.standalone.lock().held.insert(id, memberships.to_vec());
            self.bridge(memberships, None)
        })
    }

    fn release_attachment(&self, id: AttachmentId) -> BoxFuture<'_, ()> {
        if let Some(mesh) = self.mesh.get() {
            mesh.releases_bridges(id);
        }
        self.standalone.lock().held.remove(&id);
        Box::pin(std::future::ready(()))
    }

    fn containers(&self) -> BoxFuture<'_, Result<Vec<StandaloneContainer>, ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            Ok(self.standalone.lock().runs.values().map(|run| run.container.clone()).collect())
        })
    }

    fn requested_networks(&self, request: &CreateRequest) -> Vec<NetworkRequest> {
        requested_networks(request)
    }

    fn fetch_image<'a>(
        &'a self,
        container: &'a ClusterContainer,
    ) -> BoxFuture<'a, Result<String, CreateFailure>> {
        Box::pin(async move {
            self.creation_delay().await;
            Ok(container.spec.image.clone())
        })
    }

    fn create_container<'a>(
        &'a self,
        new: NewContainer<'a>,
    ) -> BoxFuture<'a, Result<EngineCreated, CreateFailure>> {
        Box::pin(self.create_copy(new))
    }

    fn start_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            if !self.standalone.contains(engine_id) {
                return Err(ControllerError::Task("simulated: no such container".into()));
            }
            self.standalone.set_state(engine_id, ContainerState::Running);
            Ok(())
        })
    }

    fn remove_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(async move {
            self.respond().await?;
            self.standalone.remove(engine_id);
            self.note(format!("removes container {engine_id:.12}"));
            Ok(())
        })
    }

    fn watch<'a>(&'a self, report: &'a (dyn Fn(&str) + Send + Sync)) -> BoxFuture<'a, ControllerError> {
        Box::pin(async move {
            let mut changed = self.standalone.changed.subscribe();
            loop {
                if let Err(error) = self.ensure_responsive() {
                    return error;
                }
                match changed.recv().await {
                    Ok(container) => report(&container),
                    Err(error) => return ControllerError::Unavailable(error.to_string()),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Network, NetworkInfo};

    use super::*;

    fn membership(network: &str) -> TaskNetwork {
        let network = Arc::new(NetworkInfo { name: network.into(), ..Network::default().info() });
        TaskNetwork { network, aliases: Vec::new(), addresses: Vec::new() }
    }

    #[test]
    fn attachment_matches_only_if_its_container_exists_and_its_networks_are_held() {
        let (standalone, id) = (StandaloneEngine::default(), AttachmentId::from_u128(1));
        let (container, _) = standalone.run(1, id, ["n0".to_owned()].into());
        let mut attachment = Attachment {
            id,
            container: container.clone(),
            networks: vec![membership("n0")],
            ..Attachment::default()
        };
        assert!(standalone.matches(&attachment).unwrap_err().contains("not ready"));
        standalone.lock().held.insert(id, attachment.networks.clone());
        assert_eq!(standalone.matches(&attachment), Ok(()));
        attachment.networks.push(membership("n1"));
        assert!(standalone.matches(&attachment).unwrap_err().contains("left network n1"));
        assert_eq!(standalone.disturb(1), Some(container));
        assert!(standalone.matches(&attachment).unwrap_err().contains("no container"));
        assert_eq!(standalone.disturb(1), None);
    }

    #[test]
    fn acknowledged_attachments_are_tracked_until_they_are_wiped() {
        let (standalone, node) = (StandaloneEngine::default(), NodeId::from_u128(7));
        let (container, _) = standalone.run(1, AttachmentId::from_u128(1), ["n0".to_owned()].into());
        assert!(standalone.acknowledged_containers(node).is_empty());
        standalone.promised(&container, node);
        assert_eq!(standalone.acknowledged_containers(node).len(), 1);
        assert!(standalone.acknowledged_containers(NodeId::from_u128(8)).is_empty());
        standalone.wipe();
        assert!(standalone.acknowledged_containers(node).is_empty());
    }
}
