//! The limits for the rate, number and size of a route's requests.

use super::fixture::{Fixture, PROXY, REQUEST, Stub, advance, get, post, settle};

const URL: &str = "http://a.test/";

#[tokio::test]
async fn rate_limit_refills_and_survives_other_changes() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("ratelimit.average=6\nratelimit.period=1m\nratelimit.burst=2");
    fixture.forward(get(URL)).await;
    fixture.forward(get(URL)).await;

    fixture.deploy("other", "routers.other.rule=Host(`b.test`)");
    let reply = fixture.reject(get(URL)).await;
    assert_eq!((reply.status, &*reply.header("retry-after")), (429, "10"));

    advance(10).await;
    fixture.forward(get(URL)).await;
    assert_eq!(fixture.reject(get(URL)).await.status, 429);
    assert_eq!(fixture.rejected(), [("rate", 2)]);
}

#[tokio::test]
async fn rate_limit_counts_callers_and_ignores_their_claims() {
    let mut fixture = Fixture::new();
    fixture.deploy("app", "shoal.route=a.test:PORT/http\nshoal.route.rate-limit=1/1h");
    fixture.start_task("app", Stub::ok());

    for (peer, claimed, status) in [
        ("192.0.2.1", "192.0.2.2", 200),
        ("192.0.2.1", "192.0.2.3", 429),
        (PROXY, "192.0.2.1", 429),
        (PROXY, "192.0.2.2", 200),
        (PROXY, "2001:db8::1", 200),
        (PROXY, "2001:db8::2", 429),
    ] {
        let reply = fixture.send(get(URL).sent_by(peer).header("x-forwarded-for", claimed)).await;
        assert_eq!(reply.status, status, "{peer} for {claimed}");
    }
}

#[tokio::test]
async fn rate_limit_by_header_counts_each_value() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("ratelimit.average=1\nratelimit.sourcecriterion.requestheadername=X-Key");

    for (key, status) in [("a", 200), ("b", 200), ("a", 429)] {
        assert_eq!(fixture.send(get(URL).header("x-key", key)).await.status, status);
    }
}

#[tokio::test]
async fn rate_limit_by_header_is_not_avoided_with_a_second_value() {
    let mut fixture = Fixture::with_app();
    let limit = "ratelimit.average=1\nratelimit.sourcecriterion.requestheadername";

    fixture.set_middleware(&format!("{limit}=X-Key"));
    for name in ["x-key", "x_key"] {
        let call = get(URL).header("x-key", name).header(name, "real");
        assert_eq!(fixture.reject(call).await.status, 400, "{name}");
    }

    fixture.set_middleware(&format!("{limit}=X-Forwarded-For"));
    for (chain, status) in [("192.0.2.1", 200), ("192.0.2.9, 192.0.2.1", 429), ("192.0.2.2", 200)] {
        let call = get(URL).sent_by(PROXY).header("x-forwarded-for", chain);
        assert_eq!(fixture.send(call).await.status, status, "{chain}");
    }
}

#[tokio::test]
async fn request_is_in_flight_until_its_response_has_ended() {
    let mut fixture = Fixture::without_task();
    fixture.set_middleware("inflightreq.amount=1");
    let task = fixture.start_manual_task("app");

    let mut client = fixture.connect(REQUEST).await;
    let mut server = task.accept_request().await;
    server.write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\na").await;
    client.read_head().await;
    assert_eq!(fixture.reject(get(URL)).await.status, 429);
    assert_eq!(fixture.rejected(), [("in_flight", 1)]);

    server.write("b").await;
    settle().await;
    let _next = fixture.connect(REQUEST).await;
    task.accept_request().await;
}

#[tokio::test]
async fn oversized_request_never_arrives_completely() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("buffering.maxrequestbodybytes=4");
    for is_http2 in [false, true] {
        assert_eq!(fixture.forward(post("https://a.test/", "1234").http2(is_http2)).await.body, "1234");
        assert_eq!(fixture.reject(post("https://a.test/", "12345").http2(is_http2)).await.status, 413);
    }

    let head = "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n";
    let mut client = fixture.connect(format!("{head}3\r\n123\r\n2\r\n45\r\n0\r\n\r\n")).await;
    assert_eq!(client.read_status().await, 413);
    assert!(fixture.received().is_empty());
    assert_eq!(fixture.rejected(), [("body", 3)]);

    // The native limit does not read ahead.
    fixture.deploy("app", "shoal.route=a.test:PORT/http\nshoal.route.max-body=4");
    let mut client = fixture.connect(format!("{head}5\r\n12345\r\n0\r\n\r\n")).await;
    assert_eq!(client.read_status().await, 413);
    assert!(fixture.received().is_empty());
}

#[tokio::test]
async fn oversized_response_becomes_an_error() {
    let mut fixture = Fixture::with_app();
    for (bytes, status) in [(5, 200), (4, 500)] {
        fixture.set_middleware(&format!("buffering.maxresponsebodybytes={bytes}"));
        assert_eq!(fixture.send(get(URL)).await.status, status);
    }
}

#[tokio::test]
async fn responses_without_a_body_pass_the_size_limit() {
    let mut fixture = Fixture::without_task();
    fixture.set_middleware("buffering.maxresponsebodybytes=4");
    let task = fixture.start_manual_task("app");

    for (method, status, rest) in [
        ("GET", 302, "Transfer-Encoding: chunked\r\n\r\n0"),
        ("GET", 304, "Content-Length: 9"),
        ("HEAD", 200, "Content-Length: 9"),
    ] {
        let mut client = fixture.connect(REQUEST.replace("GET", method)).await;
        task.respond(&format!("HTTP/1.1 {status} X\r\nConnection: close\r\n{rest}\r\n\r\n")).await;
        assert_eq!(client.read_status().await, status);
    }
}

#[tokio::test]
async fn buffering_adds_a_length_unless_the_request_is_long() {
    let mut fixture = Fixture::with_app();
    let head = "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n";

    for (bytes, length) in [(4_usize, "4"), (2 << 20, "")] {
        fixture.set_middleware(&format!("buffering.maxrequestbodybytes={bytes}"));
        let chunk = format!("{:x}\r\n{}\r\n", bytes / 2, "a".repeat(bytes / 2));
        let mut client = fixture.connect(format!("{head}{chunk}{chunk}0\r\n\r\n")).await;
        assert_eq!(client.read_status().await, 200);

        let [request] = fixture.received_exactly();
        assert_eq!((request.body.len(), &*request.header("content-length")), (bytes, length));
    }
}
