//! The engine's networks that this program makes: a bridge for each network of the cluster that a container here is in.
//!
//! Which of them are needed is found by looking at the engine's containers each time, never by counting what was done:
//! steps are given up half way, nodes are started anew, and users remove containers by hand. What cannot be seen there
//! yet is remembered: containers that are being made ([`Bridges::make`]), and places of users' containers
//! ([`Bridges::hold`]).

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, Network};
use bollard::query_parameters::{
    InspectNetworkOptions, ListContainersOptionsBuilder, ListNetworksOptions, ListNetworksOptionsBuilder,
};
use ipnet::IpNet;
use shoal_core::model::{AttachmentId, NetworkId, NetworkInfo, TaskNetwork};
use shoal_core::task::ControllerError;
use tokio::sync::Semaphore;

use crate::call::{CHANGE_TIME_MAX, Failure, LOOK_TIME_MAX, within};
use crate::labels;
use crate::networks::{Names, request};

/// The engine's error where another of its networks, or an interface of the host, has the range.
const OVERLAPS: &str = "overlaps with other one";

/// Whatever has the range is given so long to go, or to turn out to be the network that is wanted.
const OVERLAP_PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(300), Duration::from_millis(600)];

/// The bridges of the cluster's networks on an engine.
#[derive(Debug)]
pub(crate) struct Bridges {
    /// Networks of containers that are being made right now, and of how many.
    making: Arc<Mutex<BTreeMap<NetworkId, usize>>>,
    /// Networks in which users' containers have places, as the managers know them.
    held: Mutex<BTreeMap<AttachmentId, BTreeSet<NetworkId>>>,
    /// Held while a bridge is made or removed.
    changing: tokio::sync::Mutex<()>,
    /// Whoever waits to look does so for all who come meanwhile.
    looking: Semaphore,
}

impl Default for Bridges {
    fn default() -> Self {
        Self {
            making: Arc::default(),
            held: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            looking: Semaphore::new(1),
        }
    }
}

/// Keeps the bridges of a container that is being made, until it is there or given up.
#[derive(Debug)]
pub(crate) struct Making {
    making: Arc<Mutex<BTreeMap<NetworkId, usize>>>,
    networks: Vec<NetworkId>,
    pub(crate) names: Names,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Drop for Making {
    fn drop(&mut self) {
        let mut making = locked(&self.making);
        for network in &self.networks {
            if let Some(count) = making.get_mut(network) {
                *count -= 1;
                if *count == 0 {
                    making.remove(network);
                }
            }
        }
    }
}

/// Which network of the cluster a network of the engine is, if it is one.
fn id_of(network: &Network) -> Option<NetworkId> {
    network.labels.as_ref()?.get(labels::NETWORK_ID)?.parse().ok()
}

fn of_the_cluster() -> ListNetworksOptions {
    let filters = HashMap::from([("label", vec![labels::NETWORK_ID.to_owned()])]);
    ListNetworksOptionsBuilder::default().filters(&filters).build()
}

/// Whether a container needs its networks. A task's that has ended is kept for its output alone; a user's may be started again, and does
/// not need a network that is no more.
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
    within(LOOK_TIME_MAX, docker.list_containers(Some(options))).await
}

impl Bridges {
    /// Make what a container needs to be in these networks. They stay as long as the answer is kept, and then as long as
    /// the container is there.
    pub(crate) async fn make(
        self: &Arc<Self>,
        docker: &Docker,
        places: &[TaskNetwork],
    ) -> Result<Making, ControllerError> {
        let networks: Vec<NetworkId> = places.iter().map(|place| place.network.id).collect();
        {
            let mut making = locked(&self.making);
            networks.iter().for_each(|network| *making.entry(*network).or_default() += 1);
        }
        let mut made = Making { making: Arc::clone(&self.making), networks, names: Names::new() };
        for place in places {
            let name = self.ensure(docker, &place.network).await?;
            if *name != *place.network.name {
                made.names.insert(place.network.id, name);
            }
        }
        Ok(made)
    }

    /// Make what a user's container needs that has these places, and keep it until it is let go.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        docker: &Docker,
        id: AttachmentId,
        places: &[TaskNetwork],
    ) -> Result<(), ControllerError> {
        let wanted: BTreeSet<NetworkId> = places.iter().map(|place| place.network.id).collect();
        let before = locked(&self.held).insert(id, wanted.clone()).unwrap_or_default();
        for place in places {
            // Its request has the cluster's name for the network, and is passed on as it is.
            if *self.ensure(docker, &place.network).await? != *place.network.name {
                return Err(ControllerError::Unavailable(format!(
                    "this node's engine still has a former network named {:?}, and something is in it",
                    place.network.name
                )));
            }
        }
        if before.difference(&wanted).next().is_some() {
            self.look(docker).await;
        }
        Ok(())
    }

    /// A user's container is gone, or has no places any more.
    pub(crate) async fn let_go(&self, docker: &Docker, id: AttachmentId) {
        if locked(&self.held).remove(&id).is_some() {
            self.look(docker).await;
        }
    }

    /// Networks that are needed, whatever the engine's containers say.
    fn awaited(&self) -> BTreeSet<NetworkId> {
        let making: Vec<NetworkId> = locked(&self.making).keys().copied().collect();
        locked(&self.held).values().flatten().copied().chain(making).collect()
    }

    /// Make a network unless it is there, and tell what the engine calls it. The engine ends what it has begun though a step is given up, and whoever looks
    /// meanwhile which networks are needed must wait for it: so this ends, too.
    async fn ensure(
        self: &Arc<Self>,
        docker: &Docker,
        network: &Arc<NetworkInfo>,
    ) -> Result<String, ControllerError> {
        let (bridges, docker, network) = (Arc::clone(self), docker.clone(), Arc::clone(network));
        let ensured = tokio::spawn(async move { bridges.ensure_to_the_end(&docker, &network).await });
        ensured.await.unwrap_or_else(|error| Err(ControllerError::Unavailable(error.to_string())))
    }

    async fn ensure_to_the_end(
        &self,
        docker: &Docker,
        network: &NetworkInfo,
    ) -> Result<String, ControllerError> {
        let _changing = self.changing.lock().await;
        if !self.awaited().contains(&network.id) {
            return Err(ControllerError::Unavailable("nobody waits for the network any more".into()));
        }
        let name = match look_for(docker, network).await? {
            There::Is(name) => return Ok(name),
            There::CanBe(name) => name,
        };
        let engine = within(LOOK_TIME_MAX, docker.info()).await.map_err(Failure::unavailable)?;
        let request = request(network, &name, &engine)?;
        let create = || within(CHANGE_TIME_MAX, docker.create_network(request.clone()));
        let mut made = create().await;
        for pause in OVERLAP_PAUSES {
            if !made.as_ref().is_err_and(|failure| failure.message().contains(OVERLAPS)) {
                break;
            }
            // A removed network's bridge may have the range still, if nobody has looked since; or another node that shares this
            // engine makes this very network.
            let _ = self.remove_unneeded(docker, &BTreeSet::new()).await;
            tokio::time::sleep(pause).await;
            if let There::Is(name) = look_for(docker, network).await? {
                return Ok(name);
            }
            made = create().await;
        }
        let Err(failure) = made else { return Ok(name) };
        let message = format!("network {}: {}", network.name, failure.message());
        if failure.message().contains(OVERLAPS) {
            let owner = owner_of(docker, network).await;
            return Err(ControllerError::Unavailable(format!("{message} ({owner})")));
        }
        match failure.status() {
            Some(status) if status < 500 && status != 409 => Err(ControllerError::Task(message)),
            _ => Err(ControllerError::Unavailable(message)),
        }
    }

    /// A container is gone, and its bridges may have been its own.
    pub(crate) async fn look(&self, docker: &Docker) {
        let Ok(place) = self.looking.try_acquire() else { return };
        let _changing = self.changing.lock().await;
        drop(place);
        if let Err(failure) = self.remove_unneeded(docker, &BTreeSet::new()).await {
            tracing::debug!(why = failure.message(), "the bridges of networks cannot be looked at");
        }
    }

    /// Remove the bridges that nothing needs. Returns the networks that have one still. Of those in `removed` the cluster
    /// knows no more.
    pub(crate) async fn tidy(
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
        let found = within(LOOK_TIME_MAX, docker.list_networks(Some(of_the_cluster()))).await?;
        let mut left = BTreeSet::new();
        if found.is_empty() {
            return Ok(left);
        }
        // Asked first: a container that is made while the engine lists them may be in neither answer otherwise.
        let awaited = self.awaited();
        let containers = containers(docker).await?;
        for network in found {
            let (Some(id), Some(name), Some(engine_id)) = (id_of(&network), &network.name, &network.id)
            else {
                continue;
            };
            let is_removed = removed.contains(&id);
            let is_needed = awaited.contains(&id) || containers.iter().any(|it| needs(it, name, is_removed));
            if is_needed || !remove(docker, engine_id).await {
                left.insert(id);
            }
        }
        Ok(left)
    }

    /// The node leaves its cluster: take users' containers out of the cluster's networks, and remove these. What tasks of
    /// another node on the same engine are in stays.
    pub(crate) async fn leave(&self, docker: &Docker) -> Result<(), ControllerError> {
        let _changing = self.changing.lock().await;
        locked(&self.held).clear();
        let left = async {
            let found = within(LOOK_TIME_MAX, docker.list_networks(Some(of_the_cluster()))).await?;
            let containers = if found.is_empty() { Vec::new() } else { containers(docker).await? };
            for network in found {
                let (Some(name), Some(engine_id)) = (&network.name, &network.id) else { continue };
                let inside: Vec<_> = containers.iter().filter(|it| needs(it, name, true)).collect();
                if inside.iter().any(|container| is_task(container)) {
                    continue;
                }
                for container in inside.iter().filter_map(|container| container.id.clone()) {
                    let request = bollard::models::NetworkDisconnectRequest { container, force: Some(true) };
                    let _ = within(CHANGE_TIME_MAX, docker.disconnect_network(engine_id, request)).await;
                }
                remove(docker, engine_id).await;
            }
            Ok(())
        };
        left.await.map_err(Failure::unavailable)
    }
}

/// Whether an engine has a network, and its name there.
enum There {
    Is(String),
    CanBe(String),
}

/// Find a network. What has its name and was the cluster's once is removed, or keeps the name if something is in it still: a stack that is
/// removed and deployed again does not wait for its former containers.
async fn look_for(docker: &Docker, network: &NetworkInfo) -> Result<There, ControllerError> {
    let (plain, id) = (network.name.to_string(), network.id.to_string());
    let call = docker.inspect_network(&plain, None::<InspectNetworkOptions>);
    let named = match within(LOOK_TIME_MAX, call).await {
        Err(failure) if failure.status() == Some(404) => None,
        found => Some(found.map_err(Failure::unavailable)?),
    };
    let owner = named.as_ref().map(|found| found.labels.as_ref()?.get(labels::NETWORK_ID));
    match owner {
        Some(Some(owner)) if *owner == id => return Ok(There::Is(plain)),
        Some(None) => {
            return Err(ControllerError::Task(format!(
                "this node's engine has another network named {plain:?}: remove that one, or name the cluster's otherwise"
            )));
        }
        _ => {}
    }
    let filters = HashMap::from([("label", vec![format!("{}={id}", labels::NETWORK_ID)])]);
    let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
    let found =
        within(LOOK_TIME_MAX, docker.list_networks(Some(options))).await.map_err(Failure::unavailable)?;
    if let Some(name) = found.into_iter().find_map(|found| found.name) {
        return Ok(There::Is(name));
    }
    // Of a network that was removed since, or of another cluster that this host was in.
    let is_free = match named.and_then(|former| former.id) {
        Some(former) => remove(docker, &former).await,
        None => true,
    };
    Ok(There::CanBe(if is_free { plain } else { format!("{plain}.{id}") }))
}

/// Remove a network of the engine. Returns whether it is gone.
async fn remove(docker: &Docker, engine_id: &str) -> bool {
    match within(CHANGE_TIME_MAX, docker.remove_network(engine_id)).await {
        Ok(()) => true,
        Err(failure) if failure.status() == Some(404) => true,
        Err(failure) => {
            tracing::debug!(network = engine_id, why = failure.message(), "a bridge stays for now");
            false
        }
    }
}

/// What has a range that a network needs, as far as the engine knows.
async fn owner_of(docker: &Docker, network: &NetworkInfo) -> String {
    let all =
        within(LOOK_TIME_MAX, docker.list_networks(None::<ListNetworksOptions>)).await.unwrap_or_default();
    let overlaps = |other: &Network| {
        let ranges = other.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
        ranges.filter_map(|config| config.subnet.as_ref()?.parse::<IpNet>().ok()).any(|range| {
            let mut pools = network.pools.iter().map(|pool| pool.subnet);
            pools.any(|pool| pool.contains(&range.network()) || range.contains(&pool.network()))
        })
    };
    match all.iter().find(|other| overlaps(other)).and_then(|other| other.name.as_deref()) {
        Some(name) => format!("this host's engine has network {name:?} there: remove it"),
        None => "an interface or route of this host is there: see `ip route`".to_owned(),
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
    fn a_network_is_needed_by_whoever_is_in_it_and_a_removed_one_by_what_runs() {
        use ContainerSummaryStateEnum::{CREATED, EXITED, RUNNING};
        for (state, removed) in [(RUNNING, true), (CREATED, true), (EXITED, false)] {
            let container = container(state, "back");
            assert!(needs(&container, "back", false) && !needs(&container, "other", false));
            assert_eq!(needs(&container, "back", true), removed, "{state:?}");
        }
        assert!(!needs(&ContainerSummary::default(), "back", false));
    }

    #[tokio::test]
    async fn a_container_that_is_given_up_while_it_is_made_keeps_nothing() {
        let bridges = Bridges::default();
        let network = NetworkId::from_u128(1);
        let making = |count| Making {
            making: {
                *locked(&bridges.making).entry(network).or_default() += count;
                Arc::clone(&bridges.making)
            },
            networks: vec![network; count],
            names: Names::new(),
        };
        let (one, two) = (making(1), making(1));
        drop(one);
        assert_eq!(bridges.awaited(), BTreeSet::from([network]));
        drop(two);
        assert_eq!(bridges.awaited(), BTreeSet::new());
    }
}
