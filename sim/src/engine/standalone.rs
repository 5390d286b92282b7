//! Simulated standalone containers on overlay networks, as created by `docker run --network`.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_core::attach::StandaloneContainer;
use shoal_core::model::{Attachment, AttachmentId, NetworkId, NodeId, TaskNetwork};
use shoal_core::task::{BoxFuture, ControllerError, StandaloneContainers};
use tokio::sync::broadcast;

use crate::engine::containers::Engine;

/// Size of the event buffer. A node that falls further behind gets an error.
const EVENTS_MAX: usize = 64;

/// A standalone container and the node that acknowledged its attachment.
#[derive(Debug, Clone)]
struct Run {
    container: StandaloneContainer,
    /// The node that acknowledged its attachment, if one did.
    acknowledged_by: Option<NodeId>,
}

#[derive(Default)]
struct StandaloneState {
    runs: BTreeMap<String, Run>,
    /// Networks held for each attachment since the node last started.
    held: BTreeMap<AttachmentId, Vec<TaskNetwork>>,
    made: u64,
}

/// A host's standalone containers. Cheap to clone.
#[derive(Clone)]
pub struct StandaloneEngine {
    inner: Arc<Mutex<StandaloneState>>,
    /// Broadcasts the ID of each container that is removed or leaves a network.
    gone: broadcast::Sender<String>,
}

impl Default for StandaloneEngine {
    fn default() -> Self {
        Self { inner: Arc::default(), gone: broadcast::channel(EVENTS_MAX).0 }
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
        let made =
            StandaloneContainer { id: container.clone(), name: name.clone(), attachment: Some(id), networks };
        inner.runs.insert(container.clone(), Run { container: made, acknowledged_by: None });
        (container, name)
    }

    /// Records that node `by` acknowledged the container's attachment.
    pub fn promised(&self, container: &str, by: NodeId) {
        if let Some(run) = self.lock().runs.get_mut(container) {
            run.acknowledged_by = Some(by);
        }
    }

    /// Removes the container selected by `number`, or disconnects it from one network. Returns its
    /// ID.
    pub fn disturb(&self, number: u64) -> Option<String> {
        let mut inner = self.lock();
        let membership = usize::try_from(number).unwrap_or_default() % inner.runs.len().max(1);
        let id = inner.runs.keys().nth(membership)?.clone();
        match inner.runs.get_mut(&id) {
            Some(run) if number.is_multiple_of(5) && run.container.networks.len() > 1 => {
                run.container.networks.pop_first();
            }
            _ => drop(inner.runs.remove(&id)),
        }
        // Sending fails while the node is down, which is fine.
        let _ = self.gone.send(id.clone());
        Some(id)
    }

    /// Simulates a node restart, after which each attachment's networks must be held again.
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
            return Err(format!("{} left network {}", run.container.id, membership.network.name));
        }
        if inner.held.get(&id) != Some(&attachment.networks) {
            return Err(format!("the host is not ready for {}", run.container.id));
        }
        Ok(())
    }

    /// Returns the containers whose attachment node `by` acknowledged, with their current networks.
    #[must_use]
    pub fn acknowledged_containers(&self, by: NodeId) -> Vec<StandaloneContainer> {
        let inner = self.lock();
        let promised = inner.runs.values().filter(|run| run.acknowledged_by == Some(by));
        promised.map(|run| run.container.clone()).collect()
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
        self.standalone.lock().held.remove(&id);
        Box::pin(std::future::ready(()))
    }

    fn containers(&self) -> BoxFuture<'_, Result<Vec<StandaloneContainer>, ControllerError>> {
        Box::pin(async move {
            self.ensure_responsive()?;
            Ok(self.standalone.lock().runs.values().map(|run| run.container.clone()).collect())
        })
    }

    fn watch<'a>(&'a self, report: &'a (dyn Fn(&str) + Send + Sync)) -> BoxFuture<'a, ControllerError> {
        Box::pin(async move {
            let mut gone = self.standalone.gone.subscribe();
            loop {
                if let Err(error) = self.ensure_responsive() {
                    return error;
                }
                match gone.recv().await {
                    Ok(container) => report(&container),
                    Err(error) => return ControllerError::Unavailable(error.to_string()),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::model::{Network, NetworkInfo};

    use super::*;

    fn membership(network: &str) -> TaskNetwork {
        let network = Arc::new(NetworkInfo { name: network.into(), ..Network::default().info() });
        TaskNetwork { network, aliases: Vec::new(), addresses: Vec::new() }
    }

    #[test]
    fn attachment_check_requires_container_and_held_networks() {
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
    fn acknowledged_attachments_are_tracked_until_wipe() {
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
