//! Proposal IDs that are unique across nodes and restarts.

use std::sync::atomic::{AtomicU64, Ordering};

use shoal_model::NodeId;

/// Generates 128-bit proposal IDs. The upper half is derived from the node ID, and the lower half
/// is a counter with a random initial value. That value comes from `LogStore::start_id` instead of
/// `RaftConfig::seed`, which may be the same after a restart.
#[derive(Debug)]
pub(crate) struct ProposalIds {
    node: u64,
    next: AtomicU64,
}

impl ProposalIds {
    /// Creates a generator. `start` must be random for each daemon start.
    pub(crate) fn new(node: NodeId, start: u64) -> Self {
        let folded = (node.as_u128() >> 64) as u64 ^ node.as_u128() as u64;
        Self { node: folded, next: AtomicU64::new(start) }
    }

    pub(crate) fn next(&self) -> u128 {
        u128::from(self.node) << 64 | u128::from(self.next.fetch_add(1, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_across_proposals_restarts_and_nodes() {
        let mut seen = std::collections::BTreeSet::new();
        for node in 1..4 {
            for start in [0, 1 << 20, u64::MAX - 5000] {
                let ids = ProposalIds::new(NodeId::from(node), start);
                assert!((0..1000).all(|_| seen.insert(ids.next())));
            }
        }
    }
}
