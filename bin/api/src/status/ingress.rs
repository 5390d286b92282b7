//! Describes the routes, certificates and nodes of the HTTP ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use shoal_agent::metrics_cache::MetricsCache;
use shoal_api_types::v1;
use shoal_control::autoscale::is_asleep;
use shoal_control::orchestrator::task_counts;
use shoal_control::public_names::NameJudge;
use shoal_control::traffic::{RouteHealth, page_fault, route_health};
use shoal_model::ingress::{Middleware, PageServer};
use shoal_model::problems::Subject;
use shoal_model::{Node, ServiceId, Timestamp};
use shoal_state::ingress::{self, Certificate, HttpRoute, IngressSettings, Method, Source, Upstream};
use shoal_state::store::State;

use crate::clock;

/// The time after a change of the settings from which a node's report reflects it.
const APPLY_DELAY: Duration = Duration::from_secs(1);

/// Returns the status of each node that should serve the ingress.
#[must_use]
pub fn nodes(state: &State, cache: &MetricsCache) -> Vec<v1::IngressNode> {
    let Some(settings) = state.ingress().enabled() else { return Vec::new() };
    let describe = |node: &Node| {
        let (status, error) = match cache.ingress_status(node.id) {
            _ if node.is_down() => ("down", String::new()),
            Some((at, _)) if at < settings.changed_at.plus(APPLY_DELAY) => ("starting", String::new()),
            Some((_, Some(error))) => ("failed", format!("port {}: {}", error.port, error.cause)),
            Some((_, None)) => ("ready", String::new()),
            None => ("starting", String::new()),
        };

        let address = Vec::from_iter(ingress::public_addresses(node).iter().map(IpAddr::to_string)).join(",");
        v1::IngressNode { name: node.name().to_owned(), address, status: status.into(), error }
    };

    let mut nodes: Vec<_> =
        state.nodes().filter(|node| settings.runs_on(node)).map(|it| describe(it)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    nodes
}

fn urls(settings: &IngressSettings, route: &HttpRoute) -> Vec<String> {
    let url = |host| settings.url(route.uses_tls(), host, route.rule.path());
    route.rule.hosts().into_iter().map(url).collect()
}

/// Returns the URLs of a service's valid routes, which are none while the ingress is off.
#[must_use]
pub fn urls_of(state: &State, service: ServiceId) -> Vec<String> {
    let (Some(settings), Some(service)) = (state.ingress().enabled(), state.service(service)) else {
        return Vec::new();
    };

    let owner = state.tenants().owner(shoal_model::ObjectId::Service(service.id));
    let mut routes = ingress::routes_of(state, owner, service);
    routes.retain(|route| matches!(&route.action, Ok(it) if it.upstream != Upstream::None));

    let has_https = routes.iter().any(HttpRoute::uses_tls);
    let shown = routes.iter().filter(|route| route.uses_tls() == has_https);
    Vec::from_iter(shown.flat_map(|route| urls(settings, route)).collect::<BTreeSet<_>>())
}

/// Returns whether a service declares a route.
pub(crate) fn has_routes(state: &State, service: &shoal_model::Service) -> bool {
    let owner = state.tenants().owner(shoal_model::ObjectId::Service(service.id));
    !ingress::routes_of(state, owner, service).is_empty()
}

/// Returns why a route is served without its error pages. Tenants' routes are left out, because a
/// tenant cannot see the service of a shared middleware.
fn missing_pages(state: &State, cache: &MetricsCache, route: &HttpRoute, now: Timestamp) -> Option<String> {
    let action = route.action.as_ref().ok().filter(|_| !route.is_tenants)?;
    let missing = action.middlewares.iter().find_map(missing_page_server);
    missing.or_else(|| Some(format!("no error pages: {}", page_fault(state, cache, route, now)?)))
}

fn missing_page_server(middleware: &Middleware) -> Option<String> {
    let Middleware::Errors(pages) = middleware else { return None };
    let cause = match &pages.server {
        PageServer::Service(..) => return None,
        PageServer::Named(name) => format!("the Traefik service {name} is not defined"),
        PageServer::External(external) => {
            let mut hosts = external.servers.iter().map(|server| server.host.as_str());
            let name = hosts.find(|host| !host.contains(['.', ':']) && *host != "localhost")?;
            format!("service {name} not found")
        }
    };
    Some(format!("no error pages: {cause}; set errors.service=http://SERVICE:PORT"))
}

/// Returns the errors of all missing page servers, for an administrator.
pub(crate) fn page_warnings(state: &State) -> BTreeSet<String> {
    let actions = ingress::routes(state).into_iter().filter_map(|route| route.action.ok());
    actions.flat_map(|action| action.middlewares).filter_map(|it| missing_page_server(&it)).collect()
}

/// Names a route that is served before a change, and rejects its requests afterwards.
pub(crate) fn broken_route(before: &State, after: &State) -> Option<String> {
    after.ingress().enabled()?;
    let invalid = ingress::routes(after).into_iter().filter(|route| route.action.is_err());
    let invalid = BTreeSet::from_iter(invalid.map(|route| (route.service, route.name)));
    if invalid.is_empty() {
        return None;
    }

    let is_broken = |it: &HttpRoute| it.action.is_ok() && invalid.contains(&(it.service, it.name.clone()));
    let route = ingress::routes(before).into_iter().find(is_broken)?;
    Some(match route.service.and_then(|id| before.service(id)) {
        Some(service) => format!("route {} of service {}", route.name, service.spec.name),
        None => format!("route {}", route.name),
    })
}

/// Returns all routes, sorted by their first URL.
#[must_use]
pub fn routes(state: &State, cache: &MetricsCache) -> Vec<v1::HttpRoute> {
    let settings = state.ingress().settings.clone().unwrap_or_default();
    let now = clock::now();

    let all = ingress::routes(state);
    let problems = ingress::certificate_problems(state, &all, now).into_iter();
    let alerts = BTreeMap::from_iter(problems.filter_map(|problem| match problem.subject {
        Subject::Certificate { name, .. } => Some((name, problem.cause)),
        _ => None,
    }));

    let judge = NameJudge::new(state);
    let name_fault = |host: &str| {
        let faults = judge.faults(cache.public_names().names.get(host)?);
        faults.first().map(|fault| fault.describe(host))
    };

    let name = |id| state.service(id).map(|service| service.spec.name.clone()).unwrap_or_default();
    let describe = |route: &HttpRoute| {
        let (target, tasks) = match route.action.as_ref().map(|action| &action.upstream) {
            Ok(Upstream::Service(id, backend)) => {
                let running = state.service(*id).map_or(0, |service| task_counts(state, service).running);
                (format!("{}:{}", name(*id), backend.port), Some(running))
            }
            Ok(Upstream::External(external)) => {
                (Vec::from_iter(external.servers.iter().map(ToString::to_string)).join(","), None)
            }
            Ok(Upstream::Dashboard) => (ingress::DASHBOARD_ROUTE.to_owned(), None),
            Ok(Upstream::None) | Err(_) => (String::new(), None),
        };

        let RouteHealth { counts, fault, doubt } = route_health(state, cache, route, now).unwrap_or_default();
        let page_error = missing_pages(state, cache, route, now);

        let starts_on_request = matches!(
            route.action.as_ref().map(|action| &action.upstream),
            Ok(Upstream::Service(id, _)) if state.service(*id).is_some_and(|it| is_asleep(&it.spec))
        );
        let lacks_certificate = |host: &&str| {
            route.is_https && host.parse::<IpAddr>().is_err() && ingress::serving(state, host, now).is_none()
        };
        let (status, error) = match (&route.action, route.rule.hosts().into_iter().find(lacks_certificate)) {
            (Err(error), _) => ("invalid", error.clone()),
            _ if !settings.is_enabled => ("off", String::new()),
            (_, Some(host)) => ("no certificate", alerts.get(host).cloned().unwrap_or_default()),
            _ if tasks == Some(0) && !starts_on_request => ("no tasks", page_error.unwrap_or_default()),
            _ => match (fault, route.rule.hosts().into_iter().find_map(name_fault).or(page_error), doubt) {
                (Some(fault), ..) => ("failing", fault.to_string()),
                (None, Some(error), _) => ("degraded", error),
                (None, None, Some(doubt)) => ("unknown", doubt.to_owned()),
                (None, None, None) => ("ready", String::new()),
            },
        };

        v1::HttpRoute {
            service: route.service.map(name).unwrap_or_default(),
            name: route.name.clone(),
            urls: urls(&settings, route),
            rule: route.rule.to_string(),
            priority: route.priority,
            target,
            tasks: tasks.unwrap_or_default(),
            responses: counts.responses(),
            errors: counts.errors.into(),
            status: status.into(),
            error,
        }
    };

    let mut routes: Vec<_> = all.iter().map(describe).collect();
    routes.sort_by_cached_key(|it| it.urls.first().and_then(|url| Some(url.split_once("://")?.1.to_owned())));
    routes
}

/// Returns the stored certificates and those that routes still need, sorted by name.
#[must_use]
pub fn certificates(state: &State) -> Vec<v1::Certificate> {
    let settings = state.ingress().settings.clone().unwrap_or_default();
    let now = clock::now();
    let stored = &state.ingress().certificates;
    let new = Certificate::default();

    let routes = ingress::routes(state);
    let needs = ingress::needs(state, &routes, now);
    let hosts = routes.iter().filter(|route| route.is_https).flat_map(|route| route.rule.hosts());
    let used: BTreeSet<_> = hosts.filter_map(|host| Some(ingress::serving(state, host, now)?.0)).collect();

    let describe = |name: &String| {
        let certificate = stored.get(name).map_or(&new, AsRef::as_ref);
        let need = needs.get(name).copied();
        let issued = certificate.issued.as_deref();

        let source = match issued.map(|issued| &issued.source) {
            Some(Source::Secrets(_)) => "secret",
            Some(Source::Imported) => "imported",
            Some(Source::Local) => "local",
            None if need == Some(Ok(Method::Local)) => "local",
            Some(Source::Acme(_)) | None => "acme",
        };

        let failure = certificate.failure.as_ref().map(|failure| failure.cause.as_str());
        let error = failure.or_else(|| need?.err()).unwrap_or_default();
        let status = match issued {
            Some(issued) if issued.not_after <= now => "expired",
            _ if need.is_none() && !used.contains(name) => "unused",
            None if !error.is_empty() => "failed",
            None => "pending",
            Some(_) if matches!(need, Some(Ok(_))) && certificate.renew_at <= now => "renewing",
            Some(_) => "valid",
        };

        let renews_at = certificate.renew_at.max(certificate.next_attempt(&settings));
        let is_planned = matches!(need, Some(Ok(_))) && renews_at > Timestamp::default();
        v1::Certificate {
            name: name.clone(),
            hosts: issued.map_or_else(|| vec![name.clone()], |issued| issued.names.clone()),
            source: source.into(),
            issuer: issued.map(|issued| issued.issuer.clone()).unwrap_or_default(),
            status: status.into(),
            expires_at: issued.map(|issued| clock::text(issued.not_after)),
            renews_at: is_planned.then(|| clock::text(renews_at)),
            error: error.to_owned(),
        }
    };

    stored.keys().chain(needs.keys()).collect::<BTreeSet<_>>().into_iter().map(describe).collect()
}
