//! Finds the node that has a tunnel address, for the connections between proxies.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use shoal_model::NodeId;

/// Returns all known members of the cluster with their addresses.
pub type Members = Box<dyn Fn() -> Vec<(NodeId, SocketAddr)> + Send + Sync>;

#[derive(Debug, Clone, Copy)]
struct Node {
    id: NodeId,
    advertised: SocketAddr,
    /// The address from which the node has last opened a tunnel stream.
    seen_at: Option<SocketAddr>,
}

/// The nodes that have backends or have sent packets, by tunnel address. An entry outlives its node's
/// routes, because connections survive an interruption.
pub(super) struct Nodes {
    known: Mutex<BTreeMap<IpAddr, Node>>,
    members: Members,
}

impl Nodes {
    pub(super) fn new(members: Members) -> Self {
        Self { known: Mutex::default(), members }
    }

    fn update(&self, id: NodeId, addr: SocketAddr, change: impl FnOnce(&mut Node)) {
        let (mut known, new) = (self.known.lock(), Node { id, advertised: addr, seen_at: None });
        let node = known.entry(id.tunnel_address().into()).or_insert(new);
        if node.id != id {
            *node = new;
        }
        change(node);
    }

    pub(super) fn advertise(&self, id: NodeId, addr: SocketAddr) {
        self.update(id, addr, |node| node.advertised = addr);
    }

    pub(super) fn see(&self, id: NodeId, addr: SocketAddr) {
        self.update(id, addr, |node| node.seen_at = Some(addr));
    }

    pub(super) fn seen_at(&self, id: NodeId) -> Option<SocketAddr> {
        self.known.lock().get(&id.tunnel_address().into()).filter(|node| node.id == id)?.seen_at
    }

    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> + use<> {
        (self.members)().into_iter().map(|(id, _)| id)
    }

    pub(super) fn find(&self, address: IpAddr) -> Option<(NodeId, SocketAddr)> {
        let known = self.known.lock().get(&address).map(|node| (node.id, node.advertised));
        // After a restart, a local task may be the first to send on a connection from a node without
        // backends.
        known.or_else(|| {
            let (id, addr) = (self.members)().into_iter().find(|(id, _)| address == id.tunnel_address())?;
            self.advertise(id, addr);
            Some((id, addr))
        })
    }

    /// Forgets the nodes for which `is_member` is false, and returns the others.
    pub(super) fn retain(&self, is_member: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut known = self.known.lock();
        known.retain(|_, node| is_member(node.id));
        known.values().map(|node| node.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_in_routes_streams_and_the_membership() {
        let [routed, seen, member, unknown] = [1, 2, 3, 4].map(NodeId::from_u128);
        let addr = |host| SocketAddr::from(([192, 0, 2, host], 2377));
        let nodes = Nodes::new(Box::new(move || vec![(member, addr(3))]));
        nodes.advertise(routed, addr(1));
        nodes.see(routed, addr(11));
        nodes.see(seen, addr(2));
        let find = |node: NodeId| nodes.find(node.tunnel_address().into());
        assert_eq!(find(routed), Some((routed, addr(1))));
        assert_eq!(nodes.seen_at(routed), Some(addr(11)));
        assert_eq!(
            (find(seen), find(member), find(unknown)),
            (Some((seen, addr(2))), Some((member, addr(3))), None)
        );
        assert_eq!(nodes.retain(|node| node != seen), [routed, member]);
    }
}
