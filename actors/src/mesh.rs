//! The interface to a node's data plane: the routing mesh for published ports, and overlay
//! networks.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::dns::{ContainerResolver, NameTable};
use shoal_agent::feed::View;
use shoal_agent::image::{ImageSource, ImageStore};
use shoal_agent::mesh::{Exclusions, IngressConfig, Options, Origins, Perimeter, Route, RouteOwner, Routes};
use shoal_agent::overlay::NodePath;
use shoal_agent::task::{
    Controller, ControllerError, EngineProbe, ExitStatus, LocalContainer, Progress, RunState,
    StandaloneContainers, startup,
};
use shoal_agent::traffic::{PUBLISHED_CHECKS_MAX, PathCounts, PathLabel, TaskFlows};
use shoal_model::template::TaskFile;
use shoal_model::{
    AttachmentId, BoxFuture, ContainerStatus, GATEWAY_BRIDGE, ListedVolume, NetworkId, NodeDescription,
    NodeId, Protocol, ServiceId, Task, TaskId, TaskNetwork,
};
use shoal_net::dns::DnsStats;
use shoal_net::gossip::Membership;
use shoal_net::mesh::{Addresses, Leader, Location, MeshStats};
use shoal_net::overlay::{self, Overlay, OverlayStats};
use shoal_net::proxy::{self, Daemon, Launcher, ProxyClient};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::runtime::timer_slots;
use shoal_net::{Endpoint, FlowWatch, FrameReceiver, FrameSender, Kind, Namespace, Peer, handover};
use shoal_state::storage::TaskImage;
use shoal_wire::v1::{WakeRequest, WakeResponse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::inputs::{Files, Inputs};
use crate::peer_addresses::PeerAddresses;

/// Time for a route change to reach all reachable nodes.
const ROUTE_PROPAGATION: Duration = Duration::from_millis(400);
/// Timeout for announcing a restart to another node.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for asking the engine for a container's process, which is only needed as a precaution.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking that the engine's gateway bridge exists.
const GATEWAY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling a draining task's connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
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
    /// Sets what tenants' tasks may reach on the nodes. None starts before the first call.
    fn set_perimeter(&self, _perimeter: Perimeter) {}
    /// Sets the HTTP routes and certificates that this node serves.
    fn set_ingress(&self, _config: &IngressConfig) {}
    /// Sends the proxy the identities of clients inside the cluster.
    fn set_origins(&self, _origins: &Origins) {}
    /// Returns this host's addresses for the perimeter.
    fn host_addresses(&self) -> Option<Vec<IpAddr>> {
        None
    }
    /// Returns the addresses of a name in an overlay network.
    fn lookup(&self, _network: NetworkId, _name: &str) -> Vec<IpAddr> {
        Vec::new()
    }
    /// Returns the namespace in which this host reaches its overlay networks.
    fn namespace(&self) -> watch::Receiver<Option<Namespace>> {
        watch::channel(None).1
    }

    /// Waits until the engine can create overlay networks.
    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sets up host networking for a task or standalone container that is about to start in these
    /// networks.
    fn attach<'a>(
        &'a self,
        _task: TaskId,
        _attachments: &'a [TaskNetwork],
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sets the links and the state of a standalone container for DNS, or removes them.
    fn set_resolver(&self, _id: AttachmentId, _resolver: Option<ContainerResolver>) {}
    /// Called after an attempt to start the task's container.
    fn started(&self, _task: &Task) {}
    /// Waits for a limited time until a started task listens on a port to which clients are sent.
    fn await_port<'a>(&'a self, _task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Called after the task's container has been removed.
    fn detach(&self, _task: TaskId) {}
    /// Stops routing traffic to a task and waits until it may get its stop signal.
    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()>;
    /// Serves a stream of overlay packets that another node has opened from `addr`.
    fn serve(
        &self,
        from: NodeId,
        addr: SocketAddr,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()>;
    /// Moves idle connections away from the tasks of a node whose daemon is about to restart.
    fn peer_restarting(&self, _node: NodeId) {}
    /// Returns statistics for published ports.
    fn stats(&self) -> MeshStats;
    /// Returns the recent paths in the HTTP routes of a service, or `None` if the proxy does not respond.
    fn paths(&self, _service: ServiceId) -> BoxFuture<'_, Option<Vec<(PathLabel, PathCounts)>>> {
        Box::pin(std::future::ready(Some(Vec::new())))
    }
    /// Returns the connections that these tasks have opened. Each has the ID of its process.
    fn flows(&self, _tasks: BTreeMap<TaskId, u32>) -> BoxFuture<'_, std::io::Result<Vec<TaskFlows>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    /// Returns whether the node is watching connections, because someone has just asked for them.
    fn is_watching_flows(&self) -> bool {
        false
    }
    /// Returns the ports of this node's tasks to which HTTP routes send requests.
    fn served_ports(&self) -> Vec<(TaskId, u16)> {
        Vec::new()
    }
    /// Returns statistics for overlay networks.
    fn overlay(&self) -> OverlayStats {
        OverlayStats::default()
    }
    /// Returns the nodes that do not respond to this one.
    fn blocked_paths(&self) -> Vec<NodePath> {
        Vec::new()
    }
    /// Returns statistics for the DNS server.
    fn names(&self) -> DnsStats {
        DnsStats::default()
    }
    /// Prepares for the daemon's exit. Unless it is restarting, closes the ports to new clients and
    /// waits a few seconds for requests to and from other nodes.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Removes all kernel state for overlay networks. Called when the node leaves the cluster,
    /// after its tasks have been removed.
    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Stops forwarding packets to other nodes. The proxy keeps its connections.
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
    pub membership: Arc<dyn Membership>,
    /// The scope of the member.
    pub scope: Scope,
}

/// Creates a node's mesh once it is in a cluster.
pub type MeshFactory = Arc<dyn Fn(MeshParts) -> Result<Arc<dyn Mesh>, String> + Send + Sync>;

/// Returns the factory for the production mesh, whose proxy is started by `launcher`.
#[must_use]
pub fn real(settings: proxy::Settings, launcher: Launcher) -> MeshFactory {
    Arc::new(move |parts: MeshParts| {
        let MeshParts { node_id: node, addr, endpoint, addresses, controller, membership, scope } = parts;
        let failed = |error: std::io::Error| format!("failed to start the data path: {error}");
        let members = Box::new(move || membership.view().iter().map(|it| (it.node_id, it.addr)).collect());
        let overlay =
            overlay::Config { node, endpoint: endpoint.clone(), one_host: addr.ip().is_loopback(), members };
        let overlay = Arc::new(Overlay::start(overlay).map_err(failed)?);
        if settings.has_engine {
            scope.spawn(keep_gateway(Arc::clone(&controller), Arc::clone(&overlay)));
        }
        let configured = Arc::clone(&overlay);
        let daemon = Daemon {
            launcher: Arc::clone(&launcher),
            addresses: Arc::new(Containers(Arc::clone(&controller))),
            leader: Arc::new(Managers { endpoint: endpoint.clone(), addresses }),
            set_namespace: Box::new(move |namespace| configured.set_namespace(namespace)),
        };
        let proxy = ProxyClient::start(proxy::Config { node, addr, settings: settings.clone() }, daemon);
        let (proxy, known) = (proxy.map_err(failed)?, Mutex::default());
        Ok(Arc::new(RealMesh { node, known, proxy, overlay, controller, endpoint, flows: Arc::default() })
            as Arc<dyn Mesh>)
    })
}

/// Creates the engine's gateway bridge whenever it is missing. Published ports depend on it, and
/// `docker network prune` removes it while no container uses it.
async fn keep_gateway(controller: Arc<dyn Controller>, overlay: Arc<Overlay>) {
    let (mut known, changes) = (None, shoal_net::InterfaceChanges::subscribe().ok());
    loop {
        let (is_ready, index) = (overlay.ready().await.is_ok(), shoal_net::interface_index(GATEWAY_BRIDGE));
        let mut pause = GATEWAY_INTERVAL;
        // The runtime must see each new bridge, so that it can restore its settings.
        if is_ready && (index.is_none() || index != known) {
            match create_gateway(&*controller, index.is_some()).await {
                Ok(()) => known = index,
                Err(error) => {
                    tracing::debug!(%error, "failed to create the gateway bridge");
                    pause *= 2;
                }
            }
        } else if is_ready && let Some(changes) = &changes {
            changes.changed().await;
        }
        sleep_until(timer_slots::end_of(pause)).await;
    }
}

async fn create_gateway(controller: &dyn Controller, has_name: bool) -> std::io::Result<()> {
    let interface = controller.create_gateway().await.map_err(std::io::Error::other)?;
    // A user may have created the network with another interface name. The proxy must find it
    // without the engine.
    let other = interface.filter(|interface| !has_name && interface != GATEWAY_BRIDGE);
    other.map_or(Ok(()), |interface| shoal_net::add_alternative_name(&interface, GATEWAY_BRIDGE))
}

struct Containers(Arc<dyn Controller>);

impl Addresses for Containers {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Location, String>> {
        Box::pin(async move {
            let addresses = self.0.addresses(task).await.map_err(|error| error.to_string())?;
            let container = timeout(INSPECT_TIMEOUT, self.0.inspect(task)).await.ok().and_then(Result::ok);
            let pid = container.and_then(|container| container.status.pid);
            // The daemon may run in another PID namespace than the engine.
            Ok(Location { addresses, pid: pid.filter(|pid| Path::new(&format!("/proc/{pid}")).exists()) })
        })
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
            let (leader, addr) = self.addresses.candidates().first().copied().ok_or("no known manager")?;
            let peer = Peer { node_id: Some(leader), addr };
            match self.endpoint.call(&peer, Kind::Wake, &WakeRequest { service }, WAKE_TIMEOUT).await {
                Ok(response) => {
                    let response: WakeResponse = response.decode().map_err(|error| error.to_string())?;
                    Ok((response.hold_ms > 0).then(|| Duration::from_millis(response.hold_ms.into())))
                }
                Err(error) => Err(error.to_string()),
            }
        })
    }
}

/// The route data that the daemon itself uses.
#[derive(Default)]
struct Known {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    names: NameTable,
    /// The traffic options of local tasks, which still apply after their service is removed.
    options: BTreeMap<TaskId, Options>,
}

/// The production mesh: the proxy process and the overlay tunnel.
struct RealMesh {
    node: NodeId,
    known: Mutex<Known>,
    proxy: ProxyClient,
    overlay: Arc<Overlay>,
    flows: Arc<FlowWatch>,
    controller: Arc<dyn Controller>,
    endpoint: Endpoint,
}

impl RealMesh {
    /// Returns a stopping task's options, and how long it must keep serving its overlay addresses.
    fn drain_options(&self, task: &Task) -> (Options, Duration) {
        let known = self.known.lock();
        let route = known.routes.get(&RouteOwner::Service(task.service_id));
        let last =
            || Options { is_replacing: false, ..known.options.get(&task.id).copied().unwrap_or_default() };
        // The delay ends early if the service is removed or loses its other tasks.
        let delay = route.map_or(Duration::ZERO, |route| route.drain_delay(task)).max(ROUTE_PROPAGATION);
        (
            route.map_or_else(last, |route| route.options),
            if task.networks.is_empty() { Duration::ZERO } else { delay },
        )
    }

    /// Returns the TCP ports of a task that are published or have an HTTP route.
    fn declared_ports(&self, task: &Task) -> BTreeSet<u16> {
        let known = self.known.lock();
        let route = known.routes.get(&RouteOwner::Service(task.service_id));

        let published = route.iter().flat_map(|route| &route.ports).chain(&task.ports);
        let published = published.filter(|port| port.protocol == Protocol::Tcp).map(|port| port.target_port);
        published.chain(route.iter().flat_map(|route| &route.http.ports).copied()).collect()
    }

    /// Returns the number of connections that other containers have to a task.
    async fn direct_connections(task: &Task, pid: u32) -> u32 {
        let addresses: Vec<IpAddr> = task.networks.iter().flat_map(|it| &it.addresses).copied().collect();
        // A process that has exited has no connections.
        let open = tokio::task::spawn_blocking(move || shoal_net::inbound_connections(pid, &addresses));
        open.await.map_or(0, |open| open.try_into().unwrap_or(u32::MAX))
    }
}

impl Mesh for RealMesh {
    fn set_routes(&self, routes: Routes) {
        let known = &mut *self.known.lock();
        let mut changes = routes.apply_to(&mut known.routes);
        changes.iter().for_each(|change| known.names.apply(change));
        self.proxy.follow(&changes);
        // Hostname routes are only for DNS. Their tasks are also covered by their service's route.
        changes.retain(|change| !change.is_hostname_route());
        let services =
            changes.iter().filter(|change| change.after.as_ref().is_some_and(|it| !it.is_container()));
        known.options.extend(services.flat_map(|change| change.options_on(self.node)));
        self.overlay.follow(&changes);
    }

    fn set_catalog(&self, view: &View) {
        self.proxy.set_catalog(view);
    }

    fn set_exclusions(&self, exclusions: &Exclusions) {
        self.proxy.set_exclusions(exclusions);
    }

    fn set_perimeter(&self, perimeter: Perimeter) {
        self.proxy.set_perimeter(perimeter);
    }

    fn set_origins(&self, origins: &Origins) {
        self.proxy.set_origins(origins);
    }

    fn set_ingress(&self, config: &IngressConfig) {
        self.proxy.set_ingress(config);
    }

    fn host_addresses(&self) -> Option<Vec<IpAddr>> {
        Some(shoal_net::own_addresses().ok()?.into_iter().filter(|it| !it.is_loopback()).collect())
    }

    fn lookup(&self, network: NetworkId, name: &str) -> Vec<IpAddr> {
        self.known.lock().names.lookup(network, name)
    }

    fn namespace(&self) -> watch::Receiver<Option<Namespace>> {
        self.overlay.namespace()
    }

    fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.overlay.ready())
    }

    fn attach<'a>(
        &'a self,
        task: TaskId,
        memberships: &'a [TaskNetwork],
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.overlay.attach(task, memberships))
    }

    fn set_resolver(&self, id: AttachmentId, resolver: Option<ContainerResolver>) {
        self.known.lock().names.set_resolver(id, resolver.clone());
        self.proxy.set_resolver(id, resolver);
        // The container may have started.
        self.overlay.bridges_changed();
    }

    fn started(&self, task: &Task) {
        self.overlay.bridges_changed();

        // A task that is refused while it starts can exit before the next request for connections.
        if self.flows.is_active() {
            let (controller, watch, task) = (Arc::clone(&self.controller), Arc::clone(&self.flows), task.id);
            tokio::spawn(async move {
                let pid = timeout(INSPECT_TIMEOUT, controller.inspect(task)).await.ok()?.ok()?.status.pid?;
                tokio::task::spawn_blocking(move || watch.add(task, pid)).await.ok()
            });
        }
    }

    fn await_port<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (started, ports) = (Instant::now(), self.declared_ports(task));
            if ports.is_empty() {
                return;
            }

            let container = self.controller.inspect(task.id).await.ok();
            let Some(pid) = container.and_then(|container| container.status.pid) else { return };
            let look = async || tokio::task::spawn_blocking(move || shoal_net::listeners(pid)).await.ok()?;

            // The sockets of a task in the host's network are unknown.
            let Some(mut listeners) = look().await else { return };
            while startup::awaits_port(&ports, &listeners, started.elapsed()) {
                sleep(startup::poll_delay(started.elapsed())).await;
                listeners = look().await.unwrap_or_default();
            }
        })
    }

    fn detach(&self, task: TaskId) {
        self.overlay.detach(task);
        self.known.lock().options.remove(&task);
    }

    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let started = Instant::now();
            let container =
                if task.networks.is_empty() { None } else { self.controller.inspect(task.id).await.ok() };
            let pid = container.and_then(|container| container.status.pid);
            loop {
                let (mut open, (options, delay)) =
                    (self.proxy.drain(task.id).await, self.drain_options(task));
                if started.elapsed() >= delay {
                    if let Some(pid) = pid {
                        open.all = open.all.saturating_add(Self::direct_connections(task, pid).await);
                    }
                    if open.are_drained(&options, started.elapsed()) {
                        return tracing::debug!(task = %task.id, open = open.all, "drained task");
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn serve(
        &self,
        from: NodeId,
        addr: SocketAddr,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        self.overlay.serve(from, addr, tx, rx)
    }

    fn peer_restarting(&self, node: NodeId) {
        self.proxy.peer_restarting(node);
    }

    fn stats(&self) -> MeshStats {
        self.proxy.stats()
    }

    fn paths(&self, service: ServiceId) -> BoxFuture<'_, Option<Vec<(PathLabel, PathCounts)>>> {
        Box::pin(self.proxy.paths(service))
    }

    fn flows(&self, tasks: BTreeMap<TaskId, u32>) -> BoxFuture<'_, std::io::Result<Vec<TaskFlows>>> {
        let watch = Arc::clone(&self.flows);
        Box::pin(async move { tokio::task::spawn_blocking(move || watch.read(&tasks)).await? })
    }

    fn is_watching_flows(&self) -> bool {
        self.flows.is_active()
    }

    fn served_ports(&self) -> Vec<(TaskId, u16)> {
        let mut ports = Vec::new();
        for route in self.known.lock().routes.values() {
            let published = route.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
            let targets = published.map(|port| port.target_port).take(PUBLISHED_CHECKS_MAX);
            let targets = BTreeSet::from_iter(route.http.ports.iter().copied().chain(targets));
            if targets.is_empty() {
                continue;
            }

            for backend in route.tasks().filter(|backend| backend.node == self.node) {
                ports.extend(targets.iter().map(|port| (backend.task, *port)));
            }
        }
        ports
    }

    fn overlay(&self) -> OverlayStats {
        self.overlay.stats()
    }

    fn blocked_paths(&self) -> Vec<NodePath> {
        self.overlay.blocked_paths()
    }

    fn names(&self) -> DnsStats {
        self.proxy.names()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let announce = |peer: Peer| async move {
                if let Err(error) = self.endpoint.call(&peer, Kind::Restarting, &(), ANNOUNCE_TIMEOUT).await {
                    tracing::debug!(%error, node = ?peer.node_id, "failed to announce restart");
                }
            };
            futures_util::future::join_all(self.endpoint.dependent_peers().into_iter().map(announce)).await;
            if !handover::has_begun() {
                self.proxy.stop().await;
            }
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.proxy.leave())
    }

    fn stop(&self) {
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

fn unready(why: String) -> ControllerError {
    ControllerError::Unavailable(format!("the task's networks are not ready: {why}"))
}

impl Controller for ClusterController {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ControllerError>> {
        self.runtime.describe()
    }

    fn store_files(&self, task: TaskId, files: Vec<TaskFile>) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.runtime.store_files(task, files)
    }

    fn image_store(&self) -> Option<&dyn ImageStore> {
        self.runtime.image_store()
    }

    fn use_images(&self, source: Arc<dyn ImageSource>) {
        self.runtime.use_images(source);
    }

    fn prefetch_image<'a>(&'a self, image: &'a TaskImage) -> BoxFuture<'a, Result<(), ControllerError>> {
        self.runtime.prefetch_image(image)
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
            if task.networks.iter().any(TaskNetwork::is_overlay) {
                self.mesh.ready().await.map_err(unready)?;
            }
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
            self.mesh.attach(task.id, &task.networks).await.map_err(unready)?;
            let task = self.inputs.of(task, true).await?.0;

            let started = self.runtime.start(&task).await;
            self.mesh.started(&task);
            started
        })
    }

    fn wait_healthy<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<RunState, ControllerError>> {
        Box::pin(async move {
            let state = self.runtime.wait_healthy(task).await?;
            if !task.startup.is_compose() || state != (RunState::Running { healthy: None }) {
                return Ok(state);
            }

            tokio::select! {
                biased;
                exit = self.runtime.wait(task) => exit.map(RunState::Exited),
                () = self.mesh.await_port(task) => Ok(state),
            }
        })
    }

    fn wait<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, Result<ExitStatus, ControllerError>> {
        self.runtime.wait(task)
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        self.runtime.probe()
    }

    fn without_process(&self, containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        self.runtime.without_process(containers)
    }

    fn volumes(&self) -> BoxFuture<'_, Result<BTreeMap<String, ListedVolume>, ControllerError>> {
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

    fn leave_networks(&self) -> BoxFuture<'_, Result<(), ControllerError>> {
        self.runtime.leave_networks()
    }

    fn volume_store(&self) -> Option<Arc<dyn shoal_state::storage::VolumeStore>> {
        self.runtime.volume_store()
    }

    fn paused_times(&self) -> BTreeMap<TaskId, Duration> {
        self.runtime.paused_times()
    }

    fn drill_runner(&self) -> Option<&dyn shoal_state::storage::DrillRunner> {
        self.runtime.drill_runner()
    }

    fn replica_store(&self) -> Option<Arc<dyn shoal_state::storage::ReplicaStore>> {
        self.runtime.replica_store()
    }

    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        self.runtime.standalone()
    }
}
