//! All routes of one service.

use std::collections::BTreeMap;

use super::fields::{Fields, strip_prefix};
use super::traefik::{self, MIDDLEWARES, ROUTERS, SERVICES, TraefikSettings};
use super::{Backend, BackendRef, Definition, Plain, Router, Rule, StickyCookie, parse_middlewares};
use crate::labels::{LabelError, Labels, ROUTE, ROUTE_MIDDLEWARES, ROUTE_PREVIEW, ROUTE_STICKY};
use crate::objects::PublishedHost;
use crate::objects::limits::ROUTES_MAX;

/// The priority of a wildcard in Shoal's notation: below every route that names a host, and above
/// Traefik's usual catch-all routers.
const WILDCARD_PRIORITY: i64 = 2;

/// The routes, middlewares and backends in the labels of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declaration {
    pub routers: Vec<Router>,
    pub middlewares: BTreeMap<String, Result<Definition, LabelError>>,
    /// The Traefik services, to which the routers of other services can refer.
    pub backends: BTreeMap<String, Result<Backend, LabelError>>,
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

impl Declaration {
    /// Reads a service's labels. Those of Traefik count only if `traefik` selects the service.
    #[must_use]
    pub fn of(labels: &Labels, traefik: Option<&TraefikSettings>) -> Self {
        let mut declaration = Self::default();
        match traefik.map(|settings| (settings, settings.missing_label(labels))) {
            Some((settings, None)) => declaration.add_traefik(labels, settings),
            Some((_, Some((key, value))))
                if traefik::rules(labels).next().is_some() && !traefik::is_disabled(labels) =>
            {
                let problem = format!("the ingress ignores Traefik labels unless this label is {value}");
                declaration.ignored.push(LabelError::new(key, problem));
            }
            _ => {}
        }
        declaration.add_native(labels);
        for router in &mut declaration.routers {
            router.middlewares.splice(..0, ROUTE_MIDDLEWARES.items(labels).map(str::to_ascii_lowercase));
        }
        declaration
    }

    /// Returns the problems that do not depend on other services or on shared middlewares.
    pub fn problems(&self) -> impl Iterator<Item = &LabelError> {
        let routers = self.routers.iter().filter_map(|router| router.backend.as_ref().err());
        routers.chain(self.middlewares.values().filter_map(|it| it.as_ref().err())).chain(&self.ignored)
    }

    fn add_native(&mut self, labels: &Labels) {
        let Some(routes) = ROUTE.stored(labels) else { return };
        let mut add = |route: &PublishedHost, label: &str| {
            let host = Rule::Host(route.host.clone());
            let rule = if route.path.is_empty() {
                host
            } else {
                Rule::All(vec![host, Rule::Subtree(route.path.clone())])
            };
            let sticky = ROUTE_STICKY.stored_or_default(labels).then(|| StickyCookie {
                name: "shoal_task".into(),
                attributes: format!(
                    "; Path={}; HttpOnly; SameSite=Lax{}",
                    if route.path.is_empty() { "/" } else { &route.path },
                    if route.is_https { "; Secure" } else { "" }
                ),
            });
            let is_preview = label == ROUTE_PREVIEW.key;
            self.routers.push(Router {
                name: format!("{}://{}", if route.is_https { "https" } else { "http" }, route.address()),
                label: label.to_owned(),
                priority: if route.host.starts_with('*') {
                    WILDCARD_PRIORITY
                } else {
                    rule.to_string().len() as i64
                },
                has_own_priority: false,
                rule,
                is_https: route.is_https,
                plain: if route.is_https { Plain::Redirect } else { Plain::Serve },
                wildcards: Vec::new(),
                middlewares: Vec::new(),
                backend: Ok(BackendRef::Own(Backend {
                    port: route.port,
                    sticky,
                    is_preview,
                    ..Backend::default()
                })),
            });
        };
        routes.iter().for_each(|route| add(route, ROUTE.key));
        if let Some(preview) = ROUTE_PREVIEW.stored(labels) {
            for route in routes.iter().filter(|route| route.host == routes[0].host) {
                add(&PublishedHost { host: preview.clone(), ..route.clone() }, ROUTE_PREVIEW.key);
            }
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
        let parse_rule = |text: &str| match is_bounded {
            true => text.parse(),
            false => {
                Err(format!("too many regular expressions: expected at most {ROUTES_MAX} in one service"))
            }
        };
        self.backends = traefik::backends(labels);
        if is_bounded {
            self.middlewares = parse_middlewares(labels, MIDDLEWARES);
        } else {
            self.invalid.extend(parse_rule("").err().map(|problem| LabelError::new("traefik.http", problem)));
        }
        for (name, fields) in routers {
            let (router, invalid) = traefik::router(name, fields, &self.backends, settings, parse_rule);
            self.routers.push(router);
            self.invalid.extend(invalid);
        }
        let is_ignored = |key: &&String| {
            let Some(rest) = strip_prefix(key, "traefik.") else { return false };
            let is_read =
                [ROUTERS, SERVICES, MIDDLEWARES].iter().any(|prefix| strip_prefix(key, prefix).is_some());
            // Traefik 2 ignores the labels of Traefik 1, which many files have kept.
            let groups: &[&str] = if self.routers.is_empty() { &["frontend."] } else { &[] };
            !is_read
                && ["http.", "tcp.", "udp.", "tls."]
                    .iter()
                    .chain(groups)
                    .any(|it| strip_prefix(rest, it).is_some())
        };
        let ignored = Vec::from_iter(
            labels.keys().filter(is_ignored).map(|key| LabelError::new(key, "unsupported label")),
        );
        self.ignored.extend(ignored);
    }
}
