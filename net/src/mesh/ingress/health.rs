//! The health endpoint for load balancers.

use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, HeaderValue};
use shoal_agent::mesh::RouteOwner;

use super::body::{self, Response};
use super::site::Site;
use crate::mesh::{Presence, Shared};

/// RFC 8615 reserves the prefix, so no application has a page there.
pub(super) const PATH: &str = "/.well-known/shoal/health";

pub(super) fn respond(shared: &Shared, site: &Site) -> Response {
    let is_healthy = wants_visitors(shared, site);

    let mut response =
        body::status(if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE });
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns whether load balancers and the entry name should send new visitors to this node.
pub(super) fn wants_visitors(shared: &Shared, site: &Site) -> bool {
    site.config.listeners.as_ref().is_some_and(|listeners| !listeners.withdrawn.contains(&shared.node))
        && shared.presence() < Presence::Closing
        && !is_cut_off(shared, site)
}

/// Returns whether all tasks of all routes are on nodes that do not respond to this one. A service
/// without tasks does not count, because no other node could serve it either.
fn is_cut_off(shared: &Shared, site: &Site) -> bool {
    let silent = shared.silent_nodes.read();
    if silent.is_empty() {
        return false;
    }

    let table = shared.table();
    let routes = site.counters.keys().filter_map(|service| table.route(RouteOwner::Service(*service)));
    let mut backends = routes.flat_map(|route| route.backends.iter()).peekable();
    backends.peek().is_some() && backends.all(|backend| silent.contains(&backend.node))
}
