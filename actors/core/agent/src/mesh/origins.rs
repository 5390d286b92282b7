//! The identities of connections from inside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_model::NodeId;
use shoal_state::store::State;

use super::perimeter::Perimeter;

/// The part of [`Origins`] that the leader derives from the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressRoster {
    /// The nodes that serve the ingress, even if they are down.
    pub nodes: BTreeSet<NodeId>,
    pub has_tenants: bool,
}

impl IngressRoster {
    #[must_use]
    pub fn of(state: &State) -> Self {
        let mut nodes = BTreeSet::new();
        if let Some(settings) = state.ingress().enabled() {
            nodes.extend(state.nodes().filter(|node| settings.runs_on(node)).map(|node| node.id));
        }
        Self { nodes, has_tenants: state.tenants().iter().next().is_some() }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origins {
    /// `None` while the node serves routes that version 0.3 has cached. Any node may then be one.
    pub ingress_nodes: Option<BTreeSet<NodeId>>,
    /// The hosts' addresses, which NAT gives to tenants' tasks. Empty without tenants.
    pub hosts: BTreeMap<NodeId, BTreeSet<IpAddr>>,
    /// Those of the addresses at which the other nodes contact the hosts.
    pub advertised: BTreeSet<IpAddr>,
    /// The subnets in which such tasks reach this host without NAT.
    pub bridges: Vec<IpNet>,
}

impl Origins {
    pub fn set_roster(&mut self, roster: IngressRoster) {
        if !roster.has_tenants {
            self.hosts.clear();
        }
        self.ingress_nodes = Some(roster.nodes);
    }

    /// Replaces the hosts' addresses, but keeps those that a new leader has not learned yet.
    pub fn set_perimeter(&mut self, perimeter: &Perimeter) {
        self.advertised = perimeter.hosts.values().map(|host| host.advertised).collect();

        let mut earlier = std::mem::take(&mut self.hosts);
        for (node, host) in &perimeter.hosts {
            let mut addresses = earlier.remove(node).filter(|_| host.reported.is_empty()).unwrap_or_default();
            addresses.extend(host.addresses().filter(|address| !address.is_loopback()));
            self.hosts.insert(*node, addresses);
        }
    }

    /// Returns the addresses from which a tenant's task can connect. One that `proxies` names
    /// individually counts only if a node advertises it or an ingress node reports it, because a
    /// worker could otherwise make all nodes distrust their load balancers.
    #[must_use]
    pub fn shared_with_tenants(&self, proxies: &[IpNet]) -> Vec<IpNet> {
        if self.hosts.is_empty() {
            return Vec::new();
        }

        let mut shared = Vec::new();
        for (node, addresses) in &self.hosts {
            let is_ingress = self.ingress_nodes.as_ref().is_none_or(|nodes| nodes.contains(node));
            let counts = |ip: &IpAddr| {
                is_ingress || self.advertised.contains(ip) || !proxies.contains(&IpNet::from(*ip))
            };
            shared.extend(addresses.iter().copied().filter(counts).map(IpNet::from));
        }

        shared.extend(self.bridges.iter().map(IpNet::trunc));
        shared
    }

    /// Returns whether the node with this tunnel address serves the ingress. The tunnel accepts
    /// that address only from the holder of the node's certificate.
    #[must_use]
    pub fn is_ingress(&self, tunnel_address: IpAddr) -> bool {
        let is_sender = |node: &NodeId| tunnel_address == node.tunnel_address();
        self.ingress_nodes.as_ref().is_none_or(|nodes| nodes.iter().any(is_sender))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::PerimeterHost;

    const NODE: NodeId = NodeId::from_u128(1);

    fn perimeter(reported: &[&str]) -> Perimeter {
        let reported = reported.iter().map(|address| address.parse().unwrap()).collect();
        let host = PerimeterHost { advertised: [10, 0, 0, 1].into(), reported, ports: BTreeSet::new() };
        Perimeter { hosts: [(NODE, host)].into(), ..Perimeter::default() }
    }

    #[test]
    fn addresses_stay_shared_across_leaders_until_the_last_tenant_is_gone() {
        let mut origins = Origins { bridges: vec!["fd00::1/64".parse().unwrap()], ..Origins::default() };
        origins.set_perimeter(&perimeter(&["192.0.2.9"]));
        origins.set_perimeter(&perimeter(&["192.0.2.1", "127.0.0.1"]));
        origins.set_roster(IngressRoster { nodes: BTreeSet::new(), has_tenants: true });
        origins.set_perimeter(&perimeter(&[]));

        let shared = Vec::from_iter(origins.shared_with_tenants(&[]).iter().map(IpNet::to_string));
        assert_eq!(shared, ["10.0.0.1/32", "192.0.2.1/32", "fd00::/64"]);

        origins.set_roster(IngressRoster::default());
        assert!(origins.shared_with_tenants(&[]).is_empty());
    }

    #[test]
    fn individually_named_proxy_wins_over_a_workers_report() {
        let proxies = ["10.0.0.1/32", "192.0.2.0/24", "192.0.2.9/32"].map(|it| it.parse::<IpNet>().unwrap());
        let mut origins = Origins { ingress_nodes: Some(BTreeSet::new()), ..Origins::default() };
        origins.set_perimeter(&perimeter(&["192.0.2.1", "192.0.2.9"]));

        let shared = Vec::from_iter(origins.shared_with_tenants(&proxies).iter().map(IpNet::to_string));
        assert_eq!(shared, ["10.0.0.1/32", "192.0.2.1/32"]);

        origins.ingress_nodes = Some([NODE].into());
        assert!(origins.shared_with_tenants(&proxies).contains(&proxies[2]));
    }

    #[test]
    fn only_listed_nodes_are_ingress_nodes_once_a_leader_has_named_them() {
        let senders = [NODE, NodeId::from_u128(2)].map(|node| IpAddr::from(node.tunnel_address()));
        let mut origins = Origins::default();
        assert_eq!(senders.map(|sender| origins.is_ingress(sender)), [true, true]);

        origins.set_roster(IngressRoster { nodes: [NODE].into(), has_tenants: false });
        assert_eq!(senders.map(|sender| origins.is_ingress(sender)), [true, false]);
    }
}
