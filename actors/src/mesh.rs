//! The interface to a node's data plane: the routing mesh for published ports, and overlay
//! networks.

mod sockets;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::dns::{ContainerResolver, NameTable};
use shoal_agent::feed::View;
use shoal_agent::image::ImageSource;
use shoal_agent::mesh::{Exclusions, Route, RouteChange, RouteOwner, Routes};
use shoal_agent::task::{
    Controller, ControllerError, EngineProbe, ExitStatus, LocalContainer, Progress, RunState,
    StandaloneContainers,
};
use shoal_model::template::TaskFile;
use shoal_model::{
    AttachmentId, BoxFuture, ContainerSpec, ContainerStatus, NetworkId, NodeDescription, NodeId, ServiceId,
    Task, TaskId, TaskNetwork, VolumeScope,
};
use shoal_net::dns::{self, DnsServer, DnsStats};
use shoal_net::mesh::{Addresses, Leader, MeshStats, Proxy};
pub use shoal_net::overlay::SourcePorts;
use shoal_net::overlay::{self, LocalNetworksCallback, Overlay, OverlayStats};
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Kind, Peer};
use shoal_wire::codec;
use shoal_wire::v1::{WakeRequest, WakeResponse};

use crate::inputs::{Files, Inputs};
use crate::peer_addresses::PeerAddresses;

/// Time for a route change to reach all reachable nodes.
const ROUTE_PROPAGATION: Duration = Duration::from_millis(400);
/// Time that a stopping node allows for open connections on published ports. The daemon's whole
/// shutdown is limited to 20 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling a draining task's connections.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a wake request. The leader responds once the first task is committed, before the
/// task starts. The timeout is short because a failed leader never responds, and a retry can soon
/// reach its replacement.
const WAKE_TIMEOUT: Duration = Duration::from_millis(500);

/// A node's routing mesh and overlay networks.
pub trait Mesh: Send + Sync + 'static {
    /// Applies a route update from [`Routing`](crate::routing::Routing).
    fn set_routes(&self, routes: Routes);
    /// Replaces the catalog behind the `.consul` zone and the gateways' Consul ports.
    fn set_catalog(&self, _view: &View) {}
    /// Removes the nodes and tasks that this node has found dead from the `.consul` zone.
    fn set_exclusions(&self, _exclusions: &Exclusions) {}
    /// Returns the addresses of a name in an overlay network.
    fn lookup(&self, _network: NetworkId, _name: &str) -> Vec<IpAddr> {
        Vec::new()
    }
    /// Sets up host networking for a task or standalone container that is about to start in these
    /// networks.
    fn attach<'a>(
        &'a self,
        _task: TaskId,
        _attachments: &'a [TaskNetwork],
        _ports: SourcePorts,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Configures DNS for a task. If the task specifies its own DNS servers, queries for
    /// non-cluster names are forwarded to those servers.
    fn resolve(&self, _task: &Task) {}
    /// Configures DNS for a standalone container, or removes its configuration. Calls for one
    /// container must not overlap.
    fn set_resolver(
        &self,
        _id: AttachmentId,
        _resolver: Option<ContainerResolver>,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Called after an attempt to start the task's container.
    fn started(&self, _task: &Task) {}
    /// Called after the task's container has been removed.
    fn detach(&self, _task: TaskId) {}
    /// Stops routing traffic to a task and waits until its connections close or the drain times
    /// out.
    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()>;
    /// Serves a stream from another node: a proxied connection to a local task, or overlay packets.
    fn serve(
        &self,
        from: NodeId,
        kind: Kind,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()>;
    /// Moves idle connections away from the tasks of a node whose daemon is about to restart.
    fn peer_restarting(&self, _node: NodeId) {}
    /// Returns statistics for published ports.
    fn stats(&self) -> MeshStats;
    /// Returns statistics for overlay networks.
    fn overlay(&self) -> OverlayStats {
        OverlayStats::default()
    }
    /// Returns statistics for the DNS server.
    fn names(&self) -> DnsStats {
        DnsStats::default()
    }
    /// Stops accepting clients and waits a few seconds for open connections to finish.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Removes all kernel state for overlay networks. Called when the node leaves the cluster,
    /// after its tasks have been removed.
    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Closes all ports and connections.
    fn stop(&self);
}

/// Dependencies for creating a mesh.
pub struct MeshParts {
    pub node_id: NodeId,
    /// The node's advertised address.
    pub addr: SocketAddr,
    pub endpoint: Endpoint,
    /// The managers' addresses.
    pub addresses: PeerAddresses,
    pub controller: Arc<dyn Controller>,
}

/// Creates a node's mesh once it is in a cluster.
pub type MeshFactory = Arc<dyn Fn(MeshParts) -> Result<Arc<dyn Mesh>, String> + Send + Sync>;

/// Returns the factory for the production mesh. Published ports are served by `threads` threads and
/// bound to the addresses in `at`, or to all addresses if `at` is empty.
#[must_use]
pub fn real(threads: usize, at: Vec<IpAddr>, names: dns::Config) -> MeshFactory {
    Arc::new(move |parts: MeshParts| {
        let MeshParts { node_id, addr, endpoint, addresses: managers, controller } = parts;
        let leader = Arc::new(Managers { endpoint: endpoint.clone(), addresses: managers });
        let spawn_error = |error: std::io::Error| format!("failed to start routing mesh threads: {error}");
        let one_host = addr.ip().is_loopback();
        let names = Arc::new(DnsServer::start(names.clone()).map_err(spawn_error)?);
        let served = Arc::clone(&names);
        let local_networks: LocalNetworksCallback = Box::new(move |networks| {
            let pools = networks.values().flat_map(|of| of.pools.iter().map(move |pool| (pool.gateway, of)));
            served.set_addresses(pools.map(|(gateway, of)| (gateway, Arc::clone(of))).collect());
        });
        let overlay = overlay::Config { node: node_id, endpoint: endpoint.clone(), one_host, local_networks };
        let addresses = Arc::new(Containers(Arc::clone(&controller)));
        let config =
            shoal_net::mesh::Config { node: node_id, endpoint, addresses, leader, threads, at: at.clone() };
        Ok(Arc::new(RealMesh {
            known: Mutex::default(),
            names,
            overlay: Overlay::start(overlay).map_err(spawn_error)?,
            proxy: Proxy::start(config).map_err(spawn_error)?,
            controller,
        }) as Arc<dyn Mesh>)
    })
}

struct Containers(Arc<dyn Controller>);

impl Addresses for Containers {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, String>> {
        Box::pin(async move { self.0.addresses(task).await.map_err(|error| error.to_string()) })
    }
}

/// Sends the mesh's wake requests to the leader.
struct Managers {
    endpoint: Endpoint,
    addresses: PeerAddresses,
}

impl Leader for Managers {
    fn wake(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
        Box::pin(async move {
            let body = codec::encode(&WakeRequest { service }).map_err(|error| error.to_string())?;
            let (leader, addr) = self.addresses.candidates().first().copied().ok_or("no known manager")?;
            let peer = Peer { node_id: Some(leader), addr };
            match self.endpoint.call(&peer, Kind::Wake, body, WAKE_TIMEOUT).await {
                Ok(response) => {
                    let response: WakeResponse =
                        codec::decode(&response).map_err(|error| error.to_string())?;
                    Ok((response.hold_ms > 0).then(|| Duration::from_millis(response.hold_ms.into())))
                }
                Err(error) => Err(error.to_string()),
            }
        })
    }
}

/// The production mesh: proxy, overlay and DNS server.
struct RealMesh {
    known: Mutex<(BTreeMap<RouteOwner, Arc<Route>>, NameTable)>,
    names: Arc<DnsServer>,
    proxy: Proxy,
    overlay: Overlay,
    controller: Arc<dyn Controller>,
}

impl RealMesh {
    fn drain_delay(&self, task: &Task) -> Duration {
        let known = self.known.lock();
        let route = known.0.get(&RouteOwner::Service(task.service_id));
        route.map_or(Duration::ZERO, |route| route.drain_delay(task))
    }

    /// Waits until the route change has propagated, the drain delay has passed, and other tasks
    /// have closed their direct connections to this task, up to the drain timeout.
    async fn drain_direct(&self, task: &Task) {
        // Compare elapsed time instead of computing a deadline: the drain timeout comes from
        // another node, and adding a very large timeout could overflow an `Instant`.
        let (started, most) = (tokio::time::Instant::now(), self.proxy.options(task.id).drain_direct());
        tokio::time::sleep(ROUTE_PROPAGATION).await;
        // The delay ends early if the service is removed or loses its other tasks.
        while started.elapsed() < self.drain_delay(task) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let Ok(found) = self.controller.inspect(task.id).await else { return };
        let Some(pid) = found.status.pid else { return };
        loop {
            // A process that has exited has no connections.
            let open = tokio::task::spawn_blocking(move || sockets::inbound(pid)).await.unwrap_or_default();
            if open == 0 {
                return;
            }
            if started.elapsed() >= most {
                tracing::info!(task = %task.id, open, "timed out draining connections from other tasks");
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn addresses(memberships: &[TaskNetwork]) -> Vec<IpAddr> {
    memberships.iter().flat_map(|membership| membership.addresses.iter().copied()).collect()
}

impl Mesh for RealMesh {
    fn set_routes(&self, routes: Routes) {
        let mut known = self.known.lock();
        let changes = routes.apply_to(&mut known.0);
        changes.iter().for_each(|change| known.1.apply(change));
        // Hostname routes are only for DNS. Their tasks are also covered by their service's route.
        let (names, changes): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(RouteChange::is_hostname_route);
        names.iter().for_each(|change| known.1.apply(change));
        // Update DNS first, so that a lookup never returns a task that the proxy and overlay have
        // already dropped.
        self.names.set_table(Arc::new(known.1.clone()));
        self.proxy.follow(&changes);
        self.overlay.follow(&changes);
    }

    fn set_catalog(&self, view: &View) {
        self.overlay.set_consul_networks(view.networks().map(|(id, _)| id).collect());
        self.names.update_consul(|zone| zone.view = view.clone());
    }

    fn set_exclusions(&self, exclusions: &Exclusions) {
        self.names.update_consul(|zone| zone.exclusions = exclusions.clone());
    }

    fn lookup(&self, network: NetworkId, name: &str) -> Vec<IpAddr> {
        self.known.lock().1.lookup(network, name)
    }

    fn attach<'a>(
        &'a self,
        task: TaskId,
        memberships: &'a [TaskNetwork],
        ports: SourcePorts,
    ) -> BoxFuture<'a, Result<(), String>> {
        self.names.assign_addresses(task, &addresses(memberships));
        Box::pin(self.overlay.attach(task, memberships, ports))
    }

    fn resolve(&self, task: &Task) {
        let servers = task.spec.container.dns_nameservers.iter().filter_map(|server| server.parse().ok());
        self.names.set_custom_servers(task.id, addresses(&task.networks), servers.collect());
    }

    fn set_resolver(
        &self,
        id: AttachmentId,
        resolver: Option<ContainerResolver>,
    ) -> BoxFuture<'_, Result<(), String>> {
        let namespace = resolver.as_ref().and_then(|resolver| resolver.namespace.clone());
        let mut known = self.known.lock();
        known.1.set_resolver(id, resolver);
        self.names.set_table(Arc::new(known.1.clone()));
        let names = Arc::clone(&self.names);
        Box::pin(async move {
            let serve = move || names.serve_container(id, namespace.as_deref());
            match tokio::task::spawn_blocking(serve).await.map_err(|error| error.to_string())? {
                // A missing namespace means that the container has exited since it was inspected.
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(format!("{error} (requires Linux 5.12 or later and CAP_SYS_ADMIN)"))
                }
                _ => Ok(()),
            }
        })
    }

    fn started(&self, task: &Task) {
        self.overlay.started(task);
    }

    fn detach(&self, task: TaskId) {
        self.overlay.detach(task);
        self.proxy.forget(task);
    }

    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if task.networks.is_empty() {
                self.proxy.drain(task).await;
            } else {
                tokio::join!(self.proxy.drain(task), self.drain_direct(task));
            }
        })
    }

    fn serve(
        &self,
        from: NodeId,
        kind: Kind,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        match kind {
            Kind::Packets => self.overlay.serve(from, tx, rx),
            _ => self.proxy.serve(from, body, tx, rx),
        }
    }

    fn peer_restarting(&self, node: NodeId) {
        self.proxy.peer_restarting(node);
    }

    fn stats(&self) -> MeshStats {
        self.proxy.stats()
    }

    fn overlay(&self) -> OverlayStats {
        self.overlay.stats()
    }

    fn names(&self) -> DnsStats {
        self.names.stats()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.proxy.close(CLOSE_TIMEOUT).await;
            // Close DNS last, because the tasks may need it to finish their requests.
            self.names.close().await;
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.proxy.leave().await;
            self.overlay.leave().await;
        })
    }

    fn stop(&self) {
        self.names.stop();
        self.proxy.stop();
        self.overlay.stop();
    }
}

/// Wraps a container runtime with the cluster's steps: fetching inputs before creation, setting up
/// networks before the start, and draining before the stop.
pub(crate) struct ClusterController {
    pub(crate) runtime: Arc<dyn Controller>,
    pub(crate) mesh: Arc<dyn Mesh>,
    pub(crate) inputs: Inputs,
}

impl Controller for ClusterController {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        self.runtime.describe()
    }

    fn store_files(&self, task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.runtime.store_files(task, files)
    }

    fn use_images(&self, source: Arc<dyn ImageSource>) {
        self.runtime.use_images(source);
    }

    fn prefetch_image<'a>(
        &'a self,
        task: TaskId,
        container: &'a ContainerSpec,
    ) -> BoxFuture<'a, Result<(), ControllerError>> {
        self.runtime.prefetch_image(task, container)
    }

    fn remove_files(&self, task: TaskId) {
        self.runtime.remove_files(task);
    }

    fn prepare<'a>(
        &'a self,
        task: &'a Task,
        progress: Progress,
    ) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            let task = self.inputs.with_registry_auth(task).await?;
            let (task, Files { files, permit }) = self.inputs.of(&task, false).await?;
            if !files.is_empty() {
                self.runtime.store_files(task.id, files).await?;
            }
            drop(permit);
            self.runtime.prepare(&task, progress).await
        })
    }

    fn start<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ContainerStatus, ControllerError>> {
        Box::pin(async move {
            let unready =
                |why| ControllerError::Unavailable(format!("the task's networks are not ready: {why}"));
            let attach = || self.mesh.attach(task.id, &task.networks, SourcePorts::of(task));
            if attach().await.is_err() {
                // The bridge may have been removed since the container was created, either by a
                // user or by another node that shares this engine and found the bridge empty.
                // Recreate the bridge.
                self.runtime.restore_networks(task).await?;
                attach().await.map_err(unready)?;
            }
            let task = self.inputs.of(task, true).await?.0;
            self.mesh.resolve(&task);
            let started = self.runtime.start(&task).await;
            self.mesh.started(&task);
            started
        })
    }

    fn wait_healthy(&self, task: TaskId) -> BoxFuture<'_, Result<RunState, ControllerError>> {
        self.runtime.wait_healthy(task)
    }

    fn wait(&self, task: TaskId) -> BoxFuture<'_, Result<ExitStatus, ControllerError>> {
        self.runtime.wait(task)
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        self.runtime.probe()
    }

    fn without_process(&self, containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        self.runtime.without_process(containers)
    }

    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, VolumeScope>, ControllerError>> {
        self.runtime.volumes()
    }

    fn stop_leased(&self, tracked: BTreeSet<TaskId>) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.runtime.stop_leased(tracked)
    }

    fn volumes_changed(&self) -> BoxFuture<'_, ()> {
        self.runtime.volumes_changed()
    }

    fn drains(&self) -> bool {
        true
    }

    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        self.mesh.drain(task)
    }

    fn addresses(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, ControllerError>> {
        self.runtime.addresses(task)
    }

    fn stop<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        self.runtime.stop(task)
    }

    fn remove(&self, task: TaskId) -> BoxFuture<'_, Result<(), ControllerError>> {
        Box::pin(async move {
            self.runtime.remove(task).await?;
            self.mesh.detach(task);
            Ok(())
        })
    }

    fn inspect(&self, task: TaskId) -> BoxFuture<'_, Result<LocalContainer, ControllerError>> {
        self.runtime.inspect(task)
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<LocalContainer>, ControllerError>> {
        self.runtime.list()
    }

    fn prune_networks<'a>(
        &'a self,
        removed: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<BTreeSet<NetworkId>, ControllerError>> {
        self.runtime.prune_networks(removed)
    }

    fn restore_networks<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<(), ControllerError>> {
        self.runtime.restore_networks(task)
    }

    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.runtime.leave_networks()
    }

    fn volume_store(&self) -> Option<Arc<dyn shoal_state::storage::VolumeStore>> {
        self.runtime.volume_store()
    }

    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        self.runtime.standalone()
    }
}
