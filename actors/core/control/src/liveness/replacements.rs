//! Limits the rate at which the tasks of down nodes are replaced, like the node eviction rate of
//! Kubernetes. Many failures at once often have a common cause that soon passes, and replacing all
//! their tasks would overload the remaining nodes.

use std::time::Duration;

use shoal_model::{NodeState, NodeStatus, Timestamp};

/// Number of nodes whose tasks are replaced per [`INTERVAL`], in a cluster of up to 300 nodes.
const BATCH_MIN: usize = 3;
/// A larger cluster replaces one in this many nodes per interval.
const NODES_PER_BATCH_SLOT: usize = 100;
const INTERVAL: Duration = Duration::from_millis(1_500);
/// Minimum wait after the first batch while more than [`OUTAGE_PERCENT`] of the nodes are
/// unresponsive. Nodes whose turn was longer ago do not count.
const OUTAGE_WAIT: Duration = Duration::from_secs(30);
const OUTAGE_PERCENT: usize = 55;

/// The order in which the tasks of down nodes are replaced. It is derived from the nodes' statuses,
/// so a node that has returned delays no later failure.
#[derive(Debug)]
pub struct ReplacementQueue {
    /// When the failure delays of each recently failed node begin, in ascending order.
    turns: Vec<Timestamp>,
    batch: usize,
    is_outage: bool,
    now: Timestamp,
}

/// Returns when the failure delay of a down node begins. A failure time in the future comes from a
/// previous leader's clock, and counts as `now`.
#[must_use]
pub fn replacement_turn(status: &NodeStatus, now: Timestamp) -> Timestamp {
    status.since.min(now).plus(status.replacement_wait)
}

impl ReplacementQueue {
    /// Creates the queue from the status of each node, and whether that node is responsive.
    pub fn new<'a>(nodes: impl Iterator<Item = (&'a NodeStatus, bool)>, now: Timestamp) -> Self {
        let (mut turns, mut total, mut unresponsive) = (Vec::new(), 0, 0);
        for (status, is_responsive) in nodes {
            if status.state == NodeState::Down {
                let turn = replacement_turn(status, now);
                if now.since(turn) >= OUTAGE_WAIT {
                    continue;
                }
                turns.push(turn);
            }
            total += 1;
            unresponsive += usize::from(!is_responsive);
        }
        turns.sort_unstable();
        let is_outage = unresponsive * 100 > total * OUTAGE_PERCENT;
        Self { turns, batch: BATCH_MIN.max(total / NODES_PER_BATCH_SLOT), is_outage, now }
    }

    /// Gives a node that has just failed the first free turn, and returns its
    /// [`NodeStatus::replacement_wait`].
    pub fn push(&mut self) -> Duration {
        let is_held = self.is_outage && self.turns.len() >= self.batch;
        let mut turn = if is_held { self.now.plus(OUTAGE_WAIT) } else { self.now };
        for batch in self.turns.windows(self.batch) {
            if batch[self.batch - 1] <= turn {
                turn = turn.max(batch[0].plus(INTERVAL));
            }
        }
        self.turns.insert(self.turns.partition_point(|other| *other <= turn), turn);
        turn.since(self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the waits in milliseconds of `failed` nodes that fail 100 s after the time zero.
    fn waits(total: usize, down: &[NodeStatus], failed: usize) -> Vec<u128> {
        let ready = NodeStatus::default();
        let others = (down.len()..total).map(|number| (&ready, number >= down.len() + failed));
        let nodes = down.iter().map(|status| (status, false)).chain(others);
        let mut queue = ReplacementQueue::new(nodes, Timestamp(100_000));
        (0..failed).map(|_| queue.push().as_millis()).collect()
    }

    fn down(since: u64, wait: u64) -> NodeStatus {
        let replacement_wait = Duration::from_millis(wait);
        NodeStatus { replacement_wait, ..NodeStatus::new(NodeState::Down, "", Timestamp(since)) }
    }

    #[test]
    fn simultaneous_failures_are_replaced_in_batches() {
        assert_eq!(waits(4, &[], 3), [0, 0, 0]);
        assert_eq!(waits(50, &[], 7), [0, 0, 0, 1_500, 1_500, 1_500, 3_000]);
        assert_eq!(waits(10_000, &[], 1_000).last(), Some(&13_500));
    }

    #[test]
    fn replacement_is_held_when_most_nodes_are_lost_at_once() {
        assert_eq!(waits(7, &[], 4), [0, 0, 0, 30_000]);
        assert_eq!(waits(250, &[], 150).last(), Some(&102_000));
        assert_eq!(waits(250, &vec![down(0, 0); 245], 1), [0], "nodes that failed long ago should not count");
    }

    #[test]
    fn only_a_full_current_batch_delays_a_node() {
        assert_eq!(waits(50, &vec![down(90_000, 0); 9], 1), [0]);
        assert_eq!(waits(50, &vec![down(99_000, 0); 3], 1), [500]);
        assert_eq!(waits(50, &vec![down(99_000, 60_000); 3], 1), [0]);
        assert_eq!(waits(50, &vec![down(3_600_000, 0); 3], 1), [1_500]);
    }
}
