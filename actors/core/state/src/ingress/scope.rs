//! Resolves the references in the routes of one owner's services.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use shoal_model::ingress::{
    Backend, BackendRef, Declaration, Definition, External, ForwardAuth, Imported, Middleware, PageServer,
    Plain, Router, Scheme, parse_middlewares, parse_users,
};
use shoal_model::labels::{LabelError, ROUTE, stack_of};
use shoal_model::{ObjectId, Service, ServiceId, covers_host};

use super::error::{AmbiguousName, MiddlewareError, RouteError};
use super::passthrough::restrict_middlewares;
use super::{Action, HttpRoute, Upstream, users_file};
use crate::store::State;
use crate::store::weight::weigh;
use crate::tables::tenancy::{PreviewSettings, Tenant};

/// Maximum number of names that a route's middlewares and their chains may refer to.
pub(super) const MIDDLEWARES_MAX: usize = 32;
/// Maximum size of a route's middlewares. Each route has its own copy.
pub(super) const MIDDLEWARE_BYTES_MAX: u64 = 32 << 10;

/// The services of one owner, whose routes can refer to each other.
pub(super) struct Scope<'a> {
    state: &'a State,
    owner: Option<&'a Tenant>,
    members: Vec<Member<'a>>,
    shared: BTreeMap<String, Result<Definition, LabelError>>,
    /// The routers and services of Traefik's files. Empty for a tenant.
    files: Declaration,
    /// For a tenant, the services to which shared middlewares refer.
    administrators: OnceCell<Box<Self>>,
}

struct Member<'a> {
    service: &'a Service,
    declaration: Declaration,
}

/// The meaning that one service gives to a name.
struct Candidate<'a, T> {
    service: &'a Service,
    value: T,
}

/// The definition to which the name of a middleware refers.
struct Found<'a> {
    /// The service that has the definition. `None` for a shared one.
    source: Option<&'a Service>,
    definition: &'a Definition,
}

/// The middlewares of a route, as far as its chains have been expanded.
#[derive(Default)]
struct Expansion {
    middlewares: Vec<Middleware>,
    /// The number of names that have been looked up.
    names: usize,
}

impl<'a> Scope<'a> {
    pub(super) fn new(state: &'a State, owner: Option<&'a Tenant>, services: Vec<&'a Service>) -> Self {
        let traefik = state.ingress.traefik();
        // A tenant's hosts and quota are checked against the rules in its own labels.
        let of_administrators = traefik.filter(|_| owner.is_none());
        let member = |service: &'a Service| {
            let labels = &service.spec.labels;
            let completed = of_administrators.map(|it| it.with_default_rules(&service.spec.name, labels));
            Member { service, declaration: Declaration::of(completed.as_deref().unwrap_or(labels), traefik) }
        };
        let files = of_administrators.map(Declaration::of_files).unwrap_or_default();
        let members = services.into_iter().map(member).collect();
        let shared = state.ingress.settings.as_ref().map(|it| parse_middlewares(&it.middlewares, ""));

        Self {
            state,
            owner,
            members,
            shared: shared.unwrap_or_default(),
            files,
            administrators: OnceCell::new(),
        }
    }

    /// Returns the routes of the services that `is_wanted` selects.
    pub(super) fn routes(&self, is_wanted: impl Fn(ServiceId) -> bool) -> Vec<HttpRoute> {
        let mut routes = Vec::new();
        for member in self.members.iter().filter(|member| is_wanted(member.service.id)) {
            routes.extend(self.declared_routes(Some(member.service), &member.declaration));
        }
        routes
    }

    pub(super) fn file_routes(&self) -> Vec<HttpRoute> {
        self.declared_routes(None, &self.files)
    }

    fn declared_routes(&self, service: Option<&Service>, declaration: &Declaration) -> Vec<HttpRoute> {
        let is_listed =
            |it: &&Router| it.is_https || it.is_passthrough || it.plain != Plain::Skip || it.backend.is_err();
        declaration.routers.iter().filter(is_listed).map(|router| self.route(service, router)).collect()
    }

    fn route(&self, service: Option<&Service>, router: &Router) -> HttpRoute {
        let hosts = router.rule.hosts();
        let is_used = |wildcard: &&String| match self.owner {
            Some(tenant) => tenant.has_host(wildcard) && hosts.iter().any(|host| covers_host(wildcard, host)),
            None => true,
        };

        // CAs limit new names, and browsers reject a wildcard directly below a top-level domain.
        let previews = self.owner.and_then(|tenant| tenant.previews.as_ref());
        let shared = previews.filter(|it| it.domain.contains('.')).map(PreviewSettings::wildcard);

        let mut route = HttpRoute {
            service: service.map(|service| service.id),
            name: router.name.clone(),
            rule: router.rule.clone(),
            priority: router.priority,
            is_tenants: self.owner.is_some(),
            tenant: self.owner.map(|tenant| tenant.name.clone()),
            is_https: router.is_https,
            plain: router.plain,
            is_passthrough: router.is_passthrough,
            wildcards: router.wildcards.iter().chain(&shared).filter(is_used).cloned().collect(),
            action: self.action(service, router).map_err(|error| error.to_string()),
        };

        if route.is_passthrough {
            restrict_middlewares(&mut route);
        }
        if let Some(tenant) = self.owner
            && (router.rule.claims().is_none() || !hosts.iter().all(|host| tenant.has_host(host)))
        {
            route.disable(&RouteError::HostNotGranted { label: router.label.clone() });
        }
        route
    }

    fn action(&self, service: Option<&Service>, router: &Router) -> Result<Action, RouteError> {
        let upstream = self.upstream(service, router.backend.clone()?)?;

        let mut expansion = self.default_middlewares()?;
        self.expand(None, &router.entry_middlewares, &mut expansion)?;
        self.expand_own(service, &router.middlewares, &mut expansion)?;

        Ok(Action { middlewares: expansion.middlewares, upstream })
    }

    /// Appends a router's middlewares. The limits in Shoal's labels are the first, but yield to
    /// leading error pages, which could otherwise never replace their rejections.
    fn expand_own(
        &self,
        service: Option<&Service>,
        names: &[String],
        all: &mut Expansion,
    ) -> Result<(), RouteError> {
        let has_limits = names.first().is_some_and(|name| name == ROUTE.key);
        let (limits, listed) = names.split_at(usize::from(has_limits));

        let start = all.middlewares.len();
        self.expand(service, limits, all)?;
        let end = all.middlewares.len();
        self.expand(service, listed, all)?;

        let pages =
            all.middlewares[end..].iter().take_while(|it| matches!(it, Middleware::Errors(_))).count();
        all.middlewares[start..end + pages].rotate_right(pages);
        Ok(())
    }

    /// Returns the action of the dashboard's route, which has these shared middlewares.
    pub(super) fn dashboard_action(&self, names: &[String]) -> Result<Action, RouteError> {
        let mut expansion = self.default_middlewares()?;
        self.expand(None, names, &mut expansion)?;
        Ok(Action { middlewares: expansion.middlewares, upstream: Upstream::Dashboard })
    }

    /// Returns the middlewares with which every route starts.
    fn default_middlewares(&self) -> Result<Expansion, RouteError> {
        let mut expansion = Expansion::default();
        if let Some(settings) = &self.state.ingress.settings {
            self.expand(None, &settings.default_middlewares, &mut expansion)?;
        }
        Ok(expansion)
    }

    fn imported(&self) -> Option<&'a Imported> {
        self.state.ingress.traefik()?.imported.as_deref()
    }

    /// Returns whether a reference in the settings is to the labels of the administrators' services.
    fn refers_to_labels(&self, reference: &str) -> bool {
        self.imported().is_some() && (reference.ends_with("@swarm") || reference.ends_with("@docker"))
    }

    fn upstream(&self, service: Option<&Service>, backend: BackendRef) -> Result<Upstream, RouteError> {
        match backend {
            BackendRef::Own(backend) => {
                Ok(service.map_or(Upstream::None, |it| Upstream::Service(it.id, backend)))
            }
            BackendRef::External(external) => self.external_upstream(service, external),
            BackendRef::Named(name) => self.named_upstream(service, name),
            BackendRef::None => Ok(Upstream::None),
        }
    }

    /// Resolves the URLs in the labels of `from`, or else in the settings. A URL can name a service.
    fn external_upstream(&self, from: Option<&Service>, external: External) -> Result<Upstream, RouteError> {
        for server in &external.servers {
            let Some(id) = self.service_named(from, &server.host)? else { continue };
            if external.servers.len() > 1 {
                return Err(RouteError::ServiceAmongServers(server.host.clone()));
            }

            let scheme = if server.is_https { Scheme::Https } else { Scheme::Http };
            let replaces_host = external.replaces_host;
            return Ok(Upstream::Service(
                id,
                Backend { port: server.port, scheme, replaces_host, ..Backend::default() },
            ));
        }

        // The requests would come from the host's network, which is closed to tenants.
        if self.owner.is_some() && from.is_some() {
            return Err(RouteError::ExternalServer);
        }
        Ok(Upstream::External(external))
    }

    /// Returns the Traefik service to which `from`, or else a shared middleware, refers.
    fn named_upstream(&self, from: Option<&Service>, name: String) -> Result<Upstream, RouteError> {
        if let Some(backend) = self.files.backends.get(&name) {
            return self.upstream(None, backend.clone()?);
        }

        let mut candidates = Vec::new();
        for Member { service, declaration } in &self.members {
            if let Some(backend) = declaration.backends.get(&name) {
                // Equal labels in two services still name different tasks.
                candidates.push(Candidate { service, value: (service.id, backend) });
            }
        }

        let found = nearest(from, &format!("the Traefik service {name}"), candidates)?;
        let Candidate { service, value: (_, backend) } = found.ok_or(RouteError::UnknownBackend { name })?;
        self.upstream(Some(service), backend.clone()?)
    }

    /// Looks up a middleware to which `from`, or else a shared chain, refers.
    fn definition(&self, from: Option<&Service>, reference: &str) -> Result<Found<'_>, RouteError> {
        let (name, provider) = reference.split_once('@').unwrap_or((reference, ""));

        let mut candidates = Vec::new();
        if from.is_some() && matches!(provider, "" | "swarm" | "docker") || self.refers_to_labels(reference) {
            for Member { service, declaration } in &self.members {
                if let Some(value) = declaration.middlewares.get(name) {
                    candidates.push(Candidate { service, value });
                }
            }
        }
        let own = nearest(from, &format!("middleware {name}"), candidates)?;

        let source = own.as_ref().map(|own| own.service);
        match own.map(|own| own.value).or_else(|| self.shared.get(name)) {
            Some(Ok(definition)) => Ok(Found { source, definition }),
            Some(Err(error)) => Err(error.clone().into()),
            None => Err(RouteError::UnknownMiddleware { reference: reference.into(), name: name.into() }),
        }
    }

    /// Appends the middlewares to which `from`, or else a shared chain, refers.
    fn expand(
        &self,
        from: Option<&Service>,
        names: &[String],
        all: &mut Expansion,
    ) -> Result<(), RouteError> {
        for name in names {
            all.names += 1;
            if all.names > MIDDLEWARES_MAX {
                return Err(RouteError::TooManyMiddlewares);
            }

            if from.is_none() && self.owner.is_some() && self.refers_to_labels(name) {
                self.expand_administrators(name, all)?;
                continue;
            }

            let Found { source, definition } = self.definition(from, name)?;
            let invalid = |cause| RouteError::Middleware { name: name.clone(), cause };
            let steps = match definition {
                Definition::Steps(steps) => steps.clone(),
                Definition::UsersFile { path, auth } => {
                    vec![self.with_users(source, path, auth).map_err(invalid)?]
                }
                Definition::Chain(names) => {
                    self.expand(source, names, all)?;
                    continue;
                }
            };
            if weigh(&all.middlewares) + weigh(&steps) > MIDDLEWARE_BYTES_MAX {
                return Err(RouteError::MiddlewaresTooLarge);
            }

            for mut step in steps {
                if let Middleware::Errors(pages) = &mut step {
                    pages.server = self.page_server(source, &pages.server)?;
                }

                let step = self.resolve(source, step).map_err(invalid)?;
                if is_repeatable(&step) || !all.middlewares.contains(&step) {
                    all.middlewares.push(step);
                }
            }
        }
        Ok(())
    }

    /// Appends a middleware from the labels of an administrator's service to a tenant's route.
    fn expand_administrators(&self, name: &str, all: &mut Expansion) -> Result<(), RouteError> {
        let start = all.middlewares.len();
        self.administrators().expand(None, &[name.to_owned()], all)?;

        let hidden = all.middlewares[start..].iter_mut().try_for_each(hide_credentials);
        hidden.map_err(|cause| RouteError::Middleware { name: name.to_owned(), cause })
    }

    /// Adds the users in a file to a `basicauth` middleware of `source`, or else a shared one.
    fn with_users(
        &self,
        source: Option<&Service>,
        path: &str,
        auth: &Middleware,
    ) -> Result<Middleware, MiddlewareError> {
        let owner = self.owner.filter(|_| source.is_some());
        let in_traefik = || {
            let traefik = self.state.service_named(&self.imported()?.service).filter(|_| owner.is_none())?;
            users_file::find(self.state, None, Some(&**traefik), path)
        };

        let file: &[u8] = match users_file::find(self.state, owner, source, path).or_else(in_traefik) {
            Some(content) => &content.spec.data.0,
            // A tenant cannot see the secrets that a shared middleware refers to.
            None if source.is_none() && self.owner.is_some() => &[],
            None => return Err(MiddlewareError::UnknownUsersFile(users_file::name_of(path).into())),
        };
        if file.len() as u64 > MIDDLEWARE_BYTES_MAX {
            return Err(MiddlewareError::UsersFileTooLarge);
        }

        let mut auth = auth.clone();
        if let Middleware::BasicAuth { users, .. } = &mut auth {
            users.extend(parse_users(&String::from_utf8_lossy(file)).map_err(MiddlewareError::InvalidUser)?);
        }
        Ok(auth)
    }

    /// Resolves the server of an `errors` middleware of `source`, or else of a shared one.
    fn page_server(&self, source: Option<&Service>, server: &PageServer) -> Result<PageServer, RouteError> {
        let upstream = match server.clone() {
            PageServer::Named(name) if source.is_some() => self.named_upstream(source, name)?,
            // Without their shared error pages, routes still serve their applications.
            PageServer::Named(name) => {
                self.administrators().named_upstream(None, name).unwrap_or(Upstream::None)
            }
            PageServer::External(external) => self.external_upstream(source, external)?,
            PageServer::Service(id, backend) => Upstream::Service(id, backend),
        };

        Ok(match upstream {
            Upstream::Service(id, backend) => PageServer::Service(id, backend),
            Upstream::External(external) => PageServer::External(external),
            _ => server.clone(),
        })
    }

    fn administrators(&self) -> &Self {
        if self.owner.is_none() {
            return self;
        }

        let services = || siblings(self.state, None, ServiceId::default()).collect();
        self.administrators.get_or_init(|| Box::new(Self::new(self.state, None, services()))).as_ref()
    }

    /// Prepares a middleware of `source`, or else a shared one, for a route of this scope.
    fn resolve(&self, source: Option<&Service>, mut step: Middleware) -> Result<Middleware, MiddlewareError> {
        if let Middleware::ForwardAuth(auth) = &mut step {
            auth.service = self.server(source, auth)?;
        }
        if source.is_none() && self.owner.is_some() {
            hide_credentials(&mut step)?;
        }
        Ok(step)
    }

    /// Returns the service that a host name means for `from`, or else for a shared middleware.
    fn service_named(&self, from: Option<&Service>, host: &str) -> Result<Option<ServiceId>, AmbiguousName> {
        let owner = self.owner.filter(|_| from.is_some());
        let name = host.strip_prefix("tasks.").unwrap_or(host);

        let others = siblings(self.state, owner, from.map_or_else(ServiceId::default, |it| it.id));
        let named = others.chain(from).filter(|service| has_name(service, name));
        let candidates = named.map(|service| Candidate { service, value: service.id }).collect();

        Ok(nearest(from, &format!("the name {name}"), candidates)?.map(|found| found.value))
    }

    /// Returns the service that an authentication address names, or `None` if it is outside the
    /// cluster.
    fn server(
        &self,
        from: Option<&Service>,
        auth: &ForwardAuth,
    ) -> Result<Option<ServiceId>, MiddlewareError> {
        let owner = self.owner.filter(|_| from.is_some());
        let name = auth.host.strip_prefix("tasks.").unwrap_or(&auth.host);

        match self.service_named(from, &auth.host)? {
            Some(id) => Ok(Some(id)),
            // The request would come from the host's network, which is closed to tenants.
            None if owner.is_some() => Err(MiddlewareError::ForeignServer(name.into())),
            // A tenant cannot see the services that a shared middleware refers to.
            None if name.contains('.') || name == "localhost" || self.owner.is_some() => Ok(None),
            None => Err(MiddlewareError::UnknownServer(name.into())),
        }
    }
}

/// Returns whether a request can pass a middleware twice. Equal limits share their state and would
/// count it twice, and a login that has removed the credentials would reject it.
const fn is_repeatable(middleware: &Middleware) -> bool {
    !matches!(
        middleware,
        Middleware::RateLimit(_)
            | Middleware::InFlight(_)
            | Middleware::BasicAuth { removes_header: true, .. }
    )
}

/// Returns the services of `owner`, except one.
pub(super) fn siblings<'a>(
    state: &'a State,
    owner: Option<&'a Tenant>,
    except: ServiceId,
) -> impl Iterator<Item = &'a Service> {
    let objects = owner.into_iter().flat_map(|tenant| state.tenants.objects(&tenant.name));
    let of_tenant = objects.filter_map(|object| match object {
        ObjectId::Service(id) => state.service(id),
        _ => None,
    });

    let all = owner.is_none().then(|| state.services()).into_iter().flatten();
    let unowned = all.filter(|service| state.tenants.owner(ObjectId::Service(service.id)).is_none());

    of_tenant.chain(unowned).map(AsRef::as_ref).filter(move |service| service.id != except)
}

/// Returns whether `name` is a service's name or one of its network aliases.
fn has_name(service: &Service, name: &str) -> bool {
    let mut aliases = service.spec.task.networks.iter().flat_map(|network| &network.aliases);
    service.spec.name.eq_ignore_ascii_case(name) || aliases.any(|alias| alias.eq_ignore_ascii_case(name))
}

/// Returns the candidate of the nearest service: `from` itself, one of its stack, or any.
fn nearest<'a, T: PartialEq>(
    from: Option<&Service>,
    subject: &str,
    mut candidates: Vec<Candidate<'a, T>>,
) -> Result<Option<Candidate<'a, T>>, AmbiguousName> {
    if let Some(from) = from {
        let distance = |candidate: &Candidate<'a, T>| {
            let is_other_stack = stack_of(&from.spec.labels) != stack_of(&candidate.service.spec.labels);
            (from.id != candidate.service.id, is_other_stack)
        };
        let least = candidates.iter().map(distance).min();
        candidates.retain(|candidate| Some(distance(candidate)) == least);
    }

    let mut candidates = candidates.into_iter();
    let Some(first) = candidates.next() else { return Ok(None) };
    match candidates.find(|other| other.value != first.value) {
        None => Ok(Some(first)),
        Some(second) => Err(AmbiguousName {
            subject: subject.to_owned(),
            first: first.service.spec.name.clone(),
            second: second.service.spec.name.clone(),
        }),
    }
}

/// Keeps the credentials in a shared middleware from a tenant's tasks.
fn hide_credentials(middleware: &mut Middleware) -> Result<(), MiddlewareError> {
    let is_private =
        |(name, value): &(String, String)| !value.is_empty() && !name.starts_with("x-forwarded-");

    match middleware {
        Middleware::Headers(headers) if headers.request.iter().any(is_private) => {
            return Err(MiddlewareError::SetsRequestHeaders);
        }
        Middleware::BasicAuth { removes_header, .. } => *removes_header = true,
        // The tenant's own middlewares could describe another client or site.
        Middleware::ForwardAuth(auth) => auth.trusts_forwarding = false,
        _ => {}
    }
    Ok(())
}
