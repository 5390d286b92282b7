//! This node's side of the overlay networks: the tunnel to other hosts, and kernel rules and
//! routes.
//!
//! On each host, a network is a bridge created by the container engine. This module routes the
//! network's remote addresses into a TUN device, whose packets travel over QUIC to the right node.
//! This module also maintains the NAT rules from virtual IPs to tasks. Rules and routes have
//! dedicated tables, are updated atomically and are restored if removed. They persist across daemon
//! restarts.

mod conntrack;
mod device;
mod drop_counters;
mod firewall;
mod generation;
mod host;
mod nft_rules;
mod packet;
mod tunnel;

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use shoal_agent::mesh::RouteChange;
use shoal_agent::overlay::{Dropped, OverlayTable};
use shoal_model::{BoxFuture, NetworkId, NetworkInfo, NodeId, Task, TaskId, TaskNetwork};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::runtime::task_scope::Scope;
use crate::runtime::threads::Threads;
use crate::{Endpoint, FrameReceiver, FrameSender};
use conntrack::{HANDSHAKE_GRACE, Handshakes};
use device::Device;
use drop_counters::RefusedPacketCounts;
use firewall::Firewall;
use host::Kernel;
use nft_rules::{DEVICE, LocalNetworks};
use tunnel::Shared;

#[cfg(fuzzing)]
pub(crate) use tunnel::fuzz;

/// Port on which the Consul API is served at gateways. Kernel rules redirect containers' port 8500
/// traffic to it, which lets the host's firewall tell that traffic apart.
pub const CONSUL_GATEWAY_PORT: u16 = 15_850;

/// How often to check that rules and routes are still in the kernel.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying after rules or routes could not be applied.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Number of conntrack scans after a backend is removed: one immediately and one on the next pass.
const CONNTRACK_SCANS: u8 = 2;
/// A kernel update that takes longer than this is followed by a pause of the same length (at most
/// `UPDATE_PAUSE_MAX`), which limits updates to about half a CPU.
const SLOW_UPDATE_THRESHOLD: Duration = Duration::from_millis(20);
const UPDATE_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Maximum time that a task waits for its networks to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// MTU of the TUN device, and the largest MTU of a bridge. The tunnel carries packets of any size,
/// so the MTU does not need to leave room for tunnel headers.
const MTU: u16 = 1500;

pub struct Config {
    pub node: NodeId,
    pub endpoint: Endpoint,
    /// Whether all nodes share this host and its engine, as in a local trial cluster. All tasks are
    /// then local.
    pub one_host: bool,
    /// Called whenever the set of networks with local tasks changes.
    pub local_networks: LocalNetworksCallback,
}

pub type LocalNetworksCallback = Box<dyn Fn(&BTreeMap<NetworkId, Arc<NetworkInfo>>) + Send + Sync>;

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
    /// Packets dropped because the queue was full or the node was unreachable.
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

/// How NAT chooses the source ports of a container's outbound TCP and UDP traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourcePorts {
    /// The container's own ports if they are free, as in Docker. NFS and SIP depend on this.
    Preserved,
    /// Random ports above 32767. A container that chose the number of one of the host's ports could
    /// receive requests to that port, because they would count as replies.
    Random,
}

impl SourcePorts {
    /// Returns the policy for a task's container.
    #[must_use]
    pub fn of(task: &Task) -> Self {
        if task.spec.container.drops_net_raw() { Self::Random } else { Self::Preserved }
    }
}

/// Input from which the kernel rules and routes are derived.
#[derive(Debug, Default)]
struct DesiredState {
    /// Network attachments of local tasks and standalone containers, from before their start until
    /// their removal.
    tasks: BTreeMap<TaskId, (Vec<TaskNetwork>, SourcePorts)>,
    /// All networks that appear in routes.
    networks: BTreeMap<NetworkId, Arc<NetworkInfo>>,
    /// The networks whose gateways serve the Consul API.
    consul_networks: BTreeSet<NetworkId>,
    table: Arc<OverlayTable>,
    /// Whether routes have arrived from the leader. Until then, the rules from the previous run
    /// stay in place.
    informed: bool,
    /// Sequence number, incremented on every change.
    number: u64,
    /// Incremented when a local container is attached or started, so that its bridge gets
    /// configured.
    containers: u64,
    /// Whether the node is leaving the cluster, so that all kernel state must be removed.
    leave: bool,
    stop: bool,
}

impl DesiredState {
    /// Returns the addresses whose source ports NAT preserves. A stopped task can still be attached
    /// after its address has been reassigned, so random ports take precedence.
    fn preserved_ports(&self) -> BTreeSet<IpAddr> {
        let addresses = |policy| -> BTreeSet<IpAddr> {
            let tasks = self.tasks.values().filter(|(_, ports)| *ports == policy);
            tasks.flat_map(|(memberships, _)| memberships).flat_map(|it| &it.addresses).copied().collect()
        };
        &addresses(SourcePorts::Preserved) - &addresses(SourcePorts::Random)
    }
}

/// Result of the last attempt to apply the desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Done {
    /// Sequence number of the desired state that was attempted.
    number: u64,
    /// Error that affects all networks, or empty if there is none.
    error: String,
    /// Errors of networks whose setup failed. They do not block other networks.
    unready: BTreeMap<NetworkId, String>,
    /// Error from updating the host firewall. It is reported but does not prevent tasks from
    /// starting.
    firewall_error: Option<String>,
}

impl Done {
    /// Returns the first error that affects any of `networks`.
    fn error_of<'a>(&'a self, mut networks: impl Iterator<Item = &'a NetworkId>) -> Option<&'a String> {
        let error = Some(&self.error).filter(|error| !error.is_empty());
        error.or_else(|| networks.find_map(|network| self.unready.get(network)))
    }
}

struct OverlayState {
    shared: Arc<Shared>,
    one_host: bool,
    local_networks: LocalNetworksCallback,
    desired: Mutex<DesiredState>,
    kick: Condvar,
    done: watch::Sender<Done>,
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
    /// Starts the overlay with no networks. No rules or devices are created until a task uses a
    /// network.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(config: Config) -> std::io::Result<Self> {
        let quic = config.endpoint.thread();
        let own = if quic.is_none() { Some(Threads::start("networks", 1)?) } else { None };
        let thread = quic.or_else(|| own.as_ref().map(|own| own.next().clone()));
        let inner = Arc::new(OverlayState {
            shared: Arc::new(Shared::new(config.node, config.endpoint)),
            one_host: config.one_host,
            local_networks: config.local_networks,
            desired: Mutex::default(),
            kick: Condvar::new(),
            done: watch::Sender::default(),
            refused: Arc::default(),
            scope: Scope::new(),
            started_at: Instant::now(),
            thread: thread.ok_or(std::io::ErrorKind::NotFound)?,
            _own: own,
        });
        let keeper = Arc::clone(&inner);
        std::thread::Builder::new().name("networks".into()).spawn(move || keep(&keeper))?;
        Ok(Self(inner))
    }

    /// Applies route changes.
    pub fn follow(&self, changes: &[RouteChange]) {
        let inner = &self.0;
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

    /// Sets the networks whose containers can reach the Consul API and its DNS port at the gateway.
    pub fn set_consul_networks(&self, networks: BTreeSet<NetworkId>) {
        if self.0.desired().consul_networks != networks {
            self.0.change(|desired| desired.consul_networks = networks);
        }
    }

    /// Prepares this host for a task or standalone container on the given networks. Their bridges
    /// must already exist.
    ///
    /// # Errors
    /// Returns the reason if setup fails or times out.
    pub async fn attach(
        &self,
        task: TaskId,
        endpoints: &[TaskNetwork],
        ports: SourcePorts,
    ) -> Result<(), String> {
        let endpoints: Vec<TaskNetwork> = endpoints.iter().filter(|it| it.is_overlay()).cloned().collect();
        if endpoints.is_empty() {
            return Ok(());
        }
        let mut done = self.0.done.subscribe();
        let number = self.0.change(|desired| {
            desired.containers += 1;
            desired.tasks.insert(task, (endpoints.clone(), ports));
        });
        let ready = done.wait_for(|done| done.number >= number);
        match tokio::time::timeout(READY_TIMEOUT, ready).await {
            Ok(Ok(done)) => {
                let error = done.error_of(endpoints.iter().map(|membership| &membership.network.id));
                error.map_or(Ok(()), |error| Err(error.clone()))
            }
            Ok(Err(_)) => Err("this node is stopping".into()),
            Err(_) => Err(format!("networks were not ready within {} s", READY_TIMEOUT.as_secs())),
        }
    }

    /// Signals that a task's container has started, so its bridge port now exists and can be
    /// configured.
    pub fn started(&self, task: &Task) {
        if !task.networks.is_empty() {
            self.0.change(|desired| desired.containers += 1);
        }
    }

    /// Removes the attachments of a task whose container was removed.
    pub fn detach(&self, task: TaskId) {
        if self.0.desired().tasks.contains_key(&task) {
            self.0.change(|desired| drop(desired.tasks.remove(&task)));
        }
    }

    /// Serves a tunnel stream from another node.
    pub fn serve(&self, from: NodeId, tx: FrameSender, rx: FrameReceiver) -> BoxFuture<'static, ()> {
        let served = self.0.spawn(tunnel::ingress(Arc::clone(&self.0.shared), from, tx, rx));
        Box::pin(async move {
            if let Some(served) = served {
                let _ = served.await;
            }
        })
    }

    #[must_use]
    pub fn stats(&self) -> OverlayStats {
        let counters = &self.0.shared.counters;
        let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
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
            refused: self.0.refused.totals(),
            malformed: read(&counters.malformed),
            error: {
                let done = self.0.done.borrow();
                done.error_of(done.unready.keys())
                    .or(done.firewall_error.as_ref())
                    .cloned()
                    .unwrap_or_default()
            },
        }
    }

    /// Removes all rules and routes when the node leaves the cluster, after its tasks are gone.
    /// Keeps them if overlay bridges remain, for example those of another node on this host.
    pub async fn leave(&self) {
        let mut done = self.0.done.subscribe();
        let number = self.0.change(|desired| {
            desired.tasks.clear();
            desired.leave = true;
        });
        let left = done.wait_for(|done| done.number >= number);
        if !matches!(tokio::time::timeout(READY_TIMEOUT, left).await, Ok(Ok(_))) {
            tracing::warn!("failed to confirm removal of overlay network rules from this host");
        }
    }

    /// Stops forwarding packets between hosts. Rules and routes stay, so host-local traffic
    /// continues.
    pub fn stop(&self) {
        self.0.change(|desired| desired.stop = true);
        self.0.scope.abort();
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reconciles the kernel with the desired state until the overlay is stopped.
fn keep(inner: &Arc<OverlayState>) {
    let mut kernel = Kernel::new(Arc::clone(&inner.refused));
    let (mut followed, mut prepared) = (0, 0);
    let mut failed = false;
    let mut known = BTreeMap::new();
    let mut unready = BTreeMap::new();
    let mut flows = Flows::default();
    // Verify the kernel state on the first pass, because rules from a previous run may have been
    // modified.
    let mut recheck = true;
    let mut last_check = Instant::now();
    let mut firewall = Firewall::default();
    loop {
        let mut desired = inner.desired();
        if desired.number == followed && !desired.stop {
            let pause = if failed { RETRY_AFTER } else { POLL_INTERVAL.saturating_sub(last_check.elapsed()) };
            let scan_after = handshake_scan_delay(!flows.handshakes.is_empty(), pause);
            let timed_out = inner.kick.wait_for(&mut desired, scan_after.unwrap_or(pause)).timed_out();
            if timed_out && scan_after.is_some() {
                // Only the conntrack scan is due. The next iteration handles any concurrent change.
                drop(desired);
                let table = Arc::clone(&flows.known);
                flows.follow(&table);
                continue;
            }
            recheck |= timed_out;
        }
        // A steady stream of changes must not postpone the periodic check.
        recheck |= last_check.elapsed() >= POLL_INTERVAL;
        if recheck {
            last_check = Instant::now();
        }
        if desired.stop {
            return;
        }
        if desired.leave {
            let number = desired.number;
            drop(desired);
            if !host::has_bridges() {
                kernel.remove_all();
                firewall.remove();
                inner.shared.device.write().take();
            }
            followed = number;
            inner.done.send_replace(Done { number, ..Done::default() });
            continue;
        }
        inner.expire_released(&mut desired);
        let (number, containers) = (desired.number, desired.containers);
        let (table, mut here, informed) =
            (Arc::clone(&desired.table), here(inner, &desired), desired.informed);
        drop(desired);
        // Changes on other nodes do not require reconfiguring the bridges.
        let is_ready = !recheck && containers == prepared && known == here.networks;
        // Sync the firewall before the first task starts. Otherwise the firewall could drop the
        // task's first packets, which may be retransmitted only much later.
        if here.networks.is_empty() {
            firewall.error = None;
        } else if recheck || known.is_empty() {
            firewall.sync();
        }
        if known != here.networks {
            known.clone_from(&here.networks);
            (inner.local_networks)(&known);
        }
        if number > 0 && !is_ready {
            unready.clear();
        }
        let result = if number == 0 || is_ready { Ok(()) } else { ready(inner, &here, &mut unready) };
        let started = Instant::now();
        // A kernel update is all-or-nothing, so one network whose bridge is not ready could make it
        // fail for all networks. Exclude such networks.
        here.exclude(&unready);
        prepared = containers;
        let result = match result {
            Ok(()) if informed => {
                let has_networks = !here.networks.is_empty();
                let done = put(inner, &mut kernel, here, &table, recheck);
                if done.is_ok() && has_networks {
                    flows.follow(&table);
                } else {
                    flows.handshakes = Handshakes::default();
                }
                done
            }
            result => result,
        };
        let done = Done {
            number,
            error: result.err().unwrap_or_default(),
            unready: unready.clone(),
            firewall_error: firewall.error.clone(),
        };
        failed = done.error_of(done.unready.keys()).is_some();
        recheck = failed;
        if let Some(why) = done.error_of(done.unready.keys())
            && inner.done.borrow().error_of(done.unready.keys()) != Some(why)
        {
            tracing::warn!(why, retry_in = ?RETRY_AFTER, "failed to configure overlay networks on this host");
        }
        followed = number;
        inner.done.send_replace(done);
        // With thousands of tasks, each update is slow. Pause after a slow update, so that the
        // changes that arrive meanwhile are applied together in the next update.
        let took = started.elapsed();
        if took > SLOW_UPDATE_THRESHOLD {
            std::thread::sleep(took.min(UPDATE_PAUSE_MAX));
        }
    }
}

/// Returns the delay until a separate conntrack scan for pending handshakes. Returns `None` if no
/// handshakes are pending, or if the full check that is due after `next_check` will scan them soon
/// enough.
fn handshake_scan_delay(has_handshakes: bool, next_check: Duration) -> Option<Duration> {
    (has_handshakes && HANDSHAKE_GRACE < next_check).then_some(HANDSHAKE_GRACE)
}

/// Moves UDP flows and TCP connection attempts away from tasks that no longer accept traffic.
struct Flows {
    /// The table as of the previous call to `follow`.
    known: Arc<OverlayTable>,
    /// Number of conntrack scans still to run. Scans are repeated because a datagram that is in
    /// flight during a rule change can create its conntrack entry just after the first scan.
    scans_left: u8,
    handshakes: Handshakes,
}

impl Default for Flows {
    fn default() -> Self {
        // Scan once at startup, because tasks may have been removed while the daemon was down.
        Self { known: Arc::default(), scans_left: 1, handshakes: Handshakes::default() }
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
            self.known = Arc::clone(table);
        }
        if self.scans_left == 0 && self.handshakes.is_empty() {
            return;
        }
        self.scans_left = self.scans_left.saturating_sub(1);
        match conntrack::forget(&mut self.handshakes, |to, task| table.has_left(to, task)) {
            Ok(0) => {}
            Ok(moved) => {
                tracing::debug!(moved, "moved flows away from tasks that no longer accept traffic")
            }
            Err(error) => {
                tracing::info!(%error, "failed to move flows away from tasks that no longer accept traffic");
            }
        }
    }
}

/// Collects the networks and addresses on this host. These include the addresses of attached tasks.
/// They also include addresses that the table assigns to this host, if the network's bridge is up.
fn here(inner: &OverlayState, desired: &DesiredState) -> LocalNetworks {
    let round_robin_offset = inner.shared.here.as_u128() as u16;
    let mut here = LocalNetworks {
        bridge_filter: host::bridge_filter(),
        round_robin_offset,
        consul_networks: desired.consul_networks.clone(),
        preserved_ports: desired.preserved_ports(),
        ..LocalNetworks::default()
    };
    for membership in desired.tasks.values().flat_map(|(memberships, _)| memberships) {
        here.networks.insert(membership.network.id, Arc::clone(&membership.network));
        here.addresses.extend(membership.addresses.iter().map(|ip| (*ip, membership.network.id)));
    }
    let mut bridges: BTreeMap<NetworkId, bool> = BTreeMap::new();
    for (address, membership) in desired.table.endpoints() {
        if membership.node != inner.shared.here && !inner.one_host {
            continue;
        }
        let Some(network) = desired.networks.get(&membership.network) else { continue };
        let there = bridges.entry(network.id).or_insert_with(|| host::is_up(&network.bridge()));
        if *there {
            here.networks.entry(network.id).or_insert_with(|| Arc::clone(network));
            here.addresses.insert(address, network.id);
        }
    }
    here
}

/// Configures the bridges and the TUN device. Failed networks are recorded in `unready` and do not
/// block the others.
fn ready(
    inner: &Arc<OverlayState>,
    here: &LocalNetworks,
    unready: &mut BTreeMap<NetworkId, String>,
) -> Result<(), String> {
    for network in here.networks.values() {
        let bridge = network.bridge();
        let prepared = if host::is_up(&bridge) {
            host::prepare_bridge(&bridge, here.bridge_filter, network.has_ipv6())
        } else {
            Err(format!("bridge {bridge} does not exist or is down"))
        };
        if let Err(why) = prepared {
            unready.insert(network.id, format!("network {}: {why}", network.name));
        }
    }
    if !inner.one_host && !here.networks.is_empty() {
        device(inner)?;
    }
    Ok(())
}

/// Installs the rules, routes and neighbor entries in the kernel.
fn put(
    inner: &OverlayState,
    kernel: &mut Kernel,
    mut here: LocalNetworks,
    table: &OverlayTable,
    recheck: bool,
) -> Result<(), String> {
    if here.networks.is_empty() {
        // No networks remain, so remove everything, including leftovers from a previous run.
        kernel.clear();
        return Ok(());
    }
    here.device = !inner.one_host;
    let is_first = !kernel.has_rules();
    kernel.put(nft_rules::rules(&here, table), &nft_rules::routes(&here, table), recheck)?;
    if is_first || recheck {
        host::extend_half_closed_timeout();
    }
    kernel.set_neighbours(&nft_rules::neighbours(&here, table), recheck)
}

/// Opens the TUN device for traffic to other hosts, unless it is already open.
fn device(inner: &Arc<OverlayState>) -> Result<(), String> {
    let is_open = || inner.shared.device.read().is_some();
    if is_open() && host::exists(DEVICE) {
        return Ok(());
    }
    // The device must be created inside the runtime that reads from it.
    let _inside = inner.thread.enter();
    let device = Device::open(DEVICE, MTU);
    let device = device.map_err(|error| {
        format!(
            "failed to create the overlay tunnel device ({error}): /dev/net/tun and CAP_NET_ADMIN \
             are required"
        )
    })?;
    let device = Arc::new(device);
    *inner.shared.device.write() = Some(Arc::clone(&device));
    let shared = Arc::clone(&inner.shared);
    inner.spawn(async move {
        let error = tunnel::egress(Arc::clone(&shared), device).await;
        tracing::warn!(%error, "lost the overlay tunnel device");
        shared.device.write().take();
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_agent::mesh::{Backend, Backends, Options, Route, RouteNetwork, RouteOwner};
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
            }],
            others: Backends::default(),
        };
        RouteChange { before: None, after: Some(Arc::new(after)) }
    }

    #[test]
    fn reassigned_address_does_not_inherit_preserved_ports() {
        let mut desired = DesiredState::default();
        for (task, address, ports) in [
            (1, "10.1.0.3", SourcePorts::Preserved),
            (2, "10.1.0.3", SourcePorts::Random),
            (3, "10.1.0.3", SourcePorts::Preserved),
            (4, "10.1.0.4", SourcePorts::Preserved),
        ] {
            let network = TaskNetwork { network: info(1), aliases: Vec::new(), addresses: vec![ip(address)] };
            desired.tasks.insert(TaskId::from_u128(task), (vec![network], ports));
        }
        assert_eq!(desired.preserved_ports(), BTreeSet::from([ip("10.1.0.4")]));
    }

    #[test]
    fn handshake_scan_is_scheduled_only_if_it_precedes_the_next_check() {
        assert_eq!(handshake_scan_delay(true, POLL_INTERVAL), Some(HANDSHAKE_GRACE));
        assert_eq!(handshake_scan_delay(false, POLL_INTERVAL), None);
        assert_eq!(handshake_scan_delay(true, RETRY_AFTER), None);
        assert_eq!(handshake_scan_delay(true, Duration::ZERO), None);
    }
}
