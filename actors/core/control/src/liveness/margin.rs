//! The time that the leader adds to its timeouts while it has reason to distrust them. This adapts
//! the local health multiplier of Lifeguard (Dadgar, Phillips and Currey, 2018).

use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::cluster_size::PerNode;
use shoal_model::time_scale::TimeScale;

const MARGIN_MAX: Duration = Duration::from_secs(4);
/// Timers that are late by less than this are normal.
const LATE_MIN: Duration = Duration::from_millis(50);
/// Ratio of the margin to the delay of a timer. A probe passes the queues of several threads.
const LATE_FACTOR: u32 = 4;
/// The margin for a late timer shrinks by one second in this many seconds.
const DECAY_DIVISOR: u32 = 2;
/// Number of nodes that may be overdue within [`OVERDUE_WINDOW`] without a common cause. Packet loss
/// alone thus does not slow down the detection in a small cluster.
const OVERDUE_TOLERATED: usize = 5;
const MARGIN_PER_OVERDUE_NODE: Duration = Duration::from_millis(100);
/// Most nodes of a large cluster are not connected to each other, so probes need handshakes.
const SIZE_MARGIN: PerNode = PerNode { step: Duration::from_millis(20), max: Duration::from_secs(1) };
/// Time for which a node that was overdue adds to the margin.
pub(super) const OVERDUE_WINDOW: Duration = Duration::from_secs(10);

/// Computes the margin from the leader's own delays, the number of overdue nodes and the cluster's size.
#[derive(Debug, Clone, Default)]
pub(super) struct Margin {
    for_late_timers: Duration,
    pub(super) total: Duration,
}

impl Margin {
    /// Updates the margin for a tick that was `late`, `elapsed` after the previous one. `overdue`
    /// of the `nodes` that are not down were overdue within [`OVERDUE_WINDOW`].
    pub(super) fn update(
        &mut self,
        elapsed: Duration,
        late: Duration,
        (overdue, nodes): (usize, usize),
        scale: TimeScale,
    ) {
        let most = if is_injected(Bug::OverloadIgnored) { Duration::ZERO } else { scale.of(MARGIN_MAX) };
        let added = if late < scale.of(LATE_MIN) { Duration::ZERO } else { late.saturating_mul(LATE_FACTOR) };
        self.for_late_timers =
            self.for_late_timers.saturating_sub(elapsed / DECAY_DIVISOR).max(added).min(most);
        let excess = u32::try_from(overdue.saturating_sub(OVERDUE_TOLERATED)).unwrap_or(u32::MAX);
        let for_overdue = MARGIN_PER_OVERDUE_NODE.saturating_mul(excess);
        let for_nodes = scale.of((SIZE_MARGIN.at(nodes) + for_overdue).min(MARGIN_MAX));
        self.total = self.for_late_timers.saturating_add(for_nodes).min(most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn margin_grows_with_late_timers_and_overdue_nodes_and_decays() {
        let mut margin = Margin::default();
        for (elapsed, late, overdue, expected) in [
            (100, 49, 5, 0),
            (100, 0, 8, 300),
            (100, 200, 0, 800),
            (1_000, 0, 0, 300),
            (1_000, 0, 0, 0),
            (100, 60_000, 1_000, 4_000),
            (8_000, 0, 0, 0),
        ] {
            let [elapsed, late] = [elapsed, late].map(Duration::from_millis);
            margin.update(elapsed, late, (overdue, 25), TimeScale::DEFAULT);
            assert_eq!(margin.total.as_millis(), expected, "{late:?} late, {overdue} overdue");
        }
        for (nodes, expected) in [(50, 500), (10_000, 1_000)] {
            margin.update(Duration::ZERO, Duration::ZERO, (0, nodes), TimeScale::DEFAULT);
            assert_eq!(margin.total.as_millis(), expected, "{nodes} nodes");
        }
    }
}
