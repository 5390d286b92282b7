//! Replaces errors with pages: those of the `errors` middleware, and maintenance pages.
//!
//! A page's server is not the one that the client has addressed. It gets a `GET` without a body or
//! credentials, and cannot turn a failure into a success.

use std::sync::Arc;
use std::time::Duration;

use hyper::header::{AUTHORIZATION, CACHE_CONTROL, COOKIE, HOST, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_agent::mesh::RouteOwner;
use shoal_model::ServiceId;
use shoal_model::ingress::{ErrorPages, PageServer};
use shoal_state::ingress::HttpRoute;
use tokio::time::{Instant, timeout};

use super::body::{RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::remove_headers;
use super::outcomes::Visit;
use super::select::select;
use super::site::{Site, is_catch_all};
use super::{external, upstream};
use crate::mesh::Shared;

/// How long an error waits for its page.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of stopped services that a request passes on its way to a page.
const SKIPPED_MAX: usize = 8;

/// Returns the request for a page that replaces the response to `exchange`.
pub(super) fn request_for(exchange: &Exchange) -> Exchange {
    let is_kept = |name: &str| match name.strip_prefix("x-forwarded-") {
        Some(rest) => matches!(rest, "for" | "host" | "port" | "proto"),
        None => matches!(name, "accept" | "accept-language" | "cdn-loop" | "user-agent" | "x-real-ip"),
    };

    let mut page = exchange.clone();
    remove_headers(&mut page.head.headers, |name| !is_kept(name));
    page.head.headers.insert(HOST, exchange.requested_authority.clone());
    page.head.extensions.clear();
    page.upgrade = None;
    if page.head.method != Method::HEAD {
        page.head.method = Method::GET;
    }
    page
}

/// Applies the `errors` middleware. The response stays as it is if its page is not available.
pub(super) async fn replace_error(
    downstream: &Downstream,
    pages: &ErrorPages,
    request: Exchange,
    response: Response,
) -> Response {
    let status = response.status();
    if !pages.statuses.iter().any(|range| range.contains(&status.as_u16())) {
        return response;
    }
    let Ok(Some(page)) = timeout(PAGE_TIMEOUT, fetch(downstream, pages, request, status)).await else {
        return response;
    };

    with_status(with_headers_of(page, &response), status)
}

/// Gives a page those headers of the replaced response on which the client acts.
pub(super) fn with_headers_of(mut page: Response, replaced: &Response) -> Response {
    for name in replaced.headers().keys() {
        match name.as_str() {
            "set-cookie" | "vary" => {}
            "access-control-allow-credentials"
            | "access-control-allow-origin"
            | "access-control-expose-headers"
            | "allow"
            | "retry-after"
            | "strict-transport-security"
            | "www-authenticate" => _ = page.headers_mut().remove(name),
            _ => continue,
        }

        for value in replaced.headers().get_all(name) {
            page.headers_mut().append(name, value.clone());
        }
    }
    page
}

async fn fetch(
    downstream: &Downstream,
    pages: &ErrorPages,
    mut request: Exchange,
    status: StatusCode,
) -> Option<Response> {
    let scheme = if request.caller.is_secure { "https" } else { "http" };
    let url = format!("{scheme}://{}{}", request.authority(), request.target());
    let url = utf8_percent_encode(&url, NON_ALPHANUMERIC).to_string();
    request.head.uri =
        pages.target.replace("{status}", status.as_str()).replacen("{url}", &url, 1).parse().ok()?;

    let body = RequestBody::default();
    let page = match &pages.server {
        PageServer::Named(_) => return None,
        PageServer::External(servers) => external::forward(downstream, servers, request, body).await,
        PageServer::Service(service, backend) => {
            let counters =
                downstream.shared.ingress.site().counters.get(service).cloned().unwrap_or_default();
            let mut visit = Visit::new(None, &request.head, request.caller.ip, Instant::now());
            let page =
                upstream::forward(downstream, *service, backend, &counters, &mut visit, request, body).await;
            visit.has_task().then_some(page)?
        }
    };

    // Some servers respond with the status that their page describes.
    (page.status().is_success() || page.status() == status).then_some(page)
}

/// Marks the response to a request that has passed its middlewares, and has found no task.
#[derive(Clone, Copy)]
pub(super) struct NoTask;

/// The client's credentials, which the middlewares of a catch-all get, and its server does not.
#[derive(Clone)]
pub(super) struct Credentials(Vec<(HeaderName, HeaderValue)>);

impl Credentials {
    fn of(exchange: &Exchange) -> Self {
        let header = |name: HeaderName| exchange.head.headers.get(&name).map(|value| (name, value.clone()));
        Self([AUTHORIZATION, COOKIE].into_iter().filter_map(header).collect())
    }

    pub(super) fn lend(self, request: &mut Exchange) {
        request.head.headers.extend(self.0.iter().cloned());
        request.head.extensions.insert(self);
    }

    /// Removes the credentials that were lent to a request, unless a middleware has replaced them.
    pub(super) fn withdraw(request: &mut Exchange) {
        let Some(Self(lent)) = request.head.extensions.remove::<Self>() else { return };
        for (name, value) in lent {
            if request.head.headers.get(&name) == Some(&value) {
                request.head.headers.remove(name);
            }
        }
    }
}

/// The request for the maintenance page of a stopped service.
#[derive(Clone)]
pub(super) struct Maintenance {
    pub(super) request: Exchange,
    pub(super) credentials: Credentials,
    /// Whether a browser asks for a part of a page, which it would not use with status 503.
    pub(super) is_asset: bool,
    is_tenants: bool,
    /// The stopped route, if it has only some of the paths of its host.
    partial: Option<Arc<HttpRoute>>,
}

impl Maintenance {
    /// Returns `None` unless the route's service is stopped, and there may be a page.
    pub(super) fn prepare(
        shared: &Shared,
        site: &Site,
        route: &Arc<HttpRoute>,
        exchange: &Exchange,
    ) -> Option<Box<Self>> {
        if !site.has_catch_all {
            return None;
        }
        let service = stopped_target(shared, route)?;

        let mut request = request_for(exchange);
        request.head.uri = exchange.path().parse().ok()?;
        request.skipped.push(service);

        let destination = exchange.head.headers.get("sec-fetch-dest").map(HeaderValue::as_bytes);
        let is_asset = matches!(destination, Some(b"font" | b"image" | b"script" | b"style"));
        let partial = is_partial(route).then(|| Arc::clone(route));
        let credentials = Credentials::of(exchange);
        Some(Box::new(Self { request, credentials, is_asset, is_tenants: route.is_tenants, partial }))
    }

    /// Returns the request for the page at `/`, unless this is that request or one for an asset.
    pub(super) fn at_root(&self) -> Option<Self> {
        if self.is_asset || self.request.path() == "/" {
            return None;
        }

        let mut root = self.clone();
        root.request.set_path("/").ok()?;
        Some(root)
    }

    /// Returns the route that the request would have without the stopped services, if that is a
    /// catch-all. No other route is skipped, because it may protect the same application.
    pub(super) async fn route(&mut self, downstream: &Downstream) -> Option<Arc<HttpRoute>> {
        let ingress = &downstream.shared.ingress;
        let site = ingress.site();

        while self.request.skipped.len() <= SKIPPED_MAX {
            let route =
                select(&ingress.matching, &site, &mut self.request, downstream.peer.is_tls).await.ok()?;
            if let Some(service) = stopped_target(&downstream.shared, &route) {
                self.request.skipped.push(service);
            } else if self.partial.take().is_some_and(|stopped| !has_same_path(&stopped, &route)) {
                // The stopped service may be the login in front of this part of the application.
                self.request.set_path("/").ok()?;
                self.is_asset = false;
            } else {
                return (is_catch_all(&route) && (self.is_tenants || !route.is_tenants)).then_some(route);
            }
        }
        None
    }
}

fn is_partial(route: &HttpRoute) -> bool {
    route.rule.reads_path() && route.rule.path() != "/"
}

fn has_same_path(a: &HttpRoute, b: &HttpRoute) -> bool {
    !a.rule.path().is_empty() && a.rule.path() == b.rule.path()
}

fn stopped_target(shared: &Shared, route: &HttpRoute) -> Option<ServiceId> {
    let service = route.target()?;
    shared.table().route(RouteOwner::Service(service))?.backends.is_empty().then_some(service)
}

/// Returns a page as the response to a request for another resource, for which no cache may keep it.
pub(super) fn with_status(mut page: Response, status: StatusCode) -> Response {
    *page.status_mut() = status;
    page.extensions_mut().remove::<hyper::ext::ReasonPhrase>();
    page.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    page
}
