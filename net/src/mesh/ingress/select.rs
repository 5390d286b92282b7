//! Selects the route of a request.

use std::sync::Arc;

use hyper::StatusCode;
use shoal_model::ingress::{Middleware, Plain};
use shoal_model::{normalize_path, other_path_readings};
use shoal_state::ingress::HttpRoute;

use super::exchange::Exchange;
use super::middleware::matching_prefix;
use super::site::Site;

/// Returns the route of a request. If its task could read the path as one that belongs to another
/// route, the request is rejected, because it would bypass that route's middlewares.
pub(super) fn select<'a>(
    site: &'a Site,
    exchange: &Exchange,
    is_tls: bool,
) -> Result<&'a Arc<HttpRoute>, StatusCode> {
    let path = exchange.path();
    let route = find(site, exchange, is_tls, path).ok_or(StatusCode::NOT_FOUND)?;

    for reading in other_readings(route, path) {
        if !find(site, exchange, is_tls, &reading).is_some_and(|other| Arc::ptr_eq(other, route)) {
            return Err(StatusCode::BAD_REQUEST);
        }
    }
    Ok(route)
}

/// Returns the route that a request would have with this path.
fn find<'a>(site: &'a Site, exchange: &Exchange, is_tls: bool, path: &str) -> Option<&'a Arc<HttpRoute>> {
    let matches = |route: &HttpRoute| exchange.matches(&route.rule, path);
    let is_on_port = |route: &HttpRoute| {
        if is_tls {
            route.is_https
        } else {
            route.plain != Plain::Skip || exchange.caller.is_secure && route.is_https
        }
    };

    let route = site.route(&exchange.host, |route| is_on_port(route) && matches(route))?;
    if route.plain != Plain::Fallback {
        return Some(route);
    }

    let twin = site.route(&exchange.host, |other| is_twin(route, other, &exchange.host) && matches(other));
    twin.or(Some(route))
}

/// Returns whether `other` is for the same application as a plain route, and must get its requests
/// because it may have middlewares that the plain one lacks.
fn is_twin(plain: &HttpRoute, other: &HttpRoute, host: &str) -> bool {
    let is_sibling = other.service == plain.service;
    if other.plain != Plain::Redirect {
        // Its entry point is unknown.
        return is_sibling && other.plain == Plain::Skip && other.action.is_err();
    }

    let names_host = other.is_tenants == plain.is_tenants && other.rule.hosts().contains(&host);
    let has_same_target = plain.target().is_some() && plain.target() == other.target();
    is_sibling || names_host || has_same_target
}

/// Returns the other paths that the task of `route` may treat like `path`.
fn other_readings(route: &HttpRoute, path: &str) -> Vec<String> {
    let mut readings = other_path_readings(path);

    for middleware in route.action.iter().flat_map(|action| &action.middlewares) {
        let Middleware::StripPrefix(prefixes) = middleware else { continue };
        let Some(prefix) = matching_prefix(prefixes, path) else { continue };
        let rest = &path[prefix.len()..];
        if rest.is_empty() || rest.starts_with('/') {
            continue;
        }

        // Without `/api`, the path `/apiadmin` becomes the same as `/api/admin`.
        let stripped = normalize_path(&format!("/{rest}")).unwrap_or_default().into_owned();
        for reading in other_path_readings(&stripped).into_iter().chain([stripped]) {
            readings.push(format!("{}{reading}", prefix.trim_end_matches('/')));
        }
    }
    readings
}
