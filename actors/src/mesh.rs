//! What carries the traffic of tasks on a node, as its other parts see it: published ports and networks.

mod sockets;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_core::dns::NameTable;
use shoal_core::mesh::{Route, RouteChange, RouteOwner, Routes};
use shoal_core::model::{
    ContainerStatus, NetworkId, NodeDescription, NodeId, ServiceId, Task, TaskId, TaskNetwork, VolumeScope,
};
use shoal_core::task::{
    BoxFuture, Controller, ControllerError, EngineProbe, ExitStatus, ImageSource, LocalContainer, Progress,
    RunState, StandaloneContainers, TaskFile,
};
use shoal_net::dns::{self, NameServer, NameStats};
use shoal_net::mesh::{Addresses, Leader, MeshStats, Proxy};
use shoal_net::overlay::{self, NetworksHere, Overlay, OverlayStats};
use shoal_net::{CallError, Endpoint, FrameReceiver, FrameSender, Kind, Peer};
use shoal_wire::codec;
use shoal_wire::v1::{WakeRequest, WakeResponse};

use crate::inputs::Inputs;
use crate::peer_addresses::PeerAddresses;

/// Within this, every node that can be reached knows that a task takes no more traffic.
const ROUTE_PROPAGATION: Duration = Duration::from_millis(400);
/// A node that stops gives what its published ports have under way so long. The daemon's whole stop has 20 s.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// Between two looks at a task's connections.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// For a leader to start the first task of a service: to write that down, not to run it. One that was lost does not answer, and another one leads
/// soon.
const WAKE_MAX: Duration = Duration::from_millis(500);

/// A node's part of the mesh and of the networks that span nodes.
pub trait Mesh: Send + Sync + 'static {
    /// Applies a route update from [`Routing`](crate::routing::Routing).
    fn set_routes(&self, routes: Routes);
    /// Make this host ready for a container, a task's or another, that is in these networks and about to start.
    fn attach<'a>(&'a self, _task: TaskId, _places: &'a [TaskNetwork]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Make the names ready that a task asks for: where it names servers of its own, these answer what the cluster does not know.
    fn resolve(&self, _task: &Task) {}
    /// The task's container runs.
    fn started(&self, _task: &Task) {}
    /// The task's container is gone.
    fn detach(&self, _task: TaskId) {}
    /// Give a task no more traffic, and wait until what is under way has ended or had its time.
    fn drain<'a>(&'a self, task: &'a Task) -> BoxFuture<'a, ()>;
    /// Serve a stream of another node: a connection to a task here, or packets.
    fn serve(
        &self,
        from: NodeId,
        kind: Kind,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()>;
    /// What its published ports did so far.
    fn stats(&self) -> MeshStats;
    /// What its networks did so far.
    fn overlay(&self) -> OverlayStats {
        OverlayStats::default()
    }
    /// What its name server did so far.
    fn names(&self) -> NameStats {
        NameStats::default()
    }
    /// Take no more clients, and let what is under way end, within a few seconds.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// The node leaves its cluster, and its tasks are gone: leave nothing of the networks in the kernel.
    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Close all ports and connections.
    fn stop(&self);
}

/// What a mesh is made of.
pub struct MeshParts {
    pub node_id: NodeId,
    /// Its address for other nodes.
    pub addr: SocketAddr,
    pub endpoint: Endpoint,
    /// Of the managers.
    pub addresses: PeerAddresses,
    pub controller: Arc<dyn Controller>,
}

/// Makes a node's part of the mesh once it is in a cluster.
pub type MeshFactory = Arc<dyn Fn(MeshParts) -> Result<Arc<dyn Mesh>, String> + Send + Sync>;

/// The mesh of a real host. `threads` carry the traffic of published ports, which are listened on at the addresses `at`; none
/// means all of the host.
#[must_use]
pub fn real(threads: usize, at: Vec<IpAddr>, names: dns::Config) -> MeshFactory {
    Arc::new(move |parts: MeshParts| {
        let MeshParts { node_id, addr, endpoint, addresses: managers, controller } = parts;
        let leader = Arc::new(Managers { endpoint: endpoint.clone(), addresses: managers });
        let no_threads = |error: std::io::Error| format!("no threads for the mesh: {error}");
        let one_host = addr.ip().is_loopback();
        let names = Arc::new(NameServer::start(names.clone()).map_err(no_threads)?);
        let served = Arc::clone(&names);
        let networks_here: NetworksHere = Box::new(move |networks| {
            let pools = networks.values().flat_map(|of| of.pools.iter().map(move |pool| (pool.gateway, of)));
            served.set_addresses(pools.map(|(gateway, of)| (gateway, Arc::clone(of))).collect());
        });
        let overlay = overlay::Config { node: node_id, endpoint: endpoint.clone(), one_host, networks_here };
        let addresses = Arc::new(Containers(Arc::clone(&controller)));
        let config =
            shoal_net::mesh::Config { node: node_id, endpoint, addresses, leader, threads, at: at.clone() };
        Ok(Arc::new(RealMesh {
            known: Mutex::default(),
            names,
            overlay: Overlay::start(overlay).map_err(no_threads)?,
            proxy: Proxy::start(config).map_err(no_threads)?,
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

/// Finds the one that leads.
struct Managers {
    endpoint: Endpoint,
    addresses: PeerAddresses,
}

impl Leader for Managers {
    fn wake(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
        Box::pin(async move {
            let body = codec::encode(&WakeRequest { service }).map_err(|error| error.to_string())?;
            let (leader, addr) = self.addresses.candidates().first().copied().ok_or("no manager is known")?;
            let peer = Peer { node_id: Some(leader), addr };
            match self.endpoint.call(&peer, Kind::Wake, body, WAKE_MAX).await {
                Ok(answer) => {
                    let answer: WakeResponse = codec::decode(&answer).map_err(|error| error.to_string())?;
                    Ok((answer.hold_ms > 0).then(|| Duration::from_millis(answer.hold_ms.into())))
                }
                // Of an older release.
                Err(CallError::NotAllowed(_)) => Ok(None),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}

/// Published ports and networks of a real host.
struct RealMesh {
    known: Mutex<(BTreeMap<RouteOwner, Arc<Route>>, NameTable)>,
    names: Arc<NameServer>,
    proxy: Proxy,
    overlay: Overlay,
    controller: Arc<dyn Controller>,
}

impl RealMesh {
    /// Wait until other tasks know that they shall open no more connections to this one, and have closed those they had.
    async fn drain_direct(&self, task: &Task) {
        // `most` comes from another node and may be huge: added to an instant it could overflow.
        let (begun, most) = (tokio::time::Instant::now(), self.proxy.options(task.id).drain_direct());
        tokio::time::sleep(ROUTE_PROPAGATION).await;
        let Ok(found) = self.controller.inspect(task.id).await else { return };
        let Some(pid) = found.status.pid else { return };
        loop {
            // A process that is gone has no connections.
            let open = tokio::task::spawn_blocking(move || sockets::inbound(pid)).await.unwrap_or_default();
            if open == 0 {
                return;
            }
            if begun.elapsed() >= most {
                tracing::info!(task = %task.id, open, "connections from other tasks had their time");
                return;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

impl Mesh for RealMesh {
    fn set_routes(&self, routes: Routes) {
        let mut known = self.known.lock();
        let changes = routes.take_into(&mut known.0);
        changes.iter().for_each(|change| known.1.apply(change));
        // Names of hosts are names alone: their tasks have a route of their service.
        let (names, changes): (Vec<_>, Vec<_>) = changes.into_iter().partition(RouteChange::is_of_hostname);
        names.iter().for_each(|change| known.1.apply(change));
        // Names first: whoever looks one up must not be sent to a task that the others know to be leaving.
        self.names.set_table(Arc::new(known.1.clone()));
        self.proxy.follow(&changes);
        self.overlay.follow(&changes);
    }

    fn attach<'a>(&'a self, task: TaskId, places: &'a [TaskNetwork]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.overlay.attach(task, places))
    }

    fn resolve(&self, task: &Task) {
        let addresses = task.networks.iter().flat_map(|place| place.addresses.iter().copied());
        let servers = &task.spec.container.dns_nameservers;
        let servers: Vec<IpAddr> = servers.iter().filter_map(|server| server.parse().ok()).collect();
        // Its addresses may have been those of a task that had others.
        self.names.prefer(addresses, &servers);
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

    fn stats(&self) -> MeshStats {
        self.proxy.stats()
    }

    fn overlay(&self) -> OverlayStats {
        self.overlay.stats()
    }

    fn names(&self) -> NameStats {
        self.names.stats()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.proxy.close(CLOSE_MAX))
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

/// A container runtime whose tasks are a cluster's: they get what is their own before they are made, their networks are made ready before
/// they start, and they are drained before they are stopped.
pub(crate) struct ClusterController {
    pub(crate) runtime: Arc<dyn Controller>,
    pub(crate) mesh: Arc<dyn Mesh>,
    pub(crate) inputs: Inputs,
}

type Answer<'a, T> = BoxFuture<'a, Result<T, ControllerError>>;

impl Controller for ClusterController {
    fn describe(&self) -> Answer<'_, NodeDescription> {
        self.runtime.describe()
    }

    fn give_files(&self, task: TaskId, files: Vec<TaskFile>) -> Answer<'_, ()> {
        self.runtime.give_files(task, files)
    }

    fn use_images(&self, source: Arc<dyn ImageSource>) {
        self.runtime.use_images(source);
    }

    fn forget_files(&self, task: TaskId) {
        self.runtime.forget_files(task);
    }

    fn prepare<'a>(&'a self, task: &'a Task, progress: Progress) -> Answer<'a, ContainerStatus> {
        Box::pin(async move {
            let (task, files) = self.inputs.of(task, false).await?;
            if !files.is_empty() {
                self.runtime.give_files(task.id, files).await?;
            }
            self.runtime.prepare(&task, progress).await
        })
    }

    fn start<'a>(&'a self, task: &'a Task) -> Answer<'a, ContainerStatus> {
        Box::pin(async move {
            let unready = |why| ControllerError::Unavailable(format!("its networks are not ready: {why}"));
            if self.mesh.attach(task.id, &task.networks).await.is_err() {
                // The bridge may have been removed since the container was made: by a user, or by another node on the same engine
                // that saw no container in it yet. It is made again.
                self.runtime.restore_networks(task).await?;
                self.mesh.attach(task.id, &task.networks).await.map_err(unready)?;
            }
            let (task, _) = self.inputs.of(task, true).await?;
            self.mesh.resolve(&task);
            let started = self.runtime.start(&task).await;
            self.mesh.started(&task);
            started
        })
    }

    fn wait_healthy(&self, task: TaskId) -> Answer<'_, RunState> {
        self.runtime.wait_healthy(task)
    }

    fn wait(&self, task: TaskId) -> Answer<'_, ExitStatus> {
        self.runtime.wait(task)
    }

    fn probe(&self) -> BoxFuture<'_, EngineProbe> {
        self.runtime.probe()
    }

    fn without_process(&self, containers: BTreeSet<String>) -> BoxFuture<'_, BTreeSet<String>> {
        self.runtime.without_process(containers)
    }

    fn volumes(&self) -> Answer<'_, BTreeMap<String, VolumeScope>> {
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

    fn addresses(&self, task: TaskId) -> Answer<'_, Vec<IpAddr>> {
        self.runtime.addresses(task)
    }

    fn stop<'a>(&'a self, task: &'a Task) -> Answer<'a, ExitStatus> {
        self.runtime.stop(task)
    }

    fn remove(&self, task: TaskId) -> Answer<'_, ()> {
        Box::pin(async move {
            self.runtime.remove(task).await?;
            self.mesh.detach(task);
            Ok(())
        })
    }

    fn inspect(&self, task: TaskId) -> Answer<'_, LocalContainer> {
        self.runtime.inspect(task)
    }

    fn list(&self) -> Answer<'_, Vec<LocalContainer>> {
        self.runtime.list()
    }

    fn tidy_networks<'a>(&'a self, removed: &'a BTreeSet<NetworkId>) -> Answer<'a, BTreeSet<NetworkId>> {
        self.runtime.tidy_networks(removed)
    }

    fn restore_networks<'a>(&'a self, task: &'a Task) -> Answer<'a, ()> {
        self.runtime.restore_networks(task)
    }

    fn leave_networks(&self) -> Answer<'_, ()> {
        self.runtime.leave_networks()
    }

    fn standalone(&self) -> Option<&dyn StandaloneContainers> {
        self.runtime.standalone()
    }
}
