//! Manages the engine's networks (*bridges*), one for each cluster network that has a local container.
//!
//! The needed bridges are computed from the engine's container list each time. Reference counts
//! would drift, because operations get cancelled, nodes restart and users remove containers by
//! hand. Only uses that the container list does not show yet are tracked here: containers being
//! created ([`Bridges::create_for_task`]) and attachments of standalone containers
//! ([`Bridges::create_for_attachment`]).

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, Network};
use bollard::query_parameters::{
    ListContainersOptionsBuilder, ListNetworksOptions, ListNetworksOptionsBuilder,
};
use ipnet::IpNet;
use shoal_agent::task::ControllerError;
use shoal_model::{AttachmentId, NetworkId, NetworkInfo, TaskNetwork};
use tokio::sync::Semaphore;

use crate::call::{CHANGE_TIMEOUT, Failure, INSPECT_TIMEOUT, within};
use crate::labels;
use crate::networks::{Names, request};

/// Returns whether the engine has rejected a network because another one has its subnet or gateway.
fn is_overlap(failure: &Failure) -> bool {
    ["overlaps with other one", "Address already in use"].iter().any(|text| failure.message().contains(text))
}

/// Retry delays after a subnet overlap. The conflicting network may be removed meanwhile, or may be
/// this same network, created by another node on the engine.
const OVERLAP_RETRY_DELAYS: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(300), Duration::from_millis(600)];

/// The bridges that back the cluster's overlay networks on an engine.
#[derive(Debug)]
pub(crate) struct Bridges {
    /// Number of containers currently being created, per network.
    creating: Arc<Mutex<BTreeMap<NetworkId, usize>>>,
    /// Networks of each standalone container's attachment, as recorded by the managers.
    attachments: Mutex<BTreeMap<AttachmentId, BTreeSet<NetworkId>>>,
    /// Held while a bridge is created or removed.
    changing: tokio::sync::Mutex<()>,
    /// Coalesces cleanup requests: only one caller waits for `changing`, and its cleanup also
    /// covers requests that arrive meanwhile.
    cleanup_slot: Semaphore,
}

impl Default for Bridges {
    fn default() -> Self {
        Self {
            creating: Arc::default(),
            attachments: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            cleanup_slot: Semaphore::new(1),
        }
    }
}

/// Guard that keeps a container's bridges until its creation completes or is cancelled.
#[derive(Debug)]
pub(crate) struct CreationGuard {
    creating: Arc<Mutex<BTreeMap<NetworkId, usize>>>,
    networks: Vec<NetworkId>,
    pub(crate) names: Names,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Drop for CreationGuard {
    fn drop(&mut self) {
        let mut creating = locked(&self.creating);
        for network in &self.networks {
            if let Some(count) = creating.get_mut(network) {
                *count -= 1;
                if *count == 0 {
                    creating.remove(network);
                }
            }
        }
    }
}

/// Returns the cluster network ID from an engine network's label, if it has one.
fn id_of(network: &Network) -> Option<NetworkId> {
    network.labels.as_ref()?.get(labels::NETWORK_ID)?.parse().ok()
}

fn cluster_network_filter() -> ListNetworksOptions {
    let filters = HashMap::from([("label", vec![labels::NETWORK_ID.to_owned()])]);
    ListNetworksOptionsBuilder::default().filters(&filters).build()
}

/// Returns whether a container still needs `network`. An exited task container is kept only for its
/// logs. An exited standalone container may be restarted, so it needs the network unless that was
/// removed.
fn needs(container: &ContainerSummary, network: &str, is_removed: bool) -> bool {
    let settings = container.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    let is_in = settings.is_some_and(|networks| networks.contains_key(network));
    let has_ended =
        matches!(container.state, Some(ContainerSummaryStateEnum::EXITED | ContainerSummaryStateEnum::DEAD));
    is_in && !(has_ended && (is_removed || is_task(container)))
}

fn is_task(container: &ContainerSummary) -> bool {
    container.labels.as_ref().is_some_and(|labels| labels.contains_key(labels::TASK_ID))
}

async fn containers(docker: &Docker) -> Result<Vec<ContainerSummary>, Failure> {
    let options = ListContainersOptionsBuilder::default().all(true).build();
    within(INSPECT_TIMEOUT, docker.list_containers(Some(options))).await
}

impl Bridges {
    /// Creates the bridges for a container's networks. They are kept while the returned guard is
    /// alive, and afterwards as long as the container needs them.
    pub(crate) async fn create_for_task(
        self: &Arc<Self>,
        docker: &Docker,
        memberships: &[TaskNetwork],
    ) -> Result<CreationGuard, ControllerError> {
        let networks: Vec<NetworkId> = memberships.iter().map(|membership| membership.network.id).collect();
        {
            let mut creating = locked(&self.creating);
            networks.iter().for_each(|network| *creating.entry(*network).or_default() += 1);
        }
        let mut guard = CreationGuard { creating: Arc::clone(&self.creating), networks, names: Names::new() };
        for membership in memberships {
            let name = self.ensure(docker, &membership.network).await?;
            if *name != *membership.network.name {
                guard.names.insert(membership.network.id, name);
            }
        }
        Ok(guard)
    }

    /// Creates the bridges for a standalone container's attachment and keeps them until
    /// `release_attachment`.
    pub(crate) async fn create_for_attachment(
        self: &Arc<Self>,
        docker: &Docker,
        id: AttachmentId,
        memberships: &[TaskNetwork],
    ) -> Result<(), ControllerError> {
        let wanted: BTreeSet<NetworkId> =
            memberships.iter().map(|membership| membership.network.id).collect();
        let before = locked(&self.attachments).insert(id, wanted.clone()).unwrap_or_default();
        for membership in memberships {
            // The container's create request reaches the engine unchanged and refers to the network
            // by name, so the local bridge must have that name.
            if *self.ensure(docker, &membership.network).await? != *membership.network.name {
                return Err(ControllerError::Unavailable(format!(
                    "a previous network named {:?} is still in use on this node's engine",
                    membership.network.name
                )));
            }
        }
        if before.difference(&wanted).next().is_some() {
            self.remove_unused(docker).await;
        }
        Ok(())
    }

    /// Releases the bridges of a standalone container that was removed or fully detached.
    pub(crate) async fn release_attachment(&self, docker: &Docker, id: AttachmentId) {
        if locked(&self.attachments).remove(&id).is_some() {
            self.remove_unused(docker).await;
        }
    }

    /// Returns the networks that must be kept even if no container on the engine uses them yet.
    fn reserved_networks(&self) -> BTreeSet<NetworkId> {
        let creating: Vec<NetworkId> = locked(&self.creating).keys().copied().collect();
        locked(&self.attachments).values().flatten().copied().chain(creating).collect()
    }

    /// Creates the network if needed and returns its name on the engine. Runs in a spawned task
    /// because the engine finishes a request even if the caller is cancelled, and cleanup must wait
    /// for that.
    async fn ensure(
        self: &Arc<Self>,
        docker: &Docker,
        network: &Arc<NetworkInfo>,
    ) -> Result<String, ControllerError> {
        let (bridges, docker, network) = (Arc::clone(self), docker.clone(), Arc::clone(network));
        let ensured = tokio::spawn(async move { bridges.ensure_uncancellable(&docker, &network).await });
        ensured.await.unwrap_or_else(|error| Err(ControllerError::Unavailable(error.to_string())))
    }

    async fn ensure_uncancellable(
        &self,
        docker: &Docker,
        network: &NetworkInfo,
    ) -> Result<String, ControllerError> {
        let _changing = self.changing.lock().await;
        if !self.reserved_networks().contains(&network.id) {
            return Err(ControllerError::Unavailable("the network is no longer needed".into()));
        }
        let name = match find_network(docker, network).await? {
            Lookup::Is(name) => return Ok(name),
            Lookup::Creatable(name) => name,
        };
        let request = request(docker, network, &name).await?;
        let create = || within(CHANGE_TIMEOUT, docker.create_network(request.clone()));
        let mut created = create().await;
        for pause in OVERLAP_RETRY_DELAYS {
            if !created.as_ref().is_err_and(is_overlap) {
                break;
            }
            // The subnet may still belong to a removed network's bridge, or another node that
            // shares this engine may be creating the same network.
            let _ = self.remove_unneeded(docker, &BTreeSet::new()).await;
            tokio::time::sleep(pause).await;
            if let Lookup::Is(name) = find_network(docker, network).await? {
                return Ok(name);
            }
            created = create().await;
        }
        let Err(failure) = created else { return Ok(name) };
        let message = format!("network {}: {}", network.name, failure.message());
        if is_overlap(&failure) && network.kind.is_overlay() {
            let owner = owner_of(docker, network).await;
            return Err(ControllerError::Unavailable(format!("{message} ({owner})")));
        }
        match failure.status() {
            // For an overlay, 404 means that the engine has not found the network driver.
            Some(404) if network.kind.is_overlay() => Err(ControllerError::Unavailable(message)),
            // Local drivers report a wrong setting, such as a missing parent, as a server error.
            Some(status) if status != 409 && (status < 500 || !network.kind.is_overlay()) => {
                Err(ControllerError::Task(message))
            }
            _ => Err(ControllerError::Unavailable(message)),
        }
    }

    /// Removes unused bridges after a container has been removed. Errors are only logged.
    pub(crate) async fn remove_unused(&self, docker: &Docker) {
        let Ok(permit) = self.cleanup_slot.try_acquire() else { return };
        let _changing = self.changing.lock().await;
        drop(permit);
        if let Err(failure) = self.remove_unneeded(docker, &BTreeSet::new()).await {
            tracing::debug!(why = failure.message(), "failed to clean up unused network bridges");
        }
    }

    /// Removes unused bridges and returns the networks that still have one. `removed` lists
    /// networks that no longer exist in the cluster.
    pub(crate) async fn prune(
        &self,
        docker: &Docker,
        removed: &BTreeSet<NetworkId>,
    ) -> Result<BTreeSet<NetworkId>, ControllerError> {
        let _changing = self.changing.lock().await;
        self.remove_unneeded(docker, removed).await.map_err(Failure::unavailable)
    }

    async fn remove_unneeded(
        &self,
        docker: &Docker,
        removed: &BTreeSet<NetworkId>,
    ) -> Result<BTreeSet<NetworkId>, Failure> {
        let found = within(INSPECT_TIMEOUT, docker.list_networks(Some(cluster_network_filter()))).await?;
        let mut left = BTreeSet::new();
        if found.is_empty() {
            return Ok(left);
        }
        // Read the pending networks before listing containers, or a container created during the
        // listing could be missing from both.
        let reserved = self.reserved_networks();
        let containers = containers(docker).await?;
        for network in found {
            let (Some(id), Some(name), Some(engine_id)) = (id_of(&network), &network.name, &network.id)
            else {
                continue;
            };
            let is_removed = removed.contains(&id);
            let is_needed = reserved.contains(&id) || containers.iter().any(|it| needs(it, name, is_removed));
            if is_needed || !remove(docker, engine_id).await {
                left.insert(id);
            }
        }
        Ok(left)
    }

    /// Disconnects standalone containers and removes the overlay bridges when the node leaves the
    /// cluster. Keeps bridges used by tasks of another node on the same engine.
    pub(crate) async fn leave(&self, docker: &Docker) -> Result<(), ControllerError> {
        let _changing = self.changing.lock().await;
        locked(&self.attachments).clear();
        let left = async {
            let found = within(INSPECT_TIMEOUT, docker.list_networks(Some(cluster_network_filter()))).await?;
            let containers = if found.is_empty() { Vec::new() } else { containers(docker).await? };
            for network in found {
                let (Some(name), Some(engine_id)) = (&network.name, &network.id) else { continue };
                let inside: Vec<_> = containers.iter().filter(|it| needs(it, name, true)).collect();
                if inside.iter().any(|container| is_task(container)) {
                    continue;
                }
                for container in inside.iter().filter_map(|container| container.id.clone()) {
                    let request = bollard::models::NetworkDisconnectRequest { container, force: Some(true) };
                    let _ = within(CHANGE_TIMEOUT, docker.disconnect_network(engine_id, request)).await;
                }
                remove(docker, engine_id).await;
            }
            Ok(())
        };
        left.await.map_err(Failure::unavailable)
    }
}

/// Result of a network lookup: its existing name on the engine, or the name to create it with.
enum Lookup {
    Is(String),
    Creatable(String),
}

/// Looks up a network on the engine. A stale cluster network with the same name is removed. If the
/// stale one is still in use, a suffixed name is chosen, so that a redeployed stack need not wait
/// for its old containers.
async fn find_network(docker: &Docker, network: &NetworkInfo) -> Result<Lookup, ControllerError> {
    let (plain, id) = (network.name.to_string(), network.id.to_string());
    // Inspecting would also match the IDs that start with a name such as `db`.
    let filters = HashMap::from([("name", vec![plain.clone()])]);
    let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
    let similar =
        within(INSPECT_TIMEOUT, docker.list_networks(Some(options))).await.map_err(Failure::unavailable)?;
    let named = similar.into_iter().find(|found| found.name.as_ref() == Some(&plain));
    let owner = named.as_ref().map(|found| found.labels.as_ref()?.get(labels::NETWORK_ID));
    match owner {
        Some(Some(owner)) if *owner == id => return Ok(Lookup::Is(plain)),
        Some(None) if named.as_ref().is_some_and(|found| found.scope.as_deref() == Some("swarm")) => {
            return Err(ControllerError::Unavailable(format!(
                "the Docker Swarm on this host also has a network named {plain:?}: move it with \
                 `shoal import-swarm`, or use a different name for the cluster network"
            )));
        }
        Some(None) => {
            return Err(ControllerError::Task(format!(
                "another network named {plain:?} already exists on this node's engine: remove it, \
                 or use a different name for the cluster network"
            )));
        }
        _ => {}
    }
    let filters = HashMap::from([("label", vec![format!("{}={id}", labels::NETWORK_ID)])]);
    let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
    let found =
        within(INSPECT_TIMEOUT, docker.list_networks(Some(options))).await.map_err(Failure::unavailable)?;
    if let Some(name) = found.into_iter().find_map(|found| found.name) {
        return Ok(Lookup::Is(name));
    }
    // The name may belong to a removed network, or to one from this host's previous cluster.
    let is_free = match named.and_then(|former| former.id) {
        Some(former) => remove(docker, &former).await,
        None => true,
    };
    Ok(Lookup::Creatable(if is_free { plain } else { format!("{plain}.{id}") }))
}

/// Removes an engine network. Returns whether it no longer exists.
async fn remove(docker: &Docker, engine_id: &str) -> bool {
    match within(CHANGE_TIMEOUT, docker.remove_network(engine_id)).await {
        Ok(()) => true,
        Err(failure) if failure.status() == Some(404) => true,
        Err(failure) => {
            tracing::debug!(network = engine_id, why = failure.message(), "failed to remove network bridge");
            false
        }
    }
}

/// Describes what occupies the network's subnet, for use in an error message.
async fn owner_of(docker: &Docker, network: &NetworkInfo) -> String {
    let all =
        within(INSPECT_TIMEOUT, docker.list_networks(None::<ListNetworksOptions>)).await.unwrap_or_default();
    let overlaps = |other: &Network| {
        let ranges = other.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
        ranges.filter_map(|config| config.subnet.as_ref()?.parse::<IpNet>().ok()).any(|range| {
            let mut pools = network.pools.iter().map(|pool| pool.subnet);
            pools.any(|pool| pool.contains(&range.network()) || range.contains(&pool.network()))
        })
    };
    match all.iter().find(|other| overlaps(other)).and_then(|other| other.name.as_deref()) {
        Some(name) => format!("the subnet is used by network {name:?} on this host's engine: remove it"),
        None => "the engine has not released the subnet: restart it".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::{ContainerSummaryNetworkSettings, EndpointSettings};

    use super::*;

    fn container(state: ContainerSummaryStateEnum, network: &str) -> ContainerSummary {
        let networks = HashMap::from([(network.to_owned(), EndpointSettings::default())]);
        ContainerSummary {
            state: Some(state),
            network_settings: Some(ContainerSummaryNetworkSettings { networks: Some(networks) }),
            ..ContainerSummary::default()
        }
    }

    #[test]
    fn exited_container_does_not_keep_removed_network() {
        use ContainerSummaryStateEnum::{CREATED, EXITED, RUNNING};
        for (state, removed) in [(RUNNING, true), (CREATED, true), (EXITED, false)] {
            let container = container(state, "back");
            assert!(needs(&container, "back", false) && !needs(&container, "other", false));
            assert_eq!(needs(&container, "back", true), removed, "{state:?}");
        }
        assert!(!needs(&ContainerSummary::default(), "back", false));
    }

    #[tokio::test]
    async fn network_is_released_when_last_guard_is_dropped() {
        let bridges = Bridges::default();
        let network = NetworkId::from_u128(1);
        let creating = |count| CreationGuard {
            creating: {
                *locked(&bridges.creating).entry(network).or_default() += count;
                Arc::clone(&bridges.creating)
            },
            networks: vec![network; count],
            names: Names::new(),
        };
        let (one, two) = (creating(1), creating(1));
        drop(one);
        assert_eq!(bridges.reserved_networks(), BTreeSet::from([network]));
        drop(two);
        assert_eq!(bridges.reserved_networks(), BTreeSet::new());
    }
}
