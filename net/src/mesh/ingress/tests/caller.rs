//! The caller's identity: chains of proxies, tenants' tasks, other nodes and health checks.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;

use futures_util::FutureExt as _;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use proptest::prelude::*;
use proptest::sample::select;
use shoal_agent::mesh::Origins;
use shoal_model::{NodeId, PortConfig, Protocol};
use shoal_wire::v1::ConnectRequest;

use super::fixture::{CLIENT, Fixture, PROXY, REQUEST, Wire, get};
use crate::mesh::ingress::caller::{Caller, FORWARDED_FOR, FORWARDED_PROTO, Trust};
use crate::mesh::ingress::downstream::Peer;
use crate::mesh::ingress::health;
use crate::mesh::{Presence, peer};

const OFFICE: &str = "203.0.113.9";
/// A node's address, which is in the trusted range.
const HOST: &str = "10.0.0.7";
const PROXIES: &[&str] = &[PROXY, "10.0.0.2", "fd00::2"];
const CLIENTS: &[&str] = &[CLIENT, "2001:db8::7", HOST, "fd00:1::7"];
const NAMES: &[&str] = &["x-forwarded-for", "x-forwarded-proto", "x-real-ip", "forwarded", "connection"];
const CLAIM: &str = r#"(203\.0\.113\.9|10\.0\.0\.2|https?|x-forwarded-for|,| |é|"|\[|:){0,8}"#;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn caller(peer: IpAddr, is_tls: bool, headers: &HeaderMap) -> Caller {
    let proxies = ["10.0.0.0/24", "fd00::/8"].map(|range| range.parse().unwrap());
    let trust = Trust::new(&proxies, &["fd00:1::/64".parse().unwrap(), ip(HOST).into()]);
    Caller::of(&Peer::new((peer, 1).into(), (ip(HOST), 80).into(), is_tls), headers, &trust)
}

fn behind_proxy(chain: &str) -> Caller {
    caller(ip(PROXY), false, &HeaderMap::from_iter([(FORWARDED_FOR, chain.parse().unwrap())]))
}

/// Returns one of the ways in which proxies write an address.
fn spell(address: IpAddr, style: u8) -> String {
    match (style, address) {
        (0, _) => address.to_string(),
        (1, _) => SocketAddr::new(address, 50_000).to_string(),
        (_, IpAddr::V4(address)) => address.to_ipv6_mapped().to_string(),
        (_, IpAddr::V6(address)) => format!("[{address}]"),
    }
}

fn append(headers: &mut HeaderMap, name: &'static str, item: &str, joins_lines: bool) {
    headers.append(name, HeaderValue::from_bytes(item.as_bytes()).unwrap());
    if joins_lines {
        let line = Vec::from_iter(headers.get_all(name).iter().map(HeaderValue::as_bytes)).join(&b", "[..]);
        headers.insert(name, HeaderValue::from_bytes(&line).unwrap());
    }
}

proptest! {
    #[test]
    fn nothing_that_an_untrusted_party_sends_changes_the_caller(
        client in select(CLIENTS),
        is_secure in any::<bool>(),
        claims in prop::collection::vec((select(NAMES), CLAIM), 0..6),
        proxies in prop::collection::vec((select(PROXIES), 0..3u8, any::<bool>()), 0..4),
        appends_scheme in any::<bool>(),
    ) {
        let mut headers = HeaderMap::new();
        for (name, claim) in claims {
            append(&mut headers, name, &claim, false);
        }

        let scheme = |is_tls| if is_tls { "https" } else { "http" };
        let (mut peer, mut is_tls) = (ip(client), is_secure);
        for (proxy, style, joins_lines) in proxies {
            append(&mut headers, "x-forwarded-for", &spell(peer, style), joins_lines);
            if appends_scheme {
                append(&mut headers, "x-forwarded-proto", scheme(is_tls), joins_lines);
            } else {
                headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme(is_secure)));
            }
            (peer, is_tls) = (ip(proxy), !is_tls);
        }

        let derived = caller(peer, is_tls, &headers);
        prop_assert_eq!((derived.ip, derived.is_secure), (ip(client), is_secure));
        if CLIENTS[..2].contains(&client) {
            prop_assert_eq!(derived.identity, ip(client));
        } else {
            prop_assert!(derived.identity.is_unspecified());
            prop_assert!((0..8).all(|depth| derived.select(depth, &[]) != Some(ip(OFFICE))));
        }
    }
}

#[test]
fn unreadable_client_does_not_pass_for_its_proxy() {
    assert_eq!(behind_proxy("10.0.0.3, 10.0.0.2").identity, ip("10.0.0.3"));

    for chain in ["", "203.0.113.9, unknown", "203.0.113.9, , 10.0.0.2", &["10.0.0.2"; 40].join(",")] {
        assert!(behind_proxy(chain).identity.is_unspecified(), "{chain}");
    }
}

#[tokio::test]
async fn visitor_is_found_behind_a_cdn_and_a_proxy_header() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(&format!("ipallowlist.sourcerange={OFFICE}"));
    fixture.configure(|settings| {
        settings.accepts_proxy_protocol = true;
        settings.trusted_proxies.push("198.18.0.0/15".parse().unwrap());
    });

    let mut client = Wire::new(fixture.open(PROXY, false).await);
    client.write("PROXY TCP4 198.18.0.1 198.51.100.1 50000 80\r\nGET / HTTP/1.1\r\nHost: a.test\r\n").await;
    client.write("Connection: X-Forwarded-For\r\nX-Real-IP: 1.2.3.4\r\nX-Forwarded-For: 1.2.3.4\r\n").await;
    client.write("X-Forwarded-For: 203.0.113.9:4711\r\nX-Forwarded-Proto: HTTPS\r\n\r\n").await;
    assert_eq!(client.read_status().await, 200);

    let [received] = fixture.received_exactly();
    assert_eq!(received.header("x-real-ip"), OFFICE);
    assert_eq!(received.header("x-forwarded-for"), "203.0.113.9, 198.18.0.1");
    assert_eq!(received.header("x-forwarded-proto"), "https");
}

#[tokio::test]
async fn proxy_header_shows_that_its_sender_has_terminated_tls() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("app", "shoal.route=a.test:PORT/https");
    fixture.configure(|settings| settings.accepts_proxy_protocol = true);

    let v1 = |port: u16| format!("PROXY TCP4 203.0.113.9 198.51.100.1 50000 {port}\r\n").into_bytes();
    let v2 = |ssl: u8| {
        [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14"[..], &[9; 12], &[0x20, 0, 5, ssl, 0, 0, 0, 0]].concat()
    };
    for (header, status) in [(v1(80), 301), (v1(443), 200), (v2(0), 301), (v2(1), 200)] {
        let mut client = Wire::new(fixture.open(PROXY, false).await);
        client.write(&header).await;
        client.write(REQUEST).await;
        assert_eq!(client.read_status().await, status, "{header:?}");
    }
}

#[tokio::test]
async fn address_that_tenants_share_is_neither_a_proxy_nor_on_an_allowlist() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(&format!("ipallowlist.sourcerange={OFFICE},{PROXY}"));
    let request = || get("http://a.test/").sent_by(PROXY).header("x-forwarded-for", OFFICE);
    fixture.forward(request()).await;

    let hosts = [(NodeId::from_u128(2), [ip(PROXY)].into())].into();
    fixture.mesh.set_origins(&Origins { hosts, ..Origins::default() });
    assert_eq!(fixture.reject(request()).await.status, 403);

    fixture.set_middleware("ipallowlist.sourcerange=0.0.0.0/0");
    assert_eq!(fixture.forward(request()).await.header("x-forwarded-for"), PROXY);
}

#[tokio::test]
async fn other_node_reaches_a_routes_port_only_as_an_ingress_or_if_it_is_published() {
    let mut fixture = Fixture::without_task();
    let (task, port) = (fixture.add_task("app"), fixture.port());
    let client = SocketAddr::new(ip(CLIENT), 1);
    let request = ConnectRequest { task, port, protocol: Protocol::Tcp, client, server: client };

    let shared = fixture.mesh.traffic.shared.clone();
    let [promoted, worker] = [2, 3].map(NodeId::from_u128);
    let mut from_promoted = pin!(peer::route(&shared, &request, promoted.tunnel_address().into()));
    let mut from_worker = pin!(peer::route(&shared, &request, worker.tunnel_address().into()));

    fixture.mesh.set_origins(&Origins { ingress_nodes: Some([].into()), ..Origins::default() });
    assert!(from_promoted.as_mut().now_or_never().is_none());

    fixture.mesh.set_origins(&Origins { ingress_nodes: Some([promoted].into()), ..Origins::default() });
    assert!(from_promoted.now_or_never().flatten().is_some());
    assert!(from_worker.as_mut().now_or_never().is_none());

    let published = PortConfig { published_port: 8080, target_port: port, ..PortConfig::default() };
    fixture.change_route("app", |route| route.ports.push(published));
    assert!(from_worker.now_or_never().flatten().is_some());
}

#[tokio::test]
async fn health_check_needs_no_host_and_fails_only_for_a_fault_of_this_node() {
    let mut fixture = Fixture::without_task();
    let check = || get(&format!("https://a.test{}", health::PATH));
    let mut bare = fixture.connect(format!("OPTIONS {} HTTP/1.0\r\n\r\n", health::PATH)).await;
    assert!(bare.read_to_end().await.contains(" 200 OK"));

    fixture.mesh.set_silent_nodes([NodeId::from_u128(1)].into());
    assert_eq!(fixture.reject(check()).await.status, 200);
    fixture.add_task("app");
    assert_eq!(fixture.reject(check()).await.status, 503);

    fixture.mesh.set_silent_nodes([NodeId::from_u128(2)].into());
    for (presence, status) in [(Presence::Away, 200), (Presence::Gone, 503)] {
        fixture.mesh.set_presence(presence);
        assert_eq!(fixture.reject(check()).await.status, status, "{presence:?}");
    }
}
