//! SWIM-style indirect probes of suspected nodes. Selects the probing peers and aggregates their
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::{NodeId, Timestamp};

use super::PeerReport;

/// Maximum number of peers that probe a node in one round.
const PROBERS_MAX: usize = 4;
/// Number of concurrent rounds in any cluster. Each probe can cost a TLS handshake.
const ROUNDS_MIN: usize = 8;
/// Number of responsive peers that allow one more concurrent round.
const PEERS_PER_ROUND: usize = 16;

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
#[derive(Debug, Clone, Default)]
struct Round {
    number: u64,
    at: Timestamp,
    /// Peers that have not reported yet.
    open: BTreeSet<NodeId>,
    asked: BTreeSet<NodeId>,
    reached_by: u32,
    /// Whether a peer reached the node in the previous round. If so, it counts as reached in this
    /// round too, because a busy node may miss one round.
    reached_before: bool,
    /// Whether at least half of the probes of the previous round failed and none succeeded, so that no
    /// further results are needed.
    failed_before: bool,
}

impl Round {
    /// Returns the results of this round alone.
    fn results(&self) -> PeerReport {
        let [asked, open] = [&self.asked, &self.open].map(|it| u32::try_from(it.len()).unwrap_or(u32::MAX));
        PeerReport { asked, open, reached_by: self.reached_by, is_queued: false }
    }

    fn report(&self) -> PeerReport {
        let PeerReport { asked, open, .. } = self.results();
        let reached_by = if self.reached_before { self.reached_by.max(1) } else { self.reached_by };
        PeerReport { asked, open: if self.failed_before { 0 } else { open }, reached_by, is_queued: false }
    }

    /// Adds probers up to the limit, and returns them. Rounds start at different positions in
    /// `peers`, so an unresponsive peer does not affect every round.
    fn fill(&mut self, node: NodeId, peers: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let missing = PROBERS_MAX - self.asked.len();
        if missing == 0 {
            return Vec::new();
        }
        let others = peers.iter().copied().filter(|peer| *peer != node && !self.asked.contains(peer));
        let count = others.clone().count();
        let first = usize::try_from(self.number).unwrap_or_default() * PROBERS_MAX % count.max(1);
        let added: Vec<NodeId> = others.cycle().skip(first).take(count.min(missing)).collect();
        self.asked.extend(&added);
        self.open.extend(&added);
        added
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

    /// Returns the probes to request from `peers`, and forgets the nodes that are not `suspected`.
    ///
    /// A node gets a new round when its last one began `every` ago. The number of rounds within that
    /// time is limited, and the nodes that have waited longest go first.
    pub fn ask(
        &mut self,
        suspected: &BTreeSet<NodeId>,
        peers: &BTreeSet<NodeId>,
        every: Duration,
        now: Timestamp,
    ) -> Vec<Probe> {
        self.rounds.retain(|node, _| suspected.contains(node));
        let is_current = |at: Timestamp| at <= now && now.since(at) < every;
        let started = suspected.iter().map(|node| (self.rounds.get(node).map(|round| round.at), *node));
        let (current, mut due): (Vec<_>, Vec<_>) = started.partition(|(at, _)| at.is_some_and(is_current));
        due.sort_unstable();
        if !is_injected(Bug::OverloadIgnored) {
            due.truncate((ROUNDS_MIN + peers.len() / PEERS_PER_ROUND).saturating_sub(current.len()));
        }
        for (_, node) in due {
            let last = self.rounds.remove(&node).unwrap_or_default().results();
            let round = Round {
                number: self.next_number(),
                at: now,
                reached_before: last.reached_by > 0,
                failed_before: last.reached_by == 0 && last.asked > 0 && !last.lacks_results(),
                ..Round::default()
            };
            self.rounds.insert(node, round);
        }
        // After an election, peers become available during a round.
        let rounds = self.rounds.iter_mut().filter(|(_, round)| is_current(round.at));
        let probes =
            rounds.map(|(&node, round)| Probe { number: round.number, node, ask: round.fill(node, peers) });
        probes.filter(|probe| !probe.ask.is_empty()).collect()
    }

    /// Records a peer's probe result. Duplicates and results of earlier rounds are ignored.
    pub fn record_response(&mut self, from: NodeId, number: u64, node: NodeId, is_responsive: bool) {
        let round = self.rounds.get_mut(&node).filter(|round| round.number == number);
        if let Some(round) = round.filter(|round| round.open.contains(&from)) {
            round.open.remove(&from);
            round.reached_by += u32::from(is_responsive);
        }
    }

    /// Returns the results of the latest round for a suspected node.
    #[must_use]
    pub fn report(&self, node: NodeId) -> PeerReport {
        self.rounds
            .get(&node)
            .map_or_else(|| PeerReport { is_queued: true, ..PeerReport::default() }, Round::report)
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

    fn ask(probes: &mut Probes, peers: &BTreeSet<NodeId>, ms: u64) -> Option<Probe> {
        probes.ask(&[NODE].into(), peers, EVERY, Timestamp(ms)).pop()
    }

    fn report(probes: &Probes) -> (u32, u32, u32) {
        let PeerReport { asked, open, reached_by, .. } = probes.report(NODE);
        (asked, open, reached_by)
    }

    #[test]
    fn each_probe_round_asks_different_peers_and_never_the_target_node() {
        let (mut probes, all) = (Probes::default(), peers(1..=9));
        let mut asked = |ms| ask(&mut probes, &all, ms).map(|probe| probe.ask);
        let (first, second) = (asked(1_000).unwrap(), asked(1_500).unwrap());
        assert_eq!((first.len(), asked(1_999)), (PROBERS_MAX, None));
        let both: BTreeSet<_> = first.into_iter().chain(second).collect();
        assert_eq!(both, peers([1, 3, 4, 5, 6, 7, 8, 9]));
        assert!(asked(10).is_some(), "expected a probe round to start after the clock is set back");
    }

    #[test]
    fn peers_that_connect_during_a_round_join_it() {
        let mut probes = Probes::default();
        assert_eq!((ask(&mut probes, &peers([2]), 0), probes.report(NODE)), (None, PeerReport::default()));
        assert_eq!(ask(&mut probes, &peers([1, 2]), 10).unwrap().ask, Vec::from_iter(peers([1])));
        assert_eq!(ask(&mut probes, &peers(1..=9), 20).unwrap().ask.len(), PROBERS_MAX - 1);
        assert_eq!((ask(&mut probes, &peers(1..=9), 30), report(&probes)), (None, (4, 4, 0)));
    }

    #[test]
    fn mass_failure_is_probed_within_the_budget_and_in_turn() {
        let (mut probes, suspected, all) = (Probes::default(), peers(100..200), peers(0..32));
        let mut probed = BTreeSet::new();
        for round in 0..10 {
            assert!(probes.report(NodeId::from_u128(199)).is_queued);
            let mut asked = probes.ask(&suspected, &all, EVERY, Timestamp(round * 500));
            asked.extend(probes.ask(&suspected, &all, EVERY, Timestamp(round * 500 + 499)));
            assert_eq!(asked.len(), 10);
            probed.extend(asked.iter().map(|probe| probe.node));
        }
        assert_eq!(probed, suspected);
    }

    #[test]
    fn duplicate_and_unrequested_probe_results_are_ignored() {
        let mut probes = Probes::default();
        let [one, two, other] = [1, 3, 9].map(NodeId::from_u128);
        let probe = ask(&mut probes, &peers([1, 3]), 0).unwrap();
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
        let round = |probes: &mut Probes, ms| ask(probes, &peers([1]), ms).unwrap().number;
        let first = round(&mut probes, 0);
        probes.record_response(one, first, NODE, true);
        let second = round(&mut probes, 500);
        assert_eq!(report(&probes), (1, 1, 1));
        probes.record_response(one, second, NODE, false);
        assert_eq!(report(&probes), (1, 0, 1));
        round(&mut probes, 1_000);
        assert_eq!(report(&probes), (1, 0, 0));
        probes.ask(&peers([1]), &peers([]), EVERY, Timestamp(1_000));
        assert_eq!(report(&probes), (0, 0, 0));
    }
}
