//! Verifies peers against the node keys and roles in the state.

use shoal_model::{KeyDigest, NodeId, NodeKeys, ObjectId, Role};

use super::{ApplyError, State};

/// Why a peer with a valid certificate is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("node {0} is not a member of this cluster")]
    NotMember(NodeId),
    #[error(
        "invalid certificate for node {0}: its key is not registered for that node. If the node was \
         restored from an old backup, leave the cluster and join again"
    )]
    WrongKey(NodeId),
    #[error("node {0} is not a manager")]
    NotManager(NodeId),
}

impl State {
    /// Returns a node's recorded keys, or `None` if it has none yet. A key is recorded when the
    /// node joins and on each certificate renewal. `Write::NodeKeysReset` clears the keys of all
    /// nodes.
    #[must_use]
    pub fn node_keys(&self, node: NodeId) -> Option<&NodeKeys> {
        self.node_keys.get(&node)
    }

    /// Returns the nodes that must renew their certificate to get a recorded key.
    pub fn nodes_without_keys(&self) -> impl Iterator<Item = NodeId> {
        let has_any = self.node_keys.len() < self.nodes.len();
        let nodes = self.nodes.keys().copied().take_while(move |_| has_any);
        nodes.filter(|node| !self.node_keys.contains_key(node))
    }

    /// Checks that the holder of `key` is `node` and has at least the given role. The role in the
    /// certificate is not enough, because a demoted manager still has the CA key.
    ///
    /// # Errors
    /// Returns an error if the node is unknown, has other keys, or is a worker where a manager is
    /// required.
    pub fn verify_peer(&self, node: NodeId, key: &KeyDigest, role: Role) -> Result<(), PeerError> {
        let member = self.nodes.get(&node).ok_or(PeerError::NotMember(node))?;
        if self.node_keys(node).is_some_and(|keys| !keys.contains(key)) {
            return Err(PeerError::WrongKey(node));
        }
        if role == Role::Manager && member.spec.role != Role::Manager {
            return Err(PeerError::NotManager(node));
        }
        Ok(())
    }

    pub(crate) fn record_node_key(
        &mut self,
        node: NodeId,
        proven: KeyDigest,
        issued: KeyDigest,
    ) -> Result<(), ApplyError> {
        let keys = self.node_keys.get(&node).cloned().unwrap_or_else(|| NodeKeys::new(proven));
        let keys = keys.renewed(proven, issued).ok_or(ApplyError::OutOfSequence(ObjectId::Node(node)))?;
        self.node_keys.insert(node, keys);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Command, Write};
    use crate::testkit::state_with_root;

    const NODE: NodeId = NodeId::from_u128(1);

    fn apply(state: &mut State, write: Write) -> Result<(), ApplyError> {
        let command = Command { writes: vec![write], ..Command::default() };
        state.apply(state.applied() + 1, 1, command).map(drop)
    }

    fn renewal(proven: u8, issued: u8) -> Write {
        Write::NodeKey { node: NODE, proven: [proven; 32], issued: [issued; 32] }
    }

    #[test]
    fn node_with_wrong_key_is_rejected_until_keys_are_reset() {
        let mut state = state_with_root(2);
        let verify = |state: &State, key| state.verify_peer(NODE, &[key; 32], Role::Worker);
        assert_eq!((verify(&state, 9), state.nodes_without_keys().count()), (Ok(()), 2));
        apply(&mut state, renewal(1, 2)).unwrap();
        assert_eq!(
            [1, 2, 9].map(|key| verify(&state, key)),
            [Ok(()), Ok(()), Err(PeerError::WrongKey(NODE))]
        );
        assert!(state.nodes_without_keys().eq([NodeId::from_u128(2)]));
        assert!(apply(&mut state, renewal(9, 8)).is_err());
        assert_eq!(State::from_records(state.records()).unwrap().node_keys(NODE), state.node_keys(NODE));
        apply(&mut state, Write::NodeKeysReset).unwrap();
        assert_eq!((verify(&state, 9), state.nodes_without_keys().count()), (Ok(()), 2));
    }

    #[test]
    fn peer_verification_rejects_removed_node_and_worker_claiming_manager_role() {
        let mut state = state_with_root(1);
        apply(&mut state, renewal(1, 1)).unwrap();
        assert_eq!(state.verify_peer(NODE, &[1; 32], Role::Manager), Err(PeerError::NotManager(NODE)));
        apply(&mut state, Write::NodeRemove(NODE)).unwrap();
        assert_eq!(state.verify_peer(NODE, &[1; 32], Role::Worker), Err(PeerError::NotMember(NODE)));
        assert!(apply(&mut state, renewal(1, 2)).is_err() && state.node_keys(NODE).is_none());
    }
}
