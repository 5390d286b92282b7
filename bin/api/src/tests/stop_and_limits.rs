//! Tests for server limits, shutdown and the metrics endpoint.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::fake::Fake;
use super::harness::{Server, reply};
use crate::extension::WriteLimit;
use crate::{ServeOptions, serve_metrics};

#[tokio::test]
async fn only_a_response_with_a_write_limit_must_be_read_in_time() {
    const BYTES: usize = 16 << 20;
    let limit = axum::Extension(WriteLimit(Duration::from_millis(10)));
    let extensions = axum::Router::new()
        .route("/ui/limited", axum::routing::get(async move || (limit, vec![0u8; BYTES])))
        .route("/ui/unlimited", axum::routing::get(async || vec![0u8; BYTES]));
    let server =
        Server::with(&Fake::manager(), None, ServeOptions { extensions, ..Default::default() }).await;
    for (path, is_complete) in [("limited", false), ("unlimited", true)] {
        let mut stream = server.connect().await;
        let head = format!("GET /ui/{path} HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut raw = vec![stream.read_u8().await.unwrap()];
        tokio::time::sleep(Duration::from_millis(200)).await;
        stream.read_to_end(&mut raw).await.unwrap();
        assert!(raw.starts_with(b"HTTP/1.1 200"));
        assert_eq!(raw.len() > BYTES, is_complete, "{path}");
    }
}

#[tokio::test]
async fn oversized_body_is_rejected_before_reading() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut stream = server.connect().await;
    let head =
        "POST /services/create HTTP/1.1\r\nHost: d\r\nConnection: close\r\nContent-Length: 999999999\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut raw = Vec::new();
    stream.read_to_end(&mut raw).await.unwrap();
    let reply = reply(&raw);
    assert!(reply.status == 413 && reply.message().contains("1048576 bytes"), "{reply:?}");
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut stream = server.connect().await;
    let head = format!("GET /nodes HTTP/1.1\r\nHost: d\r\nX: {}\r\n\r\n", "x".repeat(200 << 10));
    // The server may close the connection before the write completes.
    let _ = stream.write_all(head.as_bytes()).await;
    let mut raw = Vec::new();
    let _ = stream.read_to_end(&mut raw).await;
    assert!(raw.is_empty() || reply(&raw).status == 431, "{}", String::from_utf8_lossy(&raw));
    assert_eq!(server.call("GET", "/nodes", "").await.status, 200);
}

#[tokio::test]
async fn connections_over_limit_wait_for_free_slot() {
    let options =
        ServeOptions { connections_max: 2, grace: Duration::from_millis(100), ..ServeOptions::default() };
    let server = Server::with(&Fake::manager(), None, options).await;
    let (first, _second) = (server.connect().await, server.connect().await);
    tokio::time::sleep(Duration::from_millis(50)).await;
    let third = server.call("GET", "/_ping", "");
    tokio::pin!(third);
    assert!(tokio::time::timeout(Duration::from_millis(200), third.as_mut()).await.is_err());
    drop(first);
    assert_eq!(third.await.status, 200);
}

#[tokio::test]
async fn shutdown_closes_connections_and_removes_socket() {
    let mut server = Server::start(&Fake::manager(), None).await;
    let mut idle = server.connect().await;
    let mut events = server.connect().await;
    events.write_all(b"GET /events HTTP/1.1\r\nHost: d\r\n\r\n").await.unwrap();
    let mut some = [0; 16];
    events.read_exact(&mut some).await.unwrap();
    let before = Instant::now();
    server.stop.send(true).unwrap();
    (&mut server.done).await.unwrap();
    assert!(before.elapsed() < Duration::from_secs(2));
    let mut rest = Vec::new();
    let _ = events.read_to_end(&mut rest).await;
    assert_eq!(idle.read(&mut some).await.unwrap(), 0);
    assert!(!server.socket().exists());
}

#[tokio::test]
async fn metrics_listener_serves_metrics_but_not_api() {
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let (sender, bound) = tokio::sync::oneshot::channel();
    let render = Arc::new(|| "shoal_up 1\n# EOF\n".to_owned());
    let serving = tokio::spawn(serve_metrics(([127, 0, 0, 1], 0).into(), render, stopped, |addr| {
        sender.send(addr).unwrap();
    }));
    let addr = bound.await.unwrap();
    let call = async |request: &'static str| {
        let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nHost: m\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut raw = Vec::new();
        stream.read_to_end(&mut raw).await.unwrap();
        reply(&raw)
    };
    let metrics = call("GET /metrics").await;
    assert_eq!(metrics.body, b"shoal_up 1\n# EOF\n");
    assert!(
        metrics.header("content-type").unwrap().starts_with("application/openmetrics-text; version=1.0.0")
    );
    assert_eq!(call("GET /").await.status, 200);
    assert_eq!(call("GET /swarm").await.status, 404);
    assert_eq!(call("POST /metrics").await.status, 405);
    // Idle connections must not lock out other clients.
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(tokio::net::TcpStream::connect(addr).await.unwrap());
    }
    assert_eq!(call("GET /metrics").await.status, 200);
    stop.send(true).unwrap();
    serving.await.unwrap().unwrap();
}
