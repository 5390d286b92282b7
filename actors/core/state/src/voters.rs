//! Keeps the Raft voters in line with the node roles that the user has set.

use std::collections::BTreeMap;

use shoal_model::{ManagerStatus, Node, NodeId, ObjectId, Role};

use crate::store::{Expect, State, Write};

/// An action that reconciles the Raft voters with the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChange {
    /// Remove a demoted or deleted node from the voters.
    Remove(NodeId),
    /// Record a node's voter status in the state.
    Record(Box<Write>),
}

/// Compares Raft's voters and their addresses with the nodes in the state.
///
/// This never adds a voter: a node requests that itself once it has a manager certificate. The
/// result lists every voter to remove, but always leaves at least one voter. The caller tries them
/// one at a time. Listing only the first would not be enough, because it may be needed for quorum
/// until another, permanently lost voter has been removed.
#[must_use]
pub fn decide(state: &State, voters: &BTreeMap<NodeId, String>) -> Vec<VoterChange> {
    let mut actions = Vec::new();
    for node in state.nodes() {
        let voter = voters.get(&node.id).map(|addr| ManagerStatus { addr: addr.clone() });
        if node.manager != voter {
            actions.push(VoterChange::Record(Box::new(Write::NodeManager(node.id, voter))));
        }
    }
    let unwanted =
        voters.keys().filter(|id| state.node(**id).is_none_or(|node| node.spec.role == Role::Worker));
    actions.extend(unwanted.take(voters.len().saturating_sub(1)).map(|id| VoterChange::Remove(*id)));
    actions
}

/// Returns how many of `voters` managers can fail without losing the quorum.
#[must_use]
pub const fn tolerated(voters: usize) -> usize {
    voters.saturating_sub(1) / 2
}

/// Returns whether `reachable` voters are a majority of the `remaining` ones.
#[must_use]
pub const fn keeps_quorum(remaining: usize, reachable: usize) -> bool {
    remaining > 0 && reachable > remaining / 2
}

/// Returns the nodes that have the manager role, except `node`.
pub fn other_managers(state: &State, node: NodeId) -> impl Iterator<Item = &Node> {
    let nodes = state.nodes().map(|other| &**other);
    nodes.filter(move |other| other.id != node && other.spec.role == Role::Manager)
}

/// Returns the preconditions of the demotion of `node`. Two concurrent demotions could each keep the
/// quorum, yet lose it together, so all other managers must be unchanged.
pub fn demotion_preconditions(state: &State, node: NodeId) -> impl Iterator<Item = Expect> {
    other_managers(state, node).map(|it| Expect::SpecVersion(ObjectId::Node(it.id), it.meta.spec_version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Command;

    fn state(roles: &[(u128, Role)]) -> State {
        let mut state = State::default();
        let writes = roles
            .iter()
            .map(|(id, role)| {
                let mut node = Node { id: NodeId::from_u128(*id), role: *role, ..Node::default() };
                node.spec.role = *role;
                Write::NodeCreate(Box::new(node))
            })
            .collect();
        state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
        state
    }

    fn voters(ids: &[u128]) -> BTreeMap<NodeId, String> {
        ids.iter().map(|id| (NodeId::from_u128(*id), format!("10.0.0.{id}:2377"))).collect()
    }

    #[test]
    fn demoted_manager_is_removed_from_voters() {
        let state = state(&[(1, Role::Manager), (2, Role::Worker)]);
        let actions = decide(&state, &voters(&[1, 2]));
        assert!(actions.contains(&VoterChange::Remove(NodeId::from_u128(2))), "{actions:?}");
    }

    #[test]
    fn deleted_node_is_removed_from_voters() {
        let actions = decide(&state(&[(1, Role::Manager)]), &voters(&[1, 9]));
        assert!(actions.contains(&VoterChange::Remove(NodeId::from_u128(9))), "{actions:?}");
    }

    #[test]
    fn non_managers_are_removed_from_voters_until_one_voter_remains() {
        let state = state(&[(1, Role::Worker), (2, Role::Manager)]);
        let removed = |ids: &[u128]| {
            let actions = decide(&state, &voters(ids)).into_iter();
            actions.filter(|action| matches!(action, VoterChange::Remove(_))).count()
        };
        assert_eq!((removed(&[1, 2, 9]), removed(&[1, 9]), removed(&[1])), (2, 1, 0));
    }

    #[test]
    fn last_voter_is_never_removed() {
        let actions = decide(&state(&[(1, Role::Worker)]), &voters(&[1]));
        assert!(!actions.iter().any(|a| matches!(a, VoterChange::Remove(_))), "{actions:?}");
    }

    #[test]
    fn voter_address_is_recorded_in_state() {
        let actions = decide(&state(&[(1, Role::Manager)]), &voters(&[1]));
        let voter = Some(ManagerStatus { addr: "10.0.0.1:2377".into() });
        assert_eq!(actions, [VoterChange::Record(Box::new(Write::NodeManager(NodeId::from_u128(1), voter)))]);
    }

    #[test]
    fn quorum_requires_reachable_majority() {
        assert!(keeps_quorum(2, 2) && !keeps_quorum(2, 1) && keeps_quorum(1, 1) && !keeps_quorum(0, 0));
        assert_eq!([1, 2, 3, 4, 5, 7].map(tolerated), [0, 0, 1, 1, 2, 3]);
    }
}
