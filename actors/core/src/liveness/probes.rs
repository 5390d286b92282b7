//! Questions to other nodes about one that the leader does not hear, as SWIM's indirect probes. Decides whom to ask and when, and
//! what the answers say together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::PeerReport;
use crate::model::{NodeId, Timestamp};

/// Nodes that are asked about one at once.
const ASKED_MAX: usize = 4;

/// A question to some nodes: does this one answer you?
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// Names the question.
    pub number: u64,
    /// About whom it is.
    pub node: NodeId,
    /// Whom to ask.
    pub ask: Vec<NodeId>,
}

/// The newest question about a node.
#[derive(Debug, Clone)]
struct Round {
    number: u64,
    at: Timestamp,
    /// Those that have not answered yet.
    open: BTreeSet<NodeId>,
    asked: u32,
    hearing: u32,
    /// Whether somebody heard it when the question before was asked. Then it counts as heard this time, too: a busy node that others
    /// hear may answer nobody once.
    heard_before: bool,
}

impl Round {
    fn report(&self) -> PeerReport {
        let asked = self.asked;
        let open = u32::try_from(self.open.len()).unwrap_or(u32::MAX);
        let hearing = if self.heard_before { self.hearing.max(1) } else { self.hearing };
        PeerReport { asked, open, hearing }
    }
}

/// All questions of one leader.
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

    /// The next question about a node, if it is time for one. Each asks other nodes, so that one that cannot answer matters once.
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
        let heard_before = before.is_some_and(|round| round.hearing > 0);
        self.last += 1;
        let others = peers.iter().copied().filter(|peer| *peer != node);
        let count = others.clone().count();
        let first = usize::try_from(self.last).unwrap_or_default() * ASKED_MAX % count.max(1);
        let open: BTreeSet<NodeId> = others.cycle().skip(first).take(count.min(ASKED_MAX)).collect();
        let ask: Vec<NodeId> = open.iter().copied().collect();
        let asked = u32::try_from(ask.len()).unwrap_or(u32::MAX);
        let round = Round { number: self.last, at: now, open, asked, hearing: 0, heard_before };
        self.rounds.insert(node, round);
        Some(Probe { number: self.last, node, ask })
    }

    /// A node answers a question. Counts once, and only for the newest.
    pub fn answered(&mut self, from: NodeId, number: u64, node: NodeId, hears: bool) {
        let round = self.rounds.get_mut(&node).filter(|round| round.number == number);
        if let Some(round) = round.filter(|round| round.open.contains(&from)) {
            round.open.remove(&from);
            round.hearing += u32::from(hears);
        }
    }

    /// What is known of a node that was asked about.
    #[must_use]
    pub fn report(&self, node: NodeId) -> PeerReport {
        self.rounds.get(&node).map_or_else(PeerReport::default, Round::report)
    }

    /// Forget what was asked about nodes that are not in doubt any more.
    pub fn keep(&mut self, in_doubt: &BTreeSet<NodeId>) {
        self.rounds.retain(|node, _| in_doubt.contains(node));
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
        let PeerReport { asked, open, hearing } = probes.report(NODE);
        (asked, open, hearing)
    }

    #[test]
    fn each_round_asks_others_and_never_the_silent_node_itself() {
        let (mut probes, all) = (Probes::default(), peers(1..=9));
        let mut ask = |ms| probes.ask(NODE, &all, EVERY, Timestamp(ms)).map(|probe| probe.ask);
        let (first, second) = (ask(1_000).unwrap(), ask(1_500).unwrap());
        assert_eq!((first.len(), ask(1_999)), (ASKED_MAX, None));
        let both: BTreeSet<_> = first.into_iter().chain(second).collect();
        assert_eq!(both, peers([1, 3, 4, 5, 6, 7, 8, 9]));
        assert!(ask(10).is_some(), "the clock was set back");
        let nobody = Probes::default().ask(NODE, &peers([2]), EVERY, Timestamp(0)).unwrap();
        assert_eq!(nobody.ask, []);
    }

    #[test]
    fn an_answer_counts_once_and_for_its_own_question_alone() {
        let mut probes = Probes::default();
        let [one, two, other] = [1, 3, 9].map(NodeId::from_u128);
        let probe = probes.ask(NODE, &peers([1, 3]), EVERY, Timestamp(0)).unwrap();
        assert_eq!(report(&probes), (2, 2, 0));
        probes.answered(one, probe.number, NODE, true);
        probes.answered(one, probe.number, NODE, true);
        probes.answered(other, probe.number, NODE, true);
        probes.answered(two, probe.number + 1, NODE, true);
        assert_eq!(report(&probes), (2, 1, 1));
        probes.answered(two, probe.number, NODE, false);
        assert_eq!(report(&probes), (2, 0, 1));
    }

    #[test]
    fn who_was_heard_may_answer_nobody_once() {
        let (mut probes, one) = (Probes::default(), NodeId::from_u128(1));
        let ask =
            |probes: &mut Probes, ms| probes.ask(NODE, &peers([1]), EVERY, Timestamp(ms)).unwrap().number;
        let first = ask(&mut probes, 0);
        probes.answered(one, first, NODE, true);
        let second = ask(&mut probes, 500);
        assert_eq!(report(&probes), (1, 1, 1));
        probes.answered(one, second, NODE, false);
        assert_eq!(report(&probes), (1, 0, 1));
        let third = ask(&mut probes, 1_000);
        assert_eq!(report(&probes), (1, 1, 0));
        probes.answered(one, third, NODE, false);
        assert_eq!(report(&probes), (1, 0, 0));
        probes.keep(&peers([1]));
        assert_eq!(report(&probes), (0, 0, 0));
    }
}
