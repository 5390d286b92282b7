//! The routing mesh, which proxies this node's published ports to tasks on any node.
//!
//! Each client connection goes to the next available task: directly to a local container, or over a
//! TCP connection to the proxy of the task's node. The overlay tunnel carries that connection, so
//! it only pauses while a daemon is down. A failed connect is transparently retried on another
//! task.
//!
//! A task that is about to stop is drained: new connections are rejected, and keep-alive
//! connections move to other tasks. The node that runs the task decides when draining is over, so
//! no other node can delay the stop.
//!
//! The HTTP ingress selects a task for each request in the same way.

mod capture;
mod client;
mod copy;
mod datagram_socket;
mod flows;
pub(crate) mod http;
mod ingress;
mod listen;
mod local_tasks;
mod peer;
mod permits;
mod proxy_protocol;
mod raw;
mod rotation;
mod splice;
mod stats;
mod table;
mod transparent_proxy;
mod udp;
mod upstream;
mod wake;

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use shoal_agent::mesh::{Backend, IngressConfig, OpenConnections, Origins, RouteChange, RouteOwner};
use shoal_model::{NodeId, TaskId};
use tokio::sync::watch;

use crate::host::namespace::Namespace;
use crate::limits::{EvictingLimit, open_files};
use crate::runtime::threads::Threads;
use flows::Flows;
use listen::Listeners;
use local_tasks::LocalTasks;
use permits::Permits;
use table::Table;

pub(crate) use capture::prepare_ingress;
pub(crate) use client::RESTART_TIMEOUT;
pub use ingress::DASHBOARD_CLIENT_HEADER;
#[cfg(fuzzing)]
pub(crate) use ingress::invariants::check as check_ingress_request;
pub use local_tasks::{Addresses, Location};
pub use stats::{LATENCY_BUCKETS_US, LatencyHistogram, MeshStats, PortStats};
pub use wake::Leader;

/// Maximum number of partial datagrams from other nodes that are buffered.
const PARTIAL_DATAGRAMS_MAX: usize = 1_024;
/// How long to wait for aborted connections to close their sockets.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

pub struct Config {
    pub node: NodeId,
    /// The node's advertised address. Nodes with a loopback address share a host, and reach each
    /// other's proxies on the TCP port with the same number.
    pub addr: SocketAddr,
    pub addresses: Arc<dyn Addresses>,
    pub leader: Arc<dyn Leader>,
    /// Number of traffic threads.
    pub threads: usize,
    /// Default bind addresses for published ports. Empty means all addresses.
    pub at: Vec<IpAddr>,
    /// The namespace with the tunnel and the overlay networks. Without it, tasks on other hosts are
    /// unreachable.
    pub overlay: Option<Namespace>,
    /// The namespace to which the host forwards clients. Without it, every port has its own socket.
    pub ingress: Option<Namespace>,
}

/// Whether the daemon, and therefore the tunnel to other nodes, is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    Connected,
    /// The daemon is probably restarting. Clients prefer local tasks, and otherwise wait.
    Away,
    /// Only local tasks get clients, and ports without them are closed.
    Gone,
    /// The daemon was stopped on purpose. All ports are closed.
    Stopped,
}

pub(crate) struct Shared {
    node: NodeId,
    addr: SocketAddr,
    overlay: Option<Namespace>,
    threads: Threads,
    table: RwLock<Arc<Table>>,
    /// Incremented on each change of `table`. It is 0 until the first routes arrive.
    changed: watch::Sender<u64>,
    /// Notified when the published ports change.
    ports_changed: watch::Sender<()>,
    /// Set when a newer proxy has taken over the listeners.
    retired: watch::Sender<bool>,
    presence: Mutex<Presence>,
    origins: watch::Sender<Origins>,
    silent_nodes: RwLock<BTreeSet<NodeId>>,
    flows: Flows,
    /// Cloned for each plain HTTP connection that depends on the tunnel.
    tunneled: Arc<()>,
    local_tasks: Arc<LocalTasks>,
    permits: Permits,
    partial_datagrams: Arc<EvictingLimit>,
    clients: Arc<transparent_proxy::TransparentProxy>,
    wake_requests: wake::WakeRequests,
    open_ports: listen::OpenPorts,
    stats: stats::Counters,
    ingress: ingress::Ingress,
}

impl Shared {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    fn presence(&self) -> Presence {
        *self.presence.lock()
    }

    /// Returns whether a backend is worth trying, given the state of the daemon.
    fn can_reach(&self, backend: &Backend) -> bool {
        backend.node == self.node || self.presence() < Presence::Gone
    }

    /// Resolves when the first routes have arrived. Until then, clients wait in the listeners'
    /// queues.
    async fn informed(&self) {
        let _ = self.changed.subscribe().wait_for(|changes| *changes > 0).await;
    }

    /// Connects to one of [`IngressConfig::external_servers`].
    async fn connect_external(&self, host: &str, port: u16) -> io::Result<tokio::net::TcpStream> {
        let stream = tokio::net::TcpStream::connect((host, port)).await?;
        client::prepare(&stream).map(|()| stream)
    }

    async fn retirement(&self) {
        let _ = self.retired.subscribe().wait_for(|is_retired| *is_retired).await;
    }
}

/// This node's part of the routing mesh. It closes all ports and connections when it is dropped.
pub struct LoadBalancer {
    shared: Arc<Shared>,
    listeners: Mutex<Listeners>,
}

impl LoadBalancer {
    /// Starts the traffic threads, with no published ports.
    ///
    /// # Errors
    /// Fails if the threads cannot be started, or the listeners for all ports cannot be opened.
    pub fn start(config: Config) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            node: config.node,
            addr: config.addr,
            overlay: config.overlay,
            threads: Threads::start("mesh", config.threads)?,
            table: RwLock::default(),
            changed: watch::Sender::default(),
            ports_changed: watch::Sender::default(),
            retired: watch::Sender::default(),
            presence: Mutex::new(Presence::Connected),
            origins: watch::Sender::default(),
            silent_nodes: RwLock::default(),
            flows: Flows::default(),
            tunneled: Arc::default(),
            local_tasks: Arc::new(LocalTasks::new(config.addresses)),
            permits: Permits::new(open_files::mesh_budget()),
            partial_datagrams: Arc::new(EvictingLimit::new(PARTIAL_DATAGRAMS_MAX)),
            clients: Arc::default(),
            wake_requests: wake::WakeRequests::new(config.leader),
            open_ports: listen::OpenPorts::default(),
            stats: stats::Counters::default(),
            ingress: ingress::Ingress::new(config.threads),
        });
        let listeners = Listeners::new(&shared, config.at, config.ingress);
        let listeners = Mutex::new(listeners.inspect_err(|_| shared.threads.stop())?);
        Ok(Self { shared, listeners })
    }

    /// Applies route changes.
    pub fn follow(&self, changes: &[RouteChange]) {
        let (shared, mut listeners) = (&self.shared, self.listeners.lock());
        let (table, changed) = shared.table().with(changes, shared.node);
        let table = Arc::new(table);
        *shared.table.write() = Arc::clone(&table);
        let is_first = *shared.changed.borrow() == 0;
        shared.changed.send_modify(|count| *count += 1);
        shared.wake_requests.keep(|service| table.has(RouteOwner::Service(service)));
        shared.stats.retain_tasks(|task| table.is_local(task));
        shared.local_tasks.retain(|task| table.is_local(task));
        // Signal after updating the table, so that a connection that leaves a task cannot pick it
        // again.
        shared.flows.follow(&changed);
        shared.ingress.close_idle(|task| changed.removed.contains(&task));
        self.locate_tasks();
        if !is_first && changes.iter().all(listen::affects_only_tasks) {
            listeners.apply_task_changes(changes);
        } else {
            listeners.follow(shared);
            shared.ports_changed.send_replace(());
        }
    }

    /// Serves these HTTP routes and certificates. Open connections and requests are not affected.
    pub fn set_ingress(&self, config: &IngressConfig) {
        let (shared, mut listeners) = (&self.shared, self.listeners.lock());
        shared.ingress.configure(config, &shared.origins.borrow());
        let table = shared.table();
        let change =
            RouteChange { before: table.route(RouteOwner::Ingress).cloned(), after: ingress::ports(config) };
        if change.before != change.after {
            *shared.table.write() = Arc::new(table.with(&[change], shared.node).0);
            listeners.follow(shared);
        }
    }

    /// Sets the nodes that may reach the ports of HTTP routes, and the addresses that prove nothing.
    pub fn set_origins(&self, origins: &Origins) {
        // The lock orders this with `set_ingress`.
        let _listeners = self.listeners.lock();
        self.shared.origins.send_replace(origins.clone());
        self.shared.ingress.set_origins(origins);
    }

    /// Makes the idle connections to these tasks move to others.
    fn vacate(&self, tasks: Vec<TaskId>) {
        self.shared.flows.vacate(tasks.clone());
        self.shared.ingress.close_idle(|task| tasks.contains(&task));
    }

    /// Looks up the local backends before their first client, because the daemon may be down by
    /// then.
    fn locate_tasks(&self) {
        for task in self.shared.table().local_targets() {
            self.shared.local_tasks.prefetch(task, self.shared.threads.next());
        }
    }

    /// Follows changes that have no event: the host's addresses, and tasks that exit while the
    /// daemon is gone. Must be called every few seconds.
    pub fn refresh(&self) {
        self.shared.ingress.close_idle(|_| false);
        self.locate_tasks();
        let mut listeners = self.listeners.lock();
        if listeners.has_address_filters() || self.shared.presence() == Presence::Gone {
            listeners.follow(&self.shared);
        }
    }

    /// Sets the nodes that do not respond to this one.
    pub fn set_silent_nodes(&self, nodes: BTreeSet<NodeId>) {
        *self.shared.silent_nodes.write() = nodes;
    }

    pub fn set_presence(&self, presence: Presence) {
        let before = std::mem::replace(&mut *self.shared.presence.lock(), presence);
        if presence != before && presence.max(before) >= Presence::Gone {
            self.listeners.lock().follow(&self.shared);
            if presence >= Presence::Gone {
                self.vacate(self.shared.table().tasks_on(|node| node != self.shared.node));
            }
        }
    }

    /// Stops new traffic to a local task, and returns the connections that it still has.
    #[must_use]
    pub fn drain(&self, task: TaskId) -> OpenConnections {
        self.shared.ingress.close_idle(|other| other == task);
        self.shared.flows.drain(task)
    }

    /// Returns the number of plain HTTP connections to and from other nodes.
    #[must_use]
    pub fn tunneled_requests(&self) -> usize {
        Arc::strong_count(&self.shared.tunneled) - 1
    }

    #[must_use]
    pub fn stats(&self) -> MeshStats {
        let (ports, warning) = self.listeners.lock().stats();
        let (kept, evicted) = (self.shared.clients.kept.load(Relaxed), self.shared.permits.evicted());
        let evicted = evicted + self.shared.ingress.evicted();
        let routes = self.shared.ingress.stats(&self.shared.table());
        let responses = self.shared.ingress.responses();
        MeshStats { kept, evicted, warning, routes, responses, ..self.shared.stats.read(ports) }
    }

    /// Prefers other tasks to those of a node whose daemon is about to stop or restart.
    pub fn peer_restarting(&self, node: NodeId) {
        self.shared.flows.restarting(node);
        self.vacate(self.shared.table().tasks_on(|other| other == node));
    }

    /// Stops accepting clients and changing the host's rules, because a newer proxy does that now.
    /// Open connections continue.
    pub fn retire(&self) {
        self.listeners.lock().retire();
        self.shared.retired.send_replace(true);
    }

    /// Returns whether no port is served and no connection is open.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.shared.permits.is_idle() && !self.listeners.lock().is_serving()
    }

    /// Resets all connections, and removes the mesh's rules and devices from this host.
    pub async fn close(&self) {
        self.shared.flows.abort_all();
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.shared.permits.empty()).await;
        self.listeners.lock().close();
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        self.shared.threads.stop();
    }
}
