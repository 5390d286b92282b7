//! Connection pool with one slot per peer and protocol. Connections are also tracked by node, so
//! that the connections of a removed node can be closed.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_model::version::ShoalVersion;
use shoal_model::{Backoff, KeyDigest, NodeId};
use shoal_wire::Protocol;
use tokio::time::Instant;

use crate::transport::server::{close, identity_of, key_of};
use crate::transport::{Connection, Window};

/// Backoff after a failed dial. Calls fail immediately during the backoff.
const REDIAL: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Slot count at which unused slots are pruned.
const SLOTS_MAX: usize = 4096;
/// Reference count of an idle connection: one in `Pool` and one in `Tracked`.
const IDLE_REF_COUNT: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) node_id: Option<NodeId>,
    pub(crate) addr: SocketAddr,
    pub(crate) protocol: Protocol,
    pub(crate) window: Window,
}

/// An outgoing connection that has completed its hello.
pub(crate) struct Greeted {
    pub(crate) connection: Arc<dyn Connection>,
    /// The version of the connection's format.
    pub(crate) version: ShoalVersion,
}

#[derive(Debug, Clone)]
pub(crate) enum DialFailure {
    Timeout,
    Other(String),
}

/// A pooled connection, or the last dial failure. The slot's lock is held while dialing, so each
/// peer and protocol has at most one dial in progress.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    pub(crate) connection: Option<Arc<dyn Connection>>,
    version: ShoalVersion,
    /// The peer's node ID and the key that it used in the handshake.
    pub(crate) peer: Option<(NodeId, KeyDigest)>,
    failure: Option<(Instant, DialFailure)>,
    failures: u32,
}

impl Slot {
    /// Returns the connection if it is still open.
    pub(crate) fn open(&self) -> Option<Greeted> {
        let connection = self.connection.clone().filter(|c| c.closed().is_none())?;
        Some(Greeted { connection, version: self.version })
    }

    /// Returns the last dial error while the backoff is in effect.
    pub(crate) fn backoff_error(&self) -> Option<DialFailure> {
        let (at, why) = self.failure.as_ref()?;
        let wait = REDIAL.delay_after(self.failures);
        (at.elapsed() < wait).then(|| why.clone())
    }

    pub(crate) fn failed(&mut self, why: DialFailure) {
        self.failures = self.failures.saturating_add(1);
        self.failure = Some((Instant::now(), why));
    }

    pub(crate) fn connected(&mut self, greeted: &Greeted) {
        let connection = Arc::clone(&greeted.connection);
        let peer = identity_of(&*connection).map(|identity| identity.node_id).zip(key_of(&*connection));
        *self =
            Self { connection: Some(connection), version: greeted.version, peer, failure: None, failures: 0 };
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

    /// Removes the idle connections of `protocols`, and returns whether there were any.
    pub(crate) fn release_unused(&self, protocols: &[Protocol]) -> bool {
        let (slots, mut is_released) = (self.0.lock(), false);
        for slot in slots.iter().filter(|(key, _)| protocols.contains(&key.protocol)).map(|(_, slot)| slot) {
            // Skip connections that are in use. A caller that is dialing holds the slot's lock. A
            // caller that is about to open a stream holds a reference to the connection.
            let Ok(mut slot) = slot.try_lock() else { continue };
            let is_unused = |connection: &mut Arc<dyn Connection>| {
                Arc::strong_count(connection) <= IDLE_REF_COUNT && !connection.is_used()
            };
            is_released |= slot.connection.take_if(is_unused).is_some();
        }
        is_released
    }
}

/// Time after its last packet for which a connection proves an address. An idle connection stays open
/// much longer, and would hide the new address of a host that was powered off.
const PROOF_LIFETIME: Duration = Duration::from_secs(15);

/// Outgoing connections per node, oldest first. They provide a verified address for each node.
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

    /// Forgets an address at which the node no longer responds. Idle connections to the old address
    /// may stay open for many seconds, and would otherwise hide the node's new address.
    pub(crate) fn remove(&self, node: NodeId, addr: SocketAddr) {
        if let Some(connections) = self.0.lock().get_mut(&node) {
            connections.retain(|connection| connection.upgrade().is_some_and(|it| it.remote() != addr));
        }
    }

    pub(crate) fn addr_of(&self, node: NodeId) -> Option<SocketAddr> {
        let proven = self.0.lock();
        let mut open = proven.get(&node)?.iter().rev().filter_map(Weak::upgrade);
        let is_recent = |at: Instant| at.elapsed() < PROOF_LIFETIME;
        open.find(|it| it.closed().is_none() && it.last_packet().is_none_or(is_recent)).map(|it| it.remote())
    }
}

/// Maximum connections per node and protocol. The limit allows one connection from each side and
/// another after a certificate renewal. It also leaves room for a few connections that have broken
/// without being detected yet.
const PER_NODE_MAX: usize = 8;

/// Time within which a packet that has arrived is also decrypted and counted.
const PROCESSING_TIME_MAX: Duration = Duration::from_millis(400);

/// The state of the previous check for received packets.
#[derive(Debug, Default)]
pub struct PacketWatch {
    /// Packet counts by connection ID.
    counts: BTreeMap<usize, u64>,
    checked_at: Option<Instant>,
}

/// Open connections by node, both those we opened and those we accepted.
#[derive(Debug, Default)]
pub(crate) struct Tracked(Mutex<Connections>);

/// Connections by node. The key is `None` for clients without a certificate.
type Connections = BTreeMap<Option<NodeId>, Vec<TrackedConnection>>;

/// A connection and the peer's certificate chain as concatenated DER.
pub(crate) type Shown = (Arc<dyn Connection>, Option<Vec<u8>>);

/// Which end opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opened {
    Locally,
    ByPeer,
    /// Opened by a peer whose key is not registered for its node ID.
    ByImpostor,
}

#[derive(Debug)]
struct TrackedConnection {
    connection: Arc<dyn Connection>,
    opened: Opened,
    /// Peer certificates from reauthentication, which supersede those of the handshake.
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
        // An impostor must not evict the connections of the real node.
        let competes = |other: &TrackedConnection| {
            other.protocol() == protocol
                && (other.opened == Opened::ByImpostor) == (opened == Opened::ByImpostor)
        };
        let mut same = list.iter().enumerate().filter(|(_, other)| competes(other));
        let (oldest, count) = (same.next().map(|(position, _)| position), same.count() + 1);
        if let Some(oldest) = oldest.filter(|_| count >= PER_NODE_MAX && node.is_some()) {
            list.remove(oldest).close(close::STALE, "too many connections for one node");
        }
        list.push(TrackedConnection { connection: connection.clone(), opened, proven: None });
    }

    /// Looks up a connection by ID.
    pub(crate) fn find(&self, id: usize) -> Option<Arc<dyn Connection>> {
        let tracked = self.lock();
        let found = tracked.values().flatten().find(|known| known.id() == id);
        found.map(|known| known.connection.clone())
    }

    /// Returns the open outgoing connections to other nodes.
    pub(crate) fn dialled(&self) -> Vec<Arc<dyn Connection>> {
        let tracked = self.lock();
        let known = tracked.iter().filter(|(node, _)| node.is_some()).flat_map(|(_, list)| list);
        let open = known.filter(|known| known.opened == Opened::Locally && known.closed().is_none());
        open.map(|known| known.connection.clone()).collect()
    }

    /// Returns the nodes that have streams on a connection that they opened, with one of `protocols`.
    pub(crate) fn callers(&self, protocols: &[Protocol]) -> Vec<(NodeId, SocketAddr)> {
        let is_active = |known: &&TrackedConnection| {
            known.opened == Opened::ByPeer
                && known.protocol().is_some_and(|protocol| protocols.contains(&protocol))
                && known.closed().is_none()
                && known.is_used()
        };
        let tracked = self.lock();
        tracked
            .iter()
            .filter_map(|(node, list)| Some(((*node)?, list.iter().rfind(is_active)?.remote())))
            .collect()
    }

    /// Records the certificates that the peer presented during reauthentication.
    pub(crate) fn set_proven(&self, id: usize, certificates: Vec<u8>) {
        // Both ends of a node's connection to itself may have the same ID.
        for known in self.lock().values_mut().flatten().filter(|known| known.id() == id) {
            known.proven = Some(certificates.clone());
        }
    }

    /// Returns the open connections with nodes, each with the peer's latest certificates.
    pub(crate) fn shown(&self) -> Vec<Shown> {
        let tracked = self.lock();
        let known = tracked.iter().filter(|(node, _)| node.is_some()).flat_map(|(_, list)| list);
        let open = known.filter(|known| known.closed().is_none());
        open.map(|known| (known.connection.clone(), known.proven.clone().or_else(|| known.certificates())))
            .collect()
    }

    /// Returns the nodes from which packets have arrived since the last call with `watch`, each
    /// with the time of its latest packet.
    pub(crate) fn heard(&self, watch: &mut PacketWatch) -> BTreeMap<NodeId, Instant> {
        let (mut heard, now) = (BTreeMap::new(), Instant::now());
        let (before, checked_at) = (std::mem::take(&mut watch.counts), watch.checked_at.replace(now));
        for (node, connections) in &*self.lock() {
            let Some(node) = node else { continue };
            // Reading the counts is slow, and most nodes of a large cluster have sent nothing new.
            let last_packet = connections.iter().filter_map(|connection| connection.last_packet()).max();
            let is_old =
                last_packet.zip(checked_at).is_some_and(|(at, checked)| at + PROCESSING_TIME_MAX < checked);
            for connection in connections {
                let (id, known) = (connection.id(), before.get(&connection.id()).copied());
                let packets = known.filter(|_| is_old).unwrap_or_else(|| connection.heard());
                if known.is_none_or(|known| known < packets) && connection.closed().is_none() {
                    let last = connection.last_packet().unwrap_or(now);
                    heard.entry(*node).and_modify(|at| *at = last.max(*at)).or_insert(last);
                }
                watch.counts.insert(id, packets);
            }
        }
        heard
    }

    /// Returns the nodes that have an open mesh or overlay connection on which no packet has
    /// arrived for longer than `limit`.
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

    /// Returns the lowest round-trip time to each node across its connections.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let fastest = |list: &Vec<TrackedConnection>| {
            list.iter()
                .filter(|connection| connection.closed().is_none())
                .filter_map(|connection| connection.round_trip())
                .min()
        };
        self.lock().iter().filter_map(|(node, list)| Some(((*node)?, fastest(list)?))).collect()
    }

    /// Closes connections that have left the pool, once they have had no streams for two
    /// consecutive checks. `unused` carries the IDs of idle connections between checks. Returns how
    /// many remain to be closed. Gossip connections are left to the idle timeout.
    pub(crate) fn retire(&self, unused: &mut BTreeSet<usize>) -> usize {
        let before = std::mem::take(unused);
        let mut left = 0;
        let mut tracked = self.lock();
        for connections in tracked.values_mut() {
            connections.retain(|TrackedConnection { connection, .. }| {
                if connection.closed().is_some() {
                    return false;
                }
                // The pool, calls and `serve` each hold a reference, so a count of 1 means that
                // none of them uses the connection.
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
