//! Passes arbitrary bytes to each stage of the ingress that reads from a client.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::server::Acceptor;
use shoal_agent::mesh::{IngressConfig, Listeners, Origins};
use shoal_model::ingress::{
    BodyLimit, Cors, Criterion, ForwardAuth, Headers, InFlight, Middleware, RateLimit, Regex, Rule,
};
use shoal_model::{BoxFuture, NodeId, Secret};
use shoal_state::ingress::{Action, Upstream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::connection::serve_http;
use super::downstream::{Downstream, Peer};
use super::ledger::Ledger;
use super::login::LatestLogin;
use super::{hello, invariants, proxy_header};
use crate::mesh::Traffic;
use crate::mesh::messages::{Outcome, Refusal, Request, RequestSink, Setup};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
const PROXY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
/// How often the ingress runs before the client closes its side, which cancels open requests.
const TURNS: usize = 8;

static TRAFFIC: LazyLock<Traffic> = LazyLock::new(|| {
    let setup = Setup {
        node: NodeId::from_u128(1),
        addr: (Ipv4Addr::LOCALHOST, 0).into(),
        threads: 1,
        ephemeral_ports: 1_024,
    };
    let traffic = Traffic::start(setup, Arc::new(NoSockets)).expect("the threads should start");
    traffic.shared.ingress.configure(&config(), &Origins::default());
    traffic
});

struct NoSockets;

impl RequestSink for NoSockets {
    fn request(&self, _: Request) -> BoxFuture<'_, Outcome> {
        Box::pin(async { Err(Refusal::Gone) })
    }
}

/// The three lowest bits of `flags` are those of [`invariants::check`]. The next two select the
/// stage.
pub(crate) fn fuzz(flags: u8, bytes: &[u8]) {
    let client = if flags & 1 == 0 { CLIENT } else { PROXY };
    match (flags >> 3) & 3 {
        0 => _ = invariants::check(flags, bytes),
        1 => _ = serve(invariants::peer(client, flags & 2 != 0), bytes),
        2 => _ = check_proxy_header(bytes),
        _ => _ = check_hello(bytes),
    }
}

/// The client's bytes after a header must not change its meaning. Returns its length.
fn check_proxy_header(bytes: &[u8]) -> Option<usize> {
    let header = proxy_header::parse(bytes).ok()??;
    let alone = proxy_header::parse(&bytes[..header.length]).ok().flatten();
    assert_eq!(alone.as_ref(), Some(&header));
    Some(header.length)
}

/// Both parsers must find the same server name. Returns it if both find one.
fn check_hello(mut bytes: &[u8]) -> Option<String> {
    let own = hello::name_in_rejected(bytes);

    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut bytes).ok()? > 0 {
        if let Some(accepted) = acceptor.accept().ok()? {
            let name = accepted.client_hello().server_name()?.trim_end_matches('.').to_owned();
            assert_eq!(own?.trim_end_matches('.'), name);
            return Some(name);
        }
    }
    None
}

/// Serves a connection with HTTP/1 or HTTP/2, and returns the bytes of its responses.
fn serve(peer: Peer, bytes: &[u8]) -> Vec<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("the runtime should start").block_on(async {
        let (shared, client) = (Arc::clone(&TRAFFIC.shared), peer.addr.ip());
        let permit = shared.permits.connection(client.into()).expect("permits should not leak");
        let ledger = Ledger::open(&shared.ingress.budget, client, permit).expect("charges should not leak");
        let downstream = Arc::new(Downstream {
            shared,
            peer,
            ledger,
            login: LatestLogin::default(),
            tunnel: Mutex::default(),
        });

        let (ours, theirs) = tokio::io::duplex(bytes.len().max(4_096));
        tokio::join!(send(ours, bytes), Box::pin(serve_http(downstream, theirs))).0
    })
}

async fn send(mut stream: DuplexStream, bytes: &[u8]) -> Vec<u8> {
    let _ = stream.write_all(bytes).await;
    for _ in 0..TURNS {
        tokio::task::yield_now().await;
    }
    let _ = stream.shutdown().await;

    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received).await;
    received
}

/// Returns a route for each group of middlewares, which its name in the host, the path, a header or
/// the query selects. A request that passes them gets the status 418.
fn config() -> IngressConfig {
    let listeners = Listeners {
        http_port: 80,
        https_port: 443,
        trusted_proxies: vec![PROXY.into()],
        accepts_proxy_protocol: false,
        has_access_log: true,
        dashboard: None,
        entry: None,
        withdrawn: [].into(),
    };
    let mut config = IngressConfig { listeners: Some(Arc::new(listeners)), ..IngressConfig::default() };

    for (name, middlewares) in [
        (
            "allow",
            vec![Middleware::IpAllowList { ranges: vec![CLIENT.into()], depth: 2, excluded: Vec::new() }],
        ),
        ("basic", vec![basic_auth()]),
        ("forward", vec![forward_auth()]),
        ("headers", headers()),
        ("limits", limits()),
        ("rewrite", rewrites()),
    ] {
        let rule = Rule::Any(vec![
            Rule::Host(format!("{name}.test")),
            Rule::Subtree(format!("/{name}")),
            Rule::HeaderRegexp("x-route".into(), regex(name)),
            Rule::Query("route".into(), name.into()),
        ]);
        let action = Action { middlewares, upstream: Upstream::None };
        config.routes.insert((None, name.into()), invariants::route(name, rule, Ok(action)));
    }
    config
}

fn regex(text: &str) -> Regex {
    text.parse().expect("the expression should be valid")
}

fn basic_auth() -> Middleware {
    Middleware::BasicAuth {
        users: vec![("user".into(), Secret("{SHA}mN7MYuzjmaIu0w1JDvMzvn/ec4U=".into()))],
        realm: "test".into(),
        removes_header: true,
        user_header: Some("x-user".into()),
    }
}

fn forward_auth() -> Middleware {
    Middleware::ForwardAuth(Box::new(ForwardAuth {
        is_https: false,
        host: "auth.test".into(),
        port: 80,
        target: "/".into(),
        service: None,
        request_headers: Vec::new(),
        response_headers: Vec::new(),
        response_headers_regex: None,
        cookies: Vec::new(),
        trusts_forwarding: false,
    }))
}

fn headers() -> Vec<Middleware> {
    let headers = Headers {
        request: vec![("x-user".into(), String::new())],
        cors: Some(Cors { origin_patterns: vec![regex(r"^https://.*\.test$")], ..Cors::default() }),
        ..Headers::default()
    };
    vec![
        Middleware::Headers(Box::new(headers)),
        Middleware::Compress { bytes_min: 1, included_types: Vec::new(), excluded_types: Vec::new() },
    ]
}

fn limits() -> Vec<Middleware> {
    let criterion = Criterion::Client { depth: 0, excluded: vec![PROXY.into()], ipv6_prefix: 64 };
    vec![
        Middleware::RateLimit(RateLimit { interval: Duration::from_micros(1), burst: 100, criterion }),
        Middleware::InFlight(InFlight { amount: 2, criterion: Criterion::Header("x-user".into()) }),
        Middleware::BodyLimit(BodyLimit {
            request_bytes: Some(16),
            response_bytes: Some(1_024),
            measures_request: true,
        }),
    ]
}

fn rewrites() -> Vec<Middleware> {
    vec![
        Middleware::StripPrefix(vec!["/rewrite".into()]),
        Middleware::ReplacePath { regex: regex("^/files-(.*)"), replacement: "/$1".into() },
        Middleware::AddPrefix("/public".into()),
        Middleware::RedirectRegex {
            regex: regex("/old/(.*)"),
            replacement: "/new/$1".into(),
            is_permanent: false,
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::ingress::tls;

    #[test]
    fn requests_reach_the_middlewares() {
        for (path, status) in [
            ("/allow", 403),
            ("/basic", 401),
            ("/headers", 418),
            ("/limits", 418),
            ("/rewrite/files-old/a", 302),
            ("/other", 404),
        ] {
            let request = format!("GET {path} HTTP/1.1\r\nHost: a.test\r\n\r\n");
            let response =
                String::from_utf8(serve(invariants::peer(CLIENT, true), request.as_bytes())).unwrap();
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
        }
    }

    #[test]
    fn proxy_header_ends_before_the_request() {
        let header = "PROXY TCP4 192.0.2.7 198.51.100.1 40000 443\r\n";
        assert_eq!(check_proxy_header(format!("{header}GET /").as_bytes()), Some(header.len()));
    }

    #[test]
    fn both_parsers_find_the_name_in_a_hello() {
        let name = "a.test".try_into().unwrap();
        let mut client = rustls::ClientConnection::new(tls::task_client(false).unwrap(), name).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();

        assert_eq!(check_hello(&bytes).as_deref(), Some("a.test"));
    }
}
