//! Resolves the routes that services declare.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::fields::{InfoSince, Since, VariantSince};
use shoal_model::ingress::{Backend, External, HostClaim, Middleware, PageServer, Plain, Rule};
use shoal_model::{HttpServer, ObjectId, Service, ServiceId, wildcard_of};

use super::error::RouteError;
use super::passthrough::report_decrypted;
use super::scope::{Scope, siblings};
use crate::store::State;
use crate::tables::tenancy::Tenant;

/// The name of the dashboard's route.
pub const DASHBOARD_ROUTE: &str = "dashboard";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstream {
    Service(ServiceId, Backend),
    Dashboard,
    /// The middlewares respond to every request.
    None,
    External(#[serde(with = "VariantSince::<4>")] External),
}

/// What a route does with its requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    pub middlewares: Vec<Middleware>,
    pub upstream: Upstream,
}

/// A route as the ingress nodes serve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRoute {
    /// The service that declares the route. `None` for the dashboard and for Traefik's files.
    pub service: Option<ServiceId>,
    /// Unique within the service.
    pub name: String,
    pub rule: Rule,
    pub priority: i64,
    pub is_tenants: bool,
    /// The tenant whose share of a node the route uses. A leader of version 0.3 does not name it.
    #[serde(with = "InfoSince::<4>")]
    pub tenant: Option<String>,
    pub is_https: bool,
    pub plain: Plain,
    /// Whether the route gets whole TLS connections by their server name. It then matches no request.
    #[serde(with = "Since::<4>")]
    pub is_passthrough: bool,
    /// Wildcard names whose certificates the route should use.
    pub wildcards: Vec<String>,
    /// A route with an error still matches, and rejects its requests. Otherwise a broader route
    /// would serve them without its middlewares.
    pub action: Result<Action, String>,
}

/// The position of a route among those that match a request. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    /// The routes of tenants come first, because they match only hosts that no other owner may use.
    is_administrators: bool,
    priority: Reverse<i64>,
    path_length: Reverse<usize>,
    plain: Plain,
    service: Option<ServiceId>,
    name: String,
}

/// The requests that a route matches on one of its hosts, and its priority for them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Coverage {
    host: String,
    conditions: String,
    priority: i64,
    is_https: bool,
    plain: Plain,
}

impl HttpRoute {
    /// Returns the key by which routes are sorted. The first route that matches gets a request.
    pub fn precedence(&self) -> impl Ord + use<> {
        Precedence {
            is_administrators: !self.is_tenants,
            priority: Reverse(self.priority),
            path_length: Reverse(self.rule.path().len()),
            plain: self.plain,
            service: self.service,
            name: self.name.clone(),
        }
    }

    /// Returns whether the route is served on the HTTPS port.
    #[must_use]
    pub const fn uses_tls(&self) -> bool {
        self.is_https || self.is_passthrough
    }

    /// Returns the service that gets the route's requests.
    #[must_use]
    pub const fn target(&self) -> Option<ServiceId> {
        match &self.action {
            Ok(Action { upstream: Upstream::Service(id, _), .. }) => Some(*id),
            _ => None,
        }
    }

    /// Returns the services and ports to which the route sends requests.
    pub fn targets(&self) -> impl Iterator<Item = (ServiceId, u16)> {
        self.action.iter().flat_map(|action| {
            let servers = action.middlewares.iter().filter_map(|middleware| match middleware {
                Middleware::ForwardAuth(auth) => Some((auth.service?, auth.port)),
                Middleware::Errors(pages) => match &pages.server {
                    PageServer::Service(id, backend) => Some((*id, backend.port)),
                    PageServer::Named(_) | PageServer::External(_) => None,
                },
                _ => None,
            });
            let upstream = match &action.upstream {
                Upstream::Service(id, backend) => Some((*id, backend.port)),
                Upstream::Dashboard | Upstream::None | Upstream::External(_) => None,
            };
            servers.chain(upstream)
        })
    }

    /// Returns the hosts and ports outside the cluster to which the route sends requests.
    #[must_use]
    pub fn external_servers(&self) -> Vec<(String, u16)> {
        let Ok(action) = &self.action else { return Vec::new() };
        let address = |server: &HttpServer| (server.host.clone(), server.port);

        let mut servers = Vec::new();
        if let Upstream::External(external) = &action.upstream {
            servers.extend(external.servers.iter().map(address));
        }
        for middleware in &action.middlewares {
            if let Middleware::ForwardAuth(auth) = middleware
                && auth.service.is_none()
            {
                servers.push((auth.host.clone(), auth.port));
            }
            if let Middleware::Errors(pages) = middleware
                && let PageServer::External(external) = &pages.server
            {
                servers.extend(external.servers.iter().map(address));
            }
        }
        servers
    }

    /// Makes the route match no request.
    pub(super) fn disable(&mut self, error: &RouteError) {
        self.is_https = false;
        self.plain = Plain::Skip;
        self.is_passthrough = false;
        self.action = Err(error.to_string());
    }

    fn coverage(&self, claim: HostClaim<'_>) -> Coverage {
        Coverage {
            host: claim.host.to_owned(),
            conditions: claim.conditions,
            priority: self.priority,
            is_https: self.is_https,
            plain: self.plain,
        }
    }
}

/// Returns all routes in the order of their precedence, even if the ingress is off.
#[must_use]
pub fn routes(state: &State) -> Vec<HttpRoute> {
    let mut by_owner = BTreeMap::from([(None, Vec::new())]);
    for service in state.services() {
        let owner = state.tenants.owner(ObjectId::Service(service.id));
        by_owner.entry(owner.map(|tenant| tenant.name.as_str())).or_default().push(&**service);
    }

    let mut routes = Vec::from_iter(dashboard(state));
    for (owner, services) in by_owner {
        let scope = Scope::new(state, owner.and_then(|name| state.tenants.get(name)), services);
        routes.extend(scope.routes(|_| true));
        routes.extend(scope.file_routes());
    }

    yield_to_administrators(&mut routes);
    routes.sort_by_cached_key(HttpRoute::precedence);
    report_duplicates(state, &mut routes);
    report_decrypted(&mut routes);
    routes
}

/// Returns the routes of one service of `owner`, which need not be stored yet.
#[must_use]
pub fn routes_of(state: &State, owner: Option<&Tenant>, service: &Service) -> Vec<HttpRoute> {
    let mut services = vec![service];
    // Only Traefik's labels define anything for other services.
    if state.ingress.traefik().is_some() {
        services.extend(siblings(state, owner, service.id));
    }

    Scope::new(state, owner, services).routes(|id| id == service.id)
}

/// Returns [`routes_of`] each stored service of `owner`, and reads their labels only once.
#[must_use]
pub fn routes_of_owner(state: &State, owner: Option<&Tenant>) -> Vec<HttpRoute> {
    Scope::new(state, owner, siblings(state, owner, ServiceId::default()).collect()).routes(|_| true)
}

fn dashboard(state: &State) -> Option<HttpRoute> {
    let settings = state.ingress.settings.as_ref()?;
    let host = settings.dashboard_host.clone()?;
    let action = match state.remote_api().filter(|api| api.is_enabled) {
        Some(_) => Scope::new(state, None, Vec::new())
            .dashboard_action(&settings.dashboard_middlewares)
            .map_err(|error| error.to_string()),
        None => Err(RouteError::RemoteAccessOff.to_string()),
    };

    Some(HttpRoute {
        service: None,
        name: DASHBOARD_ROUTE.into(),
        rule: Rule::Host(host),
        priority: i64::MAX,
        is_tenants: false,
        tenant: None,
        is_https: true,
        plain: Plain::Redirect,
        is_passthrough: false,
        wildcards: Vec::new(),
        action,
    })
}

/// Disables the routes of tenants on hosts that an administrator's route names. Services can share
/// a host if they were deployed before the ingress has read their labels.
fn yield_to_administrators(routes: &mut [HttpRoute]) {
    if !routes.iter().any(|route| route.is_tenants) {
        return;
    }

    let mut taken = BTreeSet::new();
    for host in routes.iter().filter(|route| !route.is_tenants).flat_map(|route| route.rule.hosts()) {
        if !host.starts_with('*') {
            taken.insert(host.to_owned());
            taken.extend(wildcard_of(host));
        }
    }

    for route in routes.iter_mut().filter(|route| route.is_tenants) {
        if let Some(host) = route.rule.hosts().into_iter().find(|host| taken.contains(*host)) {
            let error = RouteError::HostTaken { host: host.to_owned() };
            route.disable(&error);
        }
    }
}

/// Marks the routes all of whose requests go to an equal route of another service. Services can
/// have such routes if they were deployed before the ingress has read their labels.
fn report_duplicates(state: &State, routes: &mut [HttpRoute]) {
    let mut first_services = BTreeMap::new();
    for route in routes.iter_mut().filter(|route| route.uses_tls() || route.plain != Plain::Skip) {
        let mut winners = Vec::new();
        for claim in route.rule.claims().unwrap_or_default() {
            winners.push(*first_services.entry(route.coverage(claim)).or_insert(route.service));
        }

        if !winners.contains(&route.service)
            && let Some(Some(id)) = winners.first()
            && let Some(winner) = state.service(*id)
        {
            route.action = Err(RouteError::Duplicate { winner: winner.spec.name.clone() }.to_string());
        }
    }
}
