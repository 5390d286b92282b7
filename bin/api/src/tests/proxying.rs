//! Tests for proxying requests to a mock engine.

use std::path::PathBuf;
use std::time::Duration;

use rustix::net::{RecvFlags, recv};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use super::fake::Fake;
use super::harness::{Server, reply};

/// A mock engine that hands each accepted connection to the test. It rejects the registry lookups
/// that creating a service causes.
pub(super) struct MockEngine {
    dir: tempfile::TempDir,
    connections: mpsc::Receiver<UnixStream>,
}

impl MockEngine {
    pub(super) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("engine.sock")).unwrap();
        let (sender, connections) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if is_registry_lookup(&stream).await {
                    read_until(&mut stream, "\r\n\r\n").await;
                    stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                } else if sender.send(stream).await.is_err() {
                    break;
                }
            }
        });
        Self { dir, connections }
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.dir.path().join("engine.sock")
    }

    pub(super) async fn next(&mut self) -> UnixStream {
        with_timeout(self.connections.recv()).await.unwrap()
    }

    /// Responds to one request and returns its head and JSON body.
    pub(super) async fn respond_with_body(&mut self, answer: &str) -> (String, serde_json::Value) {
        let mut stream = self.next().await;
        let head = read_until(&mut stream, "\r\n\r\n").await;
        let lowercase = head.to_lowercase();
        let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or_default()];
        with_timeout(stream.read_exact(&mut body)).await.unwrap();
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        (head, serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Responds to one request and returns its head.
    pub(super) async fn respond(&mut self, answer: &str) -> String {
        let mut stream = self.next().await;
        let head = read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        head
    }
}

async fn is_registry_lookup(stream: &UnixStream) -> bool {
    let mut start = [0; 32];
    let peek = || Ok(recv(stream, &mut start[..], RecvFlags::PEEK)?);
    stream.async_io(Interest::READABLE, peek).await.is_ok() && start.starts_with(b"GET /distribution/")
}

async fn with_timeout<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(10), what).await.expect("timed out after 10 s")
}

pub(super) async fn read_until(stream: &mut (impl AsyncReadExt + Unpin), end: &str) -> String {
    let mut read = String::new();
    while !read.ends_with(end) {
        let byte = with_timeout(stream.read_u8()).await.unwrap_or_else(|e| panic!("{e} after {read:?}"));
        read.push(char::from(byte));
    }
    read
}

#[tokio::test]
async fn proxy_preserves_path_query_headers_and_body() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    let asking = server.request_with(
        "POST",
        "/v1.41/images/create?fromImage=a%2Fb&tag=1",
        "X-Registry-Auth: zz\r\n",
        "hello",
    );
    let responder = async {
        let mut stream = engine.next().await;
        let head = read_until(&mut stream, "\r\n\r\n").await;
        let body = read_until(&mut stream, "hello").await;
        stream
            .write_all(b"HTTP/1.1 418 Teapot\r\nX-Odd-Case: 1\r\nContent-Length: 3\r\n\r\nabc")
            .await
            .unwrap();
        (head, body)
    };
    let (reply, (head, body)) = tokio::join!(asking, responder);
    assert!(head.starts_with("POST /v1.41/images/create?fromImage=a%2Fb&tag=1 HTTP/1.1\r\n"), "{head}");
    assert!(head.contains("X-Registry-Auth: zz\r\n") && head.contains("Content-Length: 5\r\n"), "{head}");
    assert!(!head.to_lowercase().contains("connection:"), "{head}");
    assert_eq!((body.as_str(), reply.status, reply.body.as_slice()), ("hello", 418, &b"abc"[..]));
    assert!(reply.head.contains("Teapot") && reply.head.contains("X-Odd-Case: 1"), "{}", reply.head);
}

#[tokio::test]
async fn response_body_is_streamed() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    let mut client = server.connect().await;
    client.write_all(b"GET /containers/x/logs?follow=1 HTTP/1.1\r\nHost: d\r\n\r\n").await.unwrap();
    let mut stream = engine.next().await;
    read_until(&mut stream, "\r\n\r\n").await;
    stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n").await.unwrap();
    read_until(&mut client, "3\r\none\r\n").await;
    stream.write_all(b"3\r\ntwo\r\n").await.unwrap();
    read_until(&mut client, "3\r\ntwo\r\n").await;
    // When the client disconnects, the engine connection is closed too.
    drop(client);
    let mut rest = Vec::new();
    assert_eq!(with_timeout(stream.read_to_end(&mut rest)).await.unwrap(), 0);
}

#[tokio::test]
async fn request_body_is_streamed() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    let mut client = server.connect().await;
    client
        .write_all(b"POST /build HTTP/1.1\r\nHost: d\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n")
        .await
        .unwrap();
    let mut stream = engine.next().await;
    read_until(&mut stream, "3\r\none\r\n").await;
    client.write_all(b"3\r\ntwo\r\n0\r\n\r\n").await.unwrap();
    read_until(&mut stream, "3\r\ntwo\r\n0\r\n\r\n").await;
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
    read_until(&mut client, "ok").await;
}

/// Starts an exec whose engine sends output together with its response. Returns the client's
/// connection, positioned after the response headers.
async fn start_exec(server: &Server, engine: &mut MockEngine, agent: &str) -> UnixStream {
    let mut client = server.connect().await;
    let request = format!(
        "POST /exec/x/start HTTP/1.1\r\nHost: d\r\nUser-Agent: {agent}\r\nConnection: Upgrade\r\n\
         Upgrade: tcp\r\n\r\n"
    );
    client.write_all(request.as_bytes()).await.unwrap();
    engine.respond("HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\noutput").await;
    read_until(&mut client, "\r\n\r\n").await;
    client
}

#[tokio::test]
async fn hijacked_output_is_delayed_only_for_python_clients() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    for agent in ["docker-sdk-python/7.1.0", "docker-compose/1.29.2 docker-py/5.0.3 Linux/6.1"] {
        // A paused clock does not advance by itself while a blocking task runs. The task's timeout
        // ends a test that would otherwise hang.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv_timeout(Duration::from_secs(60)));
        tokio::time::pause();
        let mut python = start_exec(&server, &mut engine, agent).await;
        // A later client receives its output first, without any time passing.
        let mut other = start_exec(&server, &mut engine, "Docker-Client/28.5.2 (linux)").await;
        read_until(&mut other, "output").await;
        let early = python.try_read(&mut [0; 16]).map_err(|error| error.kind());
        assert_eq!(early, Err(std::io::ErrorKind::WouldBlock), "{agent}");
        tokio::time::resume();
        assert_eq!(read_until(&mut python, "output").await, "output");
    }
}

#[tokio::test]
async fn hijacked_connection_forwards_bytes_and_half_close() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    let mut client = server.connect().await;
    client
        .write_all(
            b"POST /exec/x/start HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
              Content-Length: 2\r\n\r\n{}",
        )
        .await
        .unwrap();
    let mut stream = engine.next().await;
    let head = read_until(&mut stream, "\r\n\r\n{}").await;
    assert!(head.contains("Upgrade: tcp\r\n") && head.contains("Upgrade\r\n"), "{head}");
    let switch = b"HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\n\
                   Connection: Upgrade\r\nUpgrade: tcp\r\n\r\nfirst";
    stream.write_all(switch).await.unwrap();
    let head = read_until(&mut client, "\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 101 UPGRADED") && head.contains("raw-stream"), "{head}");
    read_until(&mut client, "first").await;
    client.write_all(b"stdin\0\xff").await.unwrap();
    client.shutdown().await.unwrap();
    let mut input = Vec::new();
    with_timeout(stream.read_to_end(&mut input)).await.unwrap();
    assert_eq!(input, b"stdin\0\xff");
    // The engine can still send after the client's half-close.
    let large = vec![7u8; 300_000];
    let (written, read) = tokio::join!(
        async {
            stream.write_all(&large).await.unwrap();
            stream.shutdown().await
        },
        async {
            let mut output = Vec::new();
            with_timeout(client.read_to_end(&mut output)).await.unwrap();
            output
        }
    );
    written.unwrap();
    assert_eq!(read, large);
}

#[tokio::test]
async fn rejected_upgrade_returns_normal_response() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    let answer = "HTTP/1.1 404 Not Found\r\nContent-Length: 17\r\n\r\n{\"message\":\"no\"}\n";
    let headers = "Upgrade: tcp\r\n";
    let mut client = server.connect().await;
    let request = format!(
        "POST /containers/x/attach HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\n{headers}Content-Length: 0\r\n\r\n"
    );
    client.write_all(request.as_bytes()).await.unwrap();
    engine.respond(answer).await;
    let head = read_until(&mut client, "\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert_eq!(read_until(&mut client, "\n").await, "{\"message\":\"no\"}\n");
}

#[tokio::test]
async fn unavailable_engine_fails_only_proxied_requests() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("none.sock");
    let server = Server::start(&Fake::manager(), Some(&socket)).await;
    let reply = server.call("GET", "/containers/json", "").await;
    assert_eq!(reply.status, 503);
    assert!(reply.message().contains("none.sock is not responding"), "{}", reply.message());
    // Swarm endpoints do not need the engine.
    assert_eq!(server.call("GET", "/nodes", "").await.status, 200);
    assert_eq!(server.call("GET", "/_ping", "").await.header("swarm").as_deref(), Some("active/manager"));
    let info = server.call("GET", "/info", "").await.json();
    assert_eq!((&info["Name"], &info["Swarm"]["Nodes"]), (&json!("host1"), &json!(1)));
    assert_eq!(server.call("GET", "/version", "").await.json()["ApiVersion"], "1.56");

    let server = Server::start(&Fake::manager(), None).await;
    let reply = server.call("GET", "/images/json", "").await;
    assert!(reply.status == 503 && reply.message().contains("plain processes"), "{reply:?}");
}

#[tokio::test]
async fn ping_version_and_info_merge_engine_and_swarm_fields() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    let ping = "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nBuilder-Version: 2\r\nSwarm: inactive\r\nOstype: linux\r\n\
                Content-Length: 2\r\n\r\nOK";
    let (ours, received) = tokio::join!(server.call("GET", "/_ping", ""), engine.respond(ping));
    assert!(received.starts_with("GET /_ping "), "{received}");
    assert_eq!(ours.body, b"OK");
    for (name, value) in [("api-version", "1.41"), ("builder-version", "2"), ("swarm", "active/manager")] {
        assert_eq!(ours.header(name).as_deref(), Some(value), "{name}");
    }
    let body = r#"{"Version":"20.10.24","ApiVersion":"1.41","Components":[{"Name":"Engine"}]}"#;
    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let (version, _) = tokio::join!(server.call("GET", "/v1.41/version", ""), engine.respond(&answer));
    let version = version.json();
    assert_eq!(
        (&version["ApiVersion"], &version["Components"][1]["Name"]),
        (&json!("1.41"), &json!("Shoal"))
    );
    let body = r#"{"ID":"E","Containers":4,"Swarm":{"LocalNodeState":"inactive"}}"#;
    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let (info, _) = tokio::join!(server.call("GET", "/info", ""), engine.respond(&answer));
    let info = info.json();
    assert_eq!((&info["Containers"], &info["Swarm"]["LocalNodeState"]), (&json!(4), &json!("active")));
    assert_eq!(info["Swarm"]["Cluster"]["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"], 5);
}

#[tokio::test]
async fn version_reports_the_higher_minimum_api_version() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    for (minimum, expected) in [("1.12", "1.24"), ("1.44", "1.44")] {
        let body = json!({"ApiVersion": "1.52", "MinAPIVersion": minimum}).to_string();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let (version, _) = tokio::join!(server.call("GET", "/version", ""), engine.respond(&response));
        assert_eq!(version.json()["MinAPIVersion"], expected);
    }
}

#[tokio::test]
async fn local_network_creation_is_proxied() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    let wanted = r#"{"Name":"n","Driver":"bridge"}"#;
    let asking = server.call("POST", "/networks/create", wanted);
    let responder = async {
        // The handler first checks that no cluster network's bridge has this name.
        engine.respond("HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\n{}").await;
        let mut stream = engine.next().await;
        let request = read_until(&mut stream, wanted).await;
        stream.write_all(b"HTTP/1.1 201 Created\r\nContent-Length: 2\r\n\r\n{}").await.unwrap();
        request
    };
    let (answer, request) = tokio::join!(asking, responder);
    assert!(request.contains(&format!("Content-Length: {}\r\n", wanted.len())), "{request}");
    assert_eq!(answer.status, 201);
    assert_eq!(reply(b"HTTP/1.1 200 OK\r\n\r\n").status, 200);
}
