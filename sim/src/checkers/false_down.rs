//! Checks that no healthy node is marked down.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{NodeId, NodeState};
use shoal_state::store::State;
use tokio::time::Instant;

/// Time after the last fault during which a node may still be marked down.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

pub struct FalseDownChecker {
    time_scale: TimeScale,
    known: BTreeMap<NodeId, NodeState>,
    index: u64,
}

impl FalseDownChecker {
    #[must_use]
    pub fn new(time_scale: TimeScale) -> Self {
        Self { time_scale, known: BTreeMap::new(), index: 0 }
    }

    /// Checks a manager's state. `fault_free_since` is when the last fault ended, or `None` while a
    /// fault is active.
    pub fn observe(&mut self, state: &State, fault_free_since: Option<Instant>) -> Vec<String> {
        if state.applied() <= self.index {
            return Vec::new();
        }
        self.index = state.applied();
        let calm = fault_free_since.is_some_and(|since| since.elapsed() > self.time_scale.of(GRACE_PERIOD));
        let mut found = Vec::new();
        for node in state.nodes() {
            let before = self.known.insert(node.id, node.status.state);
            if calm && node.status.state == NodeState::Down && before != Some(NodeState::Down) {
                found.push(format!("{} was marked down although it is healthy", node.hostname()));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Node, NodeStatus};
    use shoal_state::store::{Command, Write};

    use super::*;

    fn state(life: NodeState) -> State {
        let status = NodeStatus { state: life, ..NodeStatus::default() };
        let node = Node { id: NodeId::from_u128(1), status, ..Node::default() };
        let mut state = State::default();
        let writes = vec![Write::NodeCreate(Box::new(node))];
        state.apply(1, 1, Command { writes, ..Command::default() }).expect("the command should apply");
        state
    }

    #[tokio::test(start_paused = true)]
    async fn marking_a_node_down_is_a_violation_only_if_there_was_no_recent_fault() {
        let long_ago = Instant::now();
        tokio::time::advance(GRACE_PERIOD * 2).await;
        let violations =
            |life, calm| FalseDownChecker::new(TimeScale::DEFAULT).observe(&state(life), calm).len();
        assert_eq!(violations(NodeState::Down, Some(long_ago)), 1);
        assert_eq!(violations(NodeState::Down, Some(Instant::now())), 0);
        assert_eq!(violations(NodeState::Down, None), 0);
        assert_eq!(violations(NodeState::Ready, Some(long_ago)), 0);
    }
}
