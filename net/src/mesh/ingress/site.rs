//! One version of the ingress's configuration, indexed by host name.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use rustls::sign::CertifiedKey;
use shoal_agent::mesh::{IngressConfig, Origins};
use shoal_agent::traffic::{PathCounts, PathLabel, RouteResponses, SERVICE_PATHS_MAX, top_paths};
use shoal_model::limits::HOST_NAME_BYTES_MAX;
use shoal_model::{ServiceId, Timestamp};
use shoal_state::ingress::{HttpRoute, Issued, Source, Upstream};

use super::caller::Trust;
use super::outcomes::Outcomes;
use crate::mesh::stats::PortCounters;
use crate::pki::web;

/// Returns whether a route may show a maintenance page in place of stopped services. Only `*` or a
/// label sets these priorities. Any other broad route may be an application whose login has stopped.
pub(super) fn is_catch_all(route: &HttpRoute) -> bool {
    route.priority == 1 || route.priority < 0
}

/// Values by host name or wildcard.
#[derive(Debug)]
struct ByHost<T> {
    exact: BTreeMap<String, Vec<T>>,
    /// By the name that follows `*.`.
    wildcards: BTreeMap<String, Vec<T>>,
}

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self { exact: BTreeMap::new(), wildcards: BTreeMap::new() }
    }
}

impl<T> ByHost<T> {
    fn add(&mut self, pattern: &str, value: T) {
        let entry = match pattern.strip_prefix("*.") {
            Some(parent) => self.wildcards.entry(parent.to_owned()),
            None => self.exact.entry(pattern.to_owned()),
        };
        entry.or_default().push(value);
    }

    /// Returns the values for a host itself, and those for its wildcard.
    fn get(&self, host: &str) -> [&[T]; 2] {
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcards.get(parent));
        [self.exact.get(host), wildcard].map(|values| values.map_or(&[][..], Vec::as_slice))
    }
}

/// A certificate whose key is parsed for its first client.
#[derive(Debug)]
struct Certificate {
    issued: Arc<Issued>,
    key: OnceLock<Option<Arc<CertifiedKey>>>,
}

/// Orders the certificates for one host. The fields are compared in this order, and the greatest is
/// served.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_valid: bool,
    is_from_secrets: bool,
    is_public: bool,
    not_after: Timestamp,
}

impl Certificate {
    fn rank(&self, now: Timestamp) -> Rank {
        let Issued { not_after, source, .. } = &*self.issued;
        Rank {
            is_valid: now < *not_after,
            is_from_secrets: matches!(source, Source::Secrets(_)),
            is_public: *source != Source::Local,
            not_after: *not_after,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) config: IngressConfig,
    pub(super) trust: Trust,
    /// In the order of their precedence. The following two fields have positions in this list.
    routes: Vec<Arc<HttpRoute>>,
    by_host: ByHost<usize>,
    /// The routes that are not limited to named hosts.
    general: Vec<usize>,
    has_passthrough: bool,
    pub(super) has_catch_all: bool,
    /// Whether each route has a condition on the path.
    reads_path: Vec<bool>,
    certificates: ByHost<Arc<Certificate>>,
    pub(super) counters: BTreeMap<ServiceId, Arc<PortCounters>>,
    /// By the service that declares a route, and its name. Traefik's files have the nil ID.
    outcomes: BTreeMap<ServiceId, BTreeMap<String, Arc<Outcomes>>>,
}

impl Site {
    /// Builds the indexes, and takes over the counters of `previous`.
    pub(super) fn new(config: &IngressConfig, origins: &Origins, previous: &Self) -> Self {
        let mut routes: Vec<_> = config.routes.values().cloned().collect();
        routes.sort_by_cached_key(|route| route.precedence());

        let proxies = config.listeners.as_ref().map_or(&[][..], |it| &it.trusted_proxies[..]);
        let trust = Trust::new(proxies, &origins.shared_with_tenants(proxies));

        let mut site = Self { config: config.clone(), trust, ..Self::default() };
        for route in routes {
            site.add_counters(&route, previous);
            site.add_route(route);
        }

        for issued in config.certificates.values() {
            let certificate = Arc::new(Certificate { issued: Arc::clone(issued), key: OnceLock::new() });
            for name in &issued.names {
                site.certificates.add(name, Arc::clone(&certificate));
            }
        }
        site
    }

    fn add_counters(&mut self, route: &HttpRoute, previous: &Self) {
        for service in route.service.into_iter().chain(route.targets().map(|(service, _)| service)) {
            let inherited = || previous.counters.get(&service).cloned().unwrap_or_default();
            self.counters.entry(service).or_insert_with(inherited);
        }

        let upstream = route.action.as_ref().map(|action| &action.upstream);
        if matches!(upstream, Ok(Upstream::Service(..) | Upstream::External(_))) {
            let service = route.service.unwrap_or_default();
            let outcomes = previous.outcomes_of(route).unwrap_or_default();
            self.outcomes.entry(service).or_default().insert(route.name.clone(), outcomes);
        }
    }

    /// Adds a route that has a lower precedence than all others.
    pub(super) fn add_route(&mut self, route: Arc<HttpRoute>) {
        self.has_catch_all |= is_catch_all(&route);

        self.has_passthrough |= route.is_passthrough;
        let position = self.routes.len();
        match route.rule.claims() {
            Some(claims) => {
                for claim in claims {
                    self.by_host.add(claim.host, position);
                }
            }
            None => self.general.push(position),
        }
        self.reads_path.push(route.rule.reads_path());
        self.routes.push(route);
    }

    /// Returns the counters of the service that gets a route's requests, or else declares it.
    pub(super) fn counters_of(&self, route: &HttpRoute) -> Option<Arc<PortCounters>> {
        self.counters.get(&route.target().or(route.service)?).cloned()
    }

    pub(super) fn outcomes_of(&self, route: &HttpRoute) -> Option<Arc<Outcomes>> {
        self.outcomes.get(&route.service.unwrap_or_default())?.get(&route.name).cloned()
    }

    /// Returns the recent responses of the routes that have any.
    pub(super) fn responses(&self) -> Vec<RouteResponses> {
        let mut responses = Vec::new();
        for (service, routes) in &self.outcomes {
            responses.extend(routes.iter().filter_map(|(name, outcomes)| outcomes.report(*service, name)));
        }
        responses
    }

    /// Returns the recent paths in the routes that a service declares.
    pub(super) fn paths(&self, service: ServiceId) -> Vec<(PathLabel, PathCounts)> {
        let routes = self.outcomes.get(&service).into_iter().flat_map(BTreeMap::values);
        top_paths(routes.flat_map(|outcomes| outcomes.paths()), SERVICE_PATHS_MAX)
    }

    /// Returns whether the path of a request for `host` can affect its route.
    pub(super) fn depends_on_path(&self, host: &str) -> bool {
        self.by_host
            .get(host)
            .into_iter()
            .flatten()
            .chain(&self.general)
            .any(|position| self.reads_path[*position])
    }

    /// Returns the route with the highest precedence among those that may serve `host` and that
    /// match.
    pub(super) fn route(&self, host: &str, matches: impl Fn(&HttpRoute) -> bool) -> Option<&Arc<HttpRoute>> {
        let matches = |route: &HttpRoute| !route.is_passthrough && matches(route);
        let lists = self.by_host.get(host).into_iter().chain([&self.general[..]]);
        let first =
            lists.filter_map(|list| list.iter().find(|position| matches(&self.routes[**position]))).min();
        first.map(|position| &self.routes[*position])
    }

    /// Returns the route that gets the TLS connections for a name, unless the ingress decrypts them.
    /// The name's own routes come first, then those of its wildcard, and then the general ones.
    /// Within each group, an HTTPS route wins, so that no client avoids its middlewares.
    pub(super) fn passthrough(&self, name: &str, client: IpAddr) -> Option<&Arc<HttpRoute>> {
        if !self.has_passthrough || name.len() > HOST_NAME_BYTES_MAX {
            return None;
        }

        let may_match = |route: &HttpRoute| route.rule.matches_connection(name, client) != Some(false);
        let [own, wildcard] = self.by_host.get(name);
        for (positions, is_named) in [(own, true), (wildcard, true), (&self.general[..], false)] {
            let routes = || positions.iter().map(|position| &self.routes[*position]);
            if routes().any(|route| route.is_https && (is_named || may_match(route))) {
                return None;
            }
            if let Some(route) = routes().find(|route| route.is_passthrough && may_match(route)) {
                return Some(route);
            }
        }
        None
    }

    /// Returns the certificate for a host. An expired one is the last resort, because it shows the
    /// client what is wrong.
    pub(super) fn certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let now = Timestamp::default().plus(UNIX_EPOCH.elapsed().unwrap_or_default());
        let best = self.certificates.get(host).into_iter().flatten().max_by_key(|it| it.rank(now))?;
        best.key.get_or_init(|| web::certified_key(&best.issued).ok().map(Arc::new)).clone()
    }
}
