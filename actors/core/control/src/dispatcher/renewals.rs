//! Requests certificate renewals during a CA rotation, and from nodes without a recorded key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::{NodeId, NodeTrust, Timestamp};
use shoal_state::root_rotation::next_step;
use shoal_state::store::{State, Write};

/// Maximum number of concurrent renewals, which limits the signing load on a manager.
const CONCURRENCY_MAX: usize = 20;
/// Timeout for a renewal. The request is repeated after the other nodes have had their turn.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of trust reports (a node's certificate issuer and trusted roots) per command.
const WRITES_MAX: usize = 500;

#[derive(Debug, Default)]
pub(super) struct Renewals {
    /// Trust reports that are not committed yet.
    reported: BTreeMap<NodeId, NodeTrust>,
    /// Nodes that are renewing, with the time of the request.
    requested_at: BTreeMap<NodeId, Timestamp>,
    /// The node that received the last renewal request, used for round-robin order.
    last: Option<NodeId>,
}

impl Renewals {
    /// Records a node's report of its certificate issuer and trusted roots.
    pub(super) fn take(&mut self, node: NodeId, trust: NodeTrust) {
        self.reported.insert(node, trust);
    }

    /// Returns the writes for new trust reports and for the next step of the CA rotation.
    pub(super) fn writes(&mut self, state: &State) -> Vec<Write> {
        self.reported.retain(|node, trust| state.is_trust_changed(*node, trust));
        let trust_changes = self.reported.iter().take(WRITES_MAX);
        let trust_changes = trust_changes.map(|(node, trust)| Write::NodeTrust(*node, trust.clone()));
        trust_changes.chain(next_step(state)).collect()
    }

    /// Returns the connected nodes that should be asked to renew now.
    pub(super) fn due(
        &mut self,
        state: &State,
        has_session: impl Fn(NodeId) -> bool,
        now: Timestamp,
    ) -> Vec<NodeId> {
        let must_renew = |node| state.is_behind(node) || state.node_keys(node).is_none();
        self.requested_at
            .retain(|node, at| must_renew(*node) && at.pending_until(RETRY_AFTER, now).is_some());
        if self.requested_at.len() >= CONCURRENCY_MAX {
            return Vec::new();
        }
        let is_due = |node: &NodeId| {
            has_session(*node) && !self.requested_at.contains_key(node) && !self.reported.contains_key(node)
        };
        let nodes: BTreeSet<_> = state.nodes_behind().chain(state.nodes_without_keys()).collect();
        let (mut later, mut due): (Vec<_>, Vec<_>) =
            nodes.into_iter().filter(is_due).partition(|node| self.last.is_some_and(|last| *node <= last));
        due.append(&mut later);
        due.truncate(CONCURRENCY_MAX.saturating_sub(self.requested_at.len()));
        self.requested_at.extend(due.iter().map(|node| (*node, now)));
        self.last = due.last().copied().or(self.last);
        due
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Node, RotationStage};
    use shoal_state::store::Command;
    use shoal_state::testkit::{root_change, state_with_root};

    use super::*;

    fn apply(state: &mut State, writes: Vec<Write>) {
        state.apply(state.applied() + 1, 1, Command { writes, ..Command::default() }).unwrap();
    }

    /// Records a key for each node, so that only a rotation makes it renew.
    fn with_keys(mut state: State) -> State {
        let keys =
            state.nodes().map(|node| Write::NodeKey { node: node.id, proven: [1; 32], issued: [1; 32] });
        let keys = keys.collect();
        apply(&mut state, keys);
        state
    }

    fn wanted(state: &State) -> NodeTrust {
        state.root_rotation().unwrap().wanted()
    }

    #[test]
    fn certificate_renewals_are_batched_and_not_blocked_by_unresponsive_nodes() {
        let mut state = with_keys(state_with_root(50));
        let mut renewals = Renewals::default();
        assert!(renewals.due(&state, |_| true, Timestamp(0)).is_empty());
        apply(&mut state, vec![root_change(1, Some(2))]);
        let stuck: Vec<NodeId> = renewals.due(&state, |_| true, Timestamp(0));
        assert_eq!(stuck.len(), CONCURRENCY_MAX);
        assert!(
            renewals.due(&state, |_| true, Timestamp(1_000)).is_empty(),
            "expected no further renewals at the concurrency limit"
        );
        let mut now = Timestamp(6_000);
        let mut rounds = 0;
        while state.nodes_behind().len() > stuck.len() {
            for node in renewals.due(&state, |_| true, now) {
                if !stuck.contains(&node) {
                    renewals.take(node, wanted(&state));
                }
            }
            let writes = renewals.writes(&state);
            apply(&mut state, writes);
            now = now.plus(RETRY_AFTER);
            rounds += 1;
            assert!(
                rounds < 5,
                "expected all nodes to renew within 5 rounds, but {} have not",
                state.nodes_behind().len()
            );
        }
        assert!(state.nodes_behind().eq(stuck.iter().copied()));
        // One stuck node never returns and is removed.
        apply(&mut state, vec![Write::NodeRemove(stuck[0])]);
        stuck[1..].iter().for_each(|node| renewals.take(*node, wanted(&state)));
        let writes = renewals.writes(&state);
        apply(&mut state, writes);
        let step = renewals.writes(&state);
        assert!(matches!(step[..], [Write::RootReplace(_)]), "{step:?}");
        apply(&mut state, step);
        assert_eq!(state.root_rotation().unwrap().stage(), RotationStage::DroppingOldRoots);
    }

    #[test]
    fn node_without_recorded_key_is_asked_to_renew_its_certificate() {
        let (mut state, mut renewals) = (state_with_root(2), Renewals::default());
        let [first, second] = [1, 2].map(NodeId::from_u128);
        let record = |node| vec![Write::NodeKey { node, proven: [1; 32], issued: [2; 32] }];
        apply(&mut state, record(first));
        assert_eq!(renewals.due(&state, |_| true, Timestamp(0)), [second]);
        assert_eq!(renewals.due(&state, |_| true, Timestamp(1_000)), []);
        assert_eq!(renewals.due(&state, |_| true, Timestamp(6_000)), [second]);
        apply(&mut state, record(second));
        assert_eq!(renewals.due(&state, |_| true, Timestamp(60_000)), []);
    }

    #[test]
    fn ca_rotation_skips_disconnected_nodes_and_redundant_trust_reports() {
        let mut state = with_keys(state_with_root(3));
        apply(&mut state, vec![root_change(1, Some(2))]);
        let mut renewals = Renewals::default();
        let away = NodeId::from_u128(2);
        assert_eq!(renewals.due(&state, |node| node != away, Timestamp(0)).len(), 2);
        let behind = state.trust_of(away).unwrap();
        renewals.take(away, behind);
        renewals.take(NodeId::from_u128(99), wanted(&state));
        assert_eq!(renewals.writes(&state), []);
        // A node that joins during the rotation is already up to date.
        let new = Node { id: NodeId::from_u128(50), ..Node::default() };
        apply(&mut state, vec![Write::NodeCreate(Box::new(new))]);
        assert_eq!(state.nodes_behind().len(), 3);
    }
}
