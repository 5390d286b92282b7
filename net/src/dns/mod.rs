//! The node's DNS server.
//!
//! It listens inside every container with an overlay network, at the gateways of networks that use
//! the Consul API, and at configured addresses of the host. `shoal_agent` resolves cluster names, and
//! this module handles the protocol. Other queries are forwarded unchanged. The server has its own
//! thread, so DNS and other work do not delay each other.

mod consul;
mod container;

pub(crate) mod entry;
mod forward;
mod listen;
mod message;
mod redirect;
mod resolv;
mod stats;
#[cfg(test)]
mod tests;

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use serde::{Deserialize, Serialize};
use shoal_agent::dns::{ConsulZone, NameTable, Scope};
use shoal_model::NetworkId;
use tokio::sync::watch;
use tokio::time::Instant;

use container::Container;
pub(crate) use container::Interception;

use listen::Listeners;
use message::{Question, Read, Reply, Transport};
use resolv::Upstreams;
pub use resolv::host_resolvers;
use stats::count;

use crate::host::namespace::Namespace;
use crate::limits::{ConcurrencyLimit, Permit};
use crate::runtime::threads::EventThread;

pub use stats::{AddressStats, DnsStats};

#[cfg(any(test, fuzzing))]
pub(crate) use message::fuzz;

const PORT: u16 = 53;
/// The port at gateways, which is Consul's.
const GATEWAY_PORT: u16 = 8600;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time for forwarded queries to finish when the server closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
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
    /// The address for outside clients, to which no query may be forwarded.
    outside: Option<IpAddr>,
    started_at: Instant,
    upstreams: Upstreams,

    bounds: Limits,
    forwards: Arc<ConcurrencyLimit<Client>>,
    connections: Arc<ConcurrencyLimit<Client>>,

    turn: AtomicU64,
    stats: stats::Counters,
}

/// The sender of a query, used as the key for per-client limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Address(IpAddr),
    /// The ID of a container's namespace.
    Container(u64),
    Gateway(NetworkId),
}

/// The clients that a listener serves.
#[derive(Debug, Clone)]
enum ListenAddress {
    Container(Arc<Container>),
    /// The containers of a network. The overlay's rules keep others out.
    Gateway(NetworkId),
    /// The address in [`Config::outside`].
    Outside(IpAddr),
    /// An address in [`Config::consul`].
    Consul(IpAddr),
}

impl ListenAddress {
    fn container(&self) -> Option<&Container> {
        if let Self::Container(container) = self { Some(container) } else { None }
    }

    fn network(&self) -> Option<NetworkId> {
        if let Self::Gateway(network) = self { Some(*network) } else { None }
    }

    fn client(&self, source: IpAddr) -> Client {
        match self {
            Self::Container(container) => Client::Container(container.namespace.id()),
            // A task can send from any IPv6 address in its network, so they share one limit.
            Self::Gateway(network) if source.is_ipv6() => Client::Gateway(*network),
            _ => Client::Address(source),
        }
    }

    /// Returns the addresses of the container that asks, if it is known.
    fn endpoints(&self) -> Vec<(NetworkId, IpAddr)> {
        self.container().map(|container| container.endpoints.read().clone()).unwrap_or_default()
    }

    /// Returns the scope of names that `source` may resolve, or `None` if it may not use this
    /// address.
    fn scope(&self, table: &NameTable, source: IpAddr) -> Option<Scope> {
        match self {
            Self::Container(container) => Some(table.container_scope(&container.endpoints.read())),
            Self::Gateway(network) => Some(table.scope(source, *network)),
            Self::Outside(address) | Self::Consul(address) if source != *address && !is_private(source) => {
                None
            }
            Self::Consul(_) => Some(Scope::of([])),
            Self::Outside(_) => Some(Scope::All),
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
        let client = listen_address.endpoints();
        let consul = self.consul.read().clone();
        if let Reply::Known(reply) = question.answer(&table, &consul, &scope, &client, turn) {
            count(&self.stats.answered);
            return Step::Send(reply);
        }
        // A gateway would give internal networks a way out, and would bypass the engine's settings.
        if matches!(listen_address, ListenAddress::Consul(_) | ListenAddress::Gateway(_)) {
            count(&self.stats.refused);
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
    config: Config,
    thread: Mutex<Option<EventThread>>,
}

impl DnsServer {
    /// Starts the server thread with an empty name table. Gateways are served in `overlay`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(config: Config, overlay: Option<Namespace>) -> io::Result<Self> {
        Self::start_with_limits(config, overlay, Limits::default())
    }

    fn start_with_limits(config: Config, overlay: Option<Namespace>, bounds: Limits) -> io::Result<Self> {
        let thread = EventThread::start("names")?;
        let shared = Arc::new(Shared {
            table: RwLock::default(),
            has_table: watch::Sender::default(),
            closing: watch::Sender::default(),
            consul: RwLock::default(),
            outside: config.outside,
            started_at: Instant::now(),
            upstreams: Upstreams::new(config.resolv_conf.clone(), config.upstream_port),
            bounds,
            forwards: Arc::new(ConcurrencyLimit::new(bounds.forwards)),
            connections: Arc::new(ConcurrencyLimit::new(bounds.connections)),
            turn: AtomicU64::new(0),
            stats: stats::Counters::default(),
        });
        let listeners = Mutex::new(Listeners::new(thread.runtime().clone(), overlay));
        let server = Self { shared, listeners, config, thread: Mutex::new(Some(thread)) };
        server.update_consul(|_| {});
        Ok(server)
    }

    /// Serves the queries of the container in `namespace`, which has these overlay addresses, until
    /// the result is dropped.
    pub(crate) fn intercept(
        &self,
        namespace: Namespace,
        endpoints: Vec<(NetworkId, IpAddr)>,
    ) -> io::Result<Interception> {
        let runtime = self.thread.lock().as_ref().map(|thread| thread.runtime().clone());
        let runtime = runtime.ok_or_else(|| io::Error::other("the DNS server has stopped"))?;
        Interception::start(Arc::clone(&self.shared), &runtime, namespace, endpoints)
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
        let Config { outside, outside_port, consul, .. } = &self.config;
        let consul = consul.iter().filter(|_| zone.view.datacenter().is_some());
        let mut wanted: BTreeMap<_, _> = consul.map(|at| (*at, ListenAddress::Consul(at.ip()))).collect();
        wanted.extend(outside.map(|ip| (SocketAddr::new(ip, *outside_port), ListenAddress::Outside(ip))));
        for (id, network) in zone.view.networks() {
            let at = |gateway: &IpAddr| (SocketAddr::new(*gateway, GATEWAY_PORT), ListenAddress::Gateway(id));
            wanted.extend(network.gateways.iter().map(at));
        }
        listeners.follow(&self.shared, wanted);
    }

    #[must_use]
    pub fn stats(&self) -> DnsStats {
        let listeners = self.listeners.lock();
        self.shared.stats.read(listeners.stats())
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.thread.lock().is_none()
    }

    /// Stops reading queries, and waits briefly for the responses to those already read.
    pub async fn close(&self) {
        self.shared.closing.send_replace(true);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.shared.closing.closed()).await;
    }

    /// Stops the server. All listeners are closed when this returns.
    pub fn stop(&self) {
        self.listeners.lock().end();
        let thread = self.thread.lock().take();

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
