//! Whatever one client makes the ingress hold, the others keep what they have and are served.

use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use http_body_util::BodyExt as _;

use super::fixture::{CLIENT, Fixture, PROXY, Stub, Wire, advance, bounded, full, get, response, settle};
use super::limits::{
    END_STREAM_AND_HEADERS, HEADERS, HTTP2_PREFACE, RST_STREAM, SETTINGS, await_frame, frame,
};
use crate::limits::open_files;
use crate::limits::shares::FairPermit;
use crate::mesh::ingress::budget::STALLS_MAX;
use crate::mesh::permits::Source;

const ATTACKER: &str = "203.0.113.9";
const LARGE_BYTES: usize = 8 << 20;
/// The share of each client that fills the budget.
const BYSTANDER_BYTES: usize = 256 << 10;

/// Serves `/large`, `/medium` and `/` on `a.test`. Requests for `b.test` wait for a task.
fn start() -> Fixture {
    open_files::raise_limit();
    let mut fixture = Fixture::without_task();
    let large = Bytes::from(vec![0; LARGE_BYTES]);
    let stub = Stub::responding(move |request| match request.head.uri.path() {
        "/large" => hyper::Response::new(full(large.clone())),
        "/medium" => hyper::Response::new(full(large.slice(..100_000))),
        _ => response(200, &[], "hello"),
    });
    fixture.start_task("app", stub);

    fixture.deploy("slow", "routers.slow.rule=Host(`b.test`)");
    fixture.change_route("slow", |route| route.options.is_replacing = true);
    fixture
}

/// Gives all of the budget but 2 MiB to other clients.
fn fill_budget(fixture: &Fixture) -> Vec<FairPermit<Source>> {
    let budget = &fixture.mesh.traffic.shared.ingress.budget.bytes;
    let take = |number| budget.take_amount(IpAddr::from(Ipv4Addr::from_bits(number)).into(), BYSTANDER_BYTES);
    let mut bystanders = Vec::from_iter((1..u32::MAX).map_while(take));
    bystanders.truncate(bystanders.len() - 8);
    bystanders
}

fn charged(fixture: &Fixture) -> usize {
    fixture.mesh.traffic.shared.ingress.budget.bytes.taken()
}

/// Returns the start of an HTTP/2 connection that requests `path` but accepts no data.
fn unread_streams(path: &str, count: u32) -> Vec<u8> {
    let literal = |text: &str| format!("{}{text}", char::from(text.len() as u8));
    let fields =
        format!("\x04{}\x01\x06a.test\0{}{}", literal(path), literal("x-forwarded-for"), literal(ATTACKER));
    let head = [&b"\x82\x86"[..], fields.as_bytes()].concat();

    let mut bytes = [HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])].concat();
    bytes.extend((0..count).flat_map(|index| frame(HEADERS, END_STREAM_AND_HEADERS, 2 * index + 1, &head)));
    bytes
}

fn http1(target: &str, host: &str, rest: &str) -> Vec<u8> {
    format!("{target} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-For: {ATTACKER}\r\n{rest}").into_bytes()
}

async fn attack(fixture: &Fixture, peer: &str, bytes: &[u8]) -> Wire {
    let is_tls = bytes.starts_with(b"\x16");
    let mut wire = Wire::new(fixture.open(peer, is_tls).await);
    wire.try_write(bytes).await;
    settle().await;
    wire
}

#[tokio::test]
async fn client_that_spends_the_memory_affects_only_itself() {
    let fixture = start();
    let padding = "x".repeat(40_000);
    let attacks = [
        ("handshakes", ATTACKER, b"\x16\x03\x01\x40\x00\x01".to_vec()),
        ("unfinished heads", ATTACKER, http1("GET /", "a.test", &format!("X: {padding}"))),
        ("waiting heads", ATTACKER, http1("GET /", "b.test", &format!("X: {padding}\r\n\r\n"))),
        ("uploads", ATTACKER, http1("PUT /", "a.test", &format!("Content-Length: 99999\r\n\r\n{padding}"))),
        ("downloads", ATTACKER, http1("GET /large", "a.test", "\r\n")),
        ("downloads through a proxy", PROXY, http1("GET /large", "a.test", "\r\n")),
        ("streams", ATTACKER, unread_streams("/medium", 8)),
        ("streams with complete bodies", ATTACKER, unread_streams("/", 8)),
    ];

    for (name, peer, bytes) in attacks {
        let bystanders = fill_budget(&fixture);
        let evicted = fixture.mesh.stats().evicted;
        let visit = || get("http://a.test/").sent_by(PROXY).header("x-forwarded-for", CLIENT);
        let mut visitor = fixture.session(&visit()).await;
        visitor.send(visit()).await;

        let mut wires = Vec::new();
        for _ in 0..30 {
            wires.push(attack(&fixture, peer, &bytes).await);
        }

        assert_eq!(visitor.send(visit()).await.status, 200, "{name}");
        assert_eq!(fixture.send(get("http://a.test/").sent_by("192.0.2.8")).await.status, 200, "{name}");
        assert!(!bystanders.iter().any(FairPermit::is_evicted), "{name}");

        // The end of an evicted download is behind its unread data.
        let mut is_limited = fixture.mesh.stats().evicted > evicted;
        for wire in &mut wires {
            is_limited = is_limited || !wire.is_open().await;
        }
        assert!(is_limited, "{name}");

        drop((bystanders, visitor, wires));
        advance(2).await;
        assert_eq!(charged(&fixture), 0, "{name}");
    }
}

#[tokio::test]
async fn client_keeps_one_connection_of_stalled_streams_but_not_two() {
    let fixture = start();
    let mut wires = Vec::new();
    for _ in 0..2 {
        let mut wire = attack(&fixture, ATTACKER, &unread_streams("/medium", 128)).await;
        for _ in 0..128 {
            await_frame(&mut wire, HEADERS).await;
        }
        advance(4).await;
        wires.push(wire);
    }

    assert!(wires[0].is_open().await && !wires[1].is_open().await);
    assert_eq!(fixture.mesh.stats().evicted, 1);
}

#[tokio::test]
async fn trusted_proxy_loses_only_the_stalled_streams_of_one_client() {
    let fixture = start();
    let mut wires = Vec::new();
    for _ in 0..2 {
        let mut wire = attack(&fixture, PROXY, &unread_streams("/medium", 128)).await;
        for _ in 0..128 {
            await_frame(&mut wire, HEADERS).await;
        }
        wires.push(wire);
    }
    advance(4).await;

    assert!(wires[0].is_open().await && wires[1].is_open().await);
    assert_eq!(fixture.stats("app").open, STALLS_MAX as u64);
}

#[tokio::test]
async fn stalled_stream_is_reset_although_others_make_progress() {
    let fixture = start();
    let mut client = attack(&fixture, CLIENT, &unread_streams("/medium", 1)).await;
    await_frame(&mut client, HEADERS).await;

    for stream in [3, 5, 7] {
        advance(38).await;
        client
            .write(frame(HEADERS, END_STREAM_AND_HEADERS, stream, b"\x02\x04HEAD\x86\x84\x01\x06a.test"))
            .await;
        assert_eq!(await_frame(&mut client, HEADERS).await, stream);
    }
    advance(15).await;

    assert_eq!(await_frame(&mut client, RST_STREAM).await, 1);
    assert!(client.is_open().await);
}

#[tokio::test]
async fn paused_download_is_completed() {
    let fixture = start();
    for is_http2 in [false, true] {
        let download = get("https://a.test/large").http2(is_http2);
        let mut session = fixture.session(&download).await;
        let body = session.begin(download).await.into_body();

        advance(60).await;
        assert_eq!(bounded(body.collect()).await.unwrap().to_bytes().len(), LARGE_BYTES);
    }
}

#[tokio::test]
async fn client_that_spends_the_matching_time_affects_only_itself() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "routers.app.rule=Host(`a.test`) && PathRegexp(`(?:a?){100}z`)");
    fixture.start_task("app", Stub::ok());
    let path = |length| format!("/{}z", "a".repeat(length));

    let mut wires = Vec::new();
    for _ in 0..30 {
        wires.push(attack(&fixture, PROXY, &http1(&format!("GET {}", path(16_000)), "a.test", "\r\n")).await);
    }
    for length in [1, 500] {
        let visit = get(&format!("http://a.test{}", path(length)));
        fixture.forward(visit.sent_by(PROXY).header("x-forwarded-for", CLIENT)).await;
    }

    for wire in &mut wires {
        assert_eq!(wire.read_status().await, 429);
    }
}
