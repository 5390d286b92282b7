//! The node's DNS server.
//!
//! Containers query it at the gateway of each of their networks, and programs on the host can use a
//! configured address. It also listens inside standalone containers. `shoal_agent` resolves cluster
//! names, and this module handles the protocol. Other queries are forwarded unchanged. The server
//! has its own thread, so DNS and other work do not delay each other.

mod consul;
mod container;
mod custom;
mod forward;
mod listen;
mod message;
mod redirect;
mod resolv;
mod stats;
#[cfg(test)]
mod tests;

use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use shoal_agent::dns::{ConsulZone, NameTable, Scope};
use shoal_model::{AttachmentId, NetworkInfo, TaskId};
use tokio::sync::watch;

use container::{Interception, Namespace, NamespaceThread};
use custom::CustomServers;
use listen::Listeners;
use message::{Question, Read, Reply, Transport};
use resolv::Upstreams;
use stats::count;

use crate::limits::{ConcurrencyLimit, Permit};
use crate::runtime::threads::EventThread;

pub use stats::{AddressStats, DnsStats};

#[cfg(fuzzing)]
pub(crate) use message::fuzz;

const PORT: u16 = 53;
/// Port on which DNS is served at gateways. Kernel rules redirect containers' port 53 traffic to
/// it, which leaves port 53 on the host free for services to publish.
pub const GATEWAY_PORT: u16 = 15_353;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time for forwarded queries to finish when the server closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Listen port at network gateways.
    pub gateway_port: u16,
    /// Listen port at the `outside` address.
    pub outside_port: u16,
    /// Optional listen address for clients outside the cluster's networks. They can resolve names
    /// in all networks.
    pub outside: Option<IpAddr>,
    /// Listen addresses that serve only the `.consul` zone, and only while it exists.
    pub consul: Vec<SocketAddr>,
    /// Path of the file that lists the host's upstream DNS servers.
    pub resolv_conf: PathBuf,
    /// Port of the upstream servers.
    pub upstream_port: u16,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            gateway_port: GATEWAY_PORT,
            outside_port: PORT,
            outside: None,
            consul: Vec::new(),
            resolv_conf: RESOLV_CONF.into(),
            upstream_port: PORT,
        }
    }
}

/// Limits that keep one client from monopolizing the server.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// Maximum number of concurrent forwarded queries, in total and per client.
    forwards: (usize, usize),
    /// Maximum number of TCP connections, in total and per client.
    connections: (usize, usize),
    /// Idle timeout for TCP connections.
    idle: Duration,
    /// Timeout for a response from an upstream server.
    upstream_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            forwards: (512, 64),
            connections: (256, 32),
            idle: Duration::from_secs(10),
            upstream_timeout: Duration::from_secs(2),
        }
    }
}

struct Shared {
    table: RwLock<Arc<NameTable>>,
    /// Set when the first name table has arrived.
    has_table: watch::Sender<bool>,
    /// Set when the listeners must stop reading. Each holds a receiver until it has finished.
    closing: watch::Sender<bool>,
    consul: RwLock<Arc<ConsulZone>>,
    /// The server's own listen addresses.
    own: RwLock<Arc<BTreeSet<IpAddr>>>,
    upstreams: Upstreams,
    custom: RwLock<CustomServers>,
    upstream_port: u16,
    bounds: Limits,
    forwards: Arc<ConcurrencyLimit<Client>>,
    connections: Arc<ConcurrencyLimit<Client>>,
    namespace_thread: NamespaceThread,
    turn: AtomicU64,
    stats: stats::Counters,
}

/// The sender of a query, used as the key for per-client limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Address(IpAddr),
    Container(AttachmentId),
}

/// A listen address and the network or container that it serves.
#[derive(Debug, Clone)]
struct ListenAddress {
    address: IpAddr,
    /// The network whose gateway this is.
    network: Option<Arc<NetworkInfo>>,
    /// The network namespace of the container that this address serves. For [`Config::outside`],
    /// both this field and `network` are `None`.
    namespace: Option<Arc<Namespace>>,
    /// Whether this is one of the addresses in [`Config::consul`].
    is_consul_only: bool,
}

impl ListenAddress {
    fn client(&self, source: IpAddr) -> Client {
        match &self.namespace {
            Some(inside) => Client::Container(inside.container),
            // A task can send from any IPv6 address in its network, so they share one limit.
            None if self.network.is_some() && source.is_ipv6() => Client::Address(self.address),
            None => Client::Address(source),
        }
    }

    /// Returns the standalone container that has sent a query from `source`.
    fn container(&self, table: &NameTable, source: IpAddr) -> Option<AttachmentId> {
        let inside = self.namespace.as_ref().map(|inside| inside.container);
        inside.or_else(|| table.container_at(source, self.network.as_ref()?.id))
    }

    /// Returns the scope of names that `source` may resolve, or `None` if it may not use this
    /// address.
    fn scope(&self, table: &NameTable, source: IpAddr) -> Option<Scope> {
        match (&self.namespace, &self.network) {
            (Some(inside), _) => Some(table.container_scope(inside.container)),
            (None, Some(network)) => network.contains(source).then(|| table.scope(source, network.id)),
            (None, None) if source != self.address && !is_private(source) => None,
            (None, None) if self.is_consul_only => Some(Scope::Networks(BTreeSet::new())),
            (None, None) => Some(Scope::All),
        }
    }
}

/// Returns whether `address` is loopback, private or link-local. Public addresses are not served.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_private() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// The action to take for a received message.
enum Step {
    Drop,
    Send(Vec<u8>),
    /// Forward the query while holding the permit.
    Forward(Box<Question>, Permit<Client>),
}

impl Shared {
    fn table(&self) -> Arc<NameTable> {
        self.table.read().clone()
    }

    fn own(&self) -> Arc<BTreeSet<IpAddr>> {
        self.own.read().clone()
    }

    /// Decides how to handle a message, building the response if no upstream query is needed.
    fn take(
        &self,
        listen_address: &ListenAddress,
        bytes: &[u8],
        from: SocketAddr,
        transport: Transport,
    ) -> Step {
        let question = match message::read(bytes, from, transport) {
            Read::Malformed => {
                count(&self.stats.malformed);
                return Step::Drop;
            }
            Read::Refused(reply) => {
                count(&self.stats.queries);
                count(&self.stats.refused);
                return Step::Send(reply);
            }
            Read::Question(question) => question,
        };
        count(&self.stats.queries);
        let table = self.table();
        let Some(scope) = listen_address.scope(&table, from.ip()) else {
            count(&self.stats.refused);
            return Step::Send(question.failure(ResponseCode::Refused));
        };
        // The counter rotates the order of the returned addresses. It is hashed because resolvers
        // alternate A and AAAA queries, so each query type would see only every second counter
        // value. With an even number of tasks, half of the tasks would then never be listed first.
        let count_so_far = self.turn.fetch_add(1, Ordering::Relaxed);
        let turn = BuildHasherDefault::<DefaultHasher>::new().hash_one(count_so_far);
        let container = listen_address.container(&table, from.ip());
        let consul = self.consul.read().clone();
        if let Reply::Known(reply) = question.answer(&table, &consul, &scope, container, turn) {
            count(&self.stats.answered);
            return Step::Send(reply);
        }
        if listen_address.is_consul_only
            || listen_address.network.as_ref().is_some_and(|network| !table.may_forward(from.ip(), network))
        {
            count(&self.stats.refused);
            // Queries from an internal network are not forwarded. Unlike NXDOMAIN, SERVFAIL makes
            // the engine try the container's next DNS server.
            return Step::Send(question.failure(ResponseCode::ServFail));
        }
        match self.forwards.take_fairly(listen_address.client(from.ip())) {
            Some(taken) => Step::Forward(question, taken),
            None => {
                count(&self.stats.failures);
                Step::Send(question.failure(ResponseCode::ServFail))
            }
        }
    }
}

/// A node's DNS server. It stops when [`DnsServer::stop`] is called or it is dropped.
pub struct DnsServer {
    shared: Arc<Shared>,
    listeners: Mutex<Listeners>,
    containers: Mutex<BTreeMap<AttachmentId, Interception>>,
    thread: Mutex<Option<EventThread>>,
}

impl DnsServer {
    /// Starts the server thread, with no gateways and an empty name table.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(config: Config) -> io::Result<Self> {
        Self::start_with_limits(config, Limits::default())
    }

    fn start_with_limits(config: Config, bounds: Limits) -> io::Result<Self> {
        let Config { gateway_port, outside_port, outside, consul, resolv_conf, upstream_port } = config;
        let thread = EventThread::start("names")?;
        let shared = Arc::new(Shared {
            table: RwLock::default(),
            has_table: watch::Sender::default(),
            closing: watch::Sender::default(),
            consul: RwLock::default(),
            own: RwLock::default(),
            upstreams: Upstreams::new(resolv_conf, upstream_port),
            custom: RwLock::default(),
            upstream_port,
            bounds,
            forwards: Arc::new(ConcurrencyLimit::new(bounds.forwards)),
            connections: Arc::new(ConcurrencyLimit::new(bounds.connections)),
            namespace_thread: NamespaceThread::start(bounds.forwards.0)?,
            turn: AtomicU64::new(0),
            stats: stats::Counters::default(),
        });
        let listeners = Mutex::new(Listeners::new(
            thread.runtime().clone(),
            gateway_port,
            outside.map(|address| (address, outside_port)),
            consul,
        ));
        let server =
            Self { shared, listeners, containers: Mutex::default(), thread: Mutex::new(Some(thread)) };
        server.set_addresses(BTreeMap::new());
        Ok(server)
    }

    /// Sets the gateway addresses to listen on. Each gateway only serves clients in its own
    /// network.
    ///
    /// If an address is not assigned to an interface yet, serving starts once it is assigned.
    pub fn set_addresses(&self, gateways: BTreeMap<IpAddr, Arc<NetworkInfo>>) {
        let mut listeners = self.listeners.lock();
        self.shared.custom.write().set_networks(gateways.values().cloned().collect());
        let own = listeners.follow(&self.shared, gateways);
        *self.shared.own.write() = Arc::new(own);
    }

    /// Serves a standalone container's queries inside the network namespace at `path`, or stops
    /// doing so if it is `None`. Blocks while the kernel changes its rules.
    ///
    /// # Errors
    /// Fails if the namespace is gone, `CAP_SYS_ADMIN` is missing, or Linux is older than 5.12.
    pub fn serve_container(&self, id: AttachmentId, path: Option<&Path>) -> io::Result<()> {
        let mut containers = self.containers.lock();
        if containers.get(&id).map(|known| known.path.as_path()) == path {
            return Ok(());
        }
        let previous = containers.remove(&id);
        // Removing rules is slow, so release the lock first. Otherwise a container that has just
        // started would have to wait.
        drop(containers);
        drop(previous);
        let mut containers = self.containers.lock();
        let runtime = self.thread.lock().as_ref().map(|thread| thread.runtime().clone());
        if let (Some(path), Some(runtime)) = (path, runtime) {
            containers.insert(id, Interception::start(Arc::clone(&self.shared), &runtime, id, path)?);
        }
        Ok(())
    }

    /// Replaces the name table.
    pub fn set_table(&self, table: Arc<NameTable>) {
        *self.shared.table.write() = table;
        self.shared.has_table.send_replace(true);
    }

    /// Changes the `.consul` zone, and opens or closes its listeners accordingly.
    pub fn update_consul(&self, change: impl FnOnce(&mut ConsulZone)) {
        let mut listeners = self.listeners.lock();
        let mut zone = self.shared.consul.write();
        change(Arc::make_mut(&mut zone));
        listeners.serve_consul(&self.shared, zone.view.datacenter().is_some());
    }

    /// Forwards the external queries of `task` from its `addresses` to `servers` instead of the
    /// host's DNS servers. An empty `servers` restores the default.
    pub fn set_custom_servers(&self, task: TaskId, addresses: Vec<IpAddr>, servers: Vec<IpAddr>) {
        self.shared.custom.write().set(task, addresses, servers);
    }

    /// Removes the custom servers of earlier tasks from the addresses of a task or container.
    pub fn assign_addresses(&self, owner: TaskId, addresses: &[IpAddr]) {
        self.shared.custom.write().assign(owner, addresses);
    }

    #[must_use]
    pub fn stats(&self) -> DnsStats {
        let listeners = self.listeners.lock();
        self.shared.stats.read(listeners.stats())
    }

    /// Stops reading queries, and waits briefly for the responses to those already read.
    pub async fn close(&self) {
        self.shared.closing.send_replace(true);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.shared.closing.closed()).await;
    }

    /// Stops the server. All sockets are closed when this returns, unless they are being handed over.
    pub fn stop(&self) {
        self.listeners.lock().end();
        let thread = self.thread.lock().take();
        self.containers.lock().clear();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("DNS server thread panicked");
        }
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.stop();
    }
}
