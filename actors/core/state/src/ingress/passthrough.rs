//! The rules for routes that pass TLS connections to their tasks.

use std::collections::BTreeSet;

use shoal_model::ingress::Middleware;

use super::HttpRoute;
use super::error::RouteError;

/// Keeps only the middlewares that work without requests. If another one may restrict access, the
/// route rejects its connections.
pub(super) fn restrict_middlewares(route: &mut HttpRoute) {
    let Ok(action) = &mut route.action else { return };
    action.middlewares.retain(|middleware| !is_optional(middleware));

    let checks_address = |middleware: &Middleware| match middleware {
        Middleware::IpAllowList { depth, excluded, .. } => *depth == 0 && excluded.is_empty(),
        _ => false,
    };
    if !action.middlewares.iter().all(checks_address) {
        route.action = Err(RouteError::MiddlewareNeedsRequests.to_string());
    }
}

/// Returns whether omitting a middleware gives no client more access.
fn is_optional(middleware: &Middleware) -> bool {
    match middleware {
        Middleware::Headers(headers) => headers.request.is_empty(),
        Middleware::Compress { .. } | Middleware::Errors(_) | Middleware::RedirectScheme { .. } => true,
        _ => false,
    }
}

/// Marks the routes that get no connections, because HTTPS routes have all of their hosts.
pub(super) fn report_decrypted(routes: &mut [HttpRoute]) {
    let (passing, others): (Vec<_>, Vec<_>) = routes.iter_mut().partition(|route| route.is_passthrough);
    if passing.is_empty() {
        return;
    }

    let decrypted: BTreeSet<&str> =
        others.iter().filter(|route| route.is_https).flat_map(|route| route.rule.hosts()).collect();
    for route in passing {
        let claims = route.rule.claims().unwrap_or_default();
        if let Some(first) = claims.first()
            && claims.iter().all(|claim| decrypted.contains(claim.host))
        {
            route.action = Err(RouteError::HostDecrypted { host: first.host.to_owned() }.to_string());
        }
    }
}
