//! One version of the ingress's configuration, indexed by host name.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use rustls::sign::CertifiedKey;
use shoal_agent::mesh::IngressConfig;
use shoal_model::{ServiceId, Timestamp};
use shoal_state::ingress::{HttpRoute, Issued, Source};

use crate::mesh::stats::PortCounters;
use crate::pki::web;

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
        let (map, key) =
            pattern.strip_prefix("*.").map_or((&mut self.exact, pattern), |it| (&mut self.wildcards, it));
        map.entry(key.to_owned()).or_default().push(value);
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

#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) config: IngressConfig,
    /// In the order of their precedence. The following two fields have positions in this list.
    routes: Vec<Arc<HttpRoute>>,
    by_host: ByHost<usize>,
    /// The routes that are not limited to named hosts.
    general: Vec<usize>,
    certificates: ByHost<Arc<Certificate>>,
    pub(super) counters: BTreeMap<ServiceId, Arc<PortCounters>>,
}

impl Site {
    /// Builds the indexes, and takes over the counters of `previous`.
    pub(super) fn new(config: &IngressConfig, previous: &Self) -> Self {
        let mut site = Self {
            config: config.clone(),
            routes: config.routes.values().cloned().collect(),
            ..Self::default()
        };
        site.routes.sort_by_cached_key(|route| route.precedence());
        for (position, route) in site.routes.iter().enumerate() {
            match route.rule.claims() {
                Some(claims) => claims.iter().for_each(|claim| site.by_host.add(claim.host, position)),
                None => site.general.push(position),
            }
            for service in route.service.into_iter().chain(route.targets().map(|(service, _)| service)) {
                site.counters
                    .entry(service)
                    .or_insert_with(|| previous.counters.get(&service).cloned().unwrap_or_default());
            }
        }
        for issued in config.certificates.values() {
            let certificate = Arc::new(Certificate { issued: Arc::clone(issued), key: OnceLock::new() });
            issued.names.iter().for_each(|name| site.certificates.add(name, Arc::clone(&certificate)));
        }
        site
    }

    /// Returns the route with the highest precedence among those that may serve `host` and that
    /// match.
    pub(super) fn route(&self, host: &str, matches: impl Fn(&HttpRoute) -> bool) -> Option<&Arc<HttpRoute>> {
        let lists = self.by_host.get(host).into_iter().chain([&self.general[..]]);
        let first =
            lists.filter_map(|list| list.iter().find(|position| matches(&self.routes[**position]))).min();
        first.map(|position| &self.routes[*position])
    }

    /// Returns the certificate for a host. An expired one is the last resort, because it tells the
    /// client what is wrong.
    pub(super) fn certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let now = Timestamp::default().plus(UNIX_EPOCH.elapsed().unwrap_or_default());
        let best = self.certificates.get(host).into_iter().flatten().max_by_key(|certificate| {
            let Issued { not_after, source, .. } = &*certificate.issued;
            (now < *not_after, matches!(source, Source::Secrets(_)), *source != Source::Local, *not_after)
        })?;
        best.key.get_or_init(|| web::certified_key(&best.issued).ok().map(Arc::new)).clone()
    }

    /// Returns whether the forwarding headers of a peer are trusted.
    pub(super) fn trusts(&self, peer: IpAddr) -> bool {
        self.config.listeners.iter().flat_map(|it| &it.trusted_proxies).any(|range| range.contains(&peer))
    }
}
