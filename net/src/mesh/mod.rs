//! The routing mesh, which proxies this node's published ports to tasks on any node.
//!
//! Each client connection goes to the next available task: directly to a local container, or over a
//! TCP connection to the proxy of the task's node. The overlay tunnel carries that connection, so
//! it only pauses while a daemon is down. A failed connect is transparently retried on another
//! task, and `outliers` keeps clients away from a task that fails or hangs.
//!
//! A task that is about to stop is drained: new connections are rejected, and keep-alive
//! connections move to other tasks. The node that runs the task decides when draining is over, so
//! no other node can delay the stop.
//!
//! The HTTP ingress selects a task for each request in the same way.
//!
//! The mesh has two sides, which run in different processes. The [`Broker`] has the privileges, and
//! `Traffic` handles the clients' bytes. Code outside of `broker` cannot read files, resolve names
//! or create sockets.

mod arrivals;
mod broker;
mod client;
mod copy;
mod datagram_socket;
mod flows;
pub(crate) mod http;
mod in_process;
mod ingress;
pub(crate) mod messages;
mod outliers;
mod peer;
mod permits;
mod proxy_protocol;
mod raw;
mod rotation;
mod sockets;
mod splice;
mod stats;
mod table;
mod transparent_proxy;
mod udp;
mod upstream;
mod wake;

use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_agent::mesh::{
    Backend, IngressChange, IngressConfig, OpenConnections, Origins, Route, RouteOwner, Routes,
};
use shoal_agent::traffic::{PathCounts, PathLabel};
use shoal_model::{BoxFuture, NodeId, Protocol, ServiceId, TaskId};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::limits::open_files;
use crate::limits::shares::FairLimit;
use crate::runtime::threads::Threads;
use flows::Flows;
use messages::{Event, EventSink, RequestSink, Setup};
use permits::Permits;
use sockets::Sockets;
use table::{BindAddress, Table};

pub(crate) use broker::prepare_ingress;
pub use broker::{Addresses, Broker, Config, Location};
pub(crate) use client::RESTART_TIMEOUT;
pub use in_process::LoadBalancer;
pub use ingress::DASHBOARD_CLIENT_HEADER;
#[cfg(any(test, fuzzing))]
pub(crate) use ingress::fuzzing::fuzz as fuzz_ingress;
pub(crate) use ingress::public_client;
pub(crate) use stats::Report;
pub use stats::{LATENCY_BUCKETS_US, LatencyHistogram, MeshStats, PortStats, REJECTION_REASONS};
pub use wake::Leader;

const NO_SCTP: &str = "the routing mesh does not support SCTP";
/// Maximum number of partial datagrams from other nodes that are buffered.
const PARTIAL_DATAGRAMS_MAX: usize = 1_024;
/// How long to wait for aborted connections to close their sockets.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a stopping daemon keeps its tunnel for the clients that have already connected.
pub(crate) const CLOSING_PERIOD: Duration = Duration::from_secs(2);

/// Whether the daemon, and therefore the tunnel to other nodes, is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Presence {
    Connected,
    /// The daemon is probably restarting. Clients prefer local tasks, and otherwise wait.
    Away,
    /// The daemon stops after `CLOSING_PERIOD`. All ports are closed, and the clients that have
    /// already connected still reach all tasks.
    Closing,
    /// Only local tasks get clients, and ports without them are closed.
    Gone,
    /// The daemon was stopped on purpose. All ports are closed.
    Stopped,
}

impl Presence {
    fn rejects_clients(self) -> bool {
        matches!(self, Self::Closing | Self::Stopped)
    }
}

pub(crate) struct Shared {
    node: NodeId,
    addr: SocketAddr,
    sockets: Sockets,
    threads: Threads,
    table: RwLock<Arc<Table>>,
    /// Incremented on each change of `table`.
    changed: watch::Sender<u64>,
    /// Notified when the published ports change.
    ports_changed: watch::Sender<()>,
    /// Set when a newer proxy has taken over the listeners.
    retired: watch::Sender<bool>,
    presence: watch::Sender<Presence>,
    origins: watch::Sender<Origins>,
    silent_nodes: RwLock<BTreeSet<NodeId>>,
    flows: Flows,
    outliers: outliers::Outliers,
    /// Cloned for each plain HTTP connection that depends on the tunnel.
    tunneled: Arc<()>,
    permits: Permits,
    partial_datagrams: Arc<FairLimit<()>>,
    clients: Arc<transparent_proxy::TransparentProxy>,
    stats: stats::Counters,
    ingress: ingress::Ingress,
}

impl Shared {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    fn presence(&self) -> Presence {
        *self.presence.borrow()
    }

    /// Returns whether a backend is worth trying, given the state of the daemon.
    fn can_reach(&self, backend: &Backend) -> bool {
        backend.node == self.node || self.presence() < Presence::Gone
    }

    /// Returns the published port that serves the clients of the address `server`.
    fn port_at(&self, protocol: Protocol, server: SocketAddr) -> Option<stats::Port> {
        Some((protocol, server.port(), self.table().at(BindAddress::of(protocol, server))?.route.owner))
    }

    /// Connects to one of [`IngressConfig::external_servers`].
    async fn connect_external(&self, host: &str, port: u16) -> io::Result<tokio::net::TcpStream> {
        let stream = self.sockets.connect_external(host, port).await?;
        client::prepare(&stream).map(|()| stream)
    }

    /// Makes the idle connections to these tasks move to others.
    fn vacate(&self, tasks: Vec<TaskId>) {
        self.flows.vacate(tasks.clone());
        self.ingress.close_idle(|task| tasks.contains(&task));
    }

    async fn retirement(&self) {
        let _ = self.retired.subscribe().wait_for(|is_retired| *is_retired).await;
    }
}

/// The side of the mesh that serves clients. It closes all connections when it is dropped.
pub(crate) struct Traffic {
    shared: Arc<Shared>,
    routes: Mutex<BTreeMap<RouteOwner, Arc<Route>>>,
    ingress: Mutex<IngressConfig>,
    udp_listeners: Mutex<BTreeMap<u64, JoinHandle<()>>>,
}

impl Traffic {
    /// Starts the traffic threads.
    pub(crate) fn start(config: Setup, broker: Arc<dyn RequestSink>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            node: config.node,
            addr: config.addr,
            sockets: Sockets::new(broker),
            threads: Threads::start("mesh", config.threads)?,
            table: RwLock::default(),
            changed: watch::Sender::default(),
            ports_changed: watch::Sender::default(),
            retired: watch::Sender::default(),
            presence: watch::Sender::new(Presence::Connected),
            origins: watch::Sender::default(),
            silent_nodes: RwLock::default(),
            flows: Flows::default(),
            outliers: outliers::Outliers::default(),
            tunneled: Arc::default(),
            permits: Permits::new(open_files::mesh_budget()),
            partial_datagrams: Arc::new(FairLimit::anonymous(PARTIAL_DATAGRAMS_MAX)),
            clients: Arc::new(transparent_proxy::TransparentProxy::new(config.ephemeral_ports)),
            stats: stats::Counters::default(),
            ingress: ingress::Ingress::new(config.threads),
        });
        Ok(Self {
            shared,
            routes: Mutex::default(),
            ingress: Mutex::default(),
            udp_listeners: Mutex::default(),
        })
    }

    fn follow(&self, updates: Vec<Routes>) {
        let (shared, mut routes) = (&self.shared, self.routes.lock());
        let changes: Vec<_> = updates.into_iter().flat_map(|it| it.apply_to(&mut routes)).collect();
        let (table, changed) = shared.table().with(&changes, shared.node);
        let table = Arc::new(table);
        *shared.table.write() = Arc::clone(&table);
        shared.changed.send_modify(|count| *count += 1);
        shared.stats.retain_tasks(|task| table.is_local(task));

        // Signal after updating the table, so that a connection that leaves a task cannot pick it
        // again.
        shared.flows.follow(&changed);
        shared.ingress.close_idle(|task| changed.removed.contains(&task));
        if !changes.iter().all(table::affects_only_tasks) {
            self.follow_ports();
        }
    }

    fn follow_ingress(&self, changes: Vec<IngressChange>) {
        let (shared, mut config) = (&self.shared, self.ingress.lock());
        config.apply(changes);
        shared.ingress.configure(&config, &shared.origins.borrow());

        if let Some(table) = shared.table().with_ingress(ingress::ports(&config), shared.node) {
            *shared.table.write() = Arc::new(table);
            self.follow_ports();
        }
    }

    fn follow_ports(&self) {
        let table = self.shared.table();
        let ports = table.published().map(|(protocol, number, it)| (protocol, number, it.route.owner));
        self.shared.stats.keep(&ports.collect());
        self.shared.ports_changed.send_replace(());
    }

    fn set_presence(&self, presence: Presence) {
        self.shared.presence.send_replace(presence);
        if presence >= Presence::Gone {
            self.shared.vacate(self.shared.table().tasks_on(|node| node != self.shared.node));
        }
    }

    /// Stops new traffic to a local task, and returns the connections that it still has.
    pub(crate) fn drain(&self, task: TaskId) -> OpenConnections {
        self.shared.ingress.close_idle(|other| other == task);
        self.shared.flows.drain(task)
    }

    /// Returns the number of plain HTTP connections to and from other nodes.
    pub(crate) fn tunneled_requests(&self) -> usize {
        Arc::strong_count(&self.shared.tunneled) - 1
    }

    pub(crate) fn report(&self) -> Report {
        let Report { ports, stats } = self.shared.stats.read();
        let (kept, evicted) = (self.shared.clients.kept.load(Relaxed), self.shared.permits.evicted());
        let evicted = evicted + self.shared.ingress.evicted();
        let routes = self.shared.ingress.stats(&self.shared.table());
        let responses = self.shared.ingress.responses();
        let rejected = self.shared.ingress.rejections.read();
        let outliers = self.shared.outliers.report();
        Report { ports, stats: MeshStats { rejected, kept, evicted, routes, responses, outliers, ..stats } }
    }

    /// Returns the recent paths in the HTTP routes of a service.
    pub(crate) fn paths(&self, service: ServiceId) -> Vec<(PathLabel, PathCounts)> {
        self.shared.ingress.paths(service)
    }

    /// Prefers other tasks to those of a node whose daemon is about to stop or restart.
    fn peer_restarting(&self, node: NodeId) {
        self.shared.flows.restarting(node);
        self.shared.vacate(self.shared.table().tasks_on(|other| other == node));
    }

    /// Resolves when every traffic thread has started the work that it was given so far.
    pub(crate) async fn catch_up(&self) {
        self.shared.threads.catch_up().await;
    }

    /// Returns whether no connection is open.
    pub(crate) fn is_idle(&self) -> bool {
        self.shared.permits.is_idle()
    }

    /// Resets all connections.
    pub(crate) async fn reset_all(&self) {
        self.shared.flows.abort_all();
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.shared.permits.empty()).await;
    }
}

impl EventSink for Traffic {
    fn notify(&self, event: Event, socket: Option<OwnedFd>) {
        let shared = &self.shared;
        match (event, socket) {
            (Event::Routes(updates), _) => self.follow(updates),
            (Event::Ingress(changes), _) => self.follow_ingress(changes),
            (Event::Origins(origins), _) => {
                shared.ingress.set_origins(&origins);
                shared.origins.send_replace(origins);
            }
            (Event::SilentNodes(nodes), _) => *shared.silent_nodes.write() = nodes,
            (Event::Presence(presence), _) => self.set_presence(presence),
            (Event::PeerRestarting(node), _) => self.peer_restarting(node),
            (Event::Client { from, server }, Some(socket)) => {
                arrivals::spawn(shared, socket, |shared, stream| {
                    arrivals::serve_client(shared, stream, from, server)
                });
            }
            (Event::Peer { from }, Some(socket)) => {
                arrivals::spawn(shared, socket, |shared, stream| peer::serve(shared, stream, from.ip()));
            }
            (Event::UdpOpened { id, entrance }, Some(socket)) => {
                let task = shared.threads.next().spawn(udp::serve(Arc::clone(shared), entrance, socket));
                self.udp_listeners.lock().insert(id, task);
            }
            (Event::Client { .. } | Event::Peer { .. }, None) => {
                tracing::debug!("failed to accept connection: too many open files");
            }
            (Event::UdpOpened { .. }, None) => {
                tracing::error!("failed to serve a UDP port: too many open files")
            }
            (Event::UdpClosed { id }, _) => {
                self.udp_listeners.lock().remove(&id).iter().for_each(JoinHandle::abort)
            }
            (Event::RulesRepaired, _) => shared.clients.forget_failures(),
            (Event::Retired, _) => shared.retired.send_modify(|is_retired| *is_retired = true),
            (Event::Tick, _) => {
                shared.ingress.close_idle(|_| false);
                for examination in outliers::due_examinations(shared) {
                    shared.threads.next().spawn(examination);
                }
            }
        }
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.threads.stop();
    }
}
