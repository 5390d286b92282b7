//! The rule by which intervals and timeouts grow with the cluster.

use std::time::Duration;

/// Number of nodes up to which all intervals and timeouts have their configured values.
pub const SMALL_CLUSTER: usize = 25;

/// A time that is zero in a small cluster, and grows linearly with each further node.
#[derive(Debug, Clone, Copy)]
pub struct PerNode {
    /// The contribution of each node beyond [`SMALL_CLUSTER`].
    pub step: Duration,
    pub max: Duration,
}

impl PerNode {
    /// Returns the time for a cluster of `nodes`.
    #[must_use]
    pub fn at(self, nodes: usize) -> Duration {
        let excess = u32::try_from(nodes.saturating_sub(SMALL_CLUSTER)).unwrap_or(u32::MAX);
        self.step.saturating_mul(excess).min(self.max)
    }

    /// Returns the number of nodes from which the time no longer grows.
    #[must_use]
    pub const fn nodes_max(self) -> usize {
        SMALL_CLUSTER + self.max.as_micros().div_ceil(self.step.as_micros()) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_grows_only_between_a_small_cluster_and_the_maximum() {
        let time = PerNode { step: Duration::from_millis(10), max: Duration::from_secs(3) };
        let sizes = [3, 25, 50, time.nodes_max() - 1, time.nodes_max(), usize::MAX];
        assert_eq!(sizes.map(|nodes| time.at(nodes).as_millis()), [0, 0, 250, 2_990, 3_000, 3_000]);
    }
}
