//! Networks that span nodes, on this one: the tunnel to other hosts, and the rules and routes of this host's kernel.
//!
//! On a host a network is a bridge, which the container engine makes. This module adds what the bridge does not do: it
//! routes the network's other addresses into a device whose packets travel to the node that has them, over the same QUIC as
//! everything else, and it keeps the rules that translate a virtual address to a task's. Rules and routes live in tables of
//! their own, are changed in one step, and are put back if somebody removes them. They stay while this program restarts.

mod conntrack;
mod firewall;
mod generation;
mod host;
mod netlink;
mod nft_rules;
mod packet;
mod refused_packet_counts;
mod tunnel;

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use shoal_core::mesh::RouteChange;
use shoal_core::model::{NetworkId, NetworkInfo, NodeId, Task, TaskId, TaskNetwork};
use shoal_core::overlay::{Dropped, OverlayTable};
use shoal_core::task::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tun_rs::DeviceBuilder;

use crate::task_scope::Scope;
use crate::threads::Threads;
use crate::{Endpoint, FrameReceiver, FrameSender};
use firewall::Firewall;
use host::Kernel;
use nft_rules::{DEVICE, Here};
use refused_packet_counts::Refused;
use tunnel::Shared;

#[cfg(fuzzing)]
pub(crate) use tunnel::fuzz;

/// How often to check that rules and routes are still in the kernel.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Pause before rules and routes that the kernel refused are tried again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Looks at the kernel's flows after a task left: at once, and when the rules are looked at next.
const FLOW_LOOKS: u8 = 2;
/// Rules that take longer than this are followed by a pause that is as long, up to a limit: they leave half of a processor to others.
const PUT_SHORT: Duration = Duration::from_millis(20);
const PUT_PAUSE_MAX: Duration = Duration::from_millis(250);
/// A task waits so long at most for its networks.
const READY_MAX: Duration = Duration::from_secs(20);
/// As bridges have it: the tunnel takes packets of any size, so nothing needs to be smaller.
const MTU: u16 = 1500;

pub struct Config {
    pub node: NodeId,
    pub endpoint: Endpoint,
    /// Whether all nodes share this host and its engine, as in a cluster for trying out: every task is then on it.
    pub one_host: bool,
    /// Called with the networks that have tasks here, whenever they change.
    pub networks_here: NetworksHere,
}

pub type NetworksHere = Box<dyn Fn(&BTreeMap<NetworkId, Arc<NetworkInfo>>) + Send + Sync>;

/// Figures of the tunnel to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStats {
    pub node: NodeId,
    /// Packets sent to it.
    pub packets_out: u64,
    /// Their bytes.
    pub bytes_out: u64,
    /// Packets that came from it and were passed on.
    pub packets_in: u64,
    /// Their bytes.
    pub bytes_in: u64,
    /// Packets dropped because the queue was full or the node did not answer.
    pub lost: u64,
}

/// Figures of this node's part of the networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverlayStats {
    pub peers: Vec<PeerStats>,
    /// Packets that were not passed on, by reason.
    pub dropped: Vec<(&'static str, u64)>,
    /// Packets that the kernel's rules refused, by reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Bytes that are no IP packet.
    pub malformed: u64,
    /// Why rules and routes are not as they should be; empty if they are.
    pub error: String,
}

/// What the kernel's rules and routes are made from.
#[derive(Debug, Default)]
struct DesiredState {
    /// Tasks and other containers of this node, from before they start until they are removed.
    tasks: BTreeMap<TaskId, Vec<TaskNetwork>>,
    /// All networks that there are services in.
    networks: BTreeMap<NetworkId, Arc<NetworkInfo>>,
    table: Arc<OverlayTable>,
    /// Whether routes have come from the leader. Until then the kernel keeps the rules of the program's last run.
    informed: bool,
    /// Counts the changes.
    number: u64,
    /// Counts those of containers here, whose bridges have to be made ready.
    containers: u64,
    /// Whether the node leaves its cluster: nothing shall be left.
    leave: bool,
    stop: bool,
}

/// How far the kernel has the desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Done {
    /// Number of the desired state that was last applied, or failed to be.
    number: u64,
    /// Why it could not be applied; empty if it was.
    error: String,
    /// Networks that could not be made ready, and why. The others do not wait for them.
    unready: BTreeMap<NetworkId, String>,
    /// Reported, but does not prevent tasks from starting.
    firewall_error: Option<String>,
}

impl Done {
    /// The first error that concerns these networks.
    fn error_of<'a>(&'a self, mut networks: impl Iterator<Item = &'a NetworkId>) -> Option<&'a String> {
        let error = Some(&self.error).filter(|error| !error.is_empty());
        error.or_else(|| networks.find_map(|network| self.unready.get(network)))
    }
}

struct OverlayState {
    shared: Arc<Shared>,
    one_host: bool,
    networks_here: NetworksHere,
    desired: Mutex<DesiredState>,
    kick: Condvar,
    done: watch::Sender<Done>,
    refused: Arc<Refused>,
    /// The tasks that pass packets, on QUIC's thread, since packets come and go by QUIC.
    scope: Scope,
    began: Instant,
    thread: Handle,
    /// Runs them if QUIC has no thread.
    _own: Option<Threads>,
}

/// A node's part of the networks.
pub struct Overlay(Arc<OverlayState>);

impl OverlayState {
    fn desired(&self) -> MutexGuard<'_, DesiredState> {
        self.desired.lock()
    }

    /// Run until this ends.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        let _inside = self.thread.enter();
        self.scope.spawn(task)
    }

    /// Let packets pass as this table says.
    fn set_table(&self, desired: &mut DesiredState, table: OverlayTable) {
        desired.table = Arc::new(table);
        self.shared.prune(&desired.table);
        *self.shared.table.write() = Arc::clone(&desired.table);
    }

    /// Forget addresses that were given up long ago.
    fn forget_past(&self, desired: &mut DesiredState) {
        if desired.table.has_past() {
            let mut table = (*desired.table).clone();
            table.pass_to(self.began.elapsed());
            self.set_table(desired, table);
        }
    }

    /// Change the desired state. Returns its number.
    fn change(&self, change: impl FnOnce(&mut DesiredState)) -> u64 {
        let mut desired = self.desired();
        change(&mut desired);
        desired.number += 1;
        self.kick.notify_all();
        desired.number
    }
}

impl Overlay {
    /// Begins without networks: nothing of the host is touched before the first task of one.
    ///
    /// # Errors
    /// If the system gives no threads.
    pub fn start(config: Config) -> std::io::Result<Self> {
        let quic = config.endpoint.thread();
        let own = if quic.is_none() { Some(Threads::start("networks", 1)?) } else { None };
        let thread = quic.or_else(|| own.as_ref().map(|own| own.next().clone()));
        let inner = Arc::new(OverlayState {
            shared: Arc::new(Shared::new(config.node, config.endpoint)),
            one_host: config.one_host,
            networks_here: config.networks_here,
            desired: Mutex::default(),
            kick: Condvar::new(),
            done: watch::Sender::default(),
            refused: Arc::default(),
            scope: Scope::new(),
            began: Instant::now(),
            thread: thread.ok_or(std::io::ErrorKind::NotFound)?,
            _own: own,
        });
        let keeper = Arc::clone(&inner);
        std::thread::Builder::new().name("networks".into()).spawn(move || keep(&keeper))?;
        Ok(Self(inner))
    }

    /// Apply changes of the routes.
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
            table.pass_to(inner.began.elapsed());
            changes.iter().for_each(|change| table.follow(change));
            inner.set_table(desired, table);
            for place in changes.iter().filter_map(|change| change.after.as_ref()).flat_map(|r| &r.networks) {
                desired.networks.insert(place.network.id, Arc::clone(&place.network));
            }
        });
    }

    /// Make this host ready for a task or another container in networks, whose bridges are there already.
    ///
    /// # Errors
    /// Says what this host lacks.
    pub async fn attach(&self, task: TaskId, places: &[TaskNetwork]) -> Result<(), String> {
        if places.is_empty() {
            return Ok(());
        }
        let mut done = self.0.done.subscribe();
        let number = self.0.change(|desired| {
            desired.containers += 1;
            desired.tasks.insert(task, places.to_vec());
        });
        let ready = done.wait_for(|done| done.number >= number);
        match tokio::time::timeout(READY_MAX, ready).await {
            Ok(Ok(done)) => {
                let error = done.error_of(places.iter().map(|place| &place.network.id));
                error.map_or(Ok(()), |error| Err(error.clone()))
            }
            Ok(Err(_)) => Err("this node is stopping".into()),
            Err(_) => Err(format!("networks were not ready within {} s", READY_MAX.as_secs())),
        }
    }

    /// A task's container has started: its port of the bridge is there only now.
    pub fn started(&self, task: &Task) {
        if !task.networks.is_empty() {
            self.0.change(|desired| desired.containers += 1);
        }
    }

    /// A task's container is gone.
    pub fn detach(&self, task: TaskId) {
        if self.0.desired().tasks.contains_key(&task) {
            self.0.change(|desired| drop(desired.tasks.remove(&task)));
        }
    }

    /// Serve a stream of packets from another node.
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

    /// The node leaves its cluster, and its tasks are gone: take all rules and routes away, unless this host has bridges of
    /// another node still.
    pub async fn leave(&self) {
        let mut done = self.0.done.subscribe();
        let number = self.0.change(|desired| {
            desired.tasks.clear();
            desired.leave = true;
        });
        let left = done.wait_for(|done| done.number >= number);
        if !matches!(tokio::time::timeout(READY_MAX, left).await, Ok(Ok(_))) {
            tracing::warn!("the rules of networks are not known to be gone from this host");
        }
    }

    /// Pass no more packets between hosts. Rules and routes stay: what the kernel carries by itself goes on.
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

/// Apply the desired state to the kernel, until it is to stop.
fn keep(inner: &Arc<OverlayState>) {
    let mut kernel = Kernel::new(Arc::clone(&inner.refused));
    let (mut followed, mut prepared) = (0, 0);
    let mut failed = false;
    let mut known = BTreeMap::new();
    let mut unready = BTreeMap::new();
    let mut flows = Flows::default();
    // Rules of an earlier run may have been changed since.
    let mut look = true;
    let mut last_look = Instant::now();
    let mut firewall = Firewall::default();
    loop {
        let mut desired = inner.desired();
        if desired.number == followed && !desired.stop {
            let pause = if failed { RETRY_AFTER } else { LOOK_EVERY.saturating_sub(last_look.elapsed()) };
            look |= inner.kick.wait_for(&mut desired, pause).timed_out();
        }
        // A steady stream of changes must not postpone the periodic check.
        look |= last_look.elapsed() >= LOOK_EVERY;
        if look {
            last_look = Instant::now();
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
        inner.forget_past(&mut desired);
        let (number, containers) = (desired.number, desired.containers);
        let (table, mut here, informed) =
            (Arc::clone(&desired.table), here(inner, &desired), desired.informed);
        drop(desired);
        // What changes elsewhere leaves bridges as they are.
        let is_ready = !look && containers == prepared && known == here.networks;
        // Before the first task starts: a dropped packet may be retransmitted only much later.
        if here.networks.is_empty() {
            firewall.error = None;
        } else if look || known.is_empty() {
            firewall.sync();
        }
        if known != here.networks {
            known.clone_from(&here.networks);
            (inner.networks_here)(&known);
        }
        if number > 0 && !is_ready {
            unready.clear();
        }
        let result = if number == 0 || is_ready { Ok(()) } else { ready(inner, &here, &mut unready) };
        let begun = Instant::now();
        // The kernel takes rules and routes whole or not at all: leave out networks without a bridge.
        here.leave_out(&unready);
        prepared = containers;
        let result = match result {
            Ok(()) if informed => {
                let has_networks = !here.networks.is_empty();
                let done = put(inner, &mut kernel, here, &table, look);
                if done.is_ok() && has_networks {
                    flows.follow(&table);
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
        look = failed;
        if let Some(why) = done.error_of(done.unready.keys())
            && inner.done.borrow().error_of(done.unready.keys()) != Some(why)
        {
            tracing::warn!(why, again_in = ?RETRY_AFTER, "networks are not as they should be on this host");
        }
        followed = number;
        inner.done.send_replace(done);
        // Those of thousands of tasks take a while each time: what changes meanwhile is put together.
        let took = begun.elapsed();
        if took > PUT_SHORT {
            std::thread::sleep(took.min(PUT_PAUSE_MAX));
        }
    }
}

/// Sees to it that datagrams leave tasks that take traffic no more.
struct Flows {
    /// The table at the last look at the kernel's flows.
    known: Arc<OverlayTable>,
    /// Looks that remain: a datagram that was on its way while the rules changed makes a flow a moment later.
    looks: u8,
}

impl Default for Flows {
    fn default() -> Self {
        // Tasks may have left while this program did not run.
        Self { known: Arc::default(), looks: 1 }
    }
}

impl Flows {
    /// The rules send no new flow to tasks that left the table: move the flows that they still have.
    fn follow(&mut self, table: &Arc<OverlayTable>) {
        if !Arc::ptr_eq(&self.known, table) {
            if table.lacks_backend_of(&self.known) {
                self.looks = FLOW_LOOKS;
            }
            self.known = Arc::clone(table);
        }
        if self.looks == 0 {
            return;
        }
        self.looks -= 1;
        match conntrack::forget(|to, task| table.has_left(to, task)) {
            Ok(0) => {}
            Ok(moved) => tracing::debug!(moved, "flows of datagrams leave tasks that take traffic no more"),
            Err(error) => {
                tracing::info!(%error, "the kernel does not let flows of datagrams be moved: they end with their task");
            }
        }
    }
}

/// The networks and addresses on this host: of its own tasks, and of those that the table places here, if their bridge
/// exists.
fn here(inner: &OverlayState, desired: &DesiredState) -> Here {
    let mut here = Here { bridge_filter: host::bridge_filter(), ..Here::default() };
    for place in desired.tasks.values().flatten() {
        here.networks.insert(place.network.id, Arc::clone(&place.network));
        here.addresses.extend(place.addresses.iter().map(|ip| (*ip, place.network.id)));
    }
    let mut bridges: BTreeMap<NetworkId, bool> = BTreeMap::new();
    for (address, place) in desired.table.places() {
        if place.node != inner.shared.here && !inner.one_host {
            continue;
        }
        let Some(network) = desired.networks.get(&place.network) else { continue };
        let there = bridges.entry(network.id).or_insert_with(|| host::exists(&network.bridge()));
        if *there {
            here.networks.entry(network.id).or_insert_with(|| Arc::clone(network));
            here.addresses.insert(address, network.id);
        }
    }
    here
}

/// Make bridges and the device as they have to be. One network that cannot be made ready holds up no other.
fn ready(
    inner: &Arc<OverlayState>,
    here: &Here,
    unready: &mut BTreeMap<NetworkId, String>,
) -> Result<(), String> {
    for network in here.networks.values() {
        let bridge = network.bridge();
        let prepared = if host::exists(&bridge) {
            host::prepare_bridge(&bridge, here.bridge_filter, network.has_ipv6())
        } else {
            Err(format!("its bridge {bridge} is not there"))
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

/// Give the kernel its rules and routes.
fn put(
    inner: &OverlayState,
    kernel: &mut Kernel,
    mut here: Here,
    table: &OverlayTable,
    look: bool,
) -> Result<(), String> {
    if here.networks.is_empty() {
        // With the last network all of it goes, and what an earlier run left.
        kernel.clear();
        return Ok(());
    }
    here.device = !inner.one_host;
    kernel.put(nft_rules::rules(&here, table), &nft_rules::routes(&here, table), look)?;
    kernel.put_neighbours(&nft_rules::neighbours(&here, table), look)
}

/// Open the device that leads to other hosts, if it is not yet.
fn device(inner: &Arc<OverlayState>) -> Result<(), String> {
    let is_open = || inner.shared.device.read().is_some();
    if is_open() && host::exists(DEVICE) {
        return Ok(());
    }
    // Must be made within the runtime that reads its packets.
    let _inside = inner.thread.enter();
    let device = DeviceBuilder::new().name(DEVICE).mtu(MTU).offload(true).build_async();
    let device = device.map_err(|error| {
        format!("no device for packets between hosts ({error}): /dev/net/tun and the right to administer networks are needed")
    })?;
    let device = Arc::new(device);
    *inner.shared.device.write() = Some(Arc::clone(&device));
    let shared = Arc::clone(&inner.shared);
    inner.spawn(async move {
        let error = tunnel::egress(Arc::clone(&shared), device).await;
        tracing::warn!(%error, "the device for packets between hosts is gone");
        shared.device.write().take();
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use shoal_core::mesh::{Backend, Backends, Options, Route, RouteNetwork, RouteOwner};
    use shoal_core::model::{Pool, ServiceId, Slot};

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
        })
    }

    /// A new service in a network, its virtual address being this.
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
}
