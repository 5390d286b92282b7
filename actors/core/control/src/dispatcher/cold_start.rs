//! Marks the nodes that have not reconnected after a cold start (a restart of the whole cluster).

use std::collections::BTreeSet;

use shoal_model::{NodeId, NodeState, NodeStatus, Timestamp};
use shoal_state::store::State;

use super::Dispatcher;
use crate::liveness::replacement_turn;

#[derive(Debug, Default)]
pub(super) struct ColdStart {
    started_at: Timestamp,
    /// Nodes that have not opened a session in this term. Empty unless the term began with a cold
    /// start.
    pub(super) missing: BTreeSet<NodeId>,
}

impl Dispatcher {
    /// Begins a cold start. Called if this manager has seen no leader since its process started.
    pub fn start_cold_start_grace(&mut self, state: &State, now: Timestamp) {
        self.cold_start = ColdStart { started_at: now, missing: state.nodes().map(|node| node.id).collect() };
    }

    /// Marks down nodes as missing after the cold start, which restarts the grace period before
    /// their tasks are replaced. Nodes that were already marked in this cold start are skipped.
    pub(super) fn mark_missing(&mut self, state: &State, now: Timestamp) {
        let ColdStart { started_at, missing } = &self.cold_start;
        let unmarked = missing.iter().filter_map(|&node| {
            let status = self.status(state, node).filter(|status| status.state == NodeState::Down)?;
            let is_marked = status.is_missing_after_cold_start() && status.since >= *started_at;
            // The node keeps its place in the queue of replacements.
            let replacement_wait = replacement_turn(status, now).since(now);
            let missing = NodeStatus::missing_after_cold_start(&status.conditions, now);
            (!is_marked).then_some((node, NodeStatus { replacement_wait, ..missing }))
        });
        for (node, status) in unmarked.collect::<Vec<_>>() {
            self.queue_status(node, status);
        }
    }
}
