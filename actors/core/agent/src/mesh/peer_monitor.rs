//! Monitors the peers that run backends: decides which to probe and which are unreachable.
//!
//! Gossip that a peer is dead only triggers a probe. The peer is excluded from routes only if this
//! node's own probes fail, so no node can take traffic away from another. Time is counted in probe
//! rounds rather than by the clock, so that a process that was suspended does not time out its
//! peers. As in Lifeguard, the timeout grows while this node is slow or many peers seem to fail.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{NodeId, TaskId};

use super::Exclusions;

/// Time between two calls of [`PeerMonitor::round`].
pub const PROBE_ROUND: Duration = Duration::from_millis(250);
/// Rounds between two probes of a peer.
const PROBE_INTERVAL_ROUNDS: u64 = 2;
/// Rounds without a response after which a peer is unreachable.
const UNREACHABLE_AFTER: u64 = 4;
/// Maximum number of rounds that are added to [`UNREACHABLE_AFTER`].
const MARGIN_MAX: u64 = 16;
/// Number of peers that may be overdue at once without adding to the timeout.
const OVERDUE_TOLERATED: usize = 2;
/// Rounds without a response after which a peer is probed only every [`BACKOFF`] rounds.
const BACKOFF_AFTER: u64 = 120;
const BACKOFF: u64 = 8;
/// Rounds for which gossip about a peer is ignored after it responds. Limits the probes that false
/// gossip causes.
const REFUTED_FOR: u64 = 40;
/// Number of peers that all nodes together probe continuously while there is no leader. Gossip
/// covers the rest. With up to 16 nodes, each probes all others.
const MONITORED_IN_CLUSTER: usize = 256;
/// Minimum number of peers that one node probes continuously.
const MONITORED_MIN: usize = 3;
/// Number of peers up to which probes start as soon as there is no leader. With more, their
/// handshakes would compete with the election and with the reconnection to the new leader.
const PEERS_WITHOUT_DELAY: usize = 12;
/// Rounds by which each further peer delays the probes, up to [`DELAY_MAX`].
const DELAY_PER_PEER: usize = 2;
const DELAY_MAX: usize = 60;
/// The timeout is one round longer for this many peers.
const PEERS_PER_TIMEOUT_ROUND: usize = 16;
/// Number of probes per round that all nodes together send to peers that have not just responded.
/// Each may cost a handshake, so without a limit, probes would sustain the overload that fails them.
/// A node may save up its share of [`MONITORED_IN_CLUSTER`] probes.
const DIALS_IN_CLUSTER: usize = 64;
/// Maximum number of peers per round whose probes start because of gossip.
const GOSSIP_PROBES_MAX: usize = 2;
/// Maximum concurrent probes, counted separately for reachable and unreachable peers.
const IN_FLIGHT_MAX: usize = 64;

#[derive(Debug, Default)]
struct Peer {
    addr: String,
    /// Whether gossip reports the peer as dead.
    is_reported: bool,
    suspected: bool,
    /// Whether a client's connection to the peer has failed since its last response.
    has_failed: bool,
    /// Round of the last response.
    responded_at: Option<u64>,
    is_unreachable: bool,
    refuted_until: u64,
    in_flight: bool,
    next_probe: u64,
    /// Round of the first probe since the last response.
    silent_since: Option<u64>,
    stopped_tasks: Vec<TaskId>,
}

impl Peer {
    fn silent_for(&self, round: u64) -> u64 {
        self.silent_since.map_or(0, |since| round - since)
    }

    fn is_suspected(&self) -> bool {
        self.suspected || self.silent_since.is_some()
    }

    /// Returns whether the next probe counts against [`DIALS_IN_CLUSTER`]. The first probes after a
    /// failed connection do not, because clients are waiting for their result.
    fn needs_dial(&self, round: u64) -> bool {
        let is_connected =
            self.silent_since.is_none() && self.responded_at.is_some_and(|at| round < at + BACKOFF_AFTER);
        !is_connected && (!self.has_failed || self.is_unreachable)
    }
}

/// One node's view of the reachability of its peers.
#[derive(Debug)]
pub struct PeerMonitor {
    local: NodeId,
    /// Number of consecutive rounds without a leader.
    leaderless_rounds: usize,
    round: u64,
    /// Rounds that are added to the timeout because this node was slow.
    slowness: u64,
    /// Dials that have not been paid back yet. Each costs the number of nodes, and each round pays
    /// back [`DIALS_IN_CLUSTER`].
    dial_debt: usize,
    peers: BTreeMap<NodeId, Peer>,
}

impl PeerMonitor {
    #[must_use]
    pub const fn new(local: NodeId) -> Self {
        Self { local, leaderless_rounds: 0, round: 0, slowness: 0, dial_debt: 0, peers: BTreeMap::new() }
    }

    /// Sets the nodes that have backends. A node with a new address starts as reachable.
    pub fn set_peers(&mut self, nodes: &BTreeMap<NodeId, &str>) {
        self.peers.retain(|node, peer| nodes.get(node) == Some(&peer.addr.as_str()));
        for (node, addr) in nodes.iter().filter(|(node, _)| **node != self.local) {
            self.peers.entry(*node).or_insert_with(|| Peer { addr: (*addr).to_owned(), ..Peer::default() });
        }
    }

    /// Schedules probes of nodes that gossip reports as dead, unless they recently responded
    /// despite such a report. Has no effect while there is a leader to check such reports.
    pub fn suspect(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.is_reported |= self.round >= peer.refuted_until;
            }
        }
    }

    /// Schedules a probe of `node` after a connection to it has failed or stalled.
    pub fn connection_failed(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            (peer.suspected, peer.has_failed) = (true, true);
        }
    }

    /// Records that a round started late, so that responses may be late too.
    pub fn was_slow(&mut self) {
        self.slowness = (self.slowness + UNREACHABLE_AFTER).min(MARGIN_MAX);
    }

    /// Starts the next round and returns the peers to probe, with their addresses. Each probe must
    /// end with [`Self::responded`] or [`Self::failed`].
    pub fn round(&mut self, has_leader: bool) -> Vec<(NodeId, String)> {
        self.round += 1;
        self.leaderless_rounds = if has_leader { 0 } else { self.leaderless_rounds + 1 };
        let (round, timeout) = (self.round, self.timeout());
        self.slowness = self.slowness.saturating_sub(1);
        self.dial_debt = self.dial_debt.saturating_sub(DIALS_IN_CLUSTER);
        let (monitored, dial_cost) = (self.monitored(), self.cluster_size());
        let follows_gossip = self.leaderless_rounds > self.delay();
        let (mut in_flight, mut gossip_probes) = ([0; 2], 0);
        let mut due = Vec::new();
        for (node, peer) in &mut self.peers {
            if has_leader {
                (peer.stopped_tasks, peer.is_reported) = (Vec::new(), false);
            }
            if follows_gossip && peer.is_reported && !peer.is_suspected() && gossip_probes < GOSSIP_PROBES_MAX
            {
                gossip_probes += 1;
                peer.suspected = true;
            }
            peer.is_unreachable |= peer.silent_for(round) >= timeout;
            if peer.in_flight {
                in_flight[usize::from(peer.is_unreachable)] += 1;
            } else if peer.next_probe <= round && (peer.is_suspected() || monitored.contains(node)) {
                due.push((*node, peer));
            }
        }
        due.sort_by_key(|(_, peer)| peer.next_probe);
        let mut probes = Vec::new();
        for (node, peer) in due {
            let in_flight = &mut in_flight[usize::from(peer.is_unreachable)];
            let cost = if peer.needs_dial(round) { dial_cost } else { 0 };
            if *in_flight < IN_FLIGHT_MAX && (cost == 0 || self.dial_debt < MONITORED_IN_CLUSTER) {
                self.dial_debt += cost;
                *in_flight += 1;
                peer.in_flight = true;
                peer.silent_since.get_or_insert(round);
                peer.next_probe = round
                    + if peer.silent_for(round) < BACKOFF_AFTER { PROBE_INTERVAL_ROUNDS } else { BACKOFF };
                probes.push((node, peer.addr.clone()));
            }
        }
        probes
    }

    fn cluster_size(&self) -> usize {
        if is_injected(Bug::OverloadIgnored) { 1 } else { self.peers.len() + 1 }
    }

    /// Returns the number of rounds without a leader before probes start.
    fn delay(&self) -> usize {
        ((self.cluster_size() - 1).saturating_sub(PEERS_WITHOUT_DELAY) * DELAY_PER_PEER).min(DELAY_MAX)
    }

    /// Returns the number of rounds without a response after which a peer is unreachable.
    fn timeout(&self) -> u64 {
        if is_injected(Bug::OverloadIgnored) {
            return UNREACHABLE_AFTER;
        }
        let is_overdue =
            |peer: &&Peer| !peer.is_unreachable && peer.silent_for(self.round) >= PROBE_INTERVAL_ROUNDS;
        let excess = self.peers.values().filter(is_overdue).count().saturating_sub(OVERDUE_TOLERATED);
        let base = UNREACHABLE_AFTER + (self.peers.len() / PEERS_PER_TIMEOUT_ROUND) as u64;
        base + (self.slowness + excess as u64).min(MARGIN_MAX)
    }

    /// Returns the peers to probe continuously. The first is the next one by ID, so that each peer is
    /// monitored. The others are a different pseudo-random subset on each node, so gossip needs only
    /// a few hops.
    fn monitored(&self) -> Vec<NodeId> {
        const MIXER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        if self.leaderless_rounds <= self.delay() {
            return Vec::new();
        }
        let ring = self.peers.range(self.local..).chain(self.peers.range(..self.local));
        let mut nodes: Vec<NodeId> =
            ring.filter(|(_, it)| !it.is_unreachable).map(|(node, _)| *node).collect();
        if let Some(others) = nodes.get_mut(1..) {
            // With a symmetric distance, nodes would choose each other and form small cliques.
            let salt = self.local.as_u128().wrapping_mul(MIXER);
            others.sort_by_cached_key(|node| (node.as_u128() ^ salt).wrapping_mul(MIXER));
        }
        nodes.truncate((MONITORED_IN_CLUSTER / self.cluster_size()).max(MONITORED_MIN));
        nodes
    }

    /// Records a response, with the tasks that the peer reports as stopped.
    pub fn responded(&mut self, node: NodeId, stopped_tasks: Vec<TaskId>) {
        let dial_cost = self.cluster_size();
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.is_unreachable {
            // The end of a partition is no overload, and the other excluded peers are waiting.
            self.dial_debt = self.dial_debt.saturating_sub(dial_cost * 2);
        }
        if std::mem::take(&mut peer.suspected) {
            peer.refuted_until = self.round + REFUTED_FOR;
        }
        (peer.in_flight, peer.is_reported, peer.is_unreachable) = (false, false, false);
        (peer.silent_since, peer.responded_at, peer.has_failed) = (None, Some(self.round), false);
        peer.stopped_tasks = stopped_tasks;
    }

    /// Records a probe that ended without a response.
    pub fn failed(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.in_flight = false;
        }
    }

    const fn has_leader(&self) -> bool {
        self.leaderless_rounds == 0
    }

    /// Returns whether nothing needs probing, so the next round may start late.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.peers.values().all(|peer| self.has_leader() && !peer.is_suspected())
    }

    /// Returns the backends to avoid, given this node's own stopped tasks. Stopped tasks count only
    /// while there is no leader to remove them from the routes.
    #[must_use]
    pub fn exclusions(&self, stopped_here: &[TaskId]) -> Exclusions {
        let unreachable = self.peers.iter().filter(|(_, peer)| peer.is_unreachable);
        let reports = self.peers.iter().map(|(node, peer)| (*node, peer.stopped_tasks.as_slice()));
        let reports = reports.chain([(self.local, stopped_here)]).filter(|_| !self.has_leader());
        Exclusions {
            nodes: unreachable.map(|(node, _)| *node).collect(),
            tasks: reports.flat_map(|(node, tasks)| tasks.iter().map(move |task| (node, *task))).collect(),
            has_leader: self.has_leader(),
        }
    }
}
