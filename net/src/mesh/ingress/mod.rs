//! The HTTP ingress, which terminates TLS and sends each request to a task of its route's service.
//!
//! Its ports are in the mesh's table like published ones, so they share the host's rules, the
//! connection limits and the handover to a newer proxy. A connection holds no configuration: each
//! request and each handshake uses the current [`Site`].

mod auth;
mod body;
mod compress;
mod connection;
mod exchange;
mod handler;
mod middleware;
mod passwords;
mod pool;
mod site;
mod tls;
mod upstream;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use shoal_agent::mesh::{Backends, HttpTargets, IngressConfig, Options, Route, RouteOwner};
use shoal_agent::port_errors::INGRESS_NAME;
use shoal_model::{PortConfig, TaskId};

pub(super) use self::connection::serve;
use self::passwords::Passwords;
use self::pool::Pool;
use self::site::Site;
pub use self::upstream::DASHBOARD_CLIENT_HEADER;
use super::stats::PortStats;
use super::table::Table;
use crate::limits::admission::RemoteHost;
use crate::limits::{ConcurrencyLimit, RateLimiter};

/// Maximum number of one client's requests that wait for the dashboard's response.
const DASHBOARD_REQUESTS_MAX: usize = 32;
/// Maximum number of requests for the dashboard in a second, in total and of one client.
const DASHBOARD_RATE_MAX: (usize, usize) = (500, 50);

pub(super) struct Ingress {
    site: Arc<RwLock<Arc<Site>>>,
    /// Created for the first client. `None` if that has failed.
    tls: OnceLock<Option<Arc<ServerConfig>>>,
    pool: Pool,
    passwords: Passwords,
    dashboard_requests: Arc<ConcurrencyLimit<RemoteHost>>,
    dashboard_rate: Mutex<RateLimiter<RemoteHost>>,
}

impl Ingress {
    /// `threads` is the number of traffic threads.
    pub(super) fn new(threads: usize) -> Self {
        Self {
            site: Arc::default(),
            tls: OnceLock::new(),
            pool: Pool::default(),
            passwords: Passwords::new(threads),
            dashboard_rate: Mutex::new(RateLimiter::new(Duration::from_secs(1), DASHBOARD_RATE_MAX)),
            dashboard_requests: Arc::new(ConcurrencyLimit::new((usize::MAX, DASHBOARD_REQUESTS_MAX))),
        }
    }

    fn site(&self) -> Arc<Site> {
        self.site.read().clone()
    }

    pub(super) fn configure(&self, config: &IngressConfig) {
        let site = Arc::new(Site::new(config, &self.site()));
        *self.site.write() = site;
    }

    /// Closes the idle connections that have expired, and those to the tasks that `is_closed`
    /// selects.
    pub(super) fn close_idle(&self, is_closed: impl Fn(TaskId) -> bool) {
        self.pool.close(is_closed);
    }

    pub(super) fn stats(&self, table: &Table) -> Vec<PortStats> {
        let site = self.site();
        let stats = site.counters.iter().filter_map(|(service, counters)| {
            let route = table.route(RouteOwner::Service(*service))?;
            let (service, backends) = (route.name.clone(), route.backends.len());
            Some(counters.read(PortStats { service, backends, ..PortStats::default() }))
        });
        stats.collect()
    }
}

/// Returns the route that has the ports of the ingress, unless this node does not serve it.
pub(super) fn ports(config: &IngressConfig) -> Option<Arc<Route>> {
    let listeners = config.listeners.as_ref()?;
    let port = |number| PortConfig { published_port: number, target_port: number, ..PortConfig::default() };
    Some(Arc::new(Route {
        owner: RouteOwner::Ingress,
        name: INGRESS_NAME.into(),
        ports: vec![port(listeners.http_port), port(listeners.https_port)],
        options: Options::default(),
        backends: Backends::default(),
        networks: Vec::new(),
        others: Backends::default(),
        http: HttpTargets::default(),
    }))
}
