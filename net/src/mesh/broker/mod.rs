//! The privileged side of the mesh. It keeps the host's rules and the listeners, and creates every
//! socket, but never reads from one.
//!
//! It passes clients and routes to the traffic side, and checks that side's [requests]
//! against its own copy of the routes.

mod capture;
mod client_addresses;
mod external;
mod listen;
mod local_tasks;
mod peers;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use shoal_agent::mesh::{IngressConfig, Origins, RouteChange, RouteOwner, Routes};
use shoal_model::NodeId;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::sync::watch;

pub(crate) use self::capture::prepare_ingress;
use self::client_addresses::ClientAddresses;
use self::external::ExternalServers;
use self::listen::{Listeners, OpenPorts};
use self::local_tasks::LocalTasks;
pub use self::local_tasks::{Addresses, Location};
use super::messages::{Entrance, Event, EventSink, RequestSink, Setup};
use super::raw::Rejections;
use super::stats::{MeshStats, Report};
use super::table::{Table, affects_only_tasks};
use super::wake::{Leader, WakeRequests};
use super::{Presence, ingress};
use crate::host::namespace::Namespace;
use crate::runtime::threads::EventThread;

/// Size of the default Linux ephemeral port range.
const EPHEMERAL_PORTS: usize = 28_232;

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

/// The current traffic side, if one is running.
#[derive(Clone, Default)]
struct Attached(watch::Sender<Option<Arc<dyn EventSink>>>);

impl Attached {
    fn get(&self) -> Option<Arc<dyn EventSink>> {
        self.0.borrow().clone()
    }

    fn notify(&self, event: Event) {
        if let Some(traffic) = self.get() {
            traffic.notify(event, None);
        }
    }

    /// Waits for a traffic side that can take another client.
    async fn ready(&self) -> Arc<dyn EventSink> {
        let mut replaced = self.0.subscribe();
        loop {
            let Some(traffic) = self.get() else {
                let _ = replaced.changed().await;
                continue;
            };
            tokio::select! {
                biased;
                () = traffic.ready() => return Arc::clone(&traffic),
                _ = replaced.changed() => {}
            };
        }
    }
}

/// The state that the listeners and the requests share.
struct Host {
    node: NodeId,
    addr: SocketAddr,
    overlay: Option<Namespace>,
    ingress: Option<Namespace>,
    runtime: Handle,
    traffic: Attached,
    table: RwLock<Arc<Table>>,
    /// Set by the first routes. Until then, clients wait in the listeners' queues.
    informed: watch::Sender<bool>,
    /// Set when a newer proxy has taken over the listeners.
    retired: watch::Sender<bool>,
    presence: Mutex<Presence>,
    local_tasks: Arc<LocalTasks>,
    clients: Arc<ClientAddresses>,
    external: ExternalServers,
    wake_requests: WakeRequests,
    open_ports: OpenPorts,
    local_rejections: Rejections,
    forwarded_rejections: Rejections,
}

impl Host {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    fn presence(&self) -> Presence {
        *self.presence.lock()
    }

    fn namespace_of(&self, entrance: Entrance) -> Option<&Namespace> {
        self.ingress.as_ref().filter(|_| entrance == Entrance::Forwarded)
    }

    async fn informed(&self) {
        let _ = self.informed.subscribe().wait_for(|is_informed| *is_informed).await;
    }

    async fn retirement(&self) {
        let _ = self.retired.subscribe().wait_for(|is_retired| *is_retired).await;
    }
}

/// This node's published ports. Dropping it closes them.
pub struct Broker {
    host: Arc<Host>,
    /// Locked during every change, so that a new traffic side misses none.
    listeners: Mutex<Listeners>,
    ingress: Mutex<IngressConfig>,
    origins: Mutex<Origins>,
    silent_nodes: Mutex<BTreeSet<NodeId>>,
    traffic_threads: usize,
    thread: EventThread,
}

impl Broker {
    pub(crate) fn start(config: Config) -> io::Result<Self> {
        let thread = EventThread::start("broker")?;
        let traffic = Attached::default();
        let host = Arc::new(Host {
            node: config.node,
            addr: config.addr,
            overlay: config.overlay,
            ingress: config.ingress.clone(),
            runtime: thread.runtime().clone(),
            traffic: traffic.clone(),
            table: RwLock::default(),
            informed: watch::Sender::default(),
            retired: watch::Sender::default(),
            presence: Mutex::new(Presence::Connected),
            local_tasks: Arc::new(LocalTasks::new(config.addresses)),
            clients: Arc::new(ClientAddresses::new(traffic)),
            external: ExternalServers::default(),
            wake_requests: WakeRequests::new(config.leader),
            open_ports: OpenPorts::default(),
            local_rejections: Rejections::new(None),
            forwarded_rejections: Rejections::new(config.ingress),
        });

        let listeners = Mutex::new(Listeners::new(&host, config.at)?);
        Ok(Self {
            host,
            listeners,
            ingress: Mutex::default(),
            origins: Mutex::default(),
            silent_nodes: Mutex::default(),
            traffic_threads: config.threads,
            thread,
        })
    }

    /// Returns the thread that accepts clients.
    pub(crate) fn runtime(&self) -> &Handle {
        self.thread.runtime()
    }

    pub(crate) fn setup(&self) -> Setup {
        Setup {
            node: self.host.node,
            addr: self.host.addr,
            threads: self.traffic_threads,
            ephemeral_ports: ephemeral_ports(),
        }
    }

    pub(crate) fn requests(&self) -> Arc<dyn RequestSink> {
        Arc::clone(&self.host) as _
    }

    /// Brings a new traffic side up to date, and passes it all clients from now on.
    pub(crate) fn attach(&self, traffic: Arc<dyn EventSink>) {
        let (host, _changing) = (&self.host, self.listeners.lock());
        traffic.notify(Event::Presence(host.presence()), None);
        traffic.notify(Event::Origins(self.origins.lock().clone()), None);
        traffic.notify(Event::SilentNodes(self.silent_nodes.lock().clone()), None);
        traffic.notify(Event::Ingress(self.ingress.lock().changes_since(None)), None);

        let table = host.table();
        let routes = table.routes().filter(|route| route.owner != RouteOwner::Ingress);
        traffic.notify(Event::Routes(vec![Routes::Complete(routes.cloned().collect())]), None);

        host.traffic.0.send_replace(Some(traffic));
    }

    /// Leaves new clients in the listeners' queues until the next [`Self::attach`].
    pub(crate) fn detach(&self) {
        self.host.traffic.0.send_replace(None);
    }

    /// Applies route changes, of which each route may have one.
    pub fn follow(&self, changes: &[RouteChange]) {
        let (host, mut listeners) = (&self.host, self.listeners.lock());
        let table = Arc::new(host.table().with(changes, host.node).0);
        *host.table.write() = Arc::clone(&table);
        host.traffic.notify(Event::Routes(Routes::of(changes)));
        let was_informed = host.informed.send_replace(true);

        host.wake_requests.keep(|service| table.has(RouteOwner::Service(service)));
        host.local_tasks.retain(|task| table.is_local(task));
        self.locate_tasks();

        if was_informed && changes.iter().all(affects_only_tasks) {
            listeners.apply_task_changes(changes);
        } else {
            listeners.follow(host);
        }
    }

    /// Serves these HTTP routes and certificates. Open connections and requests are not affected.
    pub fn set_ingress(&self, config: &IngressConfig) {
        let (host, mut listeners) = (&self.host, self.listeners.lock());
        let before = std::mem::replace(&mut *self.ingress.lock(), config.clone());
        host.external.allow(config.external_servers());
        host.traffic.notify(Event::Ingress(config.changes_since(Some(&before))));

        if let Some(table) = host.table().with_ingress(ingress::ports(config), host.node) {
            *host.table.write() = Arc::new(table);
            listeners.follow(host);
        }
    }

    /// Sets the nodes that may reach the ports of HTTP routes, and the addresses that prove nothing.
    pub fn set_origins(&self, origins: &Origins) {
        let _changing = self.listeners.lock();
        *self.origins.lock() = origins.clone();
        self.host.traffic.notify(Event::Origins(origins.clone()));
    }

    /// Sets the nodes that do not respond to this one while it has no leader.
    pub fn set_silent_nodes(&self, nodes: BTreeSet<NodeId>) {
        let _changing = self.listeners.lock();
        *self.silent_nodes.lock() = nodes.clone();
        self.host.traffic.notify(Event::SilentNodes(nodes));
    }

    /// Looks up the local backends before their first client, because the daemon may be down by
    /// then.
    fn locate_tasks(&self) {
        for task in self.host.table().local_targets() {
            self.host.local_tasks.prefetch(task, &self.host.runtime);
        }
    }

    /// Follows changes that have no event: the host's addresses, and tasks that exit while the
    /// daemon is gone. Must be called every few seconds.
    pub fn refresh(&self) {
        self.host.traffic.notify(Event::Tick);
        self.locate_tasks();

        let mut listeners = self.listeners.lock();
        if listeners.has_address_filters() || self.host.presence() == Presence::Gone {
            listeners.follow(&self.host);
        }
    }

    pub fn set_presence(&self, presence: Presence) {
        let mut listeners = self.listeners.lock();
        let before = std::mem::replace(&mut *self.host.presence.lock(), presence);
        if presence == before {
            return;
        }

        self.host.traffic.notify(Event::Presence(presence));
        if presence.max(before) >= Presence::Closing {
            listeners.follow(&self.host);
        }
    }

    /// Prefers other tasks to those of a node whose daemon is about to stop or restart.
    pub fn peer_restarting(&self, node: NodeId) {
        self.host.traffic.notify(Event::PeerRestarting(node));
    }

    /// Returns the statistics, with the counters in an untrusted report. Its texts are ignored, and
    /// so are its entries for anything that this node does not serve.
    pub(crate) fn stats(&self, report: Report) -> MeshStats {
        let Report { ports, mut stats } = report;
        let (rows, warning) = self.listeners.lock().stats();
        let mut counted = BTreeMap::from_iter(ports);
        let rows = rows.into_iter().map(|(port, row)| row.with_counters(counted.remove(&port)));
        (stats.ports, stats.warning) = (rows.collect(), warning);

        let table = self.host.table();
        let served = || table.routes().filter(|route| route.has_clients());
        let local = served().flat_map(|route| route.tasks()).filter(|task| task.node == self.host.node);
        let mut tasks: BTreeSet<_> = local.map(|backend| backend.task).collect();
        stats.tasks.retain(|(task, _)| tasks.remove(task));

        let mut names: BTreeSet<_> = table.routes().map(|route| route.name.clone()).collect();
        stats.routes.retain(|route| names.remove(&route.service));

        let mut routes: BTreeSet<_> = self
            .ingress
            .lock()
            .routes
            .keys()
            .map(|(id, name)| (id.unwrap_or_default(), name.clone()))
            .collect();
        stats.responses.retain(|route| routes.remove(&(route.service, route.name.clone())));

        let backends: BTreeSet<_> =
            served().flat_map(|route| route.backends.iter()).map(|it| it.task).collect();
        stats.outliers.retain(|outlier| backends.contains(&outlier.task));

        stats.sanitize();
        stats
    }

    /// Stops accepting clients and changing the host's rules, because a newer proxy does that now.
    /// Open connections continue.
    pub fn retire(&self) {
        let mut listeners = self.listeners.lock();
        listeners.retire();
        self.host.retired.send_replace(true);
        self.host.traffic.notify(Event::Retired);
    }

    pub(crate) fn is_retired(&self) -> bool {
        *self.host.retired.borrow()
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.listeners.lock().is_serving()
    }

    /// Closes all ports for good, and removes the mesh's rules and devices from this host.
    pub(crate) fn close(&self) {
        self.listeners.lock().close();
    }
}

fn ephemeral_ports() -> usize {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let ends: Vec<usize> = range.split_whitespace().filter_map(|end| end.parse().ok()).collect();
    if let [first, last] = ends[..] { last.saturating_sub(first) + 1 } else { EPHEMERAL_PORTS }
}

/// Creates a non-blocking socket for the address family of `addr`.
fn new_socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    Socket::new(Domain::for_address(addr), kind.nonblocking(), None)
}

/// Starts to connect. The traffic side waits for the result, so a slow server costs the broker
/// nothing.
fn begin(socket: Socket, addr: SocketAddr) -> io::Result<Socket> {
    match socket.connect(&addr.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}
