//! The published ports and routes that services hand over to each other in a release.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::ingress::{Declaration, Router, RouterIndex, TraefikSettings};
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{Protocol, ReleaseId, Service, ServiceId, ServiceSpec};
use shoal_state::store::State;

/// Published ports and routes, which only one service can have at a time.
#[derive(Debug)]
pub(super) struct Endpoints {
    ports: BTreeSet<(Protocol, u16)>,
    routers: Vec<Router>,
}

impl Endpoints {
    fn parse(spec: &ServiceSpec, traefik: Option<&TraefikSettings>) -> Self {
        let ports = spec.endpoint.ports.iter().filter(|port| port.published_port != 0);

        // Routers conflict only on a host, and regardless of their middlewares.
        let routers = Declaration::of(&spec.labels, traefik).routers.into_iter();
        let routers = routers.filter(|router| !router.rule.hosts().is_empty());

        Self {
            ports: ports.map(|port| (port.protocol, port.published_port)).collect(),
            routers: routers.map(|router| Router { middlewares: Vec::new(), ..router }).collect(),
        }
    }

    fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.routers.is_empty()
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        if self.is_empty() || other.is_empty() {
            return false;
        }

        let own = RouterIndex::new(&self.routers);
        !self.ports.is_disjoint(&other.ports)
            || other.routers.iter().any(|router| own.conflict_with(router).is_some())
    }

    /// Returns those that `other` lacks.
    fn without(&self, other: &Self) -> Self {
        let others = RouterIndex::new(&other.routers);
        let routers = self.routers.iter().filter(|router| others.conflict_with(router).is_none());
        Self { ports: &self.ports - &other.ports, routers: routers.cloned().collect() }
    }
}

/// Identifies a spec that never changes.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SpecId {
    Deployed { service: ServiceId, version: u64 },
    Wanted { release: ReleaseId, key: String },
}

/// Parses each spec at most once, because a spec can have thousands of labels.
#[derive(Debug, Default)]
pub(super) struct EndpointCache {
    /// The settings with which the entries were parsed.
    traefik: Option<TraefikSettings>,
    entries: BTreeMap<SpecId, Arc<Endpoints>>,
    #[cfg(test)]
    pub(super) parses: usize,
}

impl EndpointCache {
    pub(super) fn new(state: &State) -> Self {
        Self { traefik: state.ingress().traefik().cloned(), ..Self::default() }
    }

    /// Discards the entries that no unfinished release can use in `state`.
    pub(super) fn refresh(&mut self, state: &State) {
        if self.traefik.as_ref() != state.ingress().traefik() {
            *self = Self::new(state);
        }

        self.entries.retain(|id, _| match id {
            SpecId::Deployed { service, version } => {
                state.service(*service).is_some_and(|it| it.meta.spec_version == *version)
            }
            SpecId::Wanted { release, .. } => {
                state.releases().get(*release).is_some_and(|it| !it.status.phase.is_finished())
            }
        });
    }

    pub(super) fn deployed(&mut self, service: &Service) -> Arc<Endpoints> {
        self.get(SpecId::Deployed { service: service.id, version: service.meta.spec_version }, &service.spec)
    }

    pub(super) fn wanted(&mut self, release: &Release, wanted: &ReleaseService) -> Arc<Endpoints> {
        self.get(SpecId::Wanted { release: release.id, key: wanted.key.clone() }, &wanted.spec)
    }

    fn get(&mut self, id: SpecId, spec: &ServiceSpec) -> Arc<Endpoints> {
        if let Some(known) = self.entries.get(&id) {
            return Arc::clone(known);
        }

        #[cfg(test)]
        {
            self.parses += 1;
        }
        let parsed = Arc::new(Endpoints::parse(spec, self.traefik.as_ref()));
        self.entries.insert(id, Arc::clone(&parsed));
        parsed
    }
}

/// For the key of each service of a release, the services that still have one of its ports or
/// routes.
pub(super) struct Handovers<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> Handovers<'a> {
    pub(super) fn new(state: &State, release: &'a Release, cache: &mut EndpointCache) -> Self {
        let lost_by = |wanted: &'a Arc<ReleaseService>| {
            let old = cache.deployed(state.service_named(&wanted.spec.name)?);
            let lost = (!old.is_empty()).then(|| old.without(&cache.wanted(release, wanted)))?;
            (!lost.is_empty()).then_some((wanted.key.as_str(), lost))
        };
        let freed: Vec<_> = release.services.iter().filter_map(lost_by).collect();
        if freed.is_empty() {
            return Self(BTreeMap::new());
        }

        let owners_for = |wanted: &'a Arc<ReleaseService>| {
            let needed = cache.wanted(release, wanted);
            let owners = freed.iter().filter(|(_, lost)| lost.overlaps(&needed));
            (wanted.key.as_str(), owners.map(|(key, _)| *key).collect())
        };
        Self(release.services.iter().map(owners_for).collect())
    }

    pub(super) fn owners(&self, wanted: &ReleaseService) -> impl Iterator<Item = &'a str> {
        self.0.get(wanted.key.as_str()).into_iter().flatten().copied()
    }

    /// Returns the keys of the services that precede `wanted`. A key can occur twice.
    pub(super) fn predecessors(&self, wanted: &'a ReleaseService) -> impl Iterator<Item = &'a str> {
        wanted.needs.keys().map(String::as_str).chain(self.owners(wanted))
    }
}
