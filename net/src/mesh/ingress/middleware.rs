//! Runs a route's middlewares on a request, and in reverse order on its response.

use std::net::IpAddr;

use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, LOCATION, ORIGIN,
    SET_COOKIE, STRICT_TRANSPORT_SECURITY, VARY,
};
use hyper::{Method, StatusCode};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use shoal_agent::mesh::Listeners;
use shoal_model::ingress::{Headers, Middleware};

use super::body::{self, Response};
use super::exchange::{Exchange, FORWARDED_FOR, Peer, TARGET_BYTES_MAX, items, set_header, value};
use super::{auth, compress};

#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) peer: &'a Peer,
    pub(super) listeners: &'a Listeners,
}

/// A middleware's pending change to the response.
enum Step<'a> {
    Headers { headers: &'a Headers, allowed_origin: Option<HeaderValue>, is_secure: bool },
    Compress { policy: compress::Policy<'a>, is_accepted: bool },
    Cookies(Vec<HeaderValue>),
}

/// The steps of the middlewares that a request has passed.
#[derive(Default)]
pub(super) struct Finish<'a>(Vec<Step<'a>>);

/// Changes a request. Also returns a response if a middleware has rejected or redirected it.
pub(super) async fn on_request<'a>(
    middlewares: &'a [Middleware],
    exchange: &mut Exchange,
    context: Context<'_>,
) -> (Finish<'a>, Option<Response>) {
    let mut finish = Finish::default();
    for middleware in middlewares {
        if let Err(response) = Box::pin(run(middleware, exchange, context, &mut finish.0)).await {
            return (finish, Some(*response));
        }
    }
    (finish, None)
}

fn reject(status: StatusCode) -> Box<Response> {
    Box::new(body::status(status))
}

async fn run<'a>(
    middleware: &'a Middleware,
    exchange: &mut Exchange,
    context: Context<'_>,
    steps: &mut Vec<Step<'a>>,
) -> Result<(), Box<Response>> {
    match middleware {
        Middleware::BasicAuth { users, realm, removes_header, user_header } => {
            let user = auth::basic(context.peer, exchange, users, realm).await?;
            if *removes_header {
                set_header(&mut exchange.head.headers, "authorization", "");
            }
            user_header.iter().for_each(|name| set_header(&mut exchange.head.headers, name, user));
        }
        Middleware::ForwardAuth(server) => {
            steps.push(Step::Cookies(auth::forward(context.peer, exchange, server).await?))
        }
        Middleware::IpAllowList { ranges, depth, excluded } => {
            if !client(exchange, *depth, excluded).is_some_and(|client| contains(ranges, client)) {
                return Err(reject(StatusCode::FORBIDDEN));
            }
        }
        Middleware::Headers(headers) => steps.push(on_headers(headers, exchange)?),
        Middleware::RedirectScheme { scheme, port, is_permanent } => {
            if (scheme == "https") != exchange.is_secure {
                let port = port.or_else(|| (scheme == "https").then_some(context.listeners.https_port));
                return Err(Box::new(redirect_to(exchange, scheme, port, *is_permanent)));
            }
        }
        Middleware::RedirectRegex { regex, replacement, is_permanent } => {
            let scheme = if exchange.is_secure { "https" } else { "http" };
            let url = format!("{scheme}://{}{}", exchange.authority(), exchange.target());
            if let Some(location) =
                regex.replace(&url, replacement, 4 * TARGET_BYTES_MAX).filter(|it| *it != url)
            {
                return Err(Box::new(redirect(exchange, &location, *is_permanent)));
            }
        }
        Middleware::StripPrefix(prefixes) => {
            if let Some((prefix, rest)) = split_prefix(prefixes, exchange.path()) {
                let rest = rest.to_owned();
                exchange.head.headers.append("x-forwarded-prefix", value(prefix));
                exchange.set_path(&rest).map_err(reject)?;
            }
        }
        Middleware::AddPrefix(prefix) => rewrite(exchange, &format!("{prefix}{}", exchange.path()))?,
        Middleware::ReplacePath { regex, replacement } => {
            if let Some(path) = regex.replace(exchange.path(), replacement, 4 * TARGET_BYTES_MAX) {
                let original = value(exchange.path());
                exchange.head.headers.append("x-replaced-path", original);
                rewrite(exchange, &path)?;
            }
        }
        Middleware::Compress { bytes_min, included_types, excluded_types } => {
            let policy = compress::Policy { bytes_min: *bytes_min, included_types, excluded_types };
            steps.push(Step::Compress { policy, is_accepted: compress::is_accepted(&exchange.head) });
        }
    }
    Ok(())
}

/// Replaces the path, unless a server could read the new one as leaving the prefix that it was
/// given.
fn rewrite(exchange: &mut Exchange, path: &str) -> Result<(), Box<Response>> {
    if percent_decode_str(path).decode_utf8_lossy().split(['/', '\\', ';']).any(|segment| segment == "..") {
        return Err(reject(StatusCode::BAD_REQUEST));
    }
    exchange.set_path(path).map_err(reject)
}

/// Returns the first of `prefixes` that a path has, and the rest of the path.
pub(super) fn split_prefix<'a, 'b>(prefixes: &'a [String], path: &'b str) -> Option<(&'a str, &'b str)> {
    prefixes.iter().find_map(|prefix| Some((prefix.as_str(), path.strip_prefix(prefix)?)))
}

fn contains(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

/// Returns the address that an allowlist applies to. Only a trusted proxy can supply another than
/// its own.
fn client(exchange: &Exchange, depth: usize, excluded: &[IpNet]) -> Option<IpAddr> {
    let forwarded = items(&exchange.head.headers, FORWARDED_FOR).rev().skip(1);
    let mut forwarded = forwarded.map(|text| text.parse().ok().map(|address: IpAddr| address.to_canonical()));
    match (depth, excluded) {
        (0, []) => Some(exchange.client),
        (0, _) => forwarded.find(|address| !address.is_some_and(|address| contains(excluded, address)))?,
        _ => forwarded.nth(depth - 1)?,
    }
}

fn redirect(exchange: &Exchange, location: &str, is_permanent: bool) -> Response {
    // Clients repeat other methods only after 307 and 308.
    let mut response = body::status(match (exchange.head.method == Method::GET, is_permanent) {
        (true, true) => StatusCode::MOVED_PERMANENTLY,
        (true, false) => StatusCode::FOUND,
        (false, true) => StatusCode::PERMANENT_REDIRECT,
        (false, false) => StatusCode::TEMPORARY_REDIRECT,
    });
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
    let port = port.filter(|port| !matches!((scheme, port), ("https", 443) | ("http", 80)));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let host =
        if exchange.host.contains(':') { format!("[{}]", exchange.host) } else { exchange.host.clone() };
    redirect(exchange, &format!("{scheme}://{host}{port}{}", exchange.target()), is_permanent)
}

/// Changes the request's headers, or responds to a CORS preflight request.
fn on_headers<'a>(headers: &'a Headers, exchange: &mut Exchange) -> Result<Step<'a>, Box<Response>> {
    let request = &mut exchange.head.headers;
    let allowed_origin = headers.cors.as_ref().and_then(|cors| {
        let origin = request.get(ORIGIN).and_then(|origin| origin.to_str().ok());
        let listed = cors.origins.iter().map(String::as_str).find(|it| *it == "*" || Some(*it) == origin);
        listed
            .or_else(|| origin.filter(|origin| cors.origin_patterns.iter().any(|it| it.is_match(origin))))
            .map(value)
    });
    let is_preflight = exchange.head.method == Method::OPTIONS
        && request.contains_key(ORIGIN)
        && request.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    if let Some(cors) = headers.cors.as_ref().filter(|_| is_preflight) {
        let mut response = Response::default();
        cors.preflight.iter().for_each(|(name, text)| set_header(response.headers_mut(), name, text));
        response.headers_mut().extend(allowed_origin.map(|origin| (ACCESS_CONTROL_ALLOW_ORIGIN, origin)));
        return Err(Box::new(response));
    }
    headers.request.iter().for_each(|(name, text)| set_header(request, name, text));
    Ok(Step::Headers { headers, allowed_origin, is_secure: exchange.is_secure })
}

impl Finish<'_> {
    pub(super) fn apply(self, mut response: Response) -> Response {
        for step in self.0.into_iter().rev() {
            let all = response.headers_mut();
            match step {
                Step::Headers { headers, allowed_origin, is_secure } => {
                    headers.response.iter().for_each(|(name, text)| set_header(all, name, text));
                    let strict = headers.strict_transport.as_deref().filter(|_| is_secure);
                    let added: [(HeaderName, _); 2] = [
                        (STRICT_TRANSPORT_SECURITY, strict.map(value)),
                        (ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin),
                    ];
                    all.extend(added.into_iter().filter_map(|(name, value)| Some((name, value?))));
                    if headers.cors.as_ref().is_some_and(|cors| cors.adds_vary) {
                        all.append(VARY, HeaderValue::from_static("Origin"));
                    }
                }
                Step::Cookies(cookies) => {
                    cookies.into_iter().for_each(|cookie| _ = all.append(SET_COOKIE, cookie))
                }
                Step::Compress { policy, is_accepted } => response = policy.apply(response, is_accepted),
            }
        }
        response
    }
}
