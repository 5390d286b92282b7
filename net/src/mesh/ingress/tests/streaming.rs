//! Exchanges that are more than one request and its response: upgrades, streams and large uploads.

use std::io;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Version};
use shoal_agent::mesh::OpenConnections;
use tokio::sync::oneshot;

use super::fixture::{
    APP, CLIENT, Fixture, RESPONSE, Stub, Wire, advance, bounded, call, full, get, handshake, header, post,
    response,
};

const UPGRADE: &str =
    "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\r\n";
const SWITCHED: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: key\r\n\r\n";

fn upload_head(host: &str, headers: &str) -> String {
    format!("PUT / HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n\r\n")
}

#[tokio::test]
async fn websocket_outlasts_route_changes_and_silence() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = Wire::new(handshake(fixture.open(CLIENT, true).await, "a.test", &["http/1.1"]).await);

    client.write(UPGRADE).await;
    let mut server = task.accept().await;
    let request = server.read_head().await;
    assert!(
        request.contains("connection: upgrade\r\n") && request.contains("upgrade: websocket\r\n"),
        "{request}"
    );

    server.write(format!("{SWITCHED}greeting")).await;
    let head = client.read_head().await;
    assert!(head.starts_with("http/1.1 101") && head.contains("sec-websocket-accept: key"), "{head}");
    assert!(head.contains("connection: upgrade\r\n") && head.contains("upgrade: websocket\r\n"), "{head}");
    assert_eq!(client.read_exact(8).await, b"greeting");

    for number in 0..10 {
        fixture.deploy("app", &format!("{APP} || Host(`{number}.test`)"));
        advance(30).await;

        client.write("ping").await;
        assert_eq!(server.read_exact(4).await, b"ping");
        server.write("pong").await;
        assert_eq!(client.read_exact(4).await, b"pong");
    }

    advance(300).await;
    assert!(client.is_open().await);
    assert_eq!(fixture.mesh.drain(task.id), OpenConnections { requests: 0, all: 1 });

    drop(server);
    assert_eq!(client.read_to_end().await, "");
}

#[tokio::test]
async fn declined_upgrade_opens_no_tunnel() {
    let fixture = Fixture::with_app();

    let mut client = fixture.connect(format!("{UPGRADE}GET / HTTP/1.1\r\nHost: internal.test\r\n\r\n")).await;
    client.read_until("hello").await;

    assert_eq!(client.read_status().await, 404);
    assert_eq!(fixture.received().len(), 1);
}

#[tokio::test]
async fn switch_to_a_protocol_that_was_not_requested_becomes_502() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    for request in
        [UPGRADE.replace("websocket", "other"), UPGRADE.replace("keep-alive, Upgrade", "keep-alive")]
    {
        let mut client = fixture.connect(&request).await;
        task.respond(SWITCHED).await;
        assert_eq!(client.read_status().await, 502, "{request:?}");
    }
}

#[tokio::test]
async fn upgrade_to_http2_is_not_forwarded() {
    let fixture = Fixture::with_app();

    for protocols in ["h2c", "H2C", "websocket, h2c", "h2c, é", "HTTP/2.0", "TLS/1.3"] {
        let request = get("http://a.test/")
            .header("connection", "Upgrade, HTTP2-Settings")
            .header("http2-settings", "AAMAAABk")
            .header("upgrade", protocols);

        let received = fixture.forward(request).await;
        for name in ["connection", "http2-settings", "upgrade"] {
            assert_eq!(received.header(name), "", "{protocols}");
        }
    }
}

#[tokio::test]
async fn events_are_passed_on_at_once_and_without_a_time_limit() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    fixture.set_middleware("compress=true");

    for is_http2 in [false, true] {
        let request = get("https://a.test/").header("accept-encoding", "gzip").http2(is_http2);
        let mut session = fixture.session(&request).await;
        let start = async {
            let mut server = task.accept_request().await;
            server.write("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n").await;
            server
        };
        let (mut events, mut server) = tokio::join!(session.begin(request), start);

        for event in ["data: first\n\n", "data: second\n\n"] {
            server.write(event).await;
            let frame = bounded(events.frame()).await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap(), event);
            advance(150).await;
        }

        // The task must not keep working for a client that has left.
        drop((events, session));
        assert_eq!(server.read_to_end().await, "");
    }
}

#[tokio::test]
async fn slow_upload_has_no_total_time_limit() {
    let mut fixture = Fixture::with_app();
    let mut client = fixture.connect(upload_head("a.test", "Content-Length: 6")).await;

    for number in 0..6 {
        fixture.deploy("app", &format!("{APP} || Host(`{number}.test`)"));
        advance(55).await;
        client.write(number.to_string()).await;
    }

    assert_eq!(client.read_status().await, 200);
    assert_eq!(fixture.received()[0].body, "012345");
}

#[tokio::test]
async fn large_bodies_arrive_intact() {
    let mut fixture = Fixture::without_task();
    fixture.start_task("app", Stub::responding(|request| hyper::Response::new(full(request.body.clone()))));
    let text = "0123456789abcdefghijklmnopqrstuvwxyz\n".repeat(40_000);

    for is_http2 in [false, true] {
        let reply = fixture.send(post("https://a.test/", &text).http2(is_http2)).await;
        assert!(reply.body == text, "the echo has {} of {} bytes", reply.body.len(), text.len());
    }
}

#[tokio::test]
async fn client_can_finish_a_rejected_upload_and_read_the_response() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let body = vec![b'x'; 8_000_000];

    let mut client = fixture.connect(upload_head("unknown.test", "Content-Length: 8000000")).await;
    client.write(&body).await;
    assert_eq!(client.read_status().await, 404);

    let mut client = fixture.connect(upload_head("a.test", "Content-Length: 8000000")).await;
    let too_large = "HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    tokio::join!(client.write(&body), task.respond(too_large));
    assert_eq!(client.read_status().await, 413);
}

#[tokio::test]
async fn task_decides_whether_an_announced_upload_starts() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let announcement = upload_head("a.test", "Content-Length: 2\r\nExpect: 100-continue");

    let mut client = fixture.connect(&announcement).await;
    task.respond("HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").await;
    assert_eq!(client.read_status().await, 413);

    let mut client = fixture.connect(&announcement).await;
    let mut server = task.accept_request().await;
    server.write("HTTP/1.1 100 Continue\r\n\r\n").await;
    assert_eq!(client.read_status().await, 100);

    client.write("ab").await;
    assert_eq!(server.read_exact(2).await, b"ab");
    server.write(RESPONSE).await;
    assert_eq!(client.read_status().await, 200);
}

#[tokio::test]
async fn announced_upload_starts_if_the_task_ignores_the_announcement() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    let mut client =
        fixture.connect(upload_head("a.test", "Content-Length: 2\r\nExpect: 100-continue")).await;
    let _server = task.accept_request().await;
    advance(2).await;

    assert_eq!(client.read_status().await, 100);
}

#[tokio::test]
async fn grpc_call_uses_http2_keeps_its_trailers_and_may_pause() {
    let mut fixture = Fixture::without_task();
    let stub = Stub::responding(|_| {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(5));
        response(200, &[], "result")
            .map(|body| body.with_trailers(async { Some(Ok(trailers)) }).boxed_unsync())
    });
    fixture.start_task("app", stub);

    let (resume, resumed) = oneshot::channel::<Bytes>();
    let messages = stream::once(async { Ok::<_, io::Error>(Frame::data(resumed.await.unwrap())) });
    let request = call("POST", "https://a.test/Health/Check")
        .http2(true)
        .header("content-type", "application/grpc+proto")
        .header("te", "trailers")
        .body(StreamBody::new(messages).boxed_unsync());

    let mut session = fixture.session(&request).await;
    let pause = async {
        advance(150).await;
        resume.send(Bytes::from("message")).unwrap();
    };
    let (reply, ()) = tokio::join!(session.send(request), pause);
    assert_eq!(reply.body, "result");
    assert_eq!(header(&reply.trailers, "grpc-status"), "5");

    let [received] = fixture.received_exactly();
    assert_eq!(received.head.version, Version::HTTP_2);
    assert_eq!(received.target(), "http://a.test/Health/Check");
    assert_eq!(received.header("te"), "trailers");
    assert_eq!(received.body, "message");
}

#[tokio::test]
async fn grpc_web_call_uses_http1() {
    let fixture = Fixture::with_app();

    let request =
        post("https://a.test/", "message").http2(true).header("content-type", "application/grpc-web");
    assert_eq!(fixture.forward(request).await.head.version, Version::HTTP_11);
}

#[tokio::test]
async fn websocket_headers_have_their_standard_spelling() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket";

    let mut client =
        fixture.connect(format!("GET / HTTP/1.1\r\nHost: a.test\r\n{upgrade}-Key: a\r\n\r\n")).await;
    let mut server = task.accept().await;
    let head = server.read_until("\r\n\r\n").await;
    assert!(head.contains("Sec-WebSocket-Key: a") && head.contains("Host: a.test"), "{head}");

    server.write(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}-Accept: b\r\n\r\n")).await;
    client.read_until("Sec-WebSocket-Accept: b").await;
}
