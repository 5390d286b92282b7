//! The size limits and timeouts that apply to clients of the ingress.

use super::fixture::{CLIENT, Fixture, REQUEST, Wire, advance, get};

pub(super) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// `GET http://a.test/`, encoded with HPACK.
const HTTP2_REQUEST: &[u8] = b"\x82\x86\x84\x01\x06a.test";

/// The types and flags of HTTP/2 frames (RFC 9113, section 6).
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
pub(super) const END_STREAM_AND_HEADERS: u8 = 5;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

async fn connect_http2(fixture: &Fixture) -> Wire {
    fixture.connect([HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await
}

/// Reads up to the first frame of this type, and returns its stream.
pub(super) async fn await_frame(client: &mut Wire, kind: u8) -> u32 {
    loop {
        let head = client.read_exact(9).await;
        client.read_exact(u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize).await;
        if head[3] == kind {
            return u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        }
    }
}

#[tokio::test]
async fn long_target_is_rejected() {
    let fixture = Fixture::with_app();
    let with_query = |bytes: usize| get(&format!("http://a.test/?{}", "x".repeat(bytes - 2)));

    for is_http2 in [false, true] {
        fixture.forward(with_query(16 << 10).http2(is_http2)).await;
        assert_eq!(fixture.reject(with_query((16 << 10) + 1).http2(is_http2)).await.status, 414);
    }
}

#[tokio::test]
async fn large_head_is_rejected() {
    let fixture = Fixture::with_app();
    let with_cookie = |bytes: usize| get("http://a.test/").header("cookie", &"a".repeat(bytes));

    for is_http2 in [false, true] {
        fixture.forward(with_cookie(32_000).http2(is_http2)).await;
    }
    assert_eq!(fixture.reject(with_cookie(66_000).http2(true)).await.status, 431);

    for headers in [format!("X: {}", "x".repeat(65_510)), "X: x\r\n".repeat(101) + "\r\n"] {
        let mut client = fixture.connect(format!("GET / HTTP/1.1\r\nHost: a.test\r\n{headers}")).await;
        assert_eq!(client.read_status().await, 431);
    }
}

#[tokio::test]
async fn clients_without_a_complete_head_are_closed_and_delay_no_other() {
    let fixture = Fixture::with_app();
    let mut slow = vec![
        Wire::new(fixture.open(CLIENT, true).await),
        fixture.connect("").await,
        connect_http2(&fixture).await,
    ];
    for _ in 0..20 {
        slow.push(fixture.connect("GET / HTTP/1.1\r\n").await);
    }

    advance(9).await;
    fixture.forward(get("http://a.test/")).await;
    for client in &mut slow {
        assert!(client.is_open().await);
    }
    // More bytes do not extend the limit.
    for client in &mut slow[3..] {
        client.write("Host: a.test\r\n").await;
    }

    advance(2).await;
    for client in &mut slow {
        assert!(!client.read_to_end().await.contains("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn idle_connection_outlasts_that_of_a_load_balancer_and_is_then_closed() {
    let fixture = Fixture::with_app();
    let mut http1 = fixture.connect(REQUEST).await;
    http1.read_until("hello").await;

    let mut http2 = connect_http2(&fixture).await;
    http2.write(frame(HEADERS, END_STREAM_AND_HEADERS, 1, HTTP2_REQUEST)).await;
    await_frame(&mut http2, HEADERS).await;

    advance(80).await;
    assert!(http1.is_open().await && http2.is_open().await);

    advance(30).await;
    assert_eq!(http1.read_to_end().await, "");
    await_frame(&mut http2, GOAWAY).await;
    http2.read_to_end().await;
}

#[tokio::test]
async fn paused_upload_is_ended() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = fixture.connect("PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 9\r\n\r\npart").await;
    let mut server = task.accept_request().await;
    server.read_until("part").await;

    advance(59).await;
    assert!(server.is_open().await);

    advance(2).await;
    assert_eq!(server.read_to_end().await, "");
    assert_eq!(client.read_status().await, 400);
}

#[tokio::test]
async fn client_that_reads_nothing_is_closed() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let _client = fixture.connect(REQUEST).await;

    let mut server = task.accept_request().await;
    server.write("HTTP/1.1 200 OK\r\n\r\n").await;
    let download = async {
        let part = vec![0; 64 << 10];
        while server.try_write(&part).await {}
    };
    let wait = async {
        advance(115).await;
        assert_eq!(fixture.stats("app").open, 1);
        advance(40).await;
        assert_eq!(fixture.stats("app").open, 0);
    };
    tokio::join!(download, wait);
}

#[tokio::test]
async fn retired_proxy_asks_a_busy_http2_client_to_reconnect() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = connect_http2(&fixture).await;
    client.write(frame(HEADERS, END_STREAM_AND_HEADERS, 1, HTTP2_REQUEST)).await;
    let mut server = task.accept_request().await;

    fixture.mesh.retire();
    advance(660).await;
    await_frame(&mut client, GOAWAY).await;

    server.write("HTTP/1.1 204 No Content\r\n\r\n").await;
    assert_eq!(await_frame(&mut client, HEADERS).await, 1);
}

#[tokio::test]
async fn http2_stream_above_the_limit_is_refused() {
    let mut fixture = Fixture::without_task();
    fixture.change_route("app", |route| route.options.is_replacing = true);
    let mut client = connect_http2(&fixture).await;

    let streams =
        (0..=128).flat_map(|index| frame(HEADERS, END_STREAM_AND_HEADERS, 2 * index + 1, HTTP2_REQUEST));
    client.write(Vec::from_iter(streams)).await;

    assert_eq!(await_frame(&mut client, RST_STREAM).await, 2 * 128 + 1);
}

#[tokio::test]
async fn http2_flood_closes_only_its_own_connection() {
    let fixture = Fixture::with_app();
    let mut other = fixture.session(&get("http://a.test/").http2(true)).await;

    let mut resets = Vec::new();
    for stream in (1..2_000).step_by(2) {
        resets.extend(frame(HEADERS, END_STREAM_AND_HEADERS, stream, HTTP2_REQUEST));
        resets.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
    }
    let mut endless_head = frame(HEADERS, 0, 1, HTTP2_REQUEST);
    endless_head.extend(frame(CONTINUATION, 0, 1, b"\0\x01a\x01b").repeat(1_000));

    for flood in [resets, endless_head] {
        let mut attacker = connect_http2(&fixture).await;
        attacker.try_write(flood).await;
        attacker.read_to_end().await;

        assert_eq!(other.send(get("http://a.test/")).await.status, 200);
    }
}

#[tokio::test]
async fn client_with_all_connections_loses_one_to_another_client() {
    let fixture = Fixture::with_app();
    let mut oldest = fixture.connect(REQUEST).await;
    oldest.read_until("hello").await;

    let greedy = CLIENT.parse::<std::net::IpAddr>().unwrap();
    let _others = Vec::from_iter(std::iter::from_fn(|| fixture.permits.connection(greedy.into())));
    assert!(oldest.is_open().await);

    fixture.forward(get("http://a.test/").sent_by("203.0.113.9")).await;
    assert_eq!(oldest.read_to_end().await, "");
}
