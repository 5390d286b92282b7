//! Responds to one request: selects its route, and passes it through the middlewares to a task.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Method, Request, StatusCode};
use shoal_agent::mesh::Listeners;
use shoal_model::ingress::Plain;
use shoal_state::ingress::{HttpRoute, Upstream};
use tokio::time::{Instant, timeout};

use super::account::Account;
use super::body::{self, RequestBody, Response};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::middleware::{self, Context, Finish};
use super::outcomes::Visit;
use super::pages::{self, Credentials, Maintenance, NoTask, PAGE_TIMEOUT};
use super::select::select;
use super::{dashboard, external, health, upstream};
use crate::mesh::stats::{PortCounters, Rejection, add};

const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";

pub(super) async fn respond(
    downstream: &Downstream,
    account: &Arc<Account>,
    request: Request<Incoming>,
) -> Response {
    let started = Instant::now();
    let peer = &downstream.peer;
    let site = downstream.shared.ingress.site();

    // Many load balancers send no valid `Host`.
    if request.uri().path() == health::PATH {
        return health::respond(&downstream.shared, &site);
    }

    let (head, incoming) = request.into_parts();
    let body = RequestBody::new(incoming, &head, account);
    let mut exchange = match Exchange::new(head, peer, &site.trust) {
        Ok(exchange) => exchange,
        Err(status) => return body::status(status),
    };

    let (shared, caller) = (&downstream.shared, &exchange.caller);
    if !account.admit(
        &shared.ingress.budget,
        &shared.permits,
        caller.ip.into(),
        caller.is_proxied,
        &exchange.head,
    ) {
        shared.ingress.rejections.count(Rejection::Memory);
        return body::status(StatusCode::TOO_MANY_REQUESTS);
    }

    if let Some(token) = exchange.path().strip_prefix(CHALLENGE_PREFIX)
        && let Some(response) = site.config.challenges.get(token)
    {
        return body::text(StatusCode::OK, response.clone());
    }

    // A browser reuses a connection for all names in its certificate. This makes it open another.
    if peer.is_tls && site.passthrough(&exchange.host, exchange.caller.identity).is_some() {
        return body::status(StatusCode::MISDIRECTED_REQUEST);
    }

    let Some(listeners) = site.config.listeners.clone() else { return body::status(StatusCode::NOT_FOUND) };
    let route = select(&downstream.shared.ingress.matching, &site, &mut exchange, peer.is_tls).await;
    let counters = route.as_ref().ok().and_then(|route| site.counters_of(route));
    let outcomes = route.as_ref().ok().and_then(|route| site.outcomes_of(route));
    let maintenance = route
        .as_ref()
        .ok()
        .and_then(|route| Maintenance::prepare(&downstream.shared, &site, route, &exchange));
    // A long request must not keep an old configuration in memory.
    drop(site);

    let entry = listeners.has_access_log.then(|| AccessEntry::of(&exchange));
    let mut visit = Visit::new(outcomes.as_deref(), &exchange.head, exchange.caller.ip, started);
    let mut response = match &route {
        Ok(route) if route.plain == Plain::Redirect && !exchange.caller.is_secure => {
            middleware::redirect_to(&exchange, "https", Some(listeners.https_port), true)
        }
        Ok(route) => {
            serve_route(downstream, &listeners, route, counters.as_ref(), &mut visit, exchange, body).await
        }
        Err(status) => body::status(*status),
    };

    visit.finish(response.status());
    if let Some(counters) = counters {
        add(&counters.accepted, 1);
        add(&counters.responses, 1);
        add(&counters.errors, response.status().is_server_error().into());
        counters.first_byte.record(started.elapsed());
    }

    if let Some(maintenance) = maintenance.filter(|_| response.extensions().get::<NoTask>().is_some()) {
        let page = Box::pin(timeout(PAGE_TIMEOUT, maintenance_page(downstream, &listeners, *maintenance)));
        if let Ok(Some(page)) = page.await {
            response = pages::with_headers_of(page, &response);
        }
    }
    if let Some(entry) = entry {
        entry.log(route.as_ref().map_or("", |route| &route.name), response.status(), started.elapsed());
    }
    response
}

async fn serve_route(
    downstream: &Downstream,
    listeners: &Listeners,
    route: &HttpRoute,
    counters: Option<&Arc<PortCounters>>,
    visit: &mut Visit<'_>,
    mut exchange: Exchange,
    mut body: RequestBody,
) -> Response {
    let Ok(action) = &route.action else { return body::status(StatusCode::SERVICE_UNAVAILABLE) };

    let context = Context { downstream, listeners, route };
    let mut finish = Finish::default();
    if let Err(response) =
        middleware::on_request(&action.middlewares, &mut exchange, &mut body, context, &mut finish).await
    {
        return finish.apply(downstream, *response).await;
    }

    Credentials::withdraw(&mut exchange);
    exchange.login = downstream.login.of(exchange.caller.ip, &exchange.head.headers);

    let response = match (&action.upstream, counters) {
        (Upstream::Service(service, backend), Some(counters)) => {
            let mut response =
                upstream::forward(downstream, *service, backend, counters, visit, exchange, body).await;
            if response.status() == StatusCode::SERVICE_UNAVAILABLE && !visit.has_task() {
                response.extensions_mut().insert(NoTask);
            }
            response
        }
        (Upstream::External(servers), _) => {
            visit.send_outside();
            Box::pin(external::forward(downstream, servers, exchange, body)).await
        }
        (Upstream::Dashboard, _) => Box::pin(dashboard::forward(downstream, listeners, exchange, body)).await,
        _ => body::status(StatusCode::IM_A_TEAPOT),
    };
    finish.apply(downstream, response).await
}

/// Returns the page of a catch-all route, if its middlewares admit the request too.
async fn maintenance_page(
    downstream: &Downstream,
    listeners: &Listeners,
    mut maintenance: Maintenance,
) -> Option<Response> {
    let mut page = ask_catch_all(downstream, listeners, &mut maintenance).await?;

    // A file server has its page only at the root.
    if page.status() == StatusCode::NOT_FOUND
        && let Some(mut root) = maintenance.at_root()
        && let Some(index) = ask_catch_all(downstream, listeners, &mut root).await
        && index.status() == StatusCode::OK
    {
        page = index;
    }

    match page.status().as_u16() {
        200 if maintenance.is_asset => Some(pages::with_status(page, StatusCode::OK)),
        200 | 404 | 503 => Some(pages::with_status(page, StatusCode::SERVICE_UNAVAILABLE)),
        _ => None,
    }
}

async fn ask_catch_all(
    downstream: &Downstream,
    listeners: &Listeners,
    maintenance: &mut Maintenance,
) -> Option<Response> {
    let route = maintenance.route(downstream).await?;
    let Maintenance { mut request, credentials, .. } = maintenance.clone();
    credentials.lend(&mut request);

    let counters = downstream.shared.ingress.site().counters_of(&route);
    let mut visit = Visit::new(None, &request.head, request.caller.ip, Instant::now());
    let body = RequestBody::default();
    let page = serve_route(downstream, listeners, &route, counters.as_ref(), &mut visit, request, body);
    Some(Box::pin(page).await)
}

/// A request as the access log shows it. The query is omitted, because it often has credentials.
struct AccessEntry {
    client: IpAddr,
    method: Method,
    host: String,
    path: String,
}

impl AccessEntry {
    fn of(exchange: &Exchange) -> Self {
        Self {
            client: exchange.caller.ip,
            method: exchange.head.method.clone(),
            host: exchange.host.clone(),
            path: exchange.path().to_owned(),
        }
    }

    fn log(self, route: &str, status: StatusCode, elapsed: Duration) {
        let Self { client, method, host, path } = self;
        tracing::info!(
            target: "access",
            %client,
            %method,
            host,
            path = %format_args!("{path:.256}"),
            status = status.as_u16(),
            route,
            milliseconds = elapsed.as_micros() as f64 / 1e3,
            "request"
        );
    }
}
