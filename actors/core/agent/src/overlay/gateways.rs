//! The subnets that gateway services route for their networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use ipnet::IpNet;
use shoal_model::{NetworkId, NodeId};

use crate::mesh::{Route, RouteChange, RouteOwner};

/// The routed subnets of a network, each with the addresses of its healthy gateway tasks. A subnet
/// without tasks stays, so that its traffic does not leak to the gateway of a larger one.
pub type GatewaySubnets = BTreeMap<IpNet, BTreeSet<IpAddr>>;

#[derive(Debug, Clone, Default)]
pub(super) struct Gateways {
    /// The routes from which `by_network` is derived.
    routes: OrdMap<RouteOwner, Arc<Route>>,
    by_network: Arc<BTreeMap<NetworkId, GatewaySubnets>>,
    /// The subnets of all overlay networks, which never overlap, and the number of routes in each.
    overlays: OrdMap<IpNet, usize>,
}

impl Gateways {
    pub(super) fn follow(&mut self, change: &RouteChange) {
        self.count_overlays(change);

        let removed = change.before.as_ref().and_then(|route| self.routes.remove(&route.owner));
        let added = change.after.as_ref().filter(|route| is_gateway(route));
        if let Some(route) = added {
            self.routes.insert(route.owner, Arc::clone(route));
        }

        if removed.is_some() || added.is_some() {
            self.by_network = Arc::new(self.index());
        }
    }

    pub(super) fn of(&self, network: NetworkId) -> Option<&GatewaySubnets> {
        self.by_network.get(&network)
    }

    /// Returns the tasks that route the smallest subnet of `network` that contains `address`.
    pub(super) fn tasks(&self, network: NetworkId, address: IpAddr) -> Option<&BTreeSet<IpAddr>> {
        // A subnet sorts after those that contain it.
        let (_, tasks) = self.of(network)?.iter().rfind(|(subnet, _)| subnet.contains(&address))?;
        self.is_external(address).then_some(tasks)
    }

    /// Returns whether `address` is outside the cluster. Even the gateway for 0.0.0.0/0 must not
    /// pose as a task, a virtual IP or a proxy.
    fn is_external(&self, address: IpAddr) -> bool {
        let IpAddr::V4(ip) = address else { return false };
        let is_reserved =
            ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip >= NodeId::TUNNEL_RANGE.0;

        let nearest = self.overlays.get_prev(&IpNet::from(address));
        !is_reserved && nearest.is_none_or(|(subnet, _)| !subnet.contains(&address))
    }

    fn count_overlays(&mut self, change: &RouteChange) {
        for subnet in change.after.as_deref().into_iter().flat_map(overlay_subnets) {
            *self.overlays.entry(subnet).or_default() += 1;
        }

        for subnet in change.before.as_deref().into_iter().flat_map(overlay_subnets) {
            if let Some(count @ 2..) = self.overlays.remove(&subnet) {
                self.overlays.insert(subnet, count - 1);
            }
        }
    }

    fn index(&self) -> BTreeMap<NetworkId, GatewaySubnets> {
        let mut by_network = BTreeMap::<NetworkId, GatewaySubnets>::new();

        for route in self.routes.values() {
            for membership in &route.networks {
                let network = membership.network.id;
                let endpoints = route.backends.iter().flat_map(|task| task.endpoints());
                let tasks: Vec<IpAddr> =
                    endpoints.filter(|(id, ip)| *id == network && ip.is_ipv4()).map(|(_, ip)| ip).collect();

                for subnet in &membership.gateway_subnets {
                    by_network.entry(network).or_default().entry(*subnet).or_default().extend(&tasks);
                }
            }
        }
        by_network
    }
}

fn is_gateway(route: &Route) -> bool {
    route.networks.iter().any(|membership| !membership.gateway_subnets.is_empty())
}

fn overlay_subnets(route: &Route) -> impl Iterator<Item = IpNet> {
    route.networks.iter().flat_map(|membership| &membership.network.pools).map(|pool| pool.subnet)
}
