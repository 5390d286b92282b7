//! Derives the status of a connected node from its engine health and its reachability.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_agent::task::EngineHealth;
use shoal_faults::{Bug, is_injected};
use shoal_model::{NodeCondition, NodeId, NodeState, NodeStatus, StatusReason, Timestamp};
use shoal_state::store::{State, Write};

use super::Dispatcher;

/// Minimum time before the status of a degraded node (one that is connected but has a condition,
/// such as a hung engine) is changed again. Limits the writes that a worker can cause.
const HOLD: Duration = Duration::from_secs(1);
const AWAITING_ENGINE: &str = "waiting for the container engine";

/// Returns the engine health that an earlier session recorded in `conditions`.
pub(super) fn recorded_health(conditions: &BTreeSet<NodeCondition>) -> Option<EngineHealth> {
    let is_recorded = |health: &EngineHealth| health.condition().is_some_and(|it| conditions.contains(&it));
    [EngineHealth::Down, EngineHealth::Hung, EngineHealth::DiskFull].into_iter().find(is_recorded)
}

impl Dispatcher {
    /// Returns a node's status, including uncommitted writes.
    pub(super) fn status<'a>(&'a self, state: &'a State, node: NodeId) -> Option<&'a NodeStatus> {
        self.pending_states.get(&node).or_else(|| Some(&state.node(node)?.status))
    }

    /// Updates the status of a node that is known to be alive.
    pub(super) fn update_status(&mut self, state: &State, node: NodeId, now: Timestamp) {
        let (Some(session), Some(known)) = (self.sessions.get(&node), self.status(state, node)) else {
            return;
        };
        if known.is_connected()
            && !known.conditions.is_empty()
            && known.since <= now
            && now.since(known.since) < HOLD
        {
            return;
        }
        let is_reachable = session.reachability.is_reachable;
        let engine = session
            .engine
            .and_then(EngineHealth::condition)
            .filter(|_| !is_injected(Bug::EngineHealthIgnored));
        let network = (is_reachable == Some(false)).then_some(NodeCondition::Unreachable);
        let conditions: BTreeSet<_> = engine.into_iter().chain(network).collect();
        let status = if conditions.iter().any(|condition| *condition != NodeCondition::DiskFull) {
            NodeStatus::degraded(conditions, now)
        } else if is_reachable.is_none() {
            NodeStatus::new(NodeState::Unknown, StatusReason::None, now)
        } else if session.engine.is_none() && known.state != NodeState::Ready {
            NodeStatus::new(NodeState::Disconnected, AWAITING_ENGINE, now)
        } else if !conditions.is_empty() {
            NodeStatus { conditions, ..NodeStatus::new(NodeState::Ready, StatusReason::None, now) }
        } else {
            NodeStatus::new(NodeState::Ready, "session open", now)
        };
        self.set_status(state, node, status);
    }

    /// Queues a status write unless the node's state and conditions are unchanged. Returns whether
    /// it was queued.
    pub(super) fn set_status(&mut self, state: &State, node: NodeId, status: NodeStatus) -> bool {
        let key = |status: &NodeStatus| (status.state, status.is_degraded(), status.conditions.clone());
        if self.status(state, node).is_none_or(|known| key(known) == key(&status)) {
            return false;
        }
        self.queue_status(node, status);
        true
    }

    pub(super) fn queue_status(&mut self, node: NodeId, status: NodeStatus) {
        self.pending_states.insert(node, status.clone());
        self.pending.states.entry(node).or_default().push(Write::NodeStatus(node, status));
    }
}
