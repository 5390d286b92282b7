//! The `basicauth` and `forwardauth` middlewares.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, EXPECT, HOST, HeaderValue, SET_COOKIE, WWW_AUTHENTICATE};
use hyper::{Request, StatusCode};
use shoal_model::Secret;
use shoal_model::ingress::ForwardAuth;
use tokio::time::timeout;

use super::body::{self, RequestBody, Response};
use super::exchange::{Exchange, FORWARDED_HOST, Peer, remove_headers, remove_hop_by_hop, set_header, value};
use super::upstream;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the name of the authenticated user, or the response that asks for a password.
pub(super) async fn basic<'a>(
    peer: &Peer,
    exchange: &Exchange,
    users: &'a [(String, Secret)],
    realm: &str,
) -> Result<&'a str, Box<Response>> {
    let credentials = || {
        let (scheme, encoded) = exchange.head.headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        let mut name =
            BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let password = name.split_off(name.iter().position(|byte| *byte == b':')? + 1);
        name.pop();
        Some((name, password))
    };
    if let Some(((name, password), first)) = credentials().zip(users.first()) {
        let user = users.iter().find(|(known, _)| known.as_bytes() == name);
        // An unknown name takes as long as a known one.
        let is_correct =
            peer.shared.ingress.passwords.verify(exchange.origin(), &user.unwrap_or(first).1, password).await;
        if let Some((name, _)) = user.filter(|_| is_correct) {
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
    peer: &Peer,
    exchange: &mut Exchange,
    server: &ForwardAuth,
) -> Result<Vec<HeaderValue>, Box<Response>> {
    let failed = |status| Box::new(body::status(status));
    let mut question = Request::new(RequestBody::default());
    *question.uri_mut() = server.target.parse().map_err(|_| failed(StatusCode::INTERNAL_SERVER_ERROR))?;
    let headers = question.headers_mut();
    let is_sent = |name: &str| {
        server.request_headers.is_empty()
            || name.starts_with("x-forwarded-")
            || server.request_headers.iter().any(|it| it == name)
    };
    headers.extend(
        exchange
            .head
            .headers
            .iter()
            .filter(|it| is_sent(it.0.as_str()))
            .map(|it| (it.0.clone(), it.1.clone())),
    );
    remove_hop_by_hop(headers);
    [CONTENT_LENGTH, EXPECT].iter().for_each(|name| drop(headers.remove(name)));
    // The server must judge the request that the task will get, even if a trusted proxy describes
    // another.
    headers.insert(FORWARDED_HOST, value(exchange.authority()));
    set_header(headers, "x-forwarded-method", exchange.head.method.as_str());
    set_header(headers, "x-forwarded-uri", exchange.target());
    let is_default_port = server.port == if server.is_https { 443 } else { 80 };
    headers.insert(
        HOST,
        value(&if is_default_port {
            server.host.clone()
        } else {
            format!("{}:{}", server.host, server.port)
        }),
    );
    let answer = timeout(FORWARD_TIMEOUT, upstream::ask(peer, server, question)).await;
    let answer = answer.map_err(|_| failed(StatusCode::GATEWAY_TIMEOUT))?.map_err(failed)?;
    if !answer.status().is_success() {
        return Err(Box::new(answer));
    }
    let is_copied = |name: &str| {
        server.response_headers.iter().any(|it| it == name || it.replace(['_', '.'], "-") == name)
            || server.response_headers_regex.as_ref().is_some_and(|regex| regex.is_match(name))
                && name != CONTENT_LENGTH
                && name != HOST
    };
    remove_headers(&mut exchange.head.headers, is_copied);
    for (name, value) in answer.headers().iter().filter(|(name, _)| is_copied(name.as_str())) {
        exchange.head.headers.append(name, value.clone());
    }
    let is_added = |cookie: &&HeaderValue| {
        server.cookies.iter().any(|name| {
            cookie.as_bytes().strip_prefix(name.as_bytes()).is_some_and(|it| it.starts_with(b"="))
        })
    };
    let cookies = answer.headers().get_all(SET_COOKIE).into_iter().filter(is_added).cloned().collect();
    upstream::discard(answer.into_body());
    Ok(cookies)
}
