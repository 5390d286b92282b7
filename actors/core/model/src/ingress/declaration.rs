//! All routes of one service.

use std::collections::BTreeMap;

use super::fields::{Field, Fields, strip_prefix};
use super::traefik::{self, MIDDLEWARES, ROUTERS, SERVICES, TraefikSettings};
use super::traefik_router::{self, ParsedRouter};
use super::traefik_tcp::{self, Passthrough};
use super::{
    Backend, BackendRef, Definition, External, Plain, Router, Rule, RuleError, StickyCookie, limit_labels,
    parse_middlewares,
};
use crate::labels::{
    LabelError, Labels, ROUTE, ROUTE_MIDDLEWARES, ROUTE_PREVIEW, ROUTE_SERVERS, ROUTE_STICKY, ROUTE_VERIFY,
};
use crate::objects::limits::ROUTES_MAX;
use crate::objects::{PublishedHost, RouteScheme};

/// The priority of a wildcard in Shoal's notation: below every route that names a host, and above
/// catch-all routes.
const WILDCARD_PRIORITY: i64 = 2;
/// The route for `*` equals Traefik's usual catch-all router.
const CATCH_ALL_PRIORITY: i64 = 1;
const CATCH_ALL_RULE: &str = "HostRegexp(`.+`)";

/// The routes, middlewares and backends in the labels of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declaration {
    pub routers: Vec<Router>,
    pub middlewares: BTreeMap<String, Result<Definition, LabelError>>,
    /// The Traefik services, to which the routers of other services can refer.
    pub backends: BTreeMap<String, Result<BackendRef, LabelError>>,
    /// The labels for which a new spec is rejected.
    pub invalid: Vec<LabelError>,
    /// The labels that have no effect and belong to no route.
    pub ignored: Vec<LabelError>,
}

/// Returns an upper bound for the number of routes, or of their host names or regular expressions,
/// without parsing them.
#[must_use]
pub fn count_routes(labels: &Labels) -> usize {
    let native = ROUTE.items(labels).count() * (1 + usize::from(ROUTE_PREVIEW.is_set(labels)));
    let names = traefik::rules(labels).count().max(traefik::traefik_hosts(labels).count());
    native + names.max(traefik::count_expressions(labels))
}

/// Returns the size of Traefik's labels, on which the time to resolve a service's routes depends.
#[must_use]
pub fn traefik_bytes(labels: &Labels) -> usize {
    let own = labels.iter().filter(|(key, _)| strip_prefix(key, "traefik.").is_some());
    own.map(|(key, value)| key.len() + value.len()).sum()
}

impl Declaration {
    /// Reads a service's labels. Those of Traefik count only if `traefik` selects the service.
    #[must_use]
    pub fn of(labels: &Labels, traefik: Option<&TraefikSettings>) -> Self {
        let mut declaration = Self::default();
        if let Some(settings) = traefik {
            match settings.missing_label(labels) {
                None if !settings.meets_constraint(labels) => declaration.report_constraint(labels),
                None => declaration.add_traefik(labels, settings),
                Some(missing) => declaration.report_missing(labels, missing),
            }
        }
        declaration.add_native(labels);

        // Each router gets a copy. A list that is cut off here is too long to be resolved.
        let names = ROUTE_MIDDLEWARES.items(labels).take(ROUTES_MAX);
        let names = Vec::from_iter(names.map(|name| format!("{name:.256}").to_ascii_lowercase()));
        for router in &mut declaration.routers {
            router.middlewares.splice(..0, names.iter().cloned());
        }
        declaration.add_native_limits(labels);
        declaration
    }

    /// Reads the routers and services that were imported from Traefik's files.
    #[must_use]
    pub fn of_files(settings: &TraefikSettings) -> Self {
        let mut declaration = Self::default();
        if let Some(imported) = &settings.imported {
            declaration.add_traefik(&imported.routes, settings);
        }
        declaration
    }

    /// Puts the limits before all other middlewares, under a name that no label can define.
    fn add_native_limits(&mut self, labels: &Labels) {
        let limits = limit_labels::native(labels);
        if limits.is_empty() {
            return;
        }

        self.middlewares.insert(ROUTE.key.to_owned(), Ok(Definition::Steps(limits)));
        for router in &mut self.routers {
            router.middlewares.insert(0, ROUTE.key.to_owned());
        }
    }

    /// Returns the problems that do not depend on other services or on shared middlewares.
    pub fn problems(&self) -> impl Iterator<Item = &LabelError> {
        let routers = self.routers.iter().filter_map(|router| router.backend.as_ref().err());
        let middlewares = self.middlewares.values().filter_map(|definition| definition.as_ref().err());
        routers.chain(middlewares).chain(&self.ignored)
    }

    /// Reports the label that a service lacks, if it has Traefik's rules and has not turned them
    /// off.
    fn report_missing(&mut self, labels: &Labels, missing: Field<'_>) {
        if traefik::rules(labels).next().is_some() && !traefik::is_disabled(labels) {
            let problem =
                format!("the ingress ignores Traefik labels unless this label is {}", missing.value);
            self.ignored.push(LabelError::new(missing.key, problem));
        }
    }

    fn report_constraint(&mut self, labels: &Labels) {
        let problem = "the service does not match the imported constraint: see `shoal ingress status`";
        self.ignored.extend(traefik::rules(labels).next().map(|rule| LabelError::new(rule.key, problem)));
    }

    fn add_native(&mut self, labels: &Labels) {
        let Some(routes) = ROUTE.stored(labels) else { return };
        let is_sticky = ROUTE_STICKY.stored_or_default(labels);
        let verifies = ROUTE_VERIFY.stored_or_default(labels);
        let external =
            ROUTE_SERVERS.stored(labels).map(|servers| External { servers, replaces_host: false, verifies });
        for route in &routes {
            let mut router = native_router(route, ROUTE.key, is_sticky);
            if let Some(external) = &external {
                router.backend = match route.scheme {
                    RouteScheme::Tls => Err(ROUTE_SERVERS.error("not supported for a route with /tls")),
                    _ => Ok(BackendRef::External(external.clone())),
                };
            }
            self.routers.push(router);
        }

        let Some(preview_host) = ROUTE_PREVIEW.stored(labels) else { return };
        for route in routes.iter().filter(|route| route.host == routes[0].host) {
            let preview = PublishedHost { host: preview_host.clone(), ..route.clone() };
            self.routers.push(native_router(&preview, ROUTE_PREVIEW.key, is_sticky));
        }
    }

    fn add_traefik(&mut self, labels: &Labels, settings: &TraefikSettings) {
        let routers = Fields::group(labels, ROUTERS);
        if routers.len() > ROUTES_MAX {
            let problem = format!("too many routers ({}): expected at most {ROUTES_MAX}", routers.len());
            self.invalid.push(LabelError::new(ROUTERS.trim_end_matches('.'), problem));
        }

        // Each compiled expression takes much more memory than its label.
        let is_bounded = traefik::count_expressions(labels) <= ROUTES_MAX;
        if is_bounded {
            self.middlewares = parse_middlewares(labels, MIDDLEWARES);
        } else {
            self.invalid.push(LabelError::new("traefik.http", RuleError::TooManyExpressions.to_string()));
        }

        self.backends = traefik_router::backends(labels);
        let parse_rule =
            |text: &str| if is_bounded { text.parse() } else { Err(RuleError::TooManyExpressions) };
        let any_has_tls = routers.values().any(|fields| fields.has("tls"));
        for (name, fields) in routers {
            let ParsedRouter { router, rule_error } =
                traefik_router::router(name, fields, &self.backends, settings, any_has_tls, parse_rule);
            self.routers.push(router);
            self.invalid.extend(rule_error);
        }

        let Passthrough { routers, middlewares, ignored } = traefik_tcp::read(labels, settings, is_bounded);
        self.routers.extend(routers);
        self.middlewares.extend(middlewares);
        self.ignored.extend(ignored);

        for key in labels.keys() {
            if is_unsupported(key, !self.routers.is_empty()) {
                self.ignored.push(LabelError::new(key, "unsupported label"));
            }
        }
    }
}

/// Returns the router for a route in the label with the key `label`.
fn native_router(route: &PublishedHost, label: &str, is_sticky: bool) -> Router {
    let catch_all = (route.host == PublishedHost::ANY_HOST).then(|| CATCH_ALL_RULE.parse::<Rule>());
    let mut rule = catch_all.and_then(Result::ok).unwrap_or_else(|| Rule::Host(route.host.clone()));
    if !route.path.is_empty() {
        rule = Rule::All(vec![rule, Rule::Subtree(route.path.clone())]);
    }

    let scheme = route.scheme.name();
    let priority = match route.host.as_str() {
        PublishedHost::ANY_HOST => CATCH_ALL_PRIORITY,
        host if host.starts_with('*') => WILDCARD_PRIORITY,
        _ => rule.to_string().len() as i64,
    };
    let backend = Backend {
        port: route.port,
        sticky: is_sticky.then(|| native_cookie(route)),
        is_preview: label == ROUTE_PREVIEW.key,
        ..Backend::default()
    };

    Router {
        name: format!("{scheme}://{}", route.address()),
        label: label.to_owned(),
        rule,
        priority,
        has_own_priority: false,
        is_https: route.scheme == RouteScheme::Https,
        plain: match route.scheme {
            RouteScheme::Http => Plain::Serve,
            RouteScheme::Https => Plain::Redirect,
            RouteScheme::Tls => Plain::Skip,
        },
        is_passthrough: route.scheme == RouteScheme::Tls,
        wildcards: Vec::new(),
        entry_middlewares: Vec::new(),
        middlewares: Vec::new(),
        backend: Ok(BackendRef::Own(backend)),
    }
}

fn native_cookie(route: &PublishedHost) -> StickyCookie {
    let path = if route.path.is_empty() { "/" } else { &route.path };
    let secure = if route.scheme == RouteScheme::Https { "; Secure" } else { "" };
    StickyCookie {
        name: "shoal_task".into(),
        attributes: format!("; Path={path}; HttpOnly; SameSite=Lax{secure}"),
    }
}

/// Returns whether a label configures a part of Traefik that the ingress lacks.
fn is_unsupported(key: &str, has_routers: bool) -> bool {
    let Some(rest) = strip_prefix(key, "traefik.") else { return false };
    if [ROUTERS, SERVICES, MIDDLEWARES]
        .iter()
        .chain(&traefik_tcp::GROUPS)
        .any(|prefix| strip_prefix(key, prefix).is_some())
    {
        return false;
    }

    // Traefik 2 ignores the labels of Traefik 1, which many files have kept.
    if strip_prefix(rest, "frontend.").is_some() {
        return !has_routers;
    }
    ["http.", "tcp.", "udp.", "tls."].iter().any(|group| strip_prefix(rest, group).is_some())
}
