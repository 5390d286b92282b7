//! The boundaries of messages, on which the ingress and a task must never disagree.

use super::fixture::{Fixture, REQUEST, RESPONSE, call, get};

const POST: &str = "POST / HTTP/1.1\r\nHost: a.test\r\n";

#[tokio::test]
async fn ambiguous_framing_is_rejected() {
    let fixture = Fixture::with_app();

    for (status, rest) in [
        (400, "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab"),
        (400, "Content-Length: 1, 2\r\n\r\nab"),
        (400, "Content-Length: +2\r\n\r\nab"),
        (400, "Content-Length: -1\r\n\r\n"),
        (400, "Content-Length: 0x2\r\n\r\nab"),
        (400, "Content-Length: 18446744073709551618\r\n\r\nab"),
        (400, "Content-Length : 2\r\n\r\nab"),
        (400, "Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: \x0bchunked\r\n\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n"),
        (501, "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"),
        (501, "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
        (400, "X: a\rTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
        (400, "X: a\0b\r\n\r\n"),
        (400, "Transfer-Encoding: chunked\r\n\r\n0x2\r\nab\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: chunked\r\n\r\n2;a\nb\r\nab\r\n0\r\n\r\n"),
        (400, "Transfer-Encoding: chunked\r\n\r\n10000000000000002\r\nab\r\n0\r\n\r\n"),
    ] {
        assert_eq!(fixture.connect(format!("{POST}{rest}")).await.read_status().await, status, "{rest:?}");
        assert!(fixture.received().is_empty(), "{rest:?}");
    }
}

#[tokio::test]
async fn ambiguous_host_or_target_is_rejected() {
    let fixture = Fixture::with_app();

    for (status, head) in [
        (400, "GET / HTTP/1.1"),
        (400, "GET / HTTP/1.1\r\nHost: a.test\r\nHost: other.test"),
        (400, "GET / HTTP/1.1\r\nHost: a.test, other.test"),
        (400, "GET / HTTP/1.1\r\nHost: other.test@a.test"),
        (400, "GET / HTTP/1.1\r\nHost: a.test:other.test"),
        (400, "GET / HTTP/1.1\r\nHost: a.test/admin"),
        (400, "GET / HTTP/1.1\r\nHost: [a.test]other.test:80"),
        (400, "GET / HTTP/1.1\r\nHost: a.test:[other.test]:80"),
        (400, "GET / HTTP/1.1\r\nHost: [a.test]"),
        (400, "GET / HTTP/1.1\r\nHost: a.test[]"),
        (400, "GET http://other.test@a.test/ HTTP/1.1\r\nHost: a.test"),
        (400, "GET /%00 HTTP/1.1\r\nHost: a.test"),
        (400, "GET admin HTTP/1.1\r\nHost: a.test"),
        (400, "POST / HTTP/1.0\r\nHost: a.test\r\nTransfer-Encoding: chunked"),
        (405, "CONNECT a.test:22 HTTP/1.1\r\nHost: a.test"),
    ] {
        assert_eq!(fixture.connect(format!("{head}\r\n\r\n")).await.read_status().await, status, "{head:?}");
        assert!(fixture.received().is_empty(), "{head:?}");
    }
}

#[tokio::test]
async fn host_in_the_target_replaces_the_header() {
    let fixture = Fixture::with_app();

    let mut client = fixture.connect("GET http://a.test/page HTTP/1.1\r\nHost: other.test\r\n\r\n").await;
    assert_eq!(client.read_status().await, 200);
    fixture.send(get("http://a.test/page").header("host", "other.test").http2(true)).await;

    let received = fixture.received();
    assert_eq!(received.len(), 2);
    for request in received {
        assert_eq!(request.target(), "/page");
        assert_eq!(request.header("host"), "a.test");
    }
}

#[tokio::test]
async fn length_of_a_chunked_request_cannot_hide_another_request() {
    let fixture = Fixture::with_app();
    let hidden = "0\r\n\r\nGET /hidden HTTP/1.1\r\nHost: a.test\r\n\r\n";
    let length = format!("Content-Length: {}\r\n", hidden.len());
    let chunked = "Transfer-Encoding: chunked\r\n";

    for framing in [format!("{length}{chunked}"), format!("{chunked}{length}")] {
        let mut client = fixture.connect(format!("{POST}Connection: close\r\n{framing}\r\n{hidden}")).await;
        assert_eq!(client.read_to_end().await.matches("HTTP/1.1 ").count(), 1);

        let [received] = fixture.received_exactly();
        assert_eq!(received.header("content-length"), "");
        assert_eq!(received.body, "");
    }
}

#[tokio::test]
async fn body_never_becomes_a_request() {
    let fixture = Fixture::with_app();
    let length = REQUEST.len();

    for request in [
        format!("{POST}Connection: content-length\r\nContent-Length: {length}\r\n\r\n{REQUEST}"),
        format!("{POST}Transfer_Encoding: chunked\r\nContent-Length: {length}\r\n\r\n{REQUEST}"),
        format!("GET / HTTP/1.1\r\nHost: a.test\r\nContent-Length: {length}\r\n\r\n{REQUEST}"),
        format!(
            "GET / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n\
             {length:x}\r\n{REQUEST}\r\n0\r\n\r\n"
        ),
    ] {
        assert_eq!(fixture.connect(&request).await.read_status().await, 200, "{request:?}");

        let [received] = fixture.received_exactly();
        assert_eq!(received.body, REQUEST, "{request:?}");
        assert_eq!(received.header("transfer_encoding"), "");
    }
}

#[tokio::test]
async fn pipelined_requests_are_routed_separately() {
    let fixture = Fixture::with_app();
    let unknown = "GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n";
    let mut client = fixture.connect(format!("{REQUEST}{unknown}{REQUEST}")).await;

    for body in ["hello", "404 Not Found\n", "hello"] {
        client.read_head().await;
        assert_eq!(client.read_exact(body.len()).await, body.as_bytes());
    }
    assert_eq!(fixture.received().len(), 2);
}

#[tokio::test]
async fn trailers_of_a_request_are_dropped() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    let chunks = "2\r\nab\r\n0\r\nX-User: root\r\n\r\n";
    let _client =
        fixture.connect(format!("{POST}Trailer: X-User\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}")).await;

    assert_eq!(task.accept_request().await.read_until("\r\n\r\n").await, "2\r\nab\r\n0\r\n\r\n");
}

#[tokio::test]
async fn cookies_of_an_http2_request_are_joined() {
    let fixture = Fixture::with_app();

    let request = get("https://a.test/").header("cookie", "a=1").header("cookie", "b=2");
    assert_eq!(fixture.forward(request.http2(true)).await.header("cookie"), "a=1; b=2");
}

#[tokio::test]
async fn post_without_a_body_gets_a_length() {
    let fixture = Fixture::with_app();

    assert_eq!(fixture.connect(format!("{POST}\r\n")).await.read_status().await, 200);
    assert_eq!(fixture.received()[0].header("content-length"), "0");
}

#[tokio::test]
async fn response_to_head_has_no_body() {
    let fixture = Fixture::with_app();

    for is_http2 in [false, true] {
        for (url, status) in [("http://a.test/", 200), ("http://unknown.test/", 404)] {
            let reply = fixture.send(call("HEAD", url).http2(is_http2)).await;
            assert_eq!(reply.status, status);
            assert_eq!(reply.body, "");
        }
    }
}

#[tokio::test]
async fn hop_by_hop_headers_are_removed_in_both_directions() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let headers = "Connection: X-Private\r\nX-Private: 1\r\nKeep-Alive: timeout=5\r\n\
        Proxy-Authorization: a\r\nX-Kept: 1";

    let mut client = fixture.connect(format!("GET / HTTP/1.1\r\nHost: a.test\r\n{headers}\r\n\r\n")).await;
    let mut server = task.accept().await;
    let request = server.read_head().await;
    server.write(format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n{headers}\r\n\r\n")).await;

    for head in [request, client.read_head().await] {
        assert!(head.contains("x-kept: 1"), "{head}");
        assert!(["x-private", "keep-alive", "proxy-"].iter().all(|name| !head.contains(name)), "{head}");
    }
}

#[tokio::test]
async fn sloppy_response_is_repaired() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let cookies = "Set-Cookie: a=b\r\n".repeat(150);
    let sloppy = format!(
        "HTTP/1.1 200 OK\r\nA : 1\r\nB: 2\r\n 3\r\nno colon\r\n{cookies}Connection: close\r\n\
         Content-Length: 2\r\nContent-Length: 2\r\n\r\nab"
    );

    for is_http2 in [false, true] {
        let (reply, ()) =
            tokio::join!(fixture.send(get("http://a.test/").http2(is_http2)), task.respond(&sloppy));

        assert_eq!(reply.status, 200);
        assert_eq!([reply.header("a"), reply.header("b"), reply.header("content-length")], ["1", "2 3", "2"]);
        assert_eq!(reply.headers.get_all("set-cookie").iter().count(), 150);
        assert_eq!(reply.body, "ab");
    }
}

#[tokio::test]
async fn length_that_contradicts_a_response_is_removed() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    for (status, rest, body) in
        [(200, "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n", "ab"), (204, "\r\n", "")]
    {
        let bytes = format!("HTTP/1.1 {status} OK\r\nConnection: close\r\nContent-Length: 1\r\n{rest}");
        let (reply, ()) = tokio::join!(fixture.send(get("http://a.test/").http2(true)), task.respond(&bytes));

        assert_eq!(reply.status, status);
        assert_eq!(reply.header("content-length"), "");
        assert_eq!(reply.body, body);
    }
}

#[tokio::test]
async fn malformed_response_becomes_502() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    for bytes in
        ["SSH-2.0-OpenSSH\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab"]
    {
        let (reply, ()) = tokio::join!(fixture.send(get("http://a.test/")), task.respond(bytes));
        assert_eq!(reply.status, 502, "{bytes:?}");
    }
}

#[tokio::test]
async fn truncated_response_is_not_completed() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");
    let mut client = fixture.connect(REQUEST).await;

    let mut server = task.accept_request().await;
    server.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n").await;
    client.read_until("part\r\n").await;

    drop(server);
    assert_eq!(client.read_to_end().await, "");
}

#[tokio::test]
async fn surplus_response_never_reaches_the_next_client() {
    let mut fixture = Fixture::without_task();
    let task = fixture.start_manual_task("app");

    let mut first = fixture.connect(REQUEST).await;
    let mut server = task.accept_request().await;
    server.write(format!("{RESPONSE}HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\npoison")).await;
    first.read_until("hello").await;

    let (reply, ()) = tokio::join!(fixture.send(get("http://a.test/")), task.respond(RESPONSE));
    assert_eq!(reply.body, "hello");
}
