//! Runs a route's middlewares on a request, and in reverse order on its response.

use hyper::body::Body as _;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, CONTENT_LENGTH, HeaderValue, LOCATION,
    ORIGIN, SET_COOKIE, STRICT_TRANSPORT_SECURITY, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use shoal_agent::mesh::Listeners;
use shoal_model::ingress::{Cors, ErrorPages, Headers, Middleware, Work};
use shoal_state::ingress::{HttpRoute, Upstream};

use super::body::{self, Excess, RequestBody, Response, reject};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::headers::{set_header, set_headers, value};
use super::matching::Matching;
use super::request_limits::{Slot, limit_response};
use super::{auth, compress, pages, rewrite};
use crate::mesh::stats::Rejection;

#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) downstream: &'a Downstream,
    pub(super) listeners: &'a Listeners,
    pub(super) route: &'a HttpRoute,
}

/// A middleware's pending change to the response.
enum Step<'a> {
    Headers(ResponseHeaders<'a>),
    Compress { policy: compress::Policy<'a>, is_accepted: bool },
    Cookies(Vec<HeaderValue>),
    InFlight(Slot),
    RequestLimit(Excess),
    ResponseLimit(u64),
    Errors { errors: &'a ErrorPages, request: Box<Exchange> },
}

/// The steps of the middlewares that a request has passed.
#[derive(Default)]
pub(super) struct Finish<'a>(Vec<Step<'a>>);

impl Finish<'_> {
    pub(super) async fn apply(self, downstream: &Downstream, mut response: Response) -> Response {
        // Every middleware must see the cause, and not the failure of the aborted upload.
        if self.0.iter().any(|step| matches!(step, Step::RequestLimit(excess) if excess.has_happened())) {
            downstream.shared.ingress.rejections.count(Rejection::Body);
            response = body::status(StatusCode::PAYLOAD_TOO_LARGE);
        }

        for step in self.0.into_iter().rev() {
            match step {
                Step::Headers(headers) => headers.apply(response.headers_mut()),
                Step::Compress { policy, is_accepted } => response = policy.apply(response, is_accepted),
                Step::InFlight(slot) => response = slot.hold(downstream, response),
                Step::RequestLimit(_) => {}
                Step::ResponseLimit(bytes) => response = limit_response(response, bytes),
                Step::Errors { errors, request } => {
                    response = Box::pin(pages::replace_error(downstream, errors, *request, response)).await;
                }
                Step::Cookies(cookies) => {
                    for cookie in cookies {
                        response.headers_mut().append(SET_COOKIE, cookie);
                    }
                }
            }
        }
        response
    }
}

/// Changes a request, and adds the changes for its response to `finish`. Fails with the response of
/// a middleware that has rejected or redirected the request.
pub(super) async fn on_request<'a>(
    middlewares: &'a [Middleware],
    exchange: &mut Exchange,
    body: &mut RequestBody,
    context: Context<'_>,
    finish: &mut Finish<'a>,
) -> Result<(), Box<Response>> {
    for middleware in middlewares {
        Box::pin(run(middleware, exchange, body, context, &mut finish.0)).await?;
    }
    Ok(())
}

async fn run<'a>(
    middleware: &'a Middleware,
    exchange: &mut Exchange,
    body: &mut RequestBody,
    context: Context<'_>,
    steps: &mut Vec<Step<'a>>,
) -> Result<(), Box<Response>> {
    let matching = &context.downstream.shared.ingress.matching;
    let limits = &context.downstream.shared.ingress.request_limits;
    let rejections = &context.downstream.shared.ingress.rejections;
    match middleware {
        Middleware::BasicAuth { users, realm, removes_header, user_header } => {
            let user = auth::basic(context.downstream, exchange, users, realm).await?;
            if *removes_header {
                set_header(&mut exchange.head.headers, "authorization", "");
            }
            if let Some(name) = user_header {
                set_header(&mut exchange.head.headers, name, user);
            }
        }
        Middleware::ForwardAuth(server) => {
            let cookies = auth::forward(context.downstream, exchange, server).await?;
            steps.push(Step::Cookies(cookies));
        }
        Middleware::IpAllowList { ranges, depth, excluded } => {
            if !exchange.caller.is_listed(ranges, *depth, excluded) {
                return Err(reject(StatusCode::FORBIDDEN));
            }
        }
        Middleware::Headers(headers) => {
            steps.push(Step::Headers(on_headers(matching, headers, exchange).await?))
        }
        Middleware::RedirectScheme { scheme, port, is_permanent } => {
            let is_https = scheme == "https";
            if is_https != exchange.caller.is_secure {
                let port = port.or_else(|| is_https.then_some(context.listeners.https_port));
                return Err(Box::new(redirect_to(exchange, scheme, port, *is_permanent)));
            }
        }
        Middleware::RedirectRegex { regex, replacement, is_permanent } => {
            let location = rewrite::location(matching, exchange, regex, replacement).await.map_err(reject)?;
            if let Some(location) = location {
                return Err(Box::new(redirect(exchange, &location, *is_permanent)));
            }
        }
        Middleware::StripPrefix(prefixes) => rewrite::strip_prefix(exchange, prefixes).map_err(reject)?,
        Middleware::AddPrefix(prefix) => rewrite::add_prefix(exchange, prefix).map_err(reject)?,
        Middleware::ReplacePath { regex, replacement } => {
            rewrite::replace_path(matching, exchange, regex, replacement).await.map_err(reject)?;
        }
        Middleware::RateLimit(limit) => {
            limits.spend(context.route, limit, exchange).inspect_err(|_| rejections.count(Rejection::Rate))?
        }
        Middleware::InFlight(limit) => {
            let slot = limits.enter(context.route, limit, exchange);
            steps.push(Step::InFlight(slot.inspect_err(|_| rejections.count(Rejection::InFlight))?))
        }
        Middleware::BodyLimit(limit) => {
            if limit.request_bytes.is_some_and(|bytes| body.size_hint().lower() > bytes) {
                rejections.count(Rejection::Body);
                return Err(reject(StatusCode::PAYLOAD_TOO_LARGE));
            }
            steps.extend(limit.request_bytes.map(|bytes| Step::RequestLimit(body.limit(bytes))));
            steps.extend(limit.response_bytes.map(Step::ResponseLimit));

            if limit.measures_request
                && let Some(length) = body.measure().await.map_err(|_| reject(StatusCode::BAD_REQUEST))?
            {
                exchange.head.headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
            }
        }
        // The scripts of another service's page would run with the user's session.
        Middleware::Errors(_) if is_dashboard(context.route) => {}
        Middleware::Errors(errors) => {
            steps.push(Step::Errors { errors, request: Box::new(pages::request_for(exchange)) })
        }
        Middleware::Compress { bytes_min, included_types, excluded_types } => {
            let policy = compress::Policy { bytes_min: *bytes_min, included_types, excluded_types };
            steps.push(Step::Compress { policy, is_accepted: compress::is_accepted(&exchange.head) });
        }
    }
    Ok(())
}

fn is_dashboard(route: &HttpRoute) -> bool {
    route.action.as_ref().is_ok_and(|action| action.upstream == Upstream::Dashboard)
}

fn redirect(exchange: &Exchange, location: &str, is_permanent: bool) -> Response {
    // Clients repeat other methods only after 307 and 308.
    let status = match (exchange.head.method == Method::GET, is_permanent) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::FOUND,
        (false, true) => StatusCode::PERMANENT_REDIRECT,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    };

    let mut response = body::status(status);
    response.headers_mut().insert(LOCATION, value(location));
    response
}

/// Redirects a request to the same host and target.
pub(super) fn redirect_to(
    exchange: &Exchange,
    scheme: &str,
    port: Option<u16>,
    is_permanent: bool,
) -> Response {
    let host =
        if exchange.host.contains(':') { format!("[{}]", exchange.host) } else { exchange.host.clone() };
    let port = match (scheme, port) {
        (_, None) | ("https", Some(443)) | ("http", Some(80)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };

    redirect(exchange, &format!("{scheme}://{host}{port}{}", exchange.target()), is_permanent)
}

/// Changes the request's headers, or responds to a CORS preflight request.
async fn on_headers<'a>(
    matching: &Matching,
    headers: &'a Headers,
    exchange: &mut Exchange,
) -> Result<ResponseHeaders<'a>, Box<Response>> {
    let allowed_origin = match &headers.cors {
        Some(cors) => allowed_origin(matching, cors, exchange).await.map_err(reject)?,
        None => None,
    };

    if let Some(cors) = &headers.cors
        && is_preflight(&exchange.head)
    {
        let mut response = Response::default();
        set_headers(response.headers_mut(), &cors.preflight);
        if let Some(origin) = allowed_origin {
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        return Err(Box::new(response));
    }

    set_headers(&mut exchange.head.headers, &headers.request);
    Ok(ResponseHeaders { headers, allowed_origin, is_secure: exchange.caller.is_secure })
}

/// Returns the value of `Access-Control-Allow-Origin` for a request.
async fn allowed_origin(
    matching: &Matching,
    cors: &Cors,
    exchange: &mut Exchange,
) -> Result<Option<HeaderValue>, StatusCode> {
    let origin = exchange.head.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    if let Some(listed) = cors.origins.iter().map(String::as_str).find(|it| *it == "*" || Some(*it) == origin)
    {
        return Ok(Some(value(listed)));
    }

    let Some(origin) = origin.map(str::to_owned) else { return Ok(None) };
    let patterns = cors.origin_patterns.clone();
    let job = move |_: &Exchange, work: &Work| {
        patterns.iter().any(|pattern| pattern.matches(&origin, work)).then(|| value(&origin))
    };
    matching.run(exchange, job).await
}

fn is_preflight(request: &Parts) -> bool {
    request.method == Method::OPTIONS
        && request.headers.contains_key(ORIGIN)
        && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// The changes of the `headers` middleware to one response.
struct ResponseHeaders<'a> {
    headers: &'a Headers,
    allowed_origin: Option<HeaderValue>,
    is_secure: bool,
}

impl ResponseHeaders<'_> {
    fn apply(self, response: &mut HeaderMap) {
        set_headers(response, &self.headers.response);

        if let Some(policy) = &self.headers.strict_transport
            && self.is_secure
        {
            response.insert(STRICT_TRANSPORT_SECURITY, value(policy));
        }

        if let Some(origin) = self.allowed_origin {
            response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        if self.headers.cors.as_ref().is_some_and(|cors| cors.adds_vary) {
            response.append(VARY, HeaderValue::from_static("Origin"));
        }
    }
}
