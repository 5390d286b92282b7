//! How a task learns about its client: forwarding headers, trusted proxies and the PROXY protocol.

use tokio::io::AsyncWriteExt as _;

use super::fixture::{CLIENT, Fixture, PROXY, REQUEST, RESPONSE, Wire, advance, get, handshake};
use crate::mesh::proxy_protocol::proxy_v2;

const VISITOR: &str = "203.0.113.9";
const PROXY_V1: &str = "PROXY TCP4 203.0.113.9 198.51.100.1 50000 80\r\n";

fn accepting_proxy_protocol() -> Fixture {
    let mut fixture = Fixture::with_app();
    fixture.configure(|settings| settings.accepts_proxy_protocol = true);
    fixture
}

/// Sends a request, and returns the `X-Forwarded-For` that its task gets.
async fn forwarded_for(fixture: &Fixture, client: &mut Wire) -> String {
    client.write(REQUEST).await;
    assert_eq!(client.read_status().await, 200);
    fixture.received()[0].header("x-forwarded-for")
}

#[tokio::test]
async fn forwarding_headers_describe_the_client() {
    let fixture = Fixture::with_app();

    for (scheme, port, client) in [("http", "80", CLIENT), ("https", "443", "2001:db8::7")] {
        let received = fixture.forward(get(&format!("{scheme}://a.test/")).sent_by(client)).await;

        assert_eq!(received.header("x-forwarded-for"), client);
        assert_eq!(received.header("x-real-ip"), client);
        assert_eq!(received.header("x-forwarded-host"), "a.test");
        assert_eq!(received.header("x-forwarded-proto"), scheme);
        assert_eq!(received.header("x-forwarded-port"), port);
    }
}

#[tokio::test]
async fn untrusted_client_cannot_forge_or_remove_forwarding_headers() {
    let fixture = Fixture::with_app();

    for is_http2 in [false, true] {
        let mut request =
            get("https://a.test/").http2(is_http2).header("connection", "x-forwarded-for, x-real-ip");
        for name in [
            "forwarded",
            "x-forwarded-for",
            "x-forwarded-host",
            "x-forwarded-prefix",
            "x-forwarded-proto",
            "x.forwarded.for",
            "x-real-ip",
            "x_real_ip",
            "x-replaced-path",
        ] {
            request = request.header(name, VISITOR);
        }
        let received = fixture.forward(request).await;

        assert!(received.head.headers.values().all(|value| value != VISITOR), "{received:?}");
        assert_eq!(received.header("x-forwarded-for"), CLIENT);
        assert_eq!(received.header("x-real-ip"), CLIENT);
    }
}

#[tokio::test]
async fn trusted_proxy_describes_its_own_client() {
    let fixture = Fixture::with_app();
    let request = get("http://a.test/")
        .sent_by(PROXY)
        .header("x-forwarded-for", VISITOR)
        .header("x-forwarded-host", "public.test")
        .header("x-forwarded-proto", "https")
        .header("x-forwarded-client~cert", "passed on from the visitor")
        .header("x_forwarded_for", "passed on from the visitor");

    let received = fixture.forward(request).await;
    assert_eq!(received.header("x-forwarded-for"), format!("{VISITOR}, {PROXY}"));
    assert_eq!(received.header("x-real-ip"), VISITOR);
    assert_eq!(received.header("x-forwarded-host"), "public.test");
    assert_eq!(received.header("x-forwarded-proto"), "https");
    assert_eq!(received.header("x-forwarded-port"), "443");
    assert_eq!(received.header("x_forwarded_for"), "");
    assert_eq!(received.header("x-forwarded-client~cert"), "");
}

#[tokio::test]
async fn only_a_trusted_proxy_can_claim_https_to_avoid_the_redirect() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("app", "shoal.route=a.test:PORT/https");
    let claim = || get("http://a.test/").header("x-forwarded-proto", "https");

    fixture.forward(claim().sent_by(PROXY)).await;
    assert_eq!(fixture.reject(claim()).await.status, 301);
    assert_eq!(fixture.reject(get("http://a.test/").sent_by(PROXY)).await.status, 301);
}

#[tokio::test]
async fn proxy_header_names_the_client() {
    let fixture = accepting_proxy_protocol();
    let v2 = |client: &str, server: &str| proxy_v2(client.parse().unwrap(), server.parse().unwrap());

    for (header, expected) in [
        (PROXY_V1.into(), VISITOR),
        (b"PROXY TCP6 2001:db8::9 2001:db8::1 50000 80\r\n".to_vec(), "2001:db8::9"),
        (b"PROXY UNKNOWN\r\n".to_vec(), PROXY),
        (v2("203.0.113.9:50000", "198.51.100.1:80"), VISITOR),
        (v2("203.0.113.9:50000", "[2001:db8::1]:80"), VISITOR),
        (v2("[2001:db8::9]:50000", "[2001:db8::1]:80"), "2001:db8::9"),
        (Vec::new(), PROXY),
    ] {
        let mut client = Wire::new(fixture.open(PROXY, false).await);
        client.write(&header).await;
        assert_eq!(forwarded_for(&fixture, &mut client).await, expected, "{header:?}");
    }
}

#[tokio::test]
async fn proxy_header_can_arrive_in_parts_before_tls() {
    let fixture = accepting_proxy_protocol();
    let header = proxy_v2("203.0.113.9:50000".parse().unwrap(), "198.51.100.1:443".parse().unwrap());
    let mut stream = fixture.open(PROXY, true).await;

    for part in header.chunks(10) {
        stream.write_all(part).await.unwrap();
        advance(1).await;
    }

    let mut client = Wire::new(handshake(stream, "a.test", &[]).await);
    assert_eq!(forwarded_for(&fixture, &mut client).await, VISITOR);
}

#[tokio::test]
async fn client_behind_a_proxy_header_is_not_trusted() {
    let fixture = accepting_proxy_protocol();
    let mut client = Wire::new(fixture.open(PROXY, false).await);

    client
        .write(format!("{PROXY_V1}GET / HTTP/1.1\r\nHost: a.test\r\nX-Forwarded-For: 1.2.3.4\r\n\r\n"))
        .await;
    assert_eq!(client.read_status().await, 200);
    assert_eq!(fixture.received()[0].header("x-forwarded-for"), VISITOR);
}

#[tokio::test]
async fn proxy_header_needs_the_setting_and_a_trusted_sender() {
    let mut fixture = Fixture::with_app();

    for (is_accepted, sender) in [(false, PROXY), (true, CLIENT)] {
        fixture.configure(|settings| settings.accepts_proxy_protocol = is_accepted);
        let mut client = Wire::new(fixture.open(sender, false).await);

        client.write(format!("{PROXY_V1}{REQUEST}")).await;
        assert_eq!(client.read_status().await, 400, "{sender}");
    }
}

#[tokio::test]
async fn invalid_or_unfinished_proxy_header_closes_the_connection() {
    let fixture = accepting_proxy_protocol();

    let mut invalid = Wire::new(fixture.open(PROXY, false).await);
    invalid.write(format!("PROXY TCP4 visitor server 1 2\r\n{REQUEST}")).await;
    assert_eq!(invalid.read_to_end().await, "");

    let mut unfinished = Wire::new(fixture.open(PROXY, false).await);
    unfinished.write("PROXY").await;
    advance(9).await;
    assert!(unfinished.is_open().await);
    advance(2).await;
    assert_eq!(unfinished.read_to_end().await, "");
}

#[tokio::test]
async fn task_that_wants_a_proxy_header_gets_a_connection_for_each_client() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    fixture.change_route("app", |route| route.options.proxy_header = true);

    let mut servers = Vec::new();
    for address in [CLIENT, VISITOR] {
        let mut client = Wire::new(fixture.open(address, false).await);
        client.write(REQUEST).await;

        let mut server = task.accept().await;
        let expected =
            proxy_v2(format!("{address}:40000").parse().unwrap(), "198.51.100.1:80".parse().unwrap());
        assert_eq!(server.read_exact(expected.len()).await, expected);

        server.read_head().await;
        server.write(RESPONSE).await;
        client.read_until("hello").await;
        servers.push(server);
    }
}
