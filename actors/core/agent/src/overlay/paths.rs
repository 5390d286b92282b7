//! Finds the nodes that this node cannot reach, although the rest of the cluster may.
//!
//! A tunnel that carries packets in both directions needs no probe. One that only sends gets a probe at
//! once, and the other paths take turns.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::{Backoff, NodeId};

/// Interval at which one path without traffic is probed.
const ROUTINE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(10));

/// The path to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePath {
    pub node: NodeId,
    /// Whether this node has had packets for it.
    pub has_traffic: bool,
}

/// The packet counters of the tunnel to a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct TunnelCounts {
    /// Includes the dropped packets.
    pub sent: u64,
    pub received: u64,
}

#[derive(Debug)]
struct Fault {
    has_traffic: bool,
    probe_at: Duration,
    retry: Backoff,
}

/// Decides which paths to probe. Times count from its creation.
#[derive(Debug, Default)]
pub struct PathWatch {
    counts: BTreeMap<NodeId, TunnelCounts>,
    faults: BTreeMap<NodeId, Fault>,
    /// The last routine probe, and its node.
    routine: (Duration, Option<NodeId>),
}

impl PathWatch {
    /// Returns the paths to probe now. `members` returns the other nodes, and is rarely called.
    pub fn due(
        &mut self,
        counts: BTreeMap<NodeId, TunnelCounts>,
        members: impl FnOnce() -> Vec<NodeId>,
        now: Duration,
    ) -> Vec<NodePath> {
        let mut due = BTreeMap::new();

        for (node, count) in &counts {
            let before = self.counts.get(node).copied().unwrap_or_default();
            let has_sent = count.sent != before.sent;

            // Only a probe clears a fault, because a path may still carry small packets.
            match self.faults.get_mut(node) {
                Some(fault) => fault.has_traffic |= has_sent,
                None if has_sent && count.received == before.received => drop(due.insert(*node, true)),
                None => {}
            }
        }
        self.counts = counts;

        let retries = self.faults.iter().filter(|(_, fault)| fault.probe_at <= now);
        due.extend(retries.map(|(node, fault)| (*node, fault.has_traffic)));

        if now >= self.routine.0 + ROUTINE_INTERVAL {
            let members = members();
            let later = members.iter().filter(|node| Some(**node) > self.routine.1).min();
            self.routine = (now, later.or_else(|| members.iter().min()).copied());

            if let Some(node) = self.routine.1.filter(|node| !self.faults.contains_key(node)) {
                due.entry(node).or_insert(false);
            }
        }

        due.into_iter().map(|(node, has_traffic)| NodePath { node, has_traffic }).collect()
    }

    /// Records the result of a probe.
    pub fn record(&mut self, NodePath { node, has_traffic }: NodePath, is_blocked: bool, now: Duration) {
        if !is_blocked {
            self.faults.remove(&node);
            return;
        }

        let fault = self.faults.entry(node).or_insert(Fault { has_traffic, probe_at: now, retry: RETRY });
        fault.probe_at = now + fault.retry.next_delay();
    }

    /// Returns the paths whose last probe has failed.
    #[must_use]
    pub fn blocked(&self) -> Vec<NodePath> {
        self.faults
            .iter()
            .map(|(node, fault)| NodePath { node: *node, has_traffic: fault.has_traffic })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_u128(1);
    const BUSY: NodePath = NodePath { node: NODE, has_traffic: true };

    fn due(watch: &mut PathWatch, (sent, received): (u64, u64), second: u64) -> Vec<NodePath> {
        watch.due([(NODE, TunnelCounts { sent, received })].into(), Vec::new, Duration::from_secs(second))
    }

    #[test]
    fn only_a_tunnel_without_replies_is_probed() {
        let mut watch = PathWatch::default();

        assert_eq!(due(&mut watch, (5, 5), 1), []);
        assert_eq!(due(&mut watch, (5, 5), 2), []);
        assert_eq!(due(&mut watch, (9, 5), 3), [BUSY]);
    }

    #[test]
    fn blocked_path_is_retried_until_a_probe_passes() {
        let mut watch = PathWatch::default();
        watch.record(BUSY, true, Duration::ZERO);

        assert_eq!(due(&mut watch, (9, 0), 1), []);
        assert_eq!((due(&mut watch, (9, 1), 2), watch.blocked()), (vec![BUSY], vec![BUSY]));

        watch.record(BUSY, false, Duration::ZERO);
        assert_eq!(watch.blocked(), []);
    }

    #[test]
    fn paths_without_traffic_take_turns() {
        let (mut watch, members) = (PathWatch::default(), [2, 1].map(NodeId::from_u128));

        let probed = (0..=180)
            .flat_map(|second| watch.due(BTreeMap::new(), || members.to_vec(), Duration::from_secs(second)));
        let expected = [1, 2, 1].map(|id| NodePath { node: NodeId::from_u128(id), has_traffic: false });
        assert_eq!(Vec::from_iter(probed), expected);
    }
}
