//! Responds to one request: selects its route, and passes it through the middlewares to a task.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use shoal_model::ingress::{Middleware, Plain};
use shoal_model::{ServiceId, other_path_readings};
use shoal_state::ingress::{Action, HttpRoute, Upstream};
use tokio::time::Instant;

use super::body::{self, RequestBody, Response};
use super::exchange::{Exchange, Peer};
use super::middleware::{self, Context};
use super::site::Site;
use super::upstream;
use crate::mesh::stats::add;

const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";

pub(super) async fn respond(peer: &Peer, request: Request<Incoming>) -> Response {
    let (site, started, (head, body)) = (peer.shared.ingress.site(), Instant::now(), request.into_parts());
    let body = RequestBody::new(body, &head);
    let mut exchange = match Exchange::new(head, peer, site.trusts(peer.addr.ip())) {
        Ok(exchange) => exchange,
        Err(status) => return body::status(status),
    };
    if let Some(response) =
        exchange.path().strip_prefix(CHALLENGE_PREFIX).and_then(|it| site.config.challenges.get(it))
    {
        return body::text(StatusCode::OK, response.clone());
    }
    let Some(listeners) = site.config.listeners.clone() else { return body::status(StatusCode::NOT_FOUND) };
    let route = select(&site, &exchange, peer.is_tls).cloned();
    let counters = route.as_ref().ok().and_then(|it| site.counters.get(&target(it).or(it.service)?).cloned());
    // A long request must not keep an old configuration in memory.
    drop(site);
    // The query is not logged, because it often has credentials.
    let logged = listeners
        .has_access_log
        .then(|| (exchange.head.method.clone(), exchange.host.clone(), exchange.path().to_owned()));
    let response = match route.as_deref() {
        Err(status) => body::status(*status),
        Ok(HttpRoute { plain: Plain::Redirect, .. }) if !exchange.is_secure => {
            middleware::redirect_to(&exchange, "https", Some(listeners.https_port), true)
        }
        Ok(HttpRoute { action: Err(_), .. }) => body::status(StatusCode::SERVICE_UNAVAILABLE),
        Ok(HttpRoute { action: Ok(action), .. }) => {
            let context = Context { peer, listeners: &listeners };
            let (finish, rejection) =
                middleware::on_request(&action.middlewares, &mut exchange, context).await;
            let response = match (rejection, &action.upstream, &counters) {
                (Some(response), ..) => response,
                (None, Upstream::Service(service, backend), Some(counters)) => {
                    upstream::forward(peer, (*service, backend), counters, exchange, body).await
                }
                (None, Upstream::Dashboard, _) => {
                    Box::pin(upstream::dashboard(peer, &listeners, exchange, body)).await
                }
                (None, ..) => body::status(StatusCode::IM_A_TEAPOT),
            };
            finish.apply(response)
        }
    };
    if let Some(counters) = counters {
        add(&counters.accepted, 1);
        add(&counters.responses, 1);
        add(&counters.errors, response.status().is_server_error().into());
        counters.first_byte.record(started.elapsed());
    }
    if let Some((method, host, path)) = logged {
        let (client, status, route) =
            (peer.addr.ip(), response.status().as_u16(), route.as_ref().map_or("", |it| &it.name));
        let milliseconds = started.elapsed().as_micros() as f64 / 1e3;
        tracing::info!(target: "access", %client, %method, host, path = %format_args!("{path:.256}"), status, route, milliseconds, "request");
    }
    response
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
    is_sibling || names_host || target(plain).is_some() && target(plain) == target(other)
}

/// Returns the service that gets a route's requests.
const fn target(route: &HttpRoute) -> Option<ServiceId> {
    match &route.action {
        Ok(Action { upstream: Upstream::Service(id, _), .. }) => Some(*id),
        _ => None,
    }
}

/// Returns the route of a request. If its task could read the path as one that belongs to another
/// route, the request is rejected, because it would bypass that route's middlewares.
fn select<'a>(site: &'a Site, exchange: &Exchange, is_tls: bool) -> Result<&'a Arc<HttpRoute>, StatusCode> {
    let is_on_port = |route: &HttpRoute| {
        if is_tls {
            route.is_https
        } else {
            route.plain != Plain::Skip || exchange.is_secure && route.is_https
        }
    };
    let find = |path: &str| {
        let first = |is_eligible: &dyn Fn(&HttpRoute) -> bool| {
            site.route(&exchange.host, |route| is_eligible(route) && exchange.matches(&route.rule, path))
        };
        let route = first(&is_on_port)?;
        let twin = || first(&|other| is_twin(route, other, &exchange.host));
        (route.plain == Plain::Fallback).then(twin).flatten().or(Some(route))
    };
    let path = exchange.path();
    let route = find(path).ok_or(StatusCode::NOT_FOUND)?;
    let mut readings = other_path_readings(path);
    for middleware in route.action.iter().flat_map(|action| &action.middlewares) {
        let Middleware::StripPrefix(prefixes) = middleware else { continue };
        // Without `/api`, the path `/apiadmin` becomes the same as `/api/admin`.
        if let Some((prefix, rest)) = middleware::split_prefix(prefixes, path)
            .filter(|(_, rest)| !rest.is_empty() && !rest.starts_with('/'))
        {
            let rest = shoal_model::normalize_path(&format!("/{rest}")).unwrap_or_default().into_owned();
            let spelled = other_path_readings(&rest).into_iter().chain([rest]);
            readings.extend(spelled.map(|rest| format!("{}{rest}", prefix.trim_end_matches('/'))));
        }
    }
    let is_same = |reading: &String| find(reading).is_some_and(|other| Arc::ptr_eq(other, route));
    if readings.iter().all(is_same) { Ok(route) } else { Err(StatusCode::BAD_REQUEST) }
}
