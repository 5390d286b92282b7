//! Open connections: one slot for each peer and protocol, and a list by node, so that a removed node's
//! connections can be closed.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_core::model::NodeId;
use shoal_wire::Protocol;
use tokio::time::Instant;

use crate::server::close;
use crate::transport::Connection;

/// After a failed dial, calls fail at once for this long; doubled with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Slots that are kept; past that the unused ones go.
const SLOTS_MAX: usize = 4096;
/// The pool and the list by node hold each connection.
const HELD_AT_REST: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) node_id: Option<NodeId>,
    pub(crate) addr: SocketAddr,
    pub(crate) protocol: Protocol,
}

/// One connection, or why there is none. Its lock is held across a dial, so that there is one dial at a time; it is this
/// peer's and this protocol's alone.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    pub(crate) connection: Option<Arc<dyn Connection>>,
    failure: Option<(Instant, String)>,
    failures: u32,
}

impl Slot {
    /// The open connection, if there is one.
    pub(crate) fn open(&self) -> Option<Arc<dyn Connection>> {
        self.connection.clone().filter(|c| c.closed().is_none())
    }

    /// Why no dial is tried now.
    pub(crate) fn backs_off(&self) -> Option<String> {
        let (at, why) = self.failure.as_ref()?;
        let wait = BACKOFF_MIN.saturating_mul(1 << self.failures.min(6)).min(BACKOFF_MAX);
        (at.elapsed() < wait).then(|| why.clone())
    }

    pub(crate) fn failed(&mut self, why: String) {
        self.failures = self.failures.saturating_add(1);
        self.failure = Some((Instant::now(), why));
    }

    pub(crate) fn connected(&mut self, connection: Arc<dyn Connection>) {
        *self = Self { connection: Some(connection), failure: None, failures: 0 };
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<BTreeMap<Key, Arc<tokio::sync::Mutex<Slot>>>>);

impl Pool {
    pub(crate) fn slot(&self, key: Key) -> Arc<tokio::sync::Mutex<Slot>> {
        let mut slots = self.0.lock();
        if slots.len() >= SLOTS_MAX && !slots.contains_key(&key) {
            slots.retain(|_, slot| {
                Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|s| s.open().is_some())
            });
        }
        slots.entry(key).or_default().clone()
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Close this protocol's connections that nobody uses now.
    pub(crate) fn close_unused(&self, protocol: Protocol) {
        let slots = self.0.lock();
        for slot in slots.iter().filter(|(key, _)| key.protocol == protocol).map(|(_, slot)| slot) {
            // Whoever dials, or is about to open a stream, holds one of these.
            let Ok(mut slot) = slot.try_lock() else { continue };
            let is_unused = |connection: &mut Arc<dyn Connection>| {
                Arc::strong_count(connection) <= HELD_AT_REST && !connection.is_used()
            };
            if let Some(connection) = slot.connection.take_if(is_unused) {
                connection.close(close::DONE, "unused");
            }
        }
    }
}

/// Connections that this node opened to each other one, the last one last.
#[derive(Debug, Default)]
pub(crate) struct Proven(Mutex<BTreeMap<NodeId, Vec<Weak<dyn Connection>>>>);

impl Proven {
    pub(crate) fn add(&self, node: NodeId, connection: &Arc<dyn Connection>) {
        let mut proven = self.0.lock();
        proven.retain(|_, connections| {
            connections.retain(|connection| connection.strong_count() > 0);
            !connections.is_empty()
        });
        proven.entry(node).or_default().push(Arc::downgrade(connection));
    }

    /// Forgets an address at which the node no longer responds. Idle connections to it may stay
    /// open for many seconds, and would hide the node's new address.
    pub(crate) fn remove(&self, node: NodeId, addr: SocketAddr) {
        if let Some(connections) = self.0.lock().get_mut(&node) {
            connections.retain(|connection| connection.upgrade().is_some_and(|it| it.remote() != addr));
        }
    }

    pub(crate) fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let proven = self.0.lock();
        let mut open = proven.get(&node)?.iter().rev().filter_map(Weak::upgrade);
        open.find(|connection| connection.closed().is_none()).map(|connection| connection.remote())
    }
}

/// Connections with one node for one protocol: one from each end, a second under a new certificate, and some that broke unnoticed.
const OF_ONE_NODE_MAX: usize = 8;

/// How many packets had come on each connection at the last look.
#[derive(Debug, Default)]
pub struct PacketWatch(BTreeMap<usize, u64>);

/// Open connections by node, both those we opened and those we accepted.
#[derive(Debug, Default)]
pub(crate) struct Tracked(Mutex<Connections>);

/// Connections by node; none for callers without a certificate.
type Connections = BTreeMap<Option<NodeId>, Vec<TrackedConnection>>;

/// A connection, and what its other end has shown, DER, one certificate behind the other.
pub(crate) type Shown = (Arc<dyn Connection>, Option<Vec<u8>>);

/// Which end opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opened {
    Here,
    There,
}

#[derive(Debug)]
struct TrackedConnection {
    connection: Arc<dyn Connection>,
    opened: Opened,
    /// Certificates of the other end that are newer than those of the handshake.
    proven: Option<Vec<u8>>,
}

impl Deref for TrackedConnection {
    type Target = Arc<dyn Connection>;

    fn deref(&self) -> &Self::Target {
        &self.connection
    }
}

impl Tracked {
    fn lock(&self) -> parking_lot::MutexGuard<'_, Connections> {
        self.0.lock()
    }

    pub(crate) fn add(&self, node: Option<NodeId>, connection: &Arc<dyn Connection>, opened: Opened) {
        let mut tracked = self.lock();
        let list = tracked.entry(node).or_default();
        list.retain(|c| c.closed().is_none());
        let protocol = connection.protocol();
        let mut same = list.iter().enumerate().filter(|(_, other)| other.protocol() == protocol);
        let (oldest, count) = (same.next().map(|(place, _)| place), same.count() + 1);
        if let Some(oldest) = oldest.filter(|_| count >= OF_ONE_NODE_MAX && node.is_some()) {
            list.remove(oldest).close(close::STALE, "too many connections of one node");
        }
        list.push(TrackedConnection { connection: connection.clone(), opened, proven: None });
    }

    /// An open connection by its id.
    pub(crate) fn find(&self, id: usize) -> Option<Arc<dyn Connection>> {
        let tracked = self.lock();
        let found = tracked.values().flatten().find(|known| known.id() == id);
        found.map(|known| known.connection.clone())
    }

    /// The open connections with other nodes that this one opened.
    pub(crate) fn dialled(&self) -> Vec<Arc<dyn Connection>> {
        let tracked = self.lock();
        let known = tracked.iter().filter(|(node, _)| node.is_some()).flat_map(|(_, list)| list);
        let open = known.filter(|known| known.opened == Opened::Here && known.closed().is_none());
        open.map(|known| known.connection.clone()).collect()
    }

    /// The other end has shown newer certificates.
    pub(crate) fn set_proven(&self, id: usize, certificates: Vec<u8>) {
        // A node's connection with itself may have one id at both ends.
        for known in self.lock().values_mut().flatten().filter(|known| known.id() == id) {
            known.proven = Some(certificates.clone());
        }
    }

    /// Open connections of nodes, each with the newest certificates that its other end has shown.
    pub(crate) fn shown(&self) -> Vec<Shown> {
        let tracked = self.lock();
        let known = tracked.iter().filter(|(node, _)| node.is_some()).flat_map(|(_, list)| list);
        let open = known.filter(|known| known.closed().is_none());
        open.map(|known| (known.connection.clone(), known.proven.clone().or_else(|| known.certificates())))
            .collect()
    }

    /// The nodes from which packets came since `watch` was last used, and when the last one did.
    pub(crate) fn heard(&self, watch: &mut PacketWatch) -> BTreeMap<NodeId, Instant> {
        let before = std::mem::take(&mut watch.0);
        let (mut heard, now) = (BTreeMap::new(), Instant::now());
        for (node, connections) in &*self.lock() {
            let Some(node) = node else { continue };
            for connection in connections.iter().filter(|connection| connection.closed().is_none()) {
                let (id, packets) = (connection.id(), connection.heard());
                if before.get(&id).is_none_or(|known| *known < packets) {
                    let last = connection.last_packet().unwrap_or(now);
                    heard.entry(*node).and_modify(|at| *at = last.max(*at)).or_insert(last);
                }
                watch.0.insert(id, packets);
            }
        }
        heard
    }

    /// Nodes with an open data plane connection that have sent no packet for longer than `limit`.
    pub(crate) fn silent_data_peers(&self, limit: Duration) -> Vec<NodeId> {
        let is_silent = |connection: &TrackedConnection| {
            connection.last_packet().is_some_and(|at| at.elapsed() > limit)
                && connection.closed().is_none()
                && matches!(connection.protocol(), Some(Protocol::Mesh | Protocol::Overlay))
        };
        self.lock()
            .iter()
            .filter(|(_, list)| list.iter().any(is_silent))
            .filter_map(|(node, _)| *node)
            .collect()
    }

    /// How long a packet takes to each node and back, by the fastest of its connections.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let fastest = |list: &Vec<TrackedConnection>| {
            list.iter()
                .filter(|connection| connection.closed().is_none())
                .filter_map(|connection| connection.round_trip())
                .min()
        };
        self.lock().iter().filter_map(|(node, list)| Some(((*node)?, fastest(list)?))).collect()
    }

    /// Close connections under a replaced certificate, which no new call uses, if they had no stream at the last check
    /// either. `unused` holds the ids of those without a stream, from one check to the next. Returns how many are left to
    /// be closed. Connections for gossip end by the idle timeout.
    pub(crate) fn retire(&self, unused: &mut BTreeSet<usize>) -> usize {
        let before = std::mem::take(unused);
        let mut left = 0;
        let mut tracked = self.lock();
        for connections in tracked.values_mut() {
            connections.retain(|TrackedConnection { connection, .. }| {
                if connection.closed().is_some() {
                    return false;
                }
                // The pool, calls and `serve` each hold a connection that they use.
                let is_replaced =
                    Arc::strong_count(connection) == 1 && connection.protocol() != Some(Protocol::Gossip);
                if !is_replaced {
                    return true;
                }
                let is_unused = !connection.is_used();
                if is_unused && before.contains(&connection.id()) {
                    connection.close(close::DONE, "renewed");
                    return false;
                }
                if is_unused {
                    unused.insert(connection.id());
                }
                left += 1;
                true
            });
        }
        tracked.retain(|_, connections| !connections.is_empty());
        left
    }

    pub(crate) fn close(&self, nodes: impl Fn(Option<NodeId>) -> bool, code: u32, why: &str) {
        let mut tracked = self.lock();
        tracked.retain(|node, list| {
            let closes = nodes(*node);
            if closes {
                for connection in list.iter() {
                    connection.close(code, why);
                }
            }
            !closes
        });
    }
}
