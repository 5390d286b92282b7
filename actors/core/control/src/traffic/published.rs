//! Finds out on which published ports the tasks of a service accept connections.

use std::collections::BTreeSet;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::traffic::PUBLISHED_CHECKS_MAX;
use shoal_model::{PortConfig, Protocol, Service, ServiceSpec};
use shoal_state::store::State;

use super::evidence::Evidence;

/// Returns the ports that nodes check.
pub(super) fn tcp_ports(service: &Service) -> impl Iterator<Item = &PortConfig> {
    let ports = service.spec.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    ports.take(PUBLISHED_CHECKS_MAX).filter(|port| port.published_port != 0)
}

/// Returns the numbers of the published ports that lead to a task which listens, and of those that take
/// their place in the spec `next`.
pub(crate) fn served_ports(
    state: &State,
    cache: &MetricsCache,
    service: &Service,
    next: &ServiceSpec,
) -> BTreeSet<u16> {
    let is_served = |port: &&PortConfig| Evidence::of_port(state, cache, service, port.target_port).is_open();
    let served: Vec<_> = tcp_ports(service).filter(is_served).collect();

    let next: Vec<_> = next.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp).collect();
    let is_successor = |new: &&&PortConfig| {
        let is_only_way = next.len() == 1 && tcp_ports(service).all(|old| old.target_port != new.target_port);
        served.iter().any(|old| is_only_way || old.target_port == new.target_port)
    };

    let ports = served.iter().chain(next.iter().filter(is_successor));
    ports.map(|port| port.published_port).filter(|port| *port != 0).collect()
}

/// Describes the published ports on which no task listens.
pub(crate) fn closed_ports_warning(state: &State, cache: &MetricsCache, service: &Service) -> Option<String> {
    let describe = |port: &PortConfig| {
        let evidence = Evidence::of_port(state, cache, service, port.target_port);
        let refusal = evidence.refusals().into_iter().next().filter(|_| !evidence.is_open())?;

        Some(format!("nothing answers on the published port {}: {}", port.published_port, refusal.fault()))
    };

    // A range of ports would otherwise fill the screen.
    let mut closed = tcp_ports(service).filter_map(describe);
    let first = closed.next()?;
    Some(match closed.count() {
        0 => first,
        more => format!("{first}. The same holds for {more} more of its ports"),
    })
}
