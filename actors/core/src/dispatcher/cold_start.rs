//! Marks the nodes that have not returned after a restart of the whole cluster.

use std::collections::BTreeSet;

use super::Dispatcher;
use crate::model::{NodeId, NodeState, NodeStatus, Timestamp};
use crate::store::State;

#[derive(Debug, Default)]
pub(super) struct ColdStart {
    began: Timestamp,
    /// The nodes that have not opened a session in this term. Empty unless it began cold.
    pub(super) missing: BTreeSet<NodeId>,
}

impl Dispatcher {
    /// Declares that this manager has known no leader since its process started.
    pub fn start_cold(&mut self, state: &State, now: Timestamp) {
        self.cold_start = ColdStart { began: now, missing: state.nodes().map(|node| node.id).collect() };
    }

    /// Gives the grace period to the nodes that were already down, or restarts it.
    pub(super) fn mark_missing(&mut self, state: &State, now: Timestamp) {
        let ColdStart { began, missing } = &self.cold_start;
        let unmarked = missing.iter().filter_map(|&node| {
            let status = self.status(state, node).filter(|status| status.state == NodeState::Down)?;
            let is_marked = status.is_missing_after_cold_start() && status.since >= *began;
            (!is_marked).then(|| (node, NodeStatus::missing_after_cold_start(&status.conditions(), now)))
        });
        for (node, status) in unmarked.collect::<Vec<_>>() {
            self.queue_status(node, status);
        }
    }
}
