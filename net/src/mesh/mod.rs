//! The routing mesh: published ports on this node, and the way from them to a task on any node.
//!
//! A client's connection is given to the least loaded task that takes traffic. If the task is here its container is
//! connected to; if it is elsewhere the bytes travel on a stream to its node, which connects. A connection that cannot be
//! made is tried elsewhere before the client notices. A task that is about to stop takes nothing new, says so to whoever
//! asks, and is stopped once what it has is done: that is decided on its own node, so no other node can hold it up.

mod client;
mod copy;
mod far;
mod flows;
mod header;
pub(crate) mod http;
mod listen;
mod places;
mod refuse;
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

use shoal_core::mesh::{Options, RouteChange, RouteOwner};
use shoal_core::model::{NodeId, Task, TaskId};
use shoal_core::task::BoxFuture;
use tokio::sync::watch;

use crate::limit::Limit;
use crate::threads::Threads;
use crate::{Endpoint, FrameReceiver, FrameSender, open_files};
use flows::Flows;
use listen::Listeners;
use places::Places;
use table::Table;
use unread::Unread;

pub use stats::{MeshStats, PortStats, TIMES_US, Times};
pub use wake::Leader;

/// An address that this host gets or loses is noticed within this.
const ADDRESSES_EVERY: Duration = Duration::from_secs(2);
/// Connections for other nodes that may wait for a route at once, in all and for each node.
const AWAITED_ROUTES_MAX: (usize, usize) = (8_192, 1_024);
/// A task's address is not looked up again sooner.
const ADDRESS_HOLDS: Duration = Duration::from_secs(1);
/// Connections that are broken off close their sockets within this.
const CUT_MAX: Duration = Duration::from_millis(200);

/// Finds the addresses of this host's containers.
pub trait Addresses: Send + Sync + 'static {
    /// The addresses of the task's container that this host reaches.
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Vec<IpAddr>, String>>;
}

pub struct Config {
    pub node: NodeId,
    pub endpoint: Endpoint,
    pub addresses: Arc<dyn Addresses>,
    pub leader: Arc<dyn Leader>,
    /// Threads that carry traffic: its own, so that no traffic holds up consensus and heartbeats.
    pub threads: usize,
    /// Addresses of this host at which ports are listened on; none means all.
    pub at: Vec<IpAddr>,
}

pub(crate) struct Shared {
    node: NodeId,
    endpoint: Endpoint,
    addresses: Arc<dyn Addresses>,
    table: RwLock<Arc<Table>>,
    /// Counts the changes of the table.
    changed: watch::Sender<u64>,
    /// Ports are about to be closed.
    closing: watch::Sender<bool>,
    flows: Flows,
    /// Where local tasks answer, as last seen, and when.
    known: Mutex<BTreeMap<TaskId, (IpAddr, Instant)>>,
    /// How traffic of this node's tasks is treated, though their service may be gone.
    options: Mutex<BTreeMap<TaskId, Options>>,
    places: Places,
    /// Connections for other nodes whose route is not known here yet.
    awaited_routes: Arc<Limit<NodeId>>,
    unread: Unread,
    clients: Arc<transparent_proxy::TransparentProxy>,
    refusals: refuse::Refusals,
    sleepers: wake::Sleepers,
    open_ports: listen::OpenPorts,
    stats: stats::Counters,
}

impl Shared {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    /// Where a task of this node answers.
    async fn address(&self, task: TaskId) -> Result<IpAddr, String> {
        let known = self.known.lock().get(&task).copied();
        if let Some((addr, _)) = known {
            return Ok(addr);
        }
        let found = self.addresses.of(task).await?;
        let addr = found.first().copied().ok_or("its container has no address that this host reaches")?;
        self.known.lock().insert(task, (addr, Instant::now()));
        Ok(addr)
    }

    /// A task did not answer at its address: it may have another one by now. Looks it up again, but not each time.
    fn doubt_address(&self, task: TaskId) {
        let mut known = self.known.lock();
        if known.get(&task).is_some_and(|(_, seen)| seen.elapsed() >= ADDRESS_HOLDS) {
            known.remove(&task);
        }
    }

    /// Whether nothing is published and no connection is open.
    fn is_idle(&self) -> bool {
        self.table().published().next().is_none() && self.places.is_idle() && !self.clients.has_flows()
    }

    fn forget_address(&self, task: TaskId) {
        self.known.lock().remove(&task);
    }
}

/// A node's part of the mesh. It ends when [`Proxy::stop`] is called or the last copy is dropped.
pub struct Proxy {
    shared: Arc<Shared>,
    listeners: Arc<Mutex<Listeners>>,
    threads: Threads,
}

impl Proxy {
    /// Threads for the traffic, and no port yet.
    ///
    /// # Errors
    /// If the system gives no threads.
    pub fn start(config: Config) -> std::io::Result<Self> {
        let threads = Threads::start("mesh", config.threads)?;
        let shared = Arc::new(Shared {
            node: config.node,
            endpoint: config.endpoint,
            addresses: config.addresses,
            table: RwLock::default(),
            changed: watch::channel(0).0,
            closing: watch::channel(false).0,
            flows: Flows::default(),
            known: Mutex::default(),
            options: Mutex::default(),
            places: Places::new(open_files::of_mesh()),
            awaited_routes: Arc::new(Limit::new(AWAITED_ROUTES_MAX)),
            unread: Unread::of_this_host(),
            clients: Arc::default(),
            refusals: refuse::Refusals::default(),
            sleepers: wake::Sleepers::new(config.leader),
            open_ports: listen::OpenPorts::default(),
            stats: stats::Counters::default(),
        });
        let listeners = Arc::new(Mutex::new(Listeners::new(threads.all(), config.at)));
        threads.next().spawn(keep_addresses(Arc::downgrade(&shared), Arc::downgrade(&listeners)));
        Ok(Self { shared, listeners, threads })
    }

    /// Apply changes of the routes.
    pub fn follow(&self, changes: &[RouteChange]) {
        let mut listeners = self.listeners.lock();
        let (table, changed, options) = self.shared.table().with(changes, self.shared.node);
        let table = Arc::new(table);
        self.shared.options.lock().extend(options);
        *self.shared.table.write() = Arc::clone(&table);
        self.shared.changed.send_modify(|count| *count += 1);
        self.shared.sleepers.keep(|service| table.has(RouteOwner::Service(service)));
        self.shared.stats.keep_tasks(|task| table.is_here(task));
        // After the table: a connection that leaves a task must not find it there again.
        self.shared.flows.follow(&changed);
        if changes.iter().all(listen::is_of_tasks) {
            listeners.follow_tasks(changes);
        } else {
            listeners.follow(&self.shared, &table);
        }
    }

    /// Give a task of this node no more traffic; returns once what it has is done, or has had its time and was broken off.
    pub async fn drain(&self, task: &Task) {
        let most = self.options(task.id).drain;
        let (idle, open) = self.shared.flows.drain(task.id);
        if open > 0 {
            tracing::debug!(task = %task.id, open, "its connections may end");
        }
        if tokio::time::timeout(most, idle).await.is_err() {
            let broken = self.shared.flows.cut(task.id);
            tracing::info!(task = %task.id, broken, ?most, "connections had their time and were broken off");
            stats::add(&self.shared.stats.cut, broken.into());
            // What was cut closes at once: wait, so that the container's stop does not race it.
            let (idle, _) = self.shared.flows.drain(task.id);
            let _ = tokio::time::timeout(Duration::from_secs(1), idle).await;
        }
        self.shared.forget_address(task.id);
    }

    /// How a task's traffic is treated, as its service says or last said.
    #[must_use]
    pub fn options(&self, task: TaskId) -> Options {
        let options = self.shared.options.lock();
        options.get(&task).copied().unwrap_or_default()
    }

    /// A task of this node is gone, however it ended.
    pub fn forget(&self, task: TaskId) {
        self.shared.options.lock().remove(&task);
        self.shared.forget_address(task);
    }

    /// Serve a stream by which another node connects to a task here.
    pub fn serve(
        &self,
        from: NodeId,
        body: Vec<u8>,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        // Not awaited: that would wake the caller's thread once for each stream.
        self.threads.next().spawn(far::serve(shared, from, body, tx, rx));
        Box::pin(std::future::ready(()))
    }

    #[must_use]
    pub fn stats(&self) -> MeshStats {
        let listeners = self.listeners.lock();
        let kept = self.shared.clients.kept.load(std::sync::atomic::Ordering::Relaxed);
        MeshStats {
            kept,
            unread: self.shared.unread.broken_off(),
            evicted: self.shared.places.evicted(),
            ..self.shared.stats.read(listeners.stats())
        }
    }

    /// Take no more clients, and let what is under way end: a request is answered, and a connection between two of them ends.
    /// What has not ended within `most` is broken off.
    pub async fn close(&self, most: Duration) {
        let ports = {
            let mut listeners = self.listeners.lock();
            listeners.close(&self.shared)
        };
        self.shared.flows.close();
        let over = async {
            for port in ports {
                let _ = port.await;
            }
            self.shared.places.empty().await;
        };
        if tokio::time::timeout(most, over).await.is_err() {
            let broken = self.shared.flows.cut_all();
            tracing::info!(broken, ?most, "connections had their time and were broken off: this node stops");
            let _ = tokio::time::timeout(CUT_MAX, self.shared.places.empty()).await;
        }
        self.stop();
    }

    /// The node leaves its cluster: nothing of the mesh stays on this host.
    pub async fn leave(&self) {
        self.shared.clients.remove().await;
    }

    /// Close all ports and connections.
    pub fn stop(&self) {
        self.listeners.lock().clear();
        self.threads.stop();
    }
}

/// Look again and again which addresses this host has, as long as a port names some, and whether it still needs the rules that
/// keep clients' addresses.
async fn keep_addresses(shared: Weak<Shared>, listeners: Weak<Mutex<Listeners>>) {
    loop {
        tokio::time::sleep(ADDRESSES_EVERY).await;
        let (Some(shared), Some(listeners)) = (shared.upgrade(), listeners.upgrade()) else { return };
        {
            let mut listeners = listeners.lock();
            if listeners.name_addresses() {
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
