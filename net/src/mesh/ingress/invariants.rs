//! The guarantees of [`Exchange::new`] and of route selection, which the property tests and the
//! fuzzer check.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderValue, TE, TRANSFER_ENCODING, UPGRADE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Version};
use percent_encoding::percent_decode_str;
use shoal_model::ingress::{Middleware, Plain, Rule, Work};
use shoal_state::ingress::{Action, HttpRoute, Upstream};

use super::caller::{Caller, Trust};
use super::downstream::Peer;
use super::exchange::Exchange;
use super::rewrite::strip_prefix;
use super::select::{Selection, decide};
use super::site::Site;

const CLIENT: &str = "192.0.2.7";

/// Checks the exchange for the head of an HTTP/1 request, and returns whether there is one. The
/// three lowest bits of `flags` select a trusted peer, TLS and HTTP/2.
pub(super) fn check(flags: u8, bytes: &[u8]) -> bool {
    let is_trusted = flags & 1 != 0;
    let is_tls = flags & 2 != 0;
    let version = if flags & 4 != 0 { Version::HTTP_2 } else { Version::HTTP_11 };

    let Some(sent) = parse(bytes, version) else { return false };
    let peer = peer([192, 0, 2, 7].into(), is_tls);
    let trust = if is_trusted { Trust::new(&[peer.addr.ip().into()], &[]) } else { Trust::default() };
    let Ok(exchange) = Exchange::new(sent.clone(), &peer, &trust) else { return false };

    check_target(&sent, &exchange);
    check_host(&sent, &exchange);
    check_connection_headers(&sent, &exchange);

    let chain = values(&exchange.head.headers, "x-forwarded-for");
    assert!(chain.len() == 1 && chain[0].ends_with(CLIENT), "the last hop should be the peer: {chain:?}");
    if !is_trusted {
        check_untrusted(&peer, &exchange);
    }
    check_caller(&sent, &peer, &trust, &exchange);
    check_selection(exchange, is_tls);
    true
}

pub(super) fn peer(client: IpAddr, is_tls: bool) -> Peer {
    let server = SocketAddr::from(([198, 51, 100, 1], if is_tls { 443 } else { 80 }));
    Peer::new(SocketAddr::new(client, 40_000), server, is_tls)
}

fn parse(bytes: &[u8], version: Version) -> Option<Parts> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut parsed = httparse::Request::new(&mut headers);
    if parsed.parse(bytes).ok()?.is_partial() {
        return None;
    }

    let mut request = Request::builder().method(parsed.method?).uri(parsed.path?).version(version);
    for header in parsed.headers.iter() {
        request = request.header(header.name, header.value);
    }
    Some(request.body(()).ok()?.into_parts().0)
}

/// Returns the values that a server finds under `name` if it treats all punctuation alike.
fn values(headers: &HeaderMap, name: &str) -> Vec<String> {
    let named = headers.iter().filter(|(other, _)| merge_punctuation(other.as_str()) == name);
    named.map(|(_, value)| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
}

fn merge_punctuation(name: &str) -> String {
    name.replace(|it: char| !it.is_ascii_alphanumeric(), "-")
}

fn check_target(sent: &Parts, exchange: &Exchange) {
    let uri = &exchange.head.uri;
    assert_ne!(exchange.head.method, Method::CONNECT);
    assert!(uri.authority().is_none() && uri.path().starts_with('/'), "{uri} should be in origin form");
    assert!(exchange.target().starts_with('/'), "{} should have a path", exchange.target());
    assert_eq!(uri.query(), sent.uri.query());
    assert_eq!(uri.path(), sent.uri.path());
    check_segments(uri.path());
}

fn check_segments(path: &str) {
    for seen in server_views(path) {
        assert!(!seen.split('/').any(|segment| matches!(segment, "." | "..")), "{path} is read as {seen}");
    }
}

/// Returns the readings of a path by various servers. This shares no code with the ingress.
fn server_views(path: &str) -> Vec<String> {
    fn decode(path: &str) -> String {
        percent_decode_str(path).decode_utf8_lossy().into_owned()
    }
    fn servlet(path: &str) -> String {
        Vec::from_iter(path.split('/').filter_map(|it| it.split(';').next())).join("/")
    }
    fn windows(path: &str) -> String {
        path.replace('\\', "/")
    }

    let mut views = vec![path.to_owned()];
    for step in [servlet, decode, servlet, decode, windows, servlet] {
        let further = Vec::from_iter(views.iter().map(|view| step(view)));
        views.extend(further);
        views.sort_unstable();
        views.dedup();
    }
    views
}

/// Returns a site with one application at `/` and at `/api`, whose `/admin` is closed.
fn site(prefixes: &[String]) -> Site {
    let open = |middlewares| Ok(Action { middlewares, upstream: Upstream::None });
    let admin = Rule::Any(vec![Rule::Subtree("/admin".into()), Rule::Subtree("/api/admin".into())]);

    let mut site = Site::default();
    for (name, rule, action) in [
        ("admin", admin, Err(String::new())),
        ("api", Rule::PathPrefix("/api".into()), open(vec![Middleware::StripPrefix(prefixes.to_vec())])),
        ("rest", Rule::PathPrefix("/".into()), open(Vec::new())),
    ] {
        site.add_route(route(name, rule, action));
    }
    site
}

pub(super) fn route(name: &str, rule: Rule, action: Result<Action, String>) -> Arc<HttpRoute> {
    Arc::new(HttpRoute {
        service: None,
        name: name.into(),
        rule,
        priority: 0,
        is_tenants: false,
        tenant: None,
        is_https: true,
        is_passthrough: false,
        plain: Plain::Redirect,
        wildcards: Vec::new(),
        action,
    })
}

/// No server may find a closed path in a request that an open route forwards.
fn check_selection(mut exchange: Exchange, is_tls: bool) {
    let prefixes = ["/api".to_owned()];
    let site = site(&prefixes);
    let outcome = Work::run(1_000_000, |work| decide(&site, &exchange, is_tls, work));
    let Some((Ok(Selection { route, path }), _)) = outcome else { return };

    if route.action.is_err() || path.is_some_and(|path| exchange.set_path(&path).is_err()) {
        return;
    }
    if strip_prefix(&mut exchange, &prefixes).is_err() {
        return;
    }

    let path = exchange.path();
    check_segments(path);
    for seen in server_views(path) {
        // A URL parser skips the host in `//host/admin`.
        let candidates = if seen.starts_with("//") { 2 } else { 1 };
        let mut first = seen.split('/').filter(|segment| !segment.is_empty()).take(candidates);
        assert!(first.all(|segment| segment != "admin"), "{} forwards {path}", route.name);
    }
}

/// The headers must describe the caller, and nothing that a client sends may override what a
/// trusted proxy appends.
fn check_caller(sent: &Parts, peer: &Peer, trust: &Trust, exchange: &Exchange) {
    let caller = &exchange.caller;
    let headers = &exchange.head.headers;
    assert_eq!(values(headers, "x-real-ip"), [caller.ip.to_string()]);
    assert_eq!(values(headers, "x-forwarded-proto"), [if caller.is_secure { "https" } else { "http" }]);
    assert!(caller.identity == caller.ip || caller.identity.is_unspecified(), "{caller:?}");

    let mut appended = sent.headers.clone();
    appended.append("x-forwarded-for", HeaderValue::from_static("203.0.113.9"));
    appended.append("x-forwarded-proto", HeaderValue::from_static("http"));
    let behind = Caller::of(peer, &appended, trust);

    let expected = if caller.is_proxied { IpAddr::from([203, 0, 113, 9]) } else { peer.addr.ip() };
    assert_eq!([behind.ip, behind.identity], [expected; 2]);
    assert_eq!(behind.is_secure, peer.is_tls && !caller.is_proxied);
}

/// The task must see the host that has selected the route, however it splits the value.
fn check_host(sent: &Parts, exchange: &Exchange) {
    assert!(sent.headers.get_all(HOST).iter().count() <= 1, "several hosts should be rejected");
    let hosts = values(&exchange.head.headers, "host");
    assert_eq!(hosts.len(), 1);

    let authority = hosts[0].to_ascii_lowercase();
    let name = match authority.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => &authority,
    };

    let host = &exchange.host;
    if host.contains(':') {
        assert_eq!(name, format!("[{host}]"));
    } else {
        assert_eq!(name.strip_suffix('.').unwrap_or(name), host);
    }
}

fn check_connection_headers(sent: &Parts, exchange: &Exchange) {
    let headers = &exchange.head.headers;
    for name in
        ["transfer-encoding", "keep-alive", "proxy-connection", "proxy-authorization", "http2-settings"]
    {
        assert!(values(headers, name).is_empty(), "{name} should be removed");
    }
    if sent.headers.contains_key(TRANSFER_ENCODING) {
        assert!(!headers.contains_key(CONTENT_LENGTH), "the length of a chunked body should be removed");
    }
    assert!(headers.get_all(TE).iter().all(|value| value == "trailers"));
    assert!(headers.get_all(COOKIE).iter().count() <= 1);

    assert_eq!(headers.get(UPGRADE), exchange.upgrade.as_ref());
    assert_eq!(headers.contains_key(CONNECTION), exchange.upgrade.is_some());
    for protocols in values(headers, "upgrade") {
        let has_h2c = protocols.split(',').any(|protocol| protocol.trim().eq_ignore_ascii_case("h2c"));
        assert!(!has_h2c && sent.version == Version::HTTP_11, "{protocols:?} should not be forwarded");
    }
}

/// All forwarding headers must come from the ingress.
fn check_untrusted(peer: &Peer, exchange: &Exchange) {
    assert_eq!(exchange.caller.is_secure, peer.is_tls);
    assert_eq!(exchange.caller.ip, peer.addr.ip());

    for (name, value) in &exchange.head.headers {
        let expected = match merge_punctuation(name.as_str()).as_str() {
            "x-forwarded-for" | "x-real-ip" => CLIENT.to_owned(),
            "x-forwarded-host" => exchange.authority().to_owned(),
            "x-forwarded-port" => peer.server.port().to_string(),
            "x-forwarded-proto" => (if peer.is_tls { "https" } else { "http" }).to_owned(),
            other => {
                let is_forwarding = other.starts_with("x-forwarded-") || other == "forwarded";
                assert!(!is_forwarding && other != "x-replaced-path", "{name} should be removed");
                continue;
            }
        };
        assert_eq!(value.as_bytes(), expected.as_bytes(), "{name}");
    }
}

#[test]
fn absolute_target_without_a_path_gets_the_root() {
    for target in ["http://a.test", "http://a.test#/x", "http://a.test?x=1"] {
        assert!(check(0, format!("GET {target} HTTP/1.1\r\nHost: a.test\r\n\r\n").as_bytes()), "{target}");
    }
}
