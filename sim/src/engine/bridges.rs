//! Bridge networks of a simulated engine. Like Docker, the engine rejects overlapping subnets and
//! keeps unused bridges until they are removed explicitly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use shoal_agent::task::ControllerError;
use shoal_model::{NetworkId, NetworkInfo, NodeId, TaskNetwork};

/// Address range from which clients choose explicit subnets.
pub(crate) const NAMED_RANGES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 9, 0, 0), 16);

#[derive(Default)]
pub struct Bridges {
    by_network: BTreeMap<NetworkId, Bridge>,
    /// Violations in which a subnet was reassigned while the same node still used it.
    violations: Vec<String>,
}

struct Bridge {
    network: Arc<NetworkInfo>,
    /// The node whose task first needed the bridge, or `None` for a standalone container.
    node: Option<NodeId>,
}

fn overlap(one: &NetworkInfo, other: &NetworkInfo) -> bool {
    let intersects = |a: IpNet, b: IpNet| a.contains(&b.network()) || b.contains(&a.network());
    one.pools.iter().any(|one| other.pools.iter().any(|other| intersects(one.subnet, other.subnet)))
}

fn is_named(network: &NetworkInfo) -> bool {
    network.pools.iter().any(|pool| IpNet::V4(NAMED_RANGES).contains(&pool.subnet))
}

impl Bridges {
    /// Creates the bridges for a container. If a new subnet overlaps that of an existing bridge,
    /// first removes the bridges that are no longer needed.
    ///
    /// # Errors
    /// Returns an error if a needed bridge still uses the subnet.
    pub fn create(
        &mut self,
        memberships: &[TaskNetwork],
        node: Option<NodeId>,
        needed: impl Fn(NetworkId) -> bool,
    ) -> Result<(), ControllerError> {
        for membership in memberships {
            let network = &membership.network;
            if self.by_network.contains_key(&network.id) {
                continue;
            }
            let in_the_way = |bridge: &Bridge| overlap(&bridge.network, network);
            if self.by_network.values().any(in_the_way) {
                self.by_network.retain(|id, _| needed(*id));
            }
            if let Some(other) = self.by_network.values().find(|bridge| in_the_way(bridge)) {
                let name = &other.network.name;
                // An overlap is legitimate if the existing bridge was created before the node
                // rejoined the cluster, or if a client chose the subnet explicitly.
                if node.is_some() && other.node == node && !is_named(network) {
                    let violation =
                        format!("network {:?} was assigned a subnet that {name:?} still uses", network.name);
                    self.violations.push(violation);
                }
                let reason = format!("simulated: pool overlaps with that of {name}");
                return Err(ControllerError::Unavailable(reason));
            }
            self.by_network.insert(network.id, Bridge { network: Arc::clone(network), node });
        }
        Ok(())
    }

    /// Removes unneeded bridges and returns the network IDs of the remaining bridges.
    pub fn prune(&mut self, needed: impl Fn(NetworkId) -> bool) -> BTreeSet<NetworkId> {
        self.by_network.retain(|id, _| needed(*id));
        self.by_network.keys().copied().collect()
    }

    /// Returns the networks that have a bridge.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<NetworkInfo>> {
        self.by_network.values().map(|bridge| &bridge.network)
    }

    /// Returns and clears the recorded violations.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::{Network, NetworkSpec, Pool};

    use super::*;

    fn membership(id: u128, subnet: &str) -> TaskNetwork {
        let subnet: IpNet = subnet.parse().unwrap();
        let pools = vec![Pool { subnet, gateway: subnet.addr(), range: None }];
        let spec = NetworkSpec { name: format!("n{id}"), pools, ..NetworkSpec::default() };
        let network = Network { id: NetworkId::from_u128(id), spec, ..Network::default() };
        TaskNetwork { network: Arc::new(network.info()), aliases: Vec::new(), addresses: Vec::new() }
    }

    #[test]
    fn overlapping_subnet_is_rejected_and_is_a_violation_if_the_same_node_reuses_it() {
        let (one, two) = (Some(NodeId::from_u128(1)), Some(NodeId::from_u128(2)));
        let mut bridges = Bridges::default();
        bridges.create(&[membership(1, "10.1.0.0/24")], one, |_| true).unwrap();
        bridges.create(&[membership(2, "10.2.0.0/24")], one, |_| true).unwrap();
        let again = [membership(3, "10.1.0.0/16")];
        assert!(bridges.create(&again, two, |_| true).is_err());
        assert!(bridges.take_violations().is_empty());
        assert!(bridges.create(&again, one, |_| true).is_err());
        assert_eq!(bridges.take_violations().len(), 1);
        bridges.create(&again, one, |id| id == NetworkId::from_u128(2)).unwrap();
        assert_eq!(bridges.networks().count(), 2);
        assert_eq!(bridges.prune(|_| false), BTreeSet::new());
    }
}
