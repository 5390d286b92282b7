//! The cluster's hosts and their published ports, from which nodes derive the reach of tenants'
//! tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use shoal_model::{Node, NodeId, Outbound, PortConfig, PortMode, Protocol};
use shoal_state::store::State;

type Ports = BTreeSet<(Protocol, u16)>;

/// The hosts, which are closed to tenants' tasks, and the ports that stay open on them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Perimeter {
    pub hosts: BTreeMap<NodeId, PerimeterHost>,
    /// The ports that all nodes publish.
    pub ingress: Ports,
    /// The destinations that are granted to each tenant.
    pub outbound: BTreeMap<String, Vec<Outbound>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerimeterHost {
    pub advertised: IpAddr,
    /// The addresses of all interfaces. Empty until the node has reported them to this leader.
    pub reported: Vec<IpAddr>,
    /// The ports that are published in host mode.
    pub ports: Ports,
}

impl Perimeter {
    /// Maximum number of addresses that a node may report.
    pub const ADDRESSES_MAX: usize = 64;

    #[must_use]
    pub fn of(state: &State, reported: &BTreeMap<NodeId, Vec<IpAddr>>) -> Self {
        let host = |node: &Node| {
            let advertised = node.description.as_ref()?.addr.parse::<SocketAddr>().ok()?.ip().to_canonical();
            let reported = reported.get(&node.id).cloned().unwrap_or_default();
            Some((node.id, PerimeterHost { advertised, reported, ports: Ports::new() }))
        };
        let hosts = state.nodes().filter_map(|node| host(node)).collect();
        let outbound = state.tenants().iter().map(|it| (it.name.clone(), it.outbound().collect())).collect();
        let mut perimeter = Self { hosts, ingress: Ports::new(), outbound };
        perimeter.open_api_for_sources(state);
        if let Some(settings) = state.ingress().enabled() {
            for node in state.nodes().filter(|node| settings.runs_on(node)) {
                perimeter.hosts.entry(node.id).and_modify(|host| host.ports.extend(settings.ports()));
            }
        }
        for service in state.services() {
            let endpoint = &service.spec.endpoint;
            endpoint.ports_in(PortMode::Ingress).for_each(|port| perimeter.open(None, port));
            if endpoint.ports_in(PortMode::Host).next().is_some() {
                for task in state.tasks_of_service(service.id).filter(|task| task.occupies_node()) {
                    let ports = task.ports.iter().filter(|port| port.mode == PortMode::Host);
                    ports.for_each(|port| perimeter.open(task.node_id, port));
                }
            }
        }
        for container in state.containers().filter(|container| container.state.exists()) {
            container.ports.iter().for_each(|port| perimeter.open(container.node, port));
        }
        perimeter
    }

    fn open_api_for_sources(&mut self, state: &State) {
        // The port may now belong to a program of the host.
        if !state.remote_api().is_some_and(|settings| settings.is_enabled) {
            return;
        }

        let endpoints = state.api_endpoints();
        for source in state.sources().iter() {
            if let Some(granted) = self.outbound.get_mut(&source.own_stack()) {
                granted.extend(endpoints.iter().map(|endpoint| Outbound {
                    range: endpoint.ip().to_canonical().into(),
                    port: Some(endpoint.port()),
                }));
            }
        }
    }

    fn open(&mut self, node: Option<NodeId>, port: &PortConfig) {
        let ports = match port.mode {
            PortMode::Ingress => Some(&mut self.ingress),
            PortMode::Host => node.and_then(|node| self.hosts.get_mut(&node)).map(|host| &mut host.ports),
        };
        // On the addresses that a port omits, its number may belong to a program of the host.
        if let Some(ports) = ports.filter(|_| port.published_port != 0 && port.at.is_empty()) {
            ports.insert((port.protocol, port.published_port));
        }
    }

    /// Keeps the addresses closed that a new leader has not learned yet.
    pub fn complete_from(&mut self, earlier: &Self) {
        for (node, host) in self.hosts.iter_mut().filter(|(_, host)| host.reported.is_empty()) {
            host.reported.extend(earlier.hosts.get(node).into_iter().flat_map(|it| &it.reported));
        }
    }
}

impl PerimeterHost {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.reported.iter().copied().chain([self.advertised])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: NodeId = NodeId::from_u128(1);
    const SECOND: NodeId = NodeId::from_u128(2);

    fn perimeter(reported: [&[u8]; 2]) -> Perimeter {
        let address = |host: &u8| IpAddr::from([192, 0, 2, *host]);
        let hosts = reported.map(|all| PerimeterHost {
            advertised: address(&1),
            reported: all.iter().map(address).collect(),
            ports: Ports::new(),
        });
        Perimeter { hosts: [FIRST, SECOND].into_iter().zip(hosts).collect(), ..Perimeter::default() }
    }

    #[test]
    fn port_is_open_only_where_it_is_published() {
        let mut perimeter = perimeter([&[], &[]]);
        let port = |mode, published_port| PortConfig { mode, published_port, ..PortConfig::default() };
        let restricted =
            PortConfig { at: vec!["10.0.0.0/8".parse().unwrap()], ..port(PortMode::Ingress, 22) };
        for port in
            [port(PortMode::Ingress, 80), port(PortMode::Host, 443), port(PortMode::Host, 0), restricted]
        {
            perimeter.open(Some(FIRST), &port);
        }
        assert_eq!(perimeter.ingress, [(Protocol::Tcp, 80)].into());
        assert_eq!(perimeter.hosts[&FIRST].ports, [(Protocol::Tcp, 443)].into());
        assert!(perimeter.hosts[&SECOND].ports.is_empty());
    }

    #[test]
    fn addresses_stay_closed_until_their_node_reports_to_the_new_leader() {
        let mut current = perimeter([&[], &[5]]);
        current.complete_from(&perimeter([&[3], &[4]]));
        assert_eq!(current, perimeter([&[3], &[5]]));
    }
}
