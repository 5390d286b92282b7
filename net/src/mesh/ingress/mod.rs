//! The HTTP ingress, which terminates TLS and sends each request to a task of its route's service.
//!
//! Its ports are in the mesh's table like published ones, so they share the host's rules, the
//! connection limits and the handover to a newer proxy. A connection holds no configuration: each
//! request and each handshake uses the current [`Site`].
//!
//! A request passes these modules in order:
//!
//! 1. `connection` reads the PROXY header and terminates TLS, within the limits of `budget`.
//!    By its `hello`, a client can instead get a challenge, or go to a task through `passthrough`.
//! 2. `exchange` rejects an ambiguous request, and normalizes the others.
//! 3. `select` finds the route within the limits of `matching`, and `handler` applies it.
//! 4. `middleware` changes or rejects the request.
//! 5. `upstream` sends it to a task, `external` to another server, or `dashboard` to a manager.
//! 6. `pages` may replace an error.

mod account;
mod auth;
mod body;
mod budget;
mod caller;
mod compress;
mod connection;
mod dashboard;
mod downstream;
pub(super) mod entry;
mod exchange;
mod external;
mod forwarding;
#[cfg(any(test, fuzzing))]
pub(super) mod fuzzing;
mod handler;
mod headers;
mod health;
mod hello;
mod hop;
#[cfg(any(test, fuzzing))]
mod invariants;
mod lease;
mod ledger;
mod login;
mod matching;
mod middleware;
mod outcomes;
mod pages;
mod passthrough;
mod passwords;
mod pool;
mod probe;
mod proxy_header;
mod request_limits;
mod retry;
mod rewrite;
mod select;
mod site;
mod socket;
mod spelling;
#[cfg(test)]
mod tests;
mod tls;
mod upgrade;
mod upstream;
mod watchdog;
mod watched_body;

use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use rustls::ServerConfig;
use shoal_agent::mesh::{Backends, HttpTargets, IngressConfig, Options, Origins, Route, RouteOwner};
use shoal_agent::port_errors::INGRESS_NAME;
use shoal_agent::traffic::{PathCounts, PathLabel, RouteResponses};
use shoal_model::{PortConfig, TaskId};
use shoal_state::ingress::DNS_PORT;

use self::budget::Budget;
pub(super) use self::connection::serve;
pub use self::dashboard::DASHBOARD_CLIENT_HEADER;
use self::matching::Matching;
use self::passwords::Passwords;
use self::pool::Pool;
pub(super) use self::probe::{HttpProbe, probe};
use self::request_limits::RequestLimits;
use self::site::Site;
pub(crate) use self::tls::public_client;
use super::stats::{PortStats, Rejections};
use super::table::Table;

pub(super) struct Ingress {
    site: Arc<RwLock<Arc<Site>>>,
    /// Created for the first client. `None` if that has failed.
    tls: OnceLock<Option<Arc<ServerConfig>>>,
    budget: Budget,
    pool: Pool,
    external: external::Servers,
    request_limits: RequestLimits,
    passwords: Passwords,
    matching: Matching,
    dashboard_limits: dashboard::Limits,
    query_limit: entry::QueryLimit,
    pub(super) rejections: Arc<Rejections>,
}

impl Ingress {
    /// `threads` is the number of traffic threads.
    pub(super) fn new(threads: usize) -> Self {
        let site = Arc::default();
        let rejections = Arc::default();
        Self {
            matching: Matching::new(Arc::clone(&site), Arc::clone(&rejections), threads),
            site,
            tls: OnceLock::new(),
            budget: Budget::within(crate::sandbox::memory_limit()),
            pool: Pool::default(),
            external: external::Servers::default(),
            request_limits: RequestLimits::default(),
            passwords: Passwords::new(threads),
            dashboard_limits: dashboard::Limits::new(),
            query_limit: entry::QueryLimit::default(),
            rejections,
        }
    }

    fn site(&self) -> Arc<Site> {
        self.site.read().clone()
    }

    fn tls_config(&self) -> Option<Arc<ServerConfig>> {
        let create = || {
            let config = tls::server(Arc::clone(&self.site));
            config.inspect_err(|error| tracing::error!(%error, "failed to set up TLS for the ingress")).ok()
        };
        self.tls.get_or_init(create).clone()
    }

    pub(super) fn set_origins(&self, origins: &Origins) {
        self.configure(&self.site().config, origins);
    }

    pub(super) fn configure(&self, config: &IngressConfig, origins: &Origins) {
        let site = Arc::new(Site::new(config, origins, &self.site()));
        *self.site.write() = site;
        self.external.keep(&config.external_servers());
    }

    /// Closes the idle connections that have expired, and those to the tasks that `is_closed`
    /// selects.
    pub(super) fn close_idle(&self, is_closed: impl Fn(TaskId) -> bool) {
        self.pool.close(|key| is_closed(key.task));
        self.external.close_expired();
    }

    /// Returns whether `port` serves the entry name, and not HTTP.
    pub(super) fn is_dns_port(&self, port: u16) -> bool {
        port == DNS_PORT && self.site().config.listeners.as_ref().is_some_and(|it| it.entry.is_some())
    }

    /// Returns the number of connections and requests that were ended to free their memory.
    pub(super) fn evicted(&self) -> u64 {
        self.budget.bytes.evicted()
    }

    pub(super) fn responses(&self) -> Vec<RouteResponses> {
        self.site().responses()
    }

    pub(super) fn paths(&self, service: shoal_model::ServiceId) -> Vec<(PathLabel, PathCounts)> {
        self.site().paths(service)
    }

    pub(super) fn stats(&self, table: &Table) -> Vec<PortStats> {
        let mut stats = Vec::new();
        for (service, counters) in &self.site().counters {
            let Some(route) = table.route(RouteOwner::Service(*service)) else { continue };
            let described = PortStats {
                service: route.name.clone(),
                backends: route.backends.len(),
                ..PortStats::default()
            };
            stats.push(counters.read(described));
        }
        stats
    }
}

/// Returns the route that has the ports of the ingress, unless this node does not serve it.
pub(super) fn ports(config: &IngressConfig) -> Option<Arc<Route>> {
    let listeners = config.listeners.as_ref()?;
    let ports =
        shoal_state::ingress::ports(listeners.http_port, listeners.https_port, listeners.entry.is_some());
    let port = |(protocol, number)| PortConfig {
        protocol,
        published_port: number,
        target_port: number,
        ..PortConfig::default()
    };

    Some(Arc::new(Route {
        owner: RouteOwner::Ingress,
        name: INGRESS_NAME.into(),
        ports: ports.map(port).collect(),
        options: Options::default(),
        backends: Backends::default(),
        networks: Vec::new(),
        others: Backends::default(),
        stack: None,
        http: HttpTargets::default(),
        next_version_field: false,
    }))
}
