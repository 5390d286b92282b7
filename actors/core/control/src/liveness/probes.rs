//! SWIM-style indirect probes of suspected nodes. Selects the probing peers and aggregates their
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::{NodeId, Timestamp};

use super::PeerReport;

/// Maximum number of peers that probe a node in one round.
const PROBERS_MAX: usize = 4;

/// A request for several peers to probe a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// Identifies the probe round.
    pub number: u64,
    /// The node to probe.
    pub node: NodeId,
    /// The peers that should probe it.
    pub ask: Vec<NodeId>,
}

/// The latest probe round for a node.
#[derive(Debug, Clone)]
struct Round {
    number: u64,
    at: Timestamp,
    /// Peers that have not reported yet.
    open: BTreeSet<NodeId>,
    asked: u32,
    reached_by: u32,
    /// Whether a peer reached the node in the previous round. If so, it counts as reached in this
    /// round too, because a busy node may miss one round.
    reached_before: bool,
}

impl Round {
    fn report(&self) -> PeerReport {
        let asked = self.asked;
        let open = u32::try_from(self.open.len()).unwrap_or(u32::MAX);
        let reached_by = if self.reached_before { self.reached_by.max(1) } else { self.reached_by };
        PeerReport { asked, open, reached_by }
    }
}

/// The probe rounds of one leader.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    last: u64,
    rounds: BTreeMap<NodeId, Round>,
}

impl Probes {
    /// Reserves a probe number for use outside the failure detector.
    pub const fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Starts a probe round for `node` unless one began less than `every` ago. Rounds rotate
    /// through `peers`, so an unresponsive peer does not affect every round.
    pub fn ask(
        &mut self,
        node: NodeId,
        peers: &BTreeSet<NodeId>,
        every: Duration,
        now: Timestamp,
    ) -> Option<Probe> {
        let before = self.rounds.get(&node);
        if before.is_some_and(|round| now.since(round.at) < every && round.at <= now) {
            return None;
        }
        let reached_before = before.is_some_and(|round| round.reached_by > 0);
        self.last += 1;
        let others = peers.iter().copied().filter(|peer| *peer != node);
        let count = others.clone().count();
        let first = usize::try_from(self.last).unwrap_or_default() * PROBERS_MAX % count.max(1);
        let open: BTreeSet<NodeId> = others.cycle().skip(first).take(count.min(PROBERS_MAX)).collect();
        let ask: Vec<NodeId> = open.iter().copied().collect();
        let asked = u32::try_from(ask.len()).unwrap_or(u32::MAX);
        let round = Round { number: self.last, at: now, open, asked, reached_by: 0, reached_before };
        self.rounds.insert(node, round);
        Some(Probe { number: self.last, node, ask })
    }

    /// Records a peer's probe result. Duplicates and results of earlier rounds are ignored.
    pub fn record_response(&mut self, from: NodeId, number: u64, node: NodeId, is_responsive: bool) {
        let round = self.rounds.get_mut(&node).filter(|round| round.number == number);
        if let Some(round) = round.filter(|round| round.open.contains(&from)) {
            round.open.remove(&from);
            round.reached_by += u32::from(is_responsive);
        }
    }

    /// Returns the results of the latest round for `node`.
    #[must_use]
    pub fn report(&self, node: NodeId) -> PeerReport {
        self.rounds.get(&node).map_or_else(PeerReport::default, Round::report)
    }

    /// Drops the rounds of nodes that are no longer suspected.
    pub fn keep(&mut self, suspected: &BTreeSet<NodeId>) {
        self.rounds.retain(|node, _| suspected.contains(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_u128(2);
    const EVERY: Duration = Duration::from_millis(500);

    fn peers(numbers: impl IntoIterator<Item = u128>) -> BTreeSet<NodeId> {
        numbers.into_iter().map(NodeId::from_u128).collect()
    }

    fn report(probes: &Probes) -> (u32, u32, u32) {
        let PeerReport { asked, open, reached_by } = probes.report(NODE);
        (asked, open, reached_by)
    }

    #[test]
    fn each_probe_round_asks_different_peers_and_never_the_target_node() {
        let (mut probes, all) = (Probes::default(), peers(1..=9));
        let mut ask = |ms| probes.ask(NODE, &all, EVERY, Timestamp(ms)).map(|probe| probe.ask);
        let (first, second) = (ask(1_000).unwrap(), ask(1_500).unwrap());
        assert_eq!((first.len(), ask(1_999)), (PROBERS_MAX, None));
        let both: BTreeSet<_> = first.into_iter().chain(second).collect();
        assert_eq!(both, peers([1, 3, 4, 5, 6, 7, 8, 9]));
        assert!(ask(10).is_some(), "expected a probe round to start after the clock is set back");
        let unknown = Probes::default().ask(NODE, &peers([2]), EVERY, Timestamp(0)).unwrap();
        assert_eq!(unknown.ask, []);
    }

    #[test]
    fn duplicate_and_unrequested_probe_results_are_ignored() {
        let mut probes = Probes::default();
        let [one, two, other] = [1, 3, 9].map(NodeId::from_u128);
        let probe = probes.ask(NODE, &peers([1, 3]), EVERY, Timestamp(0)).unwrap();
        assert_eq!(report(&probes), (2, 2, 0));
        probes.record_response(one, probe.number, NODE, true);
        probes.record_response(one, probe.number, NODE, true);
        probes.record_response(other, probe.number, NODE, true);
        probes.record_response(two, probe.number + 1, NODE, true);
        assert_eq!(report(&probes), (2, 1, 1));
        probes.record_response(two, probe.number, NODE, false);
        assert_eq!(report(&probes), (2, 0, 1));
    }

    #[test]
    fn node_still_counts_as_reachable_after_one_failed_probe_round() {
        let (mut probes, one) = (Probes::default(), NodeId::from_u128(1));
        let ask =
            |probes: &mut Probes, ms| probes.ask(NODE, &peers([1]), EVERY, Timestamp(ms)).unwrap().number;
        let first = ask(&mut probes, 0);
        probes.record_response(one, first, NODE, true);
        let second = ask(&mut probes, 500);
        assert_eq!(report(&probes), (1, 1, 1));
        probes.record_response(one, second, NODE, false);
        assert_eq!(report(&probes), (1, 0, 1));
        let third = ask(&mut probes, 1_000);
        assert_eq!(report(&probes), (1, 1, 0));
        probes.record_response(one, third, NODE, false);
        assert_eq!(report(&probes), (1, 0, 0));
        probes.keep(&peers([1]));
        assert_eq!(report(&probes), (0, 0, 0));
    }
}
