//! The `basicauth` and `forwardauth` middlewares.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body as _;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, EXPECT, HOST, HeaderValue, SET_COOKIE, WWW_AUTHENTICATE};
use hyper::{HeaderMap, Request, StatusCode};
use shoal_model::Secret;
use shoal_model::ingress::{Backend, ForwardAuth, Scheme, Work};
use tokio::time::timeout;

use super::body::{self, RequestBody, Response, ResponseBody, reject};
use super::downstream::{Downstream, Peer};
use super::exchange::Exchange;
use super::forwarding;
use super::headers::{remove_headers, remove_hop_by_hop, set_header, value};
use super::hop::{self, Tls};
use super::login::authenticates_connection;
use super::tls;
use super::upstream::Target;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The limits for a response that is read only to reuse its connection.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const DISCARDED_BYTES_MAX: usize = 64 << 10;

struct Credentials {
    user: Vec<u8>,
    password: Vec<u8>,
}

impl Credentials {
    fn of(headers: &HeaderMap) -> Option<Self> {
        let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }

        let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        Some(Self { user: decoded[..colon].to_vec(), password: decoded[colon + 1..].to_vec() })
    }
}

/// Returns the name of the authenticated user, or the response that asks for a password.
pub(super) async fn basic<'a>(
    downstream: &Downstream,
    exchange: &Exchange,
    users: &'a [(String, Secret)],
    realm: &str,
) -> Result<&'a str, Box<Response>> {
    if let Some(credentials) = Credentials::of(&exchange.head.headers)
        && let Some(first) = users.first()
    {
        let known = users.iter().find(|(name, _)| name.as_bytes() == credentials.user);
        // An unknown name takes as long as a known one.
        let (name, hash) = known.unwrap_or(first);

        let passwords = &downstream.shared.ingress.passwords;
        let is_correct = passwords.verify(exchange.caller.ip, hash, credentials.password).await;
        if is_correct && known.is_some() {
            return Ok(name);
        }
    }

    let mut response = body::status(StatusCode::UNAUTHORIZED);
    response.headers_mut().insert(WWW_AUTHENTICATE, value(&format!("Basic realm=\"{realm}\"")));
    Err(Box::new(response))
}

/// Asks a server about a request, and adds its headers to that request. Returns the cookies for the
/// client, or the server's response if that is not a success.
pub(super) async fn forward(
    downstream: &Downstream,
    exchange: &mut Exchange,
    server: &ForwardAuth,
) -> Result<Vec<HeaderValue>, Box<Response>> {
    let request = request_for(server, exchange, &downstream.peer).map_err(reject)?;
    let response = match timeout(FORWARD_TIMEOUT, send(downstream, server, request)).await {
        Ok(Ok(response)) if response.status().is_success() => response,
        Ok(Ok(denial)) => return Err(Box::new(denial)),
        Ok(Err(status)) => return Err(reject(status)),
        Err(_) => return Err(reject(StatusCode::GATEWAY_TIMEOUT)),
    };

    let names = response.headers().keys().map(|name| name.as_str().to_owned()).collect();
    let matched = matched_names(downstream, exchange, server, names).await.map_err(reject)?;
    remove_headers(&mut exchange.head.headers, |name| is_copied(server, &matched, name));
    for (name, value) in response.headers() {
        if is_copied(server, &matched, name.as_str()) {
            exchange.head.headers.append(name, value.clone());
        }
    }

    let all_cookies = response.headers().get_all(SET_COOKIE).into_iter();
    let cookies = all_cookies.filter(|cookie| is_for_client(server, cookie)).cloned().collect();
    discard(response.into_body());
    Ok(cookies)
}

/// Returns the request that describes a client's to the server.
fn request_for(
    server: &ForwardAuth,
    exchange: &Exchange,
    peer: &Peer,
) -> Result<Request<RequestBody>, StatusCode> {
    let mut request = Request::new(RequestBody::default());
    *request.uri_mut() = server.target.parse().map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;

    let headers = request.headers_mut();
    for (name, value) in &exchange.head.headers {
        if is_sent(server, name.as_str()) {
            headers.append(name, value.clone());
        }
    }
    remove_hop_by_hop(headers);
    headers.remove(CONTENT_LENGTH);
    headers.remove(EXPECT);

    // The server must decide about the site that has selected the route. Some servers prefer
    // `X-Original-URL` to the forwarding headers.
    remove_headers(headers, |name| name.starts_with("x-original-"));
    let requested = exchange.requested_authority.clone();
    if server.trusts_forwarding && !exchange.caller.identity.is_unspecified() {
        headers.insert(forwarding::FORWARDED_HOST, requested);
    } else {
        forwarding::describe_strictly(headers, &exchange.caller, peer, requested);
    }
    set_header(headers, "x-forwarded-method", exchange.head.method.as_str());
    // The server has rules for paths too, which another spelling must not avoid.
    set_header(headers, "x-forwarded-uri", &exchange.normal_target());

    let ForwardAuth { host, port, .. } = server;
    let default_port = if server.is_https { 443 } else { 80 };
    let authority = if *port == default_port { value(host) } else { value(&format!("{host}:{port}")) };
    headers.insert(HOST, authority);

    Ok(request)
}

/// Returns whether the server gets this header of the client's request.
fn is_sent(server: &ForwardAuth, name: &str) -> bool {
    server.request_headers.is_empty()
        || name.starts_with("x-forwarded-")
        || server.request_headers.iter().any(|it| it == name)
}

/// Returns the names that the server's expression selects, among `names` and those of the request.
async fn matched_names(
    downstream: &Downstream,
    exchange: &mut Exchange,
    server: &ForwardAuth,
    mut names: BTreeSet<String>,
) -> Result<BTreeSet<String>, StatusCode> {
    let Some(regex) = server.response_headers_regex.clone() else { return Ok(BTreeSet::new()) };
    for name in exchange.head.headers.keys() {
        names.insert(name.as_str().to_owned());
        names.insert(name.as_str().replace(|it: char| !it.is_ascii_alphanumeric(), "-"));
    }

    let job = move |_: &Exchange, work: &Work| {
        BTreeSet::from_iter(names.iter().filter(|name| regex.matches(name, work)).cloned())
    };
    downstream.shared.ingress.matching.run(exchange, job).await
}

/// Returns whether the task gets this header from the server instead of from the client.
fn is_copied(server: &ForwardAuth, matched: &BTreeSet<String>, name: &str) -> bool {
    if server.response_headers.iter().any(|it| it == name || it.replace(['_', '.'], "-") == name) {
        return true;
    }

    matched.contains(name) && name != CONTENT_LENGTH && name != HOST
}

/// Returns whether the client gets this cookie of the server.
fn is_for_client(server: &ForwardAuth, cookie: &HeaderValue) -> bool {
    let has_name = |name: &String| {
        cookie.as_bytes().strip_prefix(name.as_bytes()).is_some_and(|it| it.starts_with(b"="))
    };
    server.cookies.iter().any(has_name)
}

async fn send(
    downstream: &Downstream,
    server: &ForwardAuth,
    request: Request<RequestBody>,
) -> Result<Response, StatusCode> {
    let Some(service) = server.service else {
        return send_outside(downstream, server, request).await.map_err(|error| {
            tracing::debug!(host = server.host, %error, "failed to reach an authentication server");
            StatusCode::SERVICE_UNAVAILABLE
        });
    };

    let scheme = if server.is_https { Scheme::Https } else { Scheme::Http };
    let backend = Backend { port: server.port, scheme, ..Backend::default() };
    let counters = downstream.shared.ingress.site().counters.get(&service).cloned().unwrap_or_default();

    let login = authenticates_connection(request.headers()).then(Arc::default);
    let target = Target { downstream, service, backend: &backend, is_http2: false, login };
    Ok(target.send(&counters, None, None, request).await?.relay())
}

/// Sends a request to a server outside the cluster.
async fn send_outside(
    downstream: &Downstream,
    server: &ForwardAuth,
    request: Request<RequestBody>,
) -> io::Result<Response> {
    let mut tls = None;
    if server.is_https {
        tls = Some(Tls { config: tls::public_client()?, server_name: &server.host });
    }

    let mut sender = hop::connect_direct(&downstream.shared, &server.host, server.port, tls).await?;
    let response = sender.send(request).await.map_err(|error| io::Error::other(error.into_error()))?;
    Ok(hop::relay_direct(response))
}

/// Reads the rest of a response in the background, so that its connection can be reused.
fn discard(body: ResponseBody) {
    if !body.is_end_stream() {
        let read = async { drop(Limited::new(body, DISCARDED_BYTES_MAX).collect().await) };
        tokio::spawn(timeout(DISCARD_TIMEOUT, read));
    }
}
