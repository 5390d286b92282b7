//! Resolves the routes that services declare.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::ingress::{
    Backend, BackendRef, Declaration, Definition, ForwardAuth, Middleware, Plain, Router, Rule,
    parse_middlewares,
};
use shoal_model::labels::{LabelError, stack_of};
use shoal_model::{ObjectId, Service, ServiceId, covers_host, wildcard_of};

use crate::store::State;
use crate::store::weight::weigh;
use crate::tables::tenancy::Tenant;

/// The name of the dashboard's route.
pub const DASHBOARD_ROUTE: &str = "dashboard";
/// Maximum number of names that a route's middlewares and their chains may refer to.
const MIDDLEWARES_MAX: usize = 32;
/// Maximum size of a route's middlewares. Each route has its own copy.
const MIDDLEWARE_BYTES_MAX: u64 = 32 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstream {
    Service(ServiceId, Backend),
    Dashboard,
    /// The middlewares respond to every request.
    None,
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
    /// The service that declares the route. `None` for the dashboard.
    pub service: Option<ServiceId>,
    /// Unique within the service.
    pub name: String,
    pub rule: Rule,
    pub priority: i64,
    pub is_tenants: bool,
    pub is_https: bool,
    pub plain: Plain,
    /// Wildcard names whose certificates the route should use.
    pub wildcards: Vec<String>,
    /// A route with an error still matches, and rejects its requests. Otherwise a broader route
    /// would serve them without its middlewares.
    pub action: Result<Action, String>,
}

impl HttpRoute {
    /// Returns the key by which routes are sorted. The first route that matches gets a request.
    /// Those of tenants come first, because they match only hosts that nobody else may use.
    pub fn precedence(&self) -> impl Ord + use<> {
        let length = self.rule.path().len();
        (!self.is_tenants, Reverse((self.priority, length)), self.plain, self.service, self.name.clone())
    }

    /// Returns the services and ports to which the route sends requests.
    pub fn targets(&self) -> impl Iterator<Item = (ServiceId, u16)> {
        self.action.iter().flat_map(|action| {
            let checks = action.middlewares.iter().filter_map(|middleware| match middleware {
                Middleware::ForwardAuth(auth) => Some((auth.service?, auth.port)),
                _ => None,
            });
            checks.chain(if let Upstream::Service(id, backend) = &action.upstream {
                Some((*id, backend.port))
            } else {
                None
            })
        })
    }
}

/// Returns all routes in the order of their precedence, even if the ingress is off.
#[must_use]
pub fn routes(state: &State) -> Vec<HttpRoute> {
    let mut owned = BTreeMap::<_, Vec<_>>::new();
    for service in state.services() {
        let owner = state.tenants.owner(ObjectId::Service(service.id));
        owned.entry(owner.map(|tenant| tenant.name.as_str())).or_default().push(&**service);
    }
    let mut routes = Vec::from_iter(dashboard(state));
    for (owner, services) in owned {
        let scope = Scope::new(state, owner.and_then(|name| state.tenants.get(name)), services);
        routes.extend(scope.members.iter().flat_map(|member| scope.routes(member)));
    }
    yield_to_administrators(&mut routes);
    routes.sort_by_cached_key(HttpRoute::precedence);
    report_duplicates(state, &mut routes);
    routes
}

/// Marks the routes all of whose requests go to an equal route of another service. Services can
/// have such routes if they were deployed before the ingress has read their labels.
fn report_duplicates(state: &State, routes: &mut [HttpRoute]) {
    let mut first = BTreeMap::new();
    for route in routes.iter_mut().filter(|route| route.is_https || route.plain != Plain::Skip) {
        let claims = route.rule.claims().unwrap_or_default().into_iter();
        let keys = claims.map(|claim| {
            (claim.host.to_owned(), claim.conditions, route.priority, route.is_https, route.plain)
        });
        let owners = Vec::from_iter(keys.map(|key| *first.entry(key).or_insert(route.service)));
        let winner =
            owners.first().filter(|_| !owners.contains(&route.service)).and_then(|id| state.service((*id)?));
        if let Some(winner) = winner {
            route.action = Err(format!(
                "service {} has the same hosts and paths, and gets the requests",
                winner.spec.name
            ));
        }
    }
}

/// Returns the routes of one service of `owner`, which need not be stored yet.
#[must_use]
pub fn routes_of(state: &State, owner: Option<&Tenant>, service: &Service) -> Vec<HttpRoute> {
    // Only Traefik's labels define anything for other services.
    let others = siblings(state, owner, service.id).filter(|_| state.ingress.traefik().is_some());
    let scope = Scope::new(state, owner, [service].into_iter().chain(others).collect());
    scope.routes(&scope.members[0]).collect()
}

/// Returns the services of `owner`, except one.
pub(super) fn siblings<'a>(
    state: &'a State,
    owner: Option<&'a Tenant>,
    except: ServiceId,
) -> impl Iterator<Item = &'a Service> {
    let of_tenant = owner.into_iter().flat_map(|tenant| state.tenants.objects(&tenant.name));
    let of_tenant =
        of_tenant.filter_map(|it| if let ObjectId::Service(id) = it { state.service(id) } else { None });
    let all = owner.is_none().then(|| state.services()).into_iter().flatten();
    let unowned = all.filter(|service| state.tenants.owner(ObjectId::Service(service.id)).is_none());
    of_tenant.chain(unowned).map(AsRef::as_ref).filter(move |service| service.id != except)
}

fn dashboard(state: &State) -> Option<HttpRoute> {
    let host = state.ingress.settings.as_ref()?.dashboard_host.clone()?;
    let action = match state.remote_api().filter(|api| api.is_enabled) {
        Some(_) => Ok(Action { middlewares: Vec::new(), upstream: Upstream::Dashboard }),
        None => Err("remote access is off: run `shoal remote enable`".to_owned()),
    };
    Some(HttpRoute {
        service: None,
        name: DASHBOARD_ROUTE.into(),
        rule: Rule::Host(host),
        priority: i64::MAX,
        is_tenants: false,
        is_https: true,
        plain: Plain::Redirect,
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
    let named = routes.iter().filter(|route| !route.is_tenants).flat_map(|route| route.rule.hosts());
    let taken: BTreeSet<String> = named
        .filter(|host| !host.starts_with('*'))
        .flat_map(|host| wildcard_of(host).into_iter().chain([host.into()]))
        .collect();
    for route in routes.iter_mut().filter(|route| route.is_tenants) {
        if let Some(host) = route.rule.hosts().into_iter().find(|host| taken.contains(*host)) {
            disable(route, format!("an administrator's route also uses {host}"));
        }
    }
}

fn disable(route: &mut HttpRoute, error: String) {
    (route.is_https, route.plain, route.action) = (false, Plain::Skip, Err(error));
}

/// Keeps the credentials in a shared middleware from a tenant's tasks.
fn hide_credentials(middleware: &mut Middleware) -> Result<(), &'static str> {
    let is_private =
        |(name, value): &(String, String)| !value.is_empty() && !name.starts_with("x-forwarded-");
    match middleware {
        Middleware::Headers(headers) if headers.request.iter().any(is_private) => {
            return Err("a tenant cannot use a shared middleware that sets request headers");
        }
        Middleware::BasicAuth { removes_header, .. } => *removes_header = true,
        _ => {}
    }
    Ok(())
}

struct Member<'a> {
    service: &'a Service,
    declaration: Declaration,
}

/// The services of one owner, whose routes can refer to each other.
struct Scope<'a> {
    state: &'a State,
    owner: Option<&'a Tenant>,
    members: Vec<Member<'a>>,
    shared: BTreeMap<String, Result<Definition, LabelError>>,
}

/// Returns the value that the nearest of the services has: `from` itself, one of its stack, or any.
fn nearest<'a, T: PartialEq>(
    from: Option<&Service>,
    subject: &str,
    candidates: impl Iterator<Item = (&'a Service, T)>,
) -> Result<Option<(&'a Service, T)>, String> {
    let distance = |other: &Service| {
        let stack = |service| stack_of(service).map(str::to_owned);
        from.map(|from| (from.id != other.id, stack(&from.spec.labels) != stack(&other.spec.labels)))
    };
    let mut candidates: Vec<_> = candidates.collect();
    let least = candidates.iter().map(|(service, _)| distance(service)).min();
    candidates.retain(|(service, _)| Some(distance(service)) == least);
    match candidates.iter().find(|(_, value)| *value != candidates[0].1) {
        Some((other, _)) => Err(format!(
            "{subject} has different meanings in the services {} and {}",
            candidates[0].0.spec.name, other.spec.name
        )),
        None => Ok(candidates.into_iter().next()),
    }
}

impl<'a> Scope<'a> {
    fn new(state: &'a State, owner: Option<&'a Tenant>, services: Vec<&'a Service>) -> Self {
        let member = |service: &'a Service| Member {
            service,
            declaration: Declaration::of(&service.spec.labels, state.ingress.traefik()),
        };
        let shared = state.ingress.settings.as_ref().map(|it| parse_middlewares(&it.middlewares, ""));
        Self {
            state,
            owner,
            members: services.into_iter().map(member).collect(),
            shared: shared.unwrap_or_default(),
        }
    }

    fn routes<'b>(&'b self, member: &'b Member<'a>) -> impl Iterator<Item = HttpRoute> + 'b {
        let is_shown = |it: &&Router| it.is_https || it.plain != Plain::Skip || it.backend.is_err();
        member.declaration.routers.iter().filter(is_shown).map(|router| self.route(member.service, router))
    }

    fn route(&self, service: &Service, router: &Router) -> HttpRoute {
        let hosts = router.rule.hosts();
        let is_used = |wildcard: &&String| match self.owner {
            Some(tenant) => tenant.has_host(wildcard) && hosts.iter().any(|host| covers_host(wildcard, host)),
            None => true,
        };
        let mut route = HttpRoute {
            service: Some(service.id),
            name: router.name.clone(),
            rule: router.rule.clone(),
            priority: router.priority,
            is_tenants: self.owner.is_some(),
            is_https: router.is_https,
            plain: router.plain,
            wildcards: router.wildcards.iter().filter(is_used).cloned().collect(),
            action: self.action(service, router),
        };
        if let Some(tenant) = self.owner
            && (router.rule.claims().is_none() || !hosts.iter().all(|host| tenant.has_host(host)))
        {
            disable(&mut route, format!("{}: the rule matches hosts that are not granted", router.label));
        }
        route
    }

    fn action(&self, service: &Service, router: &Router) -> Result<Action, String> {
        let upstream = match router.backend.as_ref().map_err(LabelError::to_string)? {
            BackendRef::Own(backend) => Upstream::Service(service.id, backend.clone()),
            BackendRef::None => Upstream::None,
            BackendRef::Named(name) => {
                let defined = self
                    .members
                    .iter()
                    .filter_map(|it| Some((it.service, (it.service.id, it.declaration.backends.get(name)?))));
                let subject = format!("the Traefik service {name}");
                let found = nearest(Some(service), &subject, defined)?;
                let (_, (id, backend)) = found.ok_or_else(|| format!("{subject} is not defined"))?;
                Upstream::Service(id, backend.clone().map_err(|error| error.to_string())?)
            }
        };
        let (mut middlewares, mut budget) = (Vec::new(), MIDDLEWARES_MAX);
        self.expand(Some(service), &router.middlewares, &mut middlewares, &mut budget)?;
        Ok(Action { middlewares, upstream })
    }

    /// Returns a middleware, and the service that defines it unless it is shared.
    fn definition(
        &self,
        from: Option<&Service>,
        reference: &str,
    ) -> Result<(Option<&Service>, &Definition), String> {
        let (name, provider) = reference.split_once('@').unwrap_or((reference, ""));
        let members =
            self.members.iter().filter(|_| from.is_some() && matches!(provider, "" | "swarm" | "docker"));
        let defined = members.filter_map(|it| Some((it.service, it.declaration.middlewares.get(name)?)));
        let found =
            nearest(from, &format!("middleware {name}"), defined)?.map(|(service, it)| (Some(service), it));
        match found.or_else(|| self.shared.get(name).map(|definition| (None, definition))) {
            Some((service, Ok(definition))) => Ok((service, definition)),
            Some((_, Err(error))) => Err(error.to_string()),
            None => Err(format!(
                "middleware {reference:.100} is not defined: an administrator can add it with `shoal ingress \
                 update --middleware {name:.100}.KIND.OPTION=VALUE`"
            )),
        }
    }

    /// Appends the middlewares that `from`, or else a shared chain, refers to.
    fn expand(
        &self,
        from: Option<&Service>,
        names: &[String],
        all: &mut Vec<Middleware>,
        budget: &mut usize,
    ) -> Result<(), String> {
        for name in names {
            *budget = budget.checked_sub(1).ok_or_else(|| {
                format!("too many middlewares: expected at most {MIDDLEWARES_MAX}, and no chain that contains itself")
            })?;
            match self.definition(from, name)? {
                (source, Definition::Chain(names)) => self.expand(source, names, all, budget)?,
                (source, Definition::Steps(steps)) => {
                    if weigh(all) + weigh(steps) > MIDDLEWARE_BYTES_MAX {
                        return Err(format!(
                            "the middlewares are too large: expected at most {MIDDLEWARE_BYTES_MAX} bytes"
                        ));
                    }
                    for mut step in steps.iter().cloned() {
                        if let Middleware::ForwardAuth(auth) = &mut step {
                            auth.service = self
                                .server(source, auth)
                                .map_err(|error| format!("middleware {name}: {error}"))?;
                        }
                        if source.is_none() && self.owner.is_some() {
                            hide_credentials(&mut step)
                                .map_err(|error| format!("middleware {name}: {error}"))?;
                        }
                        all.push(step);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the service that an authentication address names, or `None` if it is outside the
    /// cluster.
    fn server(&self, from: Option<&Service>, auth: &ForwardAuth) -> Result<Option<ServiceId>, String> {
        let owner = self.owner.filter(|_| from.is_some());
        let name = auth.host.strip_prefix("tasks.").unwrap_or(&auth.host);
        let has_name = |service: &&Service| {
            let mut aliases = service.spec.task.networks.iter().flat_map(|network| &network.aliases);
            service.spec.name.eq_ignore_ascii_case(name)
                || aliases.any(|alias| alias.eq_ignore_ascii_case(name))
        };
        let others = siblings(self.state, owner, from.map_or_else(ServiceId::default, |it| it.id));
        let named = others.chain(from).filter(has_name).map(|service| (service, service.id));
        match nearest(from, &format!("the name {name}"), named)? {
            Some((_, id)) => Ok(Some(id)),
            // The request would come from the host's network, which is closed to tenants.
            None if owner.is_some() => Err(format!("{name} is not a service of the tenant")),
            // A tenant cannot see the services that a shared middleware refers to.
            None if name.contains('.') || name == "localhost" || self.owner.is_some() => Ok(None),
            None => Err(format!("service {name} not found")),
        }
    }
}
