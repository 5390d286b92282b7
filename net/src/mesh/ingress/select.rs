//! Selects the route of a request.

use std::sync::Arc;

use hyper::StatusCode;
use shoal_model::ingress::{Middleware, Plain, Work};
use shoal_model::{is_plain_path, path_readings};
use shoal_state::ingress::HttpRoute;

use super::exchange::Exchange;
use super::matching::Matching;
use super::rewrite::{absolute, split_prefix, split_replaced};
use super::site::Site;

/// The work of deriving a reading of a path, for each byte.
const READING_STEPS: usize = 2;

pub(super) struct Selection {
    pub(super) route: Arc<HttpRoute>,
    /// Replaces a path that is unambiguous only in its normal form.
    pub(super) path: Option<String>,
}

/// Returns the route of a request, and leaves it with a path that belongs to no other.
pub(super) async fn select(
    matching: &Matching,
    site: &Arc<Site>,
    exchange: &mut Exchange,
    is_tls: bool,
) -> Result<Arc<HttpRoute>, StatusCode> {
    let site = Arc::clone(site);
    let job = move |exchange: &Exchange, work: &Work| decide(&site, exchange, is_tls, work);
    let Selection { route, path } = matching.run(exchange, job).await??;

    if let Some(path) = path {
        exchange.set_path(&path)?;
    }
    Ok(route)
}

/// Selects the route of the path's normal form. If its task could read the path as one that another
/// route treats differently, the request would bypass that route.
pub(super) fn decide(
    site: &Site,
    exchange: &Exchange,
    is_tls: bool,
    work: &Work,
) -> Result<Selection, StatusCode> {
    let normal = exchange.normal_path();
    let route = find(site, exchange, is_tls, normal, work).ok_or(StatusCode::NOT_FOUND)?;

    let is_equivalent = |other: &Arc<HttpRoute>| {
        Arc::ptr_eq(other, route) || other.plain == route.plain && other.action == route.action
    };
    let agrees = |reading: &str| {
        reading == normal || find(site, exchange, is_tls, reading, work).is_some_and(is_equivalent)
    };
    let all_readings_agree = |prefix: &str, path: &str| {
        let readings = path_readings(path, |bytes| work.spend(bytes * READING_STEPS));
        readings.is_some_and(|all| all.iter().all(|reading| agrees(&format!("{prefix}{reading}"))))
    };
    let is_unambiguous = |path: &str| {
        let rest_agrees = || {
            stripped(exchange, route, path, work)
                .is_none_or(|(prefix, rest)| all_readings_agree(&prefix, &rest))
        };
        (is_plain_path(path) || all_readings_agree("", path)) && rest_agrees()
    };

    // Expressions see only the normal form, so that is checked even if the task does not get it.
    let depends_on_path = site.depends_on_path(&exchange.host);
    if depends_on_path && !is_unambiguous(normal) {
        return Err(StatusCode::BAD_REQUEST);
    }

    let is_respelled = depends_on_path && exchange.path() != normal && !is_unambiguous(exchange.path());
    Ok(Selection { route: Arc::clone(route), path: is_respelled.then(|| normal.to_owned()) })
}

/// Returns the route that a request would have with this path.
fn find<'a>(
    site: &'a Site,
    exchange: &Exchange,
    is_tls: bool,
    path: &str,
    work: &Work,
) -> Option<&'a Arc<HttpRoute>> {
    let is_skipped = |route: &HttpRoute| exchange.skipped.iter().any(|it| route.target() == Some(*it));
    let matches = |route: &HttpRoute| !is_skipped(route) && exchange.matches(&route.rule, path, work);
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

/// Returns the prefix that a route strips from a path, and the rest, if that may have further
/// readings. Without `/api`, the path `/apiadmin` becomes the same as `/api/admin`.
fn stripped(exchange: &Exchange, route: &HttpRoute, path: &str, work: &Work) -> Option<(String, String)> {
    let mut removed = String::new();
    let mut left: Option<String> = None;

    for middleware in route.action.iter().flat_map(|action| &action.middlewares) {
        let current = left.as_deref().unwrap_or(path);
        let split = match middleware {
            Middleware::StripPrefix(prefixes) => split_prefix(prefixes, current),
            // A route for `/user42` has nothing to do with `/user/42`.
            Middleware::ReplacePath { regex, replacement } => {
                split_replaced(regex, replacement, current, work).filter(|(prefix, rest)| {
                    let joined = format!("{removed}{}/{rest}", prefix.trim_end_matches('/'));
                    exchange.matches(&route.rule, &joined, work)
                })
            }
            _ => None,
        };

        if let Some((prefix, rest)) = split
            && !rest.is_empty()
        {
            removed += prefix.trim_end_matches('/');
            left = Some(absolute(rest));
        }
    }

    let left = left?;
    let is_obvious = is_plain_path(path) && removed.len() + left.len() == path.len();
    (!is_obvious).then_some((removed, left))
}
