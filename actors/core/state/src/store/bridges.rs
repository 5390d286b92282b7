//! Tracks which nodes may still have host resources for a network: a bridge, rules or routes.
//!
//! A node has these resources from when it gets its first task in the network until the engine
//! releases the last container. If the network is removed before then, it is *retired*: its subnets
//! are not allocated automatically until all those nodes report that they have cleaned up.

use std::sync::Arc;

use shoal_model::{Network, NetworkId, NetworkInfo, NodeId, TaskNetwork};

use super::State;

impl State {
    /// Records that the node has a task or standalone container in these networks.
    pub(crate) fn record_bridges(&mut self, node: NodeId, memberships: &[TaskNetwork]) {
        for membership in memberships {
            self.bridges.entry(membership.network.id).or_default().insert(node);
        }
    }

    /// Retires a removed network if any node may still have host resources for it.
    pub(crate) fn retire(&mut self, network: &Network) {
        if self.bridges.contains_key(&network.id) {
            self.retired.insert(network.id, Arc::new(network.info()));
        }
    }

    /// Records that a node has cleaned up a retired network. Existing networks are ignored because
    /// the node may get a new task in them at any time.
    pub(crate) fn forget_bridge(&mut self, network: NetworkId, node: NodeId) {
        if self.retired.contains_key(&network) {
            self.drop_bridge(network, node);
        }
    }

    /// Drops all records of a node that left the cluster. The node cleans up its own host.
    pub(crate) fn forget_bridges_of(&mut self, node: NodeId) {
        let known: Vec<NetworkId> =
            self.bridges.iter().filter(|(_, nodes)| nodes.contains(&node)).map(|(id, _)| *id).collect();
        known.into_iter().for_each(|network| self.drop_bridge(network, node));
    }

    fn drop_bridge(&mut self, network: NetworkId, node: NodeId) {
        let Some(nodes) = self.bridges.get_mut(&network) else { return };
        nodes.remove(&node);
        if nodes.is_empty() {
            self.bridges.remove(&network);
            self.retired.remove(&network);
        }
    }

    /// Returns the removed networks that some node has not cleaned up yet.
    pub fn retired_networks(&self) -> impl ExactSizeIterator<Item = &Arc<NetworkInfo>> {
        self.retired.values()
    }

    /// Returns the retired networks that this node has not cleaned up yet.
    pub fn retired_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<NetworkInfo>> {
        self.retired_networks().filter(move |network| self.may_have_bridge(network.id, node))
    }

    /// Returns whether the node may have host resources for the network.
    #[must_use]
    pub fn may_have_bridge(&self, network: NetworkId, node: NodeId) -> bool {
        self.bridges.get(&network).is_some_and(|nodes| nodes.contains(&node))
    }
}
