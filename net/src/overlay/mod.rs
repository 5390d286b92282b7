//! The daemon's side of the overlay networks: the tunnel to other hosts, and kernel rules and
//! routes.
//!
//! All of it is in the overlay namespace, in which the network driver keeps a bridge for each
//! network. This module routes the networks' remote addresses into a TUN device, whose packets
//! travel over QUIC to the right node, and maintains the NAT rules from virtual IPs to tasks. The
//! tunnel also carries the connections between the nodes' proxies. It has no connection state, and
//! the rules and routes persist, so a daemon restart is only a pause.

mod codel;
mod device;
mod drop_counters;
mod host;
mod nft_rules;
mod nodes;
mod outbox;
mod packet;
mod paths;
mod queues;
mod resets;
mod tunnel;

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use shoal_agent::mesh::RouteChange;
use shoal_agent::overlay::{Dropped, NodePath, OverlayTable};
use shoal_model::{BoxFuture, NetworkId, NetworkInfo, NodeId, TaskId, TaskNetwork};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::host::conntrack::{self, HANDSHAKE_GRACE, Handshakes};
use crate::host::namespace::Namespace;
use crate::runtime::task_scope::Scope;
use crate::runtime::threads::Threads;
use crate::{Endpoint, FrameReceiver, FrameSender};
use device::Device;
use drop_counters::RefusedPacketCounts;
use host::Kernel;
use nft_rules::LocalNetworks;
use nodes::Nodes;
use tunnel::Shared;

pub(crate) use host::{prepare, prepare_tunnel};
pub use nodes::Members;
#[cfg(any(test, fuzzing))]
pub(crate) use tunnel::fuzz;

/// Interval between passes while nothing changes. They expire addresses and repeat conntrack scans.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying after rules or routes could not be applied.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Number of conntrack scans after a backend is removed or lost: one immediately and one on the next pass.
const CONNTRACK_SCANS: u8 = 2;
/// A kernel update that takes longer than this is followed by a pause of the same length (at most
/// `UPDATE_PAUSE_MAX`), which limits updates to about half a CPU.
const SLOW_UPDATE_THRESHOLD: Duration = Duration::from_millis(20);
const UPDATE_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Maximum time that a task waits for its networks to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Config {
    pub node: NodeId,
    pub endpoint: Endpoint,
    /// Whether all nodes share this host and its engine, as in a local trial cluster. All tasks are
    /// then local.
    pub one_host: bool,
    pub members: Members,
}

/// Statistics of the tunnel to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStats {
    pub node: NodeId,
    /// Packets sent to the node.
    pub packets_out: u64,
    /// Bytes sent to the node.
    pub bytes_out: u64,
    /// Packets received from the node and delivered.
    pub packets_in: u64,
    /// Bytes received from the node and delivered.
    pub bytes_in: u64,
    /// Packets dropped because the link was congested or the node was unreachable.
    pub lost: u64,
}

/// Overlay network statistics of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverlayStats {
    pub peers: Vec<PeerStats>,
    /// Packets dropped by the tunnel, by reason.
    pub dropped: Vec<(&'static str, u64)>,
    /// Packets dropped by the kernel rules, by reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Number of malformed packets and rejected tunnel streams.
    pub malformed: u64,
    /// Current error in applying rules and routes, or empty if there is none.
    pub error: String,
}

/// Input from which the kernel rules and routes are derived.
#[derive(Debug, Default)]
struct DesiredState {
    /// Network attachments of local tasks and standalone containers, from before their start until
    /// their removal.
    tasks: BTreeMap<TaskId, Vec<TaskNetwork>>,
    /// All networks that appear in routes.
    networks: BTreeMap<NetworkId, Arc<NetworkInfo>>,
    /// The overlay namespace or the reason why there is none, once the proxy has reported it.
    namespace: Option<Result<Namespace, String>>,
    table: Arc<OverlayTable>,
    /// The nodes that do not respond to this one.
    blocked: Vec<NodePath>,
    /// Whether routes have arrived from the leader. Until then, the rules from the previous run
    /// stay in place.
    informed: bool,
    /// Sequence number, incremented on every change.
    number: u64,
    stop: bool,
}

/// Result of the last attempt to apply the desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Done {
    /// Sequence number of the desired state that was attempted.
    number: u64,
    /// Empty if the attempt succeeded.
    error: String,
}

struct OverlayState {
    shared: Arc<Shared>,
    one_host: bool,

    desired: Mutex<DesiredState>,
    kick: Condvar,
    done: watch::Sender<Done>,
    namespace: watch::Sender<Option<Namespace>>,
    refused: Arc<RefusedPacketCounts>,
    /// Owns the packet forwarding tasks. They run on the QUIC thread, since every packet passes
    /// through QUIC.
    scope: Scope,
    started_at: Instant,
    thread: Handle,
    /// Dedicated thread for packet forwarding, used only if QUIC has no thread of its own.
    _own: Option<Threads>,
}

/// Handle to this node's overlay networking.
pub struct Overlay(Arc<OverlayState>);

impl OverlayState {
    fn desired(&self) -> MutexGuard<'_, DesiredState> {
        self.desired.lock()
    }

    /// Spawns a task on the forwarding thread. It is aborted when the overlay stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        let _inside = self.thread.enter();
        self.scope.spawn(task)
    }

    /// Installs a new table for the tunnel and drops peers that it no longer lists.
    fn set_table(&self, desired: &mut DesiredState, table: OverlayTable) {
        desired.table = Arc::new(table);
        self.shared.prune(&desired.table);
        *self.shared.table.write() = Arc::clone(&desired.table);
    }

    /// Expires released addresses whose grace period has ended.
    fn expire_released(&self, desired: &mut DesiredState) {
        if desired.table.has_released() {
            let mut table = (*desired.table).clone();
            table.advance_to(self.started_at.elapsed());
            self.set_table(desired, table);
        }
    }

    /// Modifies the desired state and wakes the reconciler thread. Returns the new sequence number.
    fn change(&self, change: impl FnOnce(&mut DesiredState)) -> u64 {
        let mut desired = self.desired();
        change(&mut desired);
        desired.number += 1;
        self.kick.notify_all();
        desired.number
    }
}

impl Overlay {
    /// Starts the overlay with no networks. It does nothing until it has a namespace.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(config: Config) -> io::Result<Self> {
        let quic = config.endpoint.thread();
        let own = if quic.is_none() { Some(Threads::start_for_packets("networks")?) } else { None };
        let thread = quic.or_else(|| own.as_ref().map(|own| own.next().clone()));
        let inner = Arc::new(OverlayState {
            shared: Arc::new(Shared::new(config.node, config.endpoint, Nodes::new(config.members))),
            one_host: config.one_host,

            desired: Mutex::default(),
            kick: Condvar::new(),
            done: watch::Sender::default(),
            namespace: watch::Sender::default(),
            refused: Arc::default(),
            scope: Scope::new(),
            started_at: Instant::now(),
            thread: thread.ok_or(io::ErrorKind::NotFound)?,
            _own: own,
        });
        let keeper = Arc::clone(&inner);
        std::thread::Builder::new().name("networks".into()).spawn(move || keep(&keeper))?;
        if !inner.one_host {
            inner.spawn(paths::watch(Arc::clone(&inner)));
        }
        Ok(Self(inner))
    }

    /// Sets the overlay namespace, or the reason why this host has none.
    pub fn set_namespace(&self, namespace: Result<Namespace, String>) {
        self.0.namespace.send_replace(namespace.clone().ok());
        self.0.change(|desired| desired.namespace = Some(namespace));
    }

    /// Returns the namespace in which the host can reach overlay addresses.
    #[must_use]
    pub fn namespace(&self) -> watch::Receiver<Option<Namespace>> {
        self.0.namespace.subscribe()
    }

    /// Applies route changes.
    pub fn follow(&self, changes: &[RouteChange]) {
        let inner = &self.0;
        for backend in changes.iter().flat_map(RouteChange::tasks).filter_map(|task| task.after) {
            if let Ok(addr) = backend.addr.parse() {
                inner.shared.nodes.advertise(backend.node, addr);
            }
        }
        let ours = |change: &&RouteChange| {
            let routes = change.before.iter().chain(&change.after);
            routes.into_iter().any(|route| !route.networks.is_empty())
        };
        let changes: Vec<&RouteChange> = changes.iter().filter(ours).collect();
        if changes.is_empty() && inner.desired().informed {
            return;
        }
        inner.change(|desired| {
            desired.informed = true;
            let mut table = (*desired.table).clone();
            table.advance_to(inner.started_at.elapsed());
            changes.iter().for_each(|change| table.follow(change));
            inner.set_table(desired, table);
            for membership in
                changes.iter().filter_map(|change| change.after.as_ref()).flat_map(|r| &r.networks)
            {
                desired.networks.insert(membership.network.id, Arc::clone(&membership.network));
            }
        });
    }

    /// Prepares this host for a task or standalone container on the given networks.
    ///
    /// # Errors
    /// Returns the reason if setup fails or times out.
    pub async fn attach(&self, task: TaskId, endpoints: &[TaskNetwork]) -> Result<(), String> {
        let endpoints: Vec<TaskNetwork> = endpoints.iter().filter(|it| it.is_overlay()).cloned().collect();
        if endpoints.is_empty() {
            return Ok(());
        }
        let number = self.0.change(|desired| drop(desired.tasks.insert(task, endpoints)));
        let error = self.wait(number).await?;
        if error.is_empty() { Ok(()) } else { Err(error) }
    }

    /// Waits until the proxy runs, so that the engine finds its network driver.
    ///
    /// # Errors
    /// Returns the reason if this host cannot have overlay networks.
    pub async fn ready(&self) -> Result<(), String> {
        if self.0.desired().namespace.is_none() {
            self.wait(1).await?;
        }
        self.0.desired().namespace.clone().map_or(Ok(()), |namespace| namespace.map(drop))
    }

    /// Waits for the attempt to apply the desired state `number`, and returns its error.
    async fn wait(&self, number: u64) -> Result<String, String> {
        let mut done = self.0.done.subscribe();
        match tokio::time::timeout(READY_TIMEOUT, done.wait_for(|done| done.number >= number)).await {
            Ok(Ok(done)) => Ok(done.error.clone()),
            Ok(Err(_)) => Err("this node is stopping".into()),
            Err(_) => Err(format!("networks were not ready within {} s", READY_TIMEOUT.as_secs())),
        }
    }

    /// Signals that a container has started, which may have created a bridge.
    pub fn bridges_changed(&self) {
        // Only IPv6 needs entries on the bridges.
        if self.0.desired().networks.values().any(|network| network.has_ipv6()) {
            self.0.change(|_| {});
        }
    }

    /// Removes the attachments of a task whose container was removed.
    pub fn detach(&self, task: TaskId) {
        if self.0.desired().tasks.contains_key(&task) {
            self.0.change(|desired| drop(desired.tasks.remove(&task)));
        }
    }

    /// Serves a tunnel stream that another node has opened from `addr`.
    pub fn serve(
        &self,
        from: NodeId,
        addr: SocketAddr,
        tx: FrameSender,
        rx: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        self.0.shared.nodes.see(from, addr);
        let served = self.0.spawn(tunnel::ingress(Arc::clone(&self.0.shared), from, tx, rx));
        Box::pin(async move {
            if let Some(served) = served {
                let _ = served.await;
            }
        })
    }

    /// Returns the nodes that do not respond to this one.
    #[must_use]
    pub fn blocked_paths(&self) -> Vec<NodePath> {
        self.0.desired().blocked.clone()
    }

    #[must_use]
    pub fn stats(&self) -> OverlayStats {
        let counters = &self.0.shared.counters;
        let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let refused =
            self.0.namespace.borrow().clone().and_then(|it| it.enter(|| Ok(self.0.refused.totals())).ok());
        let peers = counters.peers.lock();
        OverlayStats {
            peers: peers
                .iter()
                .map(|(node, of)| PeerStats {
                    node: *node,
                    packets_out: read(&of.packets_out),
                    bytes_out: read(&of.bytes_out),
                    packets_in: read(&of.packets_in),
                    bytes_in: read(&of.bytes_in),
                    lost: read(&of.lost),
                })
                .collect(),
            dropped: Dropped::ALL.map(|why| (why.name(), read(&counters.dropped[why as usize]))).to_vec(),
            refused: refused.unwrap_or_default(),
            malformed: read(&counters.malformed),
            error: self.0.done.borrow().error.clone(),
        }
    }

    /// Stops forwarding packets between hosts. Rules and routes stay, so host-local traffic
    /// continues.
    pub fn stop(&self) {
        self.0.change(|desired| desired.stop = true);
        self.0.scope.abort();
        self.0.shared.device.write().take();
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reconciles the kernel with the desired state until the overlay is stopped.
fn keep(inner: &Arc<OverlayState>) {
    let mut keeper = Keeper::new(inner, None);
    let (mut followed, mut failed) = (0, false);
    loop {
        let mut desired = inner.desired();
        if desired.number == followed && !desired.stop {
            let pause = if failed { RETRY_AFTER } else { POLL_INTERVAL };
            let pause = if keeper.flows.handshakes.is_empty() { pause } else { HANDSHAKE_GRACE };
            inner.kick.wait_for(&mut desired, pause);
        }
        if desired.stop {
            return;
        }
        inner.expire_released(&mut desired);
        followed = desired.number;
        let Some(namespace) = desired.namespace.clone() else { continue };
        let (table, here, informed) = (Arc::clone(&desired.table), here(inner, &desired), desired.informed);
        drop(desired);

        let started = Instant::now();
        let result = match namespace {
            Ok(namespace) => {
                if keeper.namespace.as_ref() != Some(&namespace) {
                    keeper = Keeper::new(inner, Some(namespace.clone()));
                }
                let put = || if informed { keeper.put(inner, here, &table) } else { Ok(()) };
                let put = namespace.enter(put);
                keeper.open_device(inner, &namespace).and(put).map_err(|error| error.to_string())
            }
            Err(_) if here.networks.is_empty() => Ok(()),
            Err(why) => Err(why),
        };
        failed = result.is_err();
        let error = result.err().unwrap_or_default();
        if failed && inner.done.borrow().error != error {
            tracing::warn!(why = error, retry_in = ?RETRY_AFTER, "failed to configure overlay networks on this host");
        }
        inner.done.send_replace(Done { number: followed, error });
        // With thousands of tasks, each update is slow. Pause after a slow update, so that the
        // changes that arrive meanwhile are applied together in the next update.
        let took = started.elapsed();
        if took > SLOW_UPDATE_THRESHOLD {
            std::thread::sleep(took.min(UPDATE_PAUSE_MAX));
        }
    }
}

/// What the reconciler knows about one namespace.
struct Keeper {
    namespace: Option<Namespace>,
    kernel: Kernel,
    flows: Flows,
    /// The task that reads from the tunnel device.
    egress: Option<JoinHandle<()>>,
    /// Whether a pass has found local networks. Until then, `nft` is not needed.
    has_rules: bool,
}

impl Keeper {
    fn new(inner: &OverlayState, namespace: Option<Namespace>) -> Self {
        let kernel = Kernel::new(Arc::clone(&inner.refused));
        Self { namespace, kernel, flows: Flows::default(), egress: None, has_rules: false }
    }

    /// Installs the rules, routes and neighbor entries. Must be called inside the namespace.
    fn put(
        &mut self,
        inner: &OverlayState,
        mut here: LocalNetworks,
        table: &Arc<OverlayTable>,
    ) -> io::Result<()> {
        if here.networks.is_empty() && !self.has_rules {
            return Ok(());
        }
        self.has_rules = true;
        if inner.one_host {
            // The other nodes write to the same namespace.
            self.kernel = Kernel::new(Arc::clone(&inner.refused));
        }
        here.bridge_filter = host::bridge_filter();
        self.kernel.set_rules(nft_rules::rules(&here, table))?;
        self.kernel.set_routes(nft_rules::routes(&here, table))?;
        self.kernel.set_gateway_routes(&nft_rules::gateway_routes(&here, table))?;
        if here.networks.values().any(|network| network.has_ipv6()) {
            host::set_neighbours(&nft_rules::neighbours(&here, table))?;
        }
        self.flows.follow(table);
        self.flows.reset_lost(&inner.shared);
        Ok(())
    }

    /// Starts forwarding packets to other hosts, unless that is already happening.
    fn open_device(&mut self, inner: &OverlayState, namespace: &Namespace) -> io::Result<()> {
        if inner.one_host || self.egress.as_ref().is_some_and(|task| !task.is_finished()) {
            return Ok(());
        }
        // The device must be created inside the runtime that reads from it.
        let _inside = inner.thread.enter();
        let device = Device::open(namespace);
        let device =
            device.map_err(|error| io::Error::other(format!("failed to open the tunnel device: {error}")))?;
        let (device, shared) = (Arc::new(device), Arc::clone(&inner.shared));
        *shared.device.write() = Some(Arc::clone(&device));
        self.egress = inner.spawn(async move {
            let error = tunnel::egress(Arc::clone(&shared), device).await;
            tracing::warn!(%error, "lost the overlay tunnel device");
            shared.device.write().take();
        });
        Ok(())
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.egress.iter().for_each(JoinHandle::abort);
    }
}

/// Moves UDP flows and TCP connection attempts away from tasks that no longer accept traffic, and
/// resets the connections of lost tasks.
struct Flows {
    /// The table as of the previous call to `follow`.
    known: Arc<OverlayTable>,
    /// Number of conntrack scans still to run. Scans are repeated because a datagram that is in
    /// flight during a rule change can create its conntrack entry just after the first scan.
    scans_left: u8,
    /// Like `scans_left`, for the connections of lost tasks.
    resets_left: u8,
    handshakes: Handshakes,
}

impl Default for Flows {
    fn default() -> Self {
        // Scan once at startup, because tasks may have been removed while the daemon was down.
        Self { known: Arc::default(), scans_left: 1, resets_left: 0, handshakes: Handshakes::default() }
    }
}

impl Flows {
    /// Deletes the conntrack entries of backends removed from `table`. Updating the rules is not
    /// enough, because the rules only choose a backend for new flows.
    fn follow(&mut self, table: &Arc<OverlayTable>) {
        if !Arc::ptr_eq(&self.known, table) {
            if table.lacks_backend_of(&self.known) {
                self.scans_left = CONNTRACK_SCANS;
            }
            if table.has_lost_task_since(&self.known) {
                self.resets_left = CONNTRACK_SCANS;
            }
            self.known = Arc::clone(table);
        }
        if self.scans_left == 0 && self.handshakes.is_empty() {
            return;
        }
        self.scans_left = self.scans_left.saturating_sub(1);
        match conntrack::forget(&mut self.handshakes, |to, task| table.has_left(to.ip(), task)) {
            Ok(0) => {}
            Ok(moved) => {
                tracing::debug!(moved, "moved flows away from tasks that no longer accept traffic")
            }
            Err(error) => {
                tracing::info!(%error, "failed to move flows away from tasks that no longer accept traffic");
            }
        }
    }

    fn reset_lost(&mut self, shared: &Shared) {
        let Some(device) = shared.device.read().clone().filter(|_| self.resets_left > 0) else { return };
        self.resets_left -= 1;

        match resets::challenge(&device, &self.known, shared.here) {
            Ok(0) => {}
            Ok(connections) => tracing::debug!(connections, "resetting the connections of lost tasks"),
            Err(error) => tracing::warn!(%error, "failed to reset the connections of lost tasks"),
        }
    }
}

/// Collects the networks and addresses on this host: those of attached tasks, and those that the
/// table assigns to this host.
fn here(inner: &OverlayState, desired: &DesiredState) -> LocalNetworks {
    let round_robin_offset = inner.shared.here.as_u128() as u16;
    let mut here = LocalNetworks { device: !inner.one_host, round_robin_offset, ..LocalNetworks::default() };
    for (address, endpoint) in desired.table.endpoints() {
        if desired.blocked.iter().any(|path| path.node == endpoint.node) {
            here.unreachable.insert(address);
        }
        if (endpoint.node == inner.shared.here || inner.one_host)
            && let Some(network) = desired.networks.get(&endpoint.network)
        {
            here.networks.insert(network.id, Arc::clone(network));
            here.addresses.insert(address, network.id);
        }
    }
    for membership in desired.tasks.values().flatten() {
        here.networks.insert(membership.network.id, Arc::clone(&membership.network));
        // The stopped container of a task can outlast the assignment of its address.
        let is_local = |ip: &&_| desired.table.endpoint(**ip).is_none_or(|it| it.node == inner.shared.here);
        here.addresses
            .extend(membership.addresses.iter().filter(is_local).map(|ip| (*ip, membership.network.id)));
    }
    here
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use shoal_agent::mesh::{Backend, Backends, Options, Reach, Route, RouteNetwork, RouteOwner};
    use shoal_model::{Pool, ServiceId, Slot};

    use super::*;

    pub(super) fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    pub(super) fn info(id: u128) -> Arc<NetworkInfo> {
        let pool = Pool::new(format!("10.{id}.0.0/16").parse().unwrap(), None).unwrap();
        Arc::new(NetworkInfo {
            id: NetworkId::from_u128(id),
            name: "back".into(),
            internal: false,
            attachable: false,
            pools: vec![pool],
            kind: Default::default(),
        })
    }

    /// Builds a change that adds a service with the virtual IP `address` and the given backends.
    pub(super) fn change(service: u128, address: &str, backends: &[&str]) -> RouteChange {
        let number: u128 = address.split('.').nth(1).unwrap().parse().unwrap();
        let network = info(number);
        let backend = |(at, text): (usize, &&str)| Backend {
            task: TaskId::from_u128(service * 100 + at as u128),
            node: NodeId::from_u128(1),
            addr: "192.0.2.1:7300".into(),
            slot: Slot::Replica(at as u64 + 1),
            addresses: vec![(network.id, vec![ip(text)])],
            reach: Reach::Up,
        };
        let after = Route {
            owner: RouteOwner::Service(ServiceId::from_u128(service)),
            name: format!("s{service}"),
            ports: Vec::new(),
            options: Options::default(),
            backends: backends.iter().enumerate().map(backend).collect(),
            networks: vec![RouteNetwork {
                network: Arc::clone(&network),
                aliases: Vec::new(),
                addresses: vec![ip(address)],
                gateway_subnets: Vec::new(),
            }],
            others: Backends::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        };
        RouteChange { before: None, after: Some(Arc::new(after)) }
    }
}
