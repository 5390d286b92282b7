//! Allocation of published ports. An ingress port belongs to one service on every node, at the bind
//! addresses it specifies.
//!
//! An unspecified port number is allocated when the entry is applied and is written into the spec,
//! so it is stable and the same on every manager.

use std::collections::BTreeMap;

use ipnet::IpNet;
use shoal_faults::{Bug, is_injected};
use shoal_model::labels::bind_addresses_overlap;
use shoal_model::{PortConfig, PortMode, Protocol, Service, ServiceId};

use super::{ApplyError, State};

/// Range from which unspecified published ports are allocated.
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Returns whether two ports cannot share a number: at least one is an ingress port, the protocols
/// match, and the bind addresses may overlap.
fn exclude(a: &PortConfig, b: &PortConfig) -> bool {
    let through_mesh = a.mode == PortMode::Ingress || b.mode == PortMode::Ingress;
    through_mesh
        && !is_injected(Bug::PortAllocatedTwice)
        && a.protocol == b.protocol
        && bind_addresses_overlap(&a.at, &b.at)
}

/// Returns whether two ports conflict.
pub(crate) fn clash(a: &PortConfig, b: &PortConfig) -> bool {
    a.published_port == b.published_port && exclude(a, b)
}

/// The ports that use each number, including those being allocated.
#[derive(Default)]
struct Numbers<'a>(BTreeMap<u16, Vec<&'a PortConfig>>);

impl<'a> Numbers<'a> {
    fn take(&mut self, number: u16, port: &'a PortConfig) {
        self.0.entry(number).or_default().push(port);
    }

    fn is_free(&self, number: u16, port: &PortConfig) -> bool {
        !self.0.get(&number).is_some_and(|others| others.iter().any(|other| exclude(port, other)))
    }
}

fn is_open(port: &PortConfig) -> bool {
    port.mode == PortMode::Ingress && port.published_port == 0
}

impl State {
    /// Returns a service that publishes this port number, in any mode and at any address.
    #[must_use]
    pub fn port_owner(&self, protocol: Protocol, published: u16) -> Option<&Service> {
        let wanted = PortConfig { protocol, published_port: published, ..PortConfig::default() };
        let has = |service: &&Service| service.spec.endpoint.ports.iter().any(|port| clash(port, &wanted));
        self.services().map(AsRef::as_ref).find(has)
    }

    /// Rejects ports that conflict with other services or containers, and allocates unspecified
    /// ingress ports. `id` is the service that publishes `ports`, or `None` for a new container.
    pub(crate) fn allocate_ports(
        &self,
        id: Option<ServiceId>,
        ports: &mut [PortConfig],
    ) -> Result<(), ApplyError> {
        let before =
            id.and_then(|id| self.service(id)).map_or(&[][..], |service| &service.spec.endpoint.ports);
        // Most updates keep their ports, and need not visit the other services.
        if ports == before || ports.iter().all(|port| port.published_port == 0 && !is_open(port)) {
            return Ok(());
        }
        let of_ingress = self.ingress.settings.iter().flat_map(|settings| settings.ports());
        let of_ingress: Vec<_> = of_ingress
            .map(|(protocol, published_port)| PortConfig {
                protocol,
                published_port,
                ..PortConfig::default()
            })
            .collect();
        if let Some(port) = ports.iter().find(|port| of_ingress.iter().any(|other| clash(port, other))) {
            return Err(ApplyError::InvalidRoute(format!(
                "port {} is used by the ingress: publish a host name, as in app.example.com:{}/https, or \
                 another port",
                port.published_port, port.target_port
            )));
        }
        let others = || self.services().filter(|service| Some(service.id) != id);
        let mut numbers = Numbers::default();
        let of_containers = self.containers().chain(self.obsolete_containers()).flat_map(|it| &it.ports);
        for port in
            others().flat_map(|service| &service.spec.endpoint.ports).chain(of_containers).chain(&of_ingress)
        {
            numbers.take(port.published_port, port);
        }
        let published = || ports.iter().filter(|port| port.published_port != 0);
        if let Some(port) = published().find(|port| !numbers.is_free(port.published_port, port)) {
            let has = |ports: &[PortConfig]| ports.iter().any(|other| clash(port, other));
            let published = port.published_port;
            if let Some(owner) = self.containers().chain(self.obsolete_containers()).find(|it| has(&it.ports))
            {
                return Err(ApplyError::ContainerPortTaken { published, owner: owner.name.clone() });
            }
            let owner = others().find(|service| has(&service.spec.endpoint.ports));
            let owner =
                owner.map(|owner| format!("'{}' ({})", owner.spec.name, owner.id)).unwrap_or_default();
            return Err(ApplyError::PortTaken { published, protocol: port.protocol, owner });
        }
        published().for_each(|port| numbers.take(port.published_port, port));
        // A tenant must not be assigned the port that another owner's rollback would restore.
        if self.tenants.iter().len() > 0 && ports.iter().any(is_open) {
            let previous = others().filter_map(|service| service.previous_spec.as_ref());
            previous.flat_map(|it| &it.endpoint.ports).for_each(|it| numbers.take(it.published_port, it));
        }
        // Resume each search where the last one for the same protocol and bind addresses ended.
        let mut from: BTreeMap<(Protocol, &[IpNet]), u16> = BTreeMap::new();
        let mut chosen = Vec::new();
        for (at, port) in ports.iter().enumerate().filter(|(_, port)| is_open(port)) {
            let had = before.iter().find(|old| {
                let same = old.mode == port.mode && old.protocol == port.protocol;
                same && old.target_port == port.target_port
            });
            let had = had.map(|old| old.published_port).filter(|number| numbers.is_free(*number, port));
            let first = from.entry((port.protocol, &port.at)).or_insert(*DYNAMIC_PORTS.start());
            let number = match had {
                Some(number) => number,
                None => {
                    *first = (*first..=*DYNAMIC_PORTS.end())
                        .find(|number| {
                            numbers.is_free(*number, port) && self.tenants.of_port(*number).is_none()
                        })
                        .ok_or(ApplyError::NoPortLeft)?;
                    *first
                }
            };
            numbers.take(number, port);
            chosen.push((at, number));
        }
        for (at, number) in chosen {
            ports[at].published_port = number;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::limits::PORTS_MAX;

    use super::super::{Command, Write};
    use super::*;
    use crate::testkit::service;

    fn port(mode: PortMode, published: u16) -> PortConfig {
        PortConfig { target_port: 80, published_port: published, mode, ..PortConfig::default() }
    }

    fn with_ports(id: u128, ports: Vec<PortConfig>) -> Service {
        let mut service = service(id, &format!("s{id}"));
        service.spec.endpoint.ports = ports;
        service
    }

    fn create(state: &mut State, service: Service) -> Result<Vec<u16>, ApplyError> {
        let id = service.id;
        let command = Command { writes: vec![Write::ServiceCreate(Box::new(service))], ..Command::default() };
        state.apply(state.applied() + 1, 1, command)?;
        Ok(published(state, id))
    }

    fn published(state: &State, id: ServiceId) -> Vec<u16> {
        state.service(id).unwrap().spec.endpoint.ports.iter().map(|port| port.published_port).collect()
    }

    fn update(state: &mut State, id: u128, ports: Vec<PortConfig>) -> Result<Vec<u16>, ApplyError> {
        let id = ServiceId::from_u128(id);
        let mut spec = state.service(id).unwrap().spec.clone();
        spec.endpoint.ports = ports;
        let command = Command { writes: vec![Write::ServiceSpec(id, spec)], ..Command::default() };
        state.apply(state.applied() + 1, 1, command)?;
        Ok(published(state, id))
    }

    #[test]
    fn ingress_port_is_exclusive_to_one_service() {
        use PortMode::{Host, Ingress};
        let mut state = State::default();
        create(&mut state, with_ports(1, vec![port(Ingress, 80)])).unwrap();
        for mode in [Ingress, Host] {
            let error = create(&mut state, with_ports(2, vec![port(mode, 80)])).unwrap_err();
            let expected =
                "port '80' is already in use by service 's1' (0000000000000000000000001) as an ingress port";
            assert_eq!(error.to_string(), expected);
        }
        let udp = PortConfig { protocol: Protocol::Udp, ..port(Ingress, 80) };
        create(&mut state, with_ports(3, vec![udp])).unwrap();
        create(&mut state, with_ports(4, vec![port(Host, 81)])).unwrap();
        create(&mut state, with_ports(5, vec![port(Host, 81)])).unwrap();
        assert!(create(&mut state, with_ports(6, vec![port(Ingress, 81)])).is_err());
        assert!(update(&mut state, 5, vec![port(Host, 80)]).is_err());
        assert_eq!(state.port_owner(Protocol::Tcp, 80).unwrap().spec.name, "s1");
        // A service does not conflict with its own ports.
        assert_eq!(update(&mut state, 1, vec![port(Ingress, 80), port(Ingress, 82)]).unwrap(), [80, 82]);
    }

    #[test]
    fn services_share_port_on_disjoint_bind_addresses() {
        use PortMode::{Host, Ingress};
        let at = |mode, bind_addresses: &[&str]| PortConfig {
            at: bind_addresses.iter().map(|text| shoal_model::labels::bind_address(text).unwrap()).collect(),
            ..port(mode, 80)
        };
        let mut state = State::default();
        create(&mut state, with_ports(1, vec![at(Ingress, &["127.0.0.1", "::1"])])).unwrap();
        create(&mut state, with_ports(2, vec![at(Ingress, &["10.0.0.0/8"])])).unwrap();
        create(&mut state, with_ports(3, vec![at(Host, &["192.0.2.1"])])).unwrap();
        for (bind_addresses, owner) in
            [(vec![], "s1"), (vec!["10.1.0.0/16"], "s2"), (vec!["::"], "s1"), (vec!["192.0.2.1"], "s3")]
        {
            let error = create(&mut state, with_ports(4, vec![at(Ingress, &bind_addresses)])).unwrap_err();
            assert!(
                error.to_string().contains(&format!("'{owner}'")),
                "the error for bind addresses {bind_addresses:?} must name the port's owner: {error}"
            );
        }
        assert!(update(&mut state, 1, vec![at(Ingress, &[])]).is_err());
        assert!(update(&mut state, 1, vec![at(Ingress, &["127.0.0.0/8"])]).is_ok());
        // Conflicts between two host-mode ports are left to the scheduler.
        create(&mut state, with_ports(5, vec![at(Host, &["192.0.2.1"])])).unwrap();
        assert!(crate::testkit::check::check(&state).is_empty());
    }

    #[test]
    fn dynamic_port_is_kept_across_updates() {
        let open = || port(PortMode::Ingress, 0);
        let mut state = State::default();
        assert_eq!(create(&mut state, with_ports(1, vec![open(), open()])).unwrap(), [30_000, 30_001]);
        assert_eq!(create(&mut state, with_ports(2, vec![port(PortMode::Host, 30_002)])).unwrap(), [30_002]);
        assert_eq!(create(&mut state, with_ports(3, vec![open()])).unwrap(), [30_003]);
        // An update keeps the port even though a lower one has become free.
        state
            .apply(
                9,
                1,
                Command { writes: vec![Write::ServiceRemove(ServiceId::from_u128(1))], ..Command::default() },
            )
            .unwrap();
        assert_eq!(update(&mut state, 3, vec![open()]).unwrap(), [30_003]);
        assert_eq!(create(&mut state, with_ports(4, vec![open()])).unwrap(), [30_000]);
    }

    #[test]
    fn dynamic_ports_are_allocated_until_exhausted() {
        let mut state = State::default();
        let open = |count: usize| vec![port(PortMode::Ingress, 0); count];
        for id in 1..=2 {
            let chosen = create(&mut state, with_ports(id, open(PORTS_MAX))).unwrap();
            assert_eq!(
                chosen[PORTS_MAX - 1],
                29_999 + u16::try_from(PORTS_MAX).unwrap() * u16::try_from(id).unwrap()
            );
        }
        assert_eq!(create(&mut state, with_ports(3, open(PORTS_MAX))), Err(ApplyError::NoPortLeft));
    }

    #[test]
    fn dynamic_port_allocation_fails_when_whole_range_is_published() {
        let mut state = State::default();
        let all = DYNAMIC_PORTS.map(|number| port(PortMode::Ingress, number)).collect();
        create(&mut state, with_ports(1, all)).unwrap();
        assert_eq!(
            create(&mut state, with_ports(2, vec![port(PortMode::Ingress, 0)])),
            Err(ApplyError::NoPortLeft)
        );
    }
}
