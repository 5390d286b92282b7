//! Monitors the peers that run backends: decides which to probe and which are unreachable.
//!
//! Gossip that a peer is dead only triggers a probe. The peer is excluded from routes only if this
//! node's own probes fail, so no node can take traffic away from another. Time is counted in probe
//! rounds rather than by the clock, so that a process that was suspended does not time out its
//! peers.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{NodeId, TaskId};

use super::Exclusions;

/// Time between two calls of [`PeerMonitor::round`].
pub const PROBE_ROUND: Duration = Duration::from_millis(250);
/// Rounds between two probes of a peer.
const PROBE_INTERVAL_ROUNDS: u64 = 2;
/// Rounds without a response after which a peer is unreachable.
const UNREACHABLE_AFTER: u64 = 4;
/// Rounds without a response after which a peer is probed only every [`BACKOFF`] rounds.
const BACKOFF_AFTER: u64 = 120;
const BACKOFF: u64 = 8;
/// Rounds for which gossip about a peer is ignored after it responds. Limits the probes that false
/// gossip causes.
const REFUTED_FOR: u64 = 40;
/// Maximum number of peers probed continuously while there is no leader. Gossip covers the rest.
const MONITORED_MAX: usize = 32;
/// Maximum concurrent probes, counted separately for reachable and unreachable peers.
const IN_FLIGHT_MAX: usize = 64;

#[derive(Debug, Default)]
struct Peer {
    addr: String,
    suspected: bool,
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

    fn is_unreachable(&self, round: u64) -> bool {
        self.silent_for(round) >= UNREACHABLE_AFTER
    }

    fn is_suspected(&self) -> bool {
        self.suspected || self.silent_since.is_some()
    }
}

/// One node's view of the reachability of its peers.
#[derive(Debug)]
pub struct PeerMonitor {
    local: NodeId,
    has_leader: bool,
    round: u64,
    peers: BTreeMap<NodeId, Peer>,
}

impl PeerMonitor {
    #[must_use]
    pub const fn new(local: NodeId) -> Self {
        Self { local, has_leader: false, round: 0, peers: BTreeMap::new() }
    }

    /// Sets the nodes that have backends. A node with a new address starts as reachable.
    pub fn set_peers(&mut self, nodes: &BTreeMap<NodeId, &str>) {
        self.peers.retain(|node, peer| nodes.get(node) == Some(&peer.addr.as_str()));
        for (node, addr) in nodes.iter().filter(|(node, _)| **node != self.local) {
            self.peers.entry(*node).or_insert_with(|| Peer { addr: (*addr).to_owned(), ..Peer::default() });
        }
    }

    /// Schedules probes of nodes that gossip reports as dead, unless they recently responded
    /// despite such a report.
    pub fn suspect(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.suspected |= self.round >= peer.refuted_until;
            }
        }
    }

    /// Schedules a probe of `node` after a connection to it has failed or stalled.
    pub fn connection_failed(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.suspected = true;
        }
    }

    /// Starts the next round and returns the peers to probe, with their addresses. Each probe must
    /// end with [`Self::responded`] or [`Self::failed`].
    pub fn round(&mut self, has_leader: bool) -> Vec<(NodeId, String)> {
        self.round += 1;
        self.has_leader = has_leader;
        let round = self.round;
        let monitored = self.monitored();
        let mut in_flight = [0; 2];
        let mut due = Vec::new();
        for (node, peer) in &mut self.peers {
            if has_leader {
                peer.stopped_tasks = Vec::new();
            }
            if peer.in_flight {
                in_flight[usize::from(peer.is_unreachable(round))] += 1;
            } else if peer.next_probe <= round && (peer.is_suspected() || monitored.contains(node)) {
                due.push((*node, peer));
            }
        }
        due.sort_by_key(|(_, peer)| peer.next_probe);
        let mut probes = Vec::new();
        for (node, peer) in due {
            let in_flight = &mut in_flight[usize::from(peer.is_unreachable(round))];
            if *in_flight < IN_FLIGHT_MAX {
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

    /// Returns the peers to probe continuously. Each node monitors a different pseudo-random
    /// subset, so gossip needs only a few hops.
    fn monitored(&self) -> Vec<NodeId> {
        const MIXER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        if self.has_leader {
            return Vec::new();
        }
        let reachable = self.peers.iter().filter(|(_, peer)| !peer.is_unreachable(self.round));
        let mut nodes: Vec<NodeId> = reachable.map(|(node, _)| *node).collect();
        nodes.sort_by_cached_key(|node| (node.as_u128() ^ self.local.as_u128()).wrapping_mul(MIXER));
        nodes.truncate(MONITORED_MAX);
        nodes
    }

    /// Records a response, with the tasks that the peer reports as stopped.
    pub fn responded(&mut self, node: NodeId, stopped_tasks: Vec<TaskId>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if std::mem::take(&mut peer.suspected) {
            peer.refuted_until = self.round + REFUTED_FOR;
        }
        peer.in_flight = false;
        peer.silent_since = None;
        peer.stopped_tasks = stopped_tasks;
    }

    /// Records a probe that ended without a response.
    pub fn failed(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.in_flight = false;
        }
    }

    /// Returns whether nothing needs probing, so the next round may start late.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.peers.values().all(|peer| self.has_leader && !peer.is_suspected())
    }

    /// Returns the backends to avoid, given this node's own stopped tasks. Stopped tasks count only
    /// while there is no leader to remove them from the routes.
    #[must_use]
    pub fn exclusions(&self, stopped_here: &[TaskId]) -> Exclusions {
        let unreachable = self.peers.iter().filter(|(_, peer)| peer.is_unreachable(self.round));
        let reports = self.peers.iter().map(|(node, peer)| (*node, peer.stopped_tasks.as_slice()));
        let reports = reports.chain([(self.local, stopped_here)]).filter(|_| !self.has_leader);
        Exclusions {
            nodes: unreachable.map(|(node, _)| *node).collect(),
            tasks: reports.flat_map(|(node, tasks)| tasks.iter().map(move |task| (node, *task))).collect(),
            keep_last: self.has_leader,
        }
    }
}
