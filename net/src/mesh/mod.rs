//! The routing mesh, which proxies this node's published ports to tasks on any node.
//!
//! Each client connection goes to the next available task: directly to a local container, or over a
//! stream to the task's node. A failed connect is transparently retried on another task.
//!
//! A task that is about to stop is drained: new connections are rejected, and the task stops once
//! its open connections have finished. The node that runs the task decides when draining is over,
//! so no other node can delay the stop.

mod client;
mod copy;
mod flows;
pub(crate) mod http;
mod inbound;
mod listen;
mod permits;
mod port_claims;
mod proxy_protocol;
mod reject;
mod rotation;
mod splice;
mod stats;
mod table;
mod transparent_proxy;
mod udp;
mod unread;
mod upstream;
mod wake;

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use shoal_agent::mesh::{Options, RouteChange, RouteOwner};
use shoal_model::{BoxFuture, NodeId, Task, TaskId};
use tokio::sync::watch;

use crate::limits::{ConcurrencyLimit, open_files};
use crate::runtime::threads::Threads;
use crate::{Endpoint, FrameReceiver, FrameSender, Kind, handover};
use flows::{DrainSignal, Flows};
use listen::Listeners;
use permits::Permits;
use table::Table;
use unread::UnreadLimit;

pub use client::RESTART_TIMEOUT;
pub use stats::{LATENCY_BUCKETS_US, LatencyHistogram, MeshStats, PortStats};
pub use wake::Leader;

/// Interval for checking for changes to this host's addresses.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of connections from other nodes that wait for a route, in total and per node.
const AWAITED_ROUTES_MAX: (usize, usize) = (8_192, 1_024);
/// Minimum time that a task's address stays cached before a failed connect can evict the address.
const ADDRESS_AGE_MIN: Duration = Duration::from_secs(1);
/// How long to wait for aborted connections to close their sockets.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for announcing a restart to another node.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for tasks to respond to the last UDP datagrams before a handover.
const LAST_DATAGRAM_TIMEOUT: Duration = Duration::from_millis(250);

/// Resolves the addresses of local containers.
pub trait Addresses: Send + Sync + 'static {
    /// Returns the addresses of the task's container that are reachable from this host.
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, String>>;
}

pub struct Config {
    pub node: NodeId,
    pub endpoint: Endpoint,
    pub addresses: Arc<dyn Addresses>,
    pub leader: Arc<dyn Leader>,
    /// Number of dedicated traffic threads, which keep traffic from delaying Raft and heartbeats.
    pub threads: usize,
    /// Default bind addresses for published ports. Empty means all addresses.
    pub at: Vec<IpAddr>,
}

pub(crate) struct Shared {
    node: NodeId,
    endpoint: Endpoint,
    addresses: Arc<dyn Addresses>,
    table: RwLock<Arc<Table>>,
    /// Incremented on each change of `table`.
    changed: watch::Sender<u64>,
    /// Set when the mesh starts shutting down.
    closing: watch::Sender<bool>,
    /// Set when UDP ports must leave new datagrams to the next daemon.
    udp_paused: watch::Sender<bool>,
    flows: Flows,
    /// Cached addresses of local tasks, with the time of each lookup.
    known: Mutex<BTreeMap<TaskId, (IpAddr, Instant)>>,
    /// Traffic options of local tasks, retained even if their service is removed.
    options: Mutex<BTreeMap<TaskId, Options>>,
    permits: Permits,
    /// Limits the connections from other nodes that wait for a route.
    awaited_routes: Arc<ConcurrencyLimit<NodeId>>,
    /// Limits, per node, the responses to connection requests that the requesting node has not read
    /// yet.
    unread_responses: Arc<ConcurrencyLimit<NodeId>>,
    unread: UnreadLimit,
    clients: Arc<transparent_proxy::TransparentProxy>,
    rejections: reject::Rejections,
    wake_requests: wake::WakeRequests,
    open_ports: listen::OpenPorts,
    stats: stats::Counters,
}

impl Shared {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    /// Returns the address of a local task, from the cache if possible.
    async fn address(&self, task: TaskId) -> Result<IpAddr, String> {
        let known = self.known.lock().get(&task).copied();
        if let Some((addr, _)) = known {
            return Ok(addr);
        }
        let found = self.addresses.of(task).await?;
        let addr = found
            .first()
            .copied()
            .ok_or("the task's container has no address that is reachable from this host")?;
        self.known.lock().insert(task, (addr, Instant::now()));
        Ok(addr)
    }

    /// Evicts a task's cached address after a failed connect, unless the address was looked up
    /// recently.
    fn evict_stale_address(&self, task: TaskId) {
        let mut known = self.known.lock();
        if known.get(&task).is_some_and(|(_, seen)| seen.elapsed() >= ADDRESS_AGE_MIN) {
            known.remove(&task);
        }
    }

    /// Returns whether no port is published and no connection is open.
    fn is_idle(&self) -> bool {
        self.table().published().next().is_none() && self.permits.is_idle() && !self.clients.has_flows()
    }

    fn forget_address(&self, task: TaskId) {
        self.known.lock().remove(&task);
    }
}

/// This node's routing mesh proxy. It stops when [`Proxy::stop`] is called or it is dropped.
pub struct Proxy {
    shared: Arc<Shared>,
    listeners: Arc<Mutex<Listeners>>,
    threads: Threads,
}

impl Proxy {
    /// Starts the traffic threads, with no published ports.
    ///
    /// # Errors
    /// Fails if the threads cannot be started.
    pub fn start(config: Config) -> std::io::Result<Self> {
        let threads = Threads::start("mesh", config.threads)?;
        let shared = Arc::new(Shared {
            node: config.node,
            endpoint: config.endpoint,
            addresses: config.addresses,
            table: RwLock::default(),
            changed: watch::channel(0).0,
            closing: watch::channel(false).0,
            udp_paused: watch::channel(false).0,
            flows: Flows::default(),
            known: Mutex::default(),
            options: Mutex::default(),
            permits: Permits::new(open_files::mesh_budget()),
            awaited_routes: Arc::new(ConcurrencyLimit::new(AWAITED_ROUTES_MAX)),
            unread_responses: Arc::new(ConcurrencyLimit::new(crate::transport::access::UNFINISHED_MAX)),
            unread: UnreadLimit::from_host_memory(),
            clients: Arc::default(),
            rejections: reject::Rejections::default(),
            wake_requests: wake::WakeRequests::new(config.leader),
            open_ports: listen::OpenPorts::default(),
            stats: stats::Counters::default(),
        });
        let listeners = Arc::new(Mutex::new(Listeners::new(threads.all(), config.at)));
        threads.next().spawn(watch_addresses(Arc::downgrade(&shared), Arc::downgrade(&listeners)));
        Ok(Self { shared, listeners, threads })
    }

    /// Applies route changes.
    pub fn follow(&self, changes: &[RouteChange]) {
        let mut listeners = self.listeners.lock();
        let (table, changed, options) = self.shared.table().with(changes, self.shared.node);
        let table = Arc::new(table);
        self.shared.options.lock().extend(options);
        *self.shared.table.write() = Arc::clone(&table);
        self.shared.changed.send_modify(|count| *count += 1);
        self.shared.wake_requests.keep(|service| table.has(RouteOwner::Service(service)));
        self.shared.stats.retain_tasks(|task| table.is_local(task));
        // Signal after updating the table, so that a connection that leaves a task cannot pick it
        // again.
        self.shared.flows.follow(&changed);
        if changes.iter().all(listen::affects_only_tasks) {
            listeners.apply_task_changes(changes);
        } else {
            listeners.follow(&self.shared, &table);
        }
    }

    /// Stops new traffic to a local task and waits for its connections to finish. Aborts the
    /// connections that are still open after the drain timeout.
    pub async fn drain(&self, task: &Task) {
        let most = self.options(task.id).drain;
        let (idle, open) = self.shared.flows.drain(task.id);
        if open > 0 {
            tracing::debug!(task = %task.id, open, "draining connections");
        }
        if tokio::time::timeout(most, idle).await.is_err() {
            let broken = self.shared.flows.cut(task.id);
            tracing::info!(task = %task.id, broken, ?most, "drain timed out; closed remaining connections");
            stats::add(&self.shared.stats.cut, broken.into());
            // Wait for the aborted connections to close, so that they do not race with the
            // container's stop.
            let (idle, _) = self.shared.flows.drain(task.id);
            let _ = tokio::time::timeout(Duration::from_secs(1), idle).await;
        }
        self.shared.forget_address(task.id);
    }

    /// Returns a task's traffic options, as last set by its service.
    #[must_use]
    pub fn options(&self, task: TaskId) -> Options {
        let options = self.shared.options.lock();
        options.get(&task).copied().unwrap_or_default()
    }

    /// Removes the state of a local task that has ended.
    pub fn forget(&self, task: TaskId) {
        self.shared.options.lock().remove(&task);
        self.shared.forget_address(task);
    }

    /// Serves a stream on which another node connects to a local task.
    pub fn serve(
        &self,
        from: NodeId,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        // The spawned handler is not awaited, to avoid waking the caller's thread for each stream.
        self.threads.next().spawn(inbound::serve(shared, from, body, tx, rx));
        Box::pin(std::future::ready(()))
    }

    #[must_use]
    pub fn stats(&self) -> MeshStats {
        let listeners = self.listeners.lock();
        let kept = self.shared.clients.kept.load(std::sync::atomic::Ordering::Relaxed);
        MeshStats {
            kept,
            unread: self.shared.unread.aborted(),
            evicted: self.shared.permits.evicted(),
            ..self.shared.stats.read(listeners.stats())
        }
    }

    /// Moves idle connections away from the tasks of a node whose daemon is about to restart.
    pub fn peer_restarting(&self, node: NodeId) {
        self.shared.flows.restarting(node, self.shared.table().tasks_on(node).into_iter());
    }

    /// Notifies the nodes that depend on this daemon, without waiting for their responses.
    fn announce_restart(&self) {
        for peer in self.shared.endpoint.dependent_peers() {
            let endpoint = self.shared.endpoint.clone();
            self.threads.next().spawn(async move {
                if let Err(error) = endpoint.call(&peer, Kind::Restarting, Vec::new(), ANNOUNCE_TIMEOUT).await
                {
                    tracing::debug!(%error, node = ?peer.node_id, "failed to announce restart");
                }
            });
        }
    }

    /// Shuts down gracefully: stops accepting clients, completes requests in progress and closes
    /// idle connections. Aborts any connections that are still open after the timeout `most`.
    ///
    /// During a [`handover`], the ports and the idle connections stay open for the next daemon.
    pub async fn close(&self, most: Duration) {
        let is_handover = handover::has_begun();
        self.shared.flows.close(if is_handover { DrainSignal::Handover } else { DrainSignal::Closing });
        let ports = {
            let mut listeners = self.listeners.lock();
            listeners.close(&self.shared)
        };
        if is_handover {
            self.announce_restart();
        }
        let over = async {
            for port in ports {
                let _ = port.await;
            }
            self.shared.permits.empty().await;
        };
        if tokio::time::timeout(most, over).await.is_err() {
            let broken = self.shared.flows.abort_all();
            tracing::info!(broken, ?most, "drain timed out during shutdown; closed remaining connections");
            let _ = tokio::time::timeout(ABORT_TIMEOUT, self.shared.permits.empty()).await;
        }
        if is_handover && self.listeners.lock().has_udp() {
            self.shared.udp_paused.send_replace(true);
            tokio::time::sleep(LAST_DATAGRAM_TIMEOUT).await;
        }
        self.stop();
    }

    /// Removes the mesh's kernel rules from this host when the node leaves its cluster.
    pub async fn leave(&self) {
        self.shared.clients.remove().await;
    }

    /// Closes all ports and connections immediately.
    pub fn stop(&self) {
        self.listeners.lock().clear();
        self.threads.stop();
    }
}

/// Periodically updates the listeners for changes to the host's addresses, and removes the
/// transparent proxy rules while the mesh is idle.
async fn watch_addresses(shared: Weak<Shared>, listeners: Weak<Mutex<Listeners>>) {
    loop {
        tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
        let (Some(shared), Some(listeners)) = (shared.upgrade(), listeners.upgrade()) else { return };
        {
            let mut listeners = listeners.lock();
            if listeners.has_address_filters() {
                let table = shared.table();
                listeners.follow(&shared, &table);
            }
        }
        if shared.is_idle() {
            shared.clients.remove().await;
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop();
    }
}
