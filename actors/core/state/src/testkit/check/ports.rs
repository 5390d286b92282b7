//! Checks that each ingress port belongs to only one service per bind address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use shoal_model::{PortConfig, PortMode, ServiceId};

use super::Violation;
use crate::store::State;

/// Returns whether the range is IPv4, and its first and last address as integers.
fn span(net: &IpNet) -> (bool, u128, u128) {
    let number = |address: IpAddr| match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    };
    (net.addr().is_ipv4(), number(net.network()), number(net.broadcast()))
}

fn addresses_overlap(a: &PortConfig, b: &PortConfig) -> bool {
    let shares = |(v4, first, last): (bool, u128, u128), (other_v4, other_first, other_last)| {
        v4 == other_v4 && first.max(other_first) <= last.min(other_last)
    };
    let is_everywhere = a.at.is_empty() || b.at.is_empty();
    is_everywhere || a.at.iter().any(|a| b.at.iter().any(|b| shares(span(a), span(b))))
}

/// Returns whether two host-mode ports conflict on the same host.
pub(super) fn host_ports_conflict(a: &PortConfig, b: &PortConfig) -> bool {
    (a.protocol, a.published_port) == (b.protocol, b.published_port) && addresses_overlap(a, b)
}

pub(super) fn check_unique_allocation(state: &State, found: &mut Vec<Violation>) {
    let mut owners: BTreeMap<_, Vec<(ServiceId, &PortConfig)>> = BTreeMap::new();
    for service in state.services() {
        for port in &service.spec.endpoint.ports {
            owners.entry((port.protocol, port.published_port)).or_default().push((service.id, port));
        }
    }
    for ((_, published), owners) in owners {
        let is_duplicate = |at: usize| {
            let (_, port) = owners[at];
            owners.iter().enumerate().any(|(other_at, (_, other))| {
                let through_mesh = port.mode == PortMode::Ingress || other.mode == PortMode::Ingress;
                at != other_at && through_mesh && addresses_overlap(port, other)
            })
        };
        let is_open = |at: usize| published == 0 && owners[at].1.mode == PortMode::Ingress;
        let wrong = (0..owners.len()).filter(|at| is_open(*at) || is_duplicate(*at));
        let services: Vec<ServiceId> = wrong.map(|at| owners[at].0).collect();
        if !services.is_empty() {
            found.push(Violation::DuplicatePort { published, services });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use shoal_model::labels::{bind_address, bind_addresses_overlap};

    use super::*;

    fn nets() -> impl Strategy<Value = Vec<IpNet>> {
        let texts = [
            "127.0.0.1",
            "127.0.0.0/8",
            "10.0.0.0/8",
            "10.9.0.0/16",
            "10.9.0.1",
            "0.0.0.0",
            "::",
            "::1",
            "2001:db8::/32",
        ];
        prop::collection::vec(prop::sample::select(texts.to_vec()), 0..4)
            .prop_map(|texts| texts.into_iter().map(|text| bind_address(text).unwrap()).collect())
    }

    proptest! {
        /// Comparing addresses as integers gives the same result as comparing ranges.
        #[test]
        fn invariant_checker_and_port_allocator_agree_on_bind_address_overlap(a in nets(), b in nets()) {
            let port = |at: &[IpNet]| PortConfig { at: at.to_vec(), ..PortConfig::default() };
            prop_assert_eq!(addresses_overlap(&port(&a), &port(&b)), bind_addresses_overlap(&a, &b));
        }
    }
}
