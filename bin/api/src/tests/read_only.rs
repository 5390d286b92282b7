//! The socket that tasks get for a read-only mount of `docker.sock`.

use serde_json::json;

use super::fake::Fake;
use super::harness::Server;
use super::proxying::MockEngine;
use crate::{ApiListener, ServeOptions};

async fn start() -> (Server, MockEngine) {
    let engine = MockEngine::start();
    let (fake, socket) = (Fake::manager(), engine.socket());
    (Server::listening(&fake, Some(&socket), ServeOptions::default(), ApiListener::read_only).await, engine)
}

#[tokio::test]
async fn read_only_socket_lists_inspects_and_reads_logs() {
    let (server, mut engine) = start().await;
    for path in ["/v1.24/services", "/v1.41/tasks", "/nodes"] {
        assert_eq!(server.call("GET", path, "").await.status, 200, "{path}");
    }
    for path in [
        "/v1.24/containers/json?all=1",
        "/containers/box/json",
        "/containers/box/logs?stdout=1&follow=1",
        "/containers/box/stats",
        "/images/example.test:5000/app:1/json",
        "/volumes",
    ] {
        let response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
        let (reply, request) = tokio::join!(server.call("GET", path, ""), engine.respond(response));
        assert!(reply.status == 200 && request.starts_with(&format!("GET {path} ")), "{request}");
    }
}

#[tokio::test]
async fn read_only_socket_rejects_writes_files_and_credentials() {
    let (server, _engine) = start().await;
    for request in [
        "POST /services/create",
        "DELETE /services/web",
        "POST /containers/box/exec",
        "POST /containers/box/json",
        "HEAD /containers/box/archive?path=/",
        "GET /containers/box/archive?path=/run/secrets",
        "GET /v1.41/containers/box/%61rchive?path=/",
        "GET /containers/box/export",
        "GET /containers/box/attach/ws",
        "GET /containers/box/top?ps_args=e",
        "GET /images/get?names=app",
        "GET /images/app/get",
        "GET /images/../containers/box/json",
        "GET /volumes/..%2Fswarm",
        "GET //swarm",
        "GET /v1.41.0/swarm",
        "GET /swarm",
        "GET /swarm/unlockkey",
        "GET /secrets",
        "GET /configs",
        "GET /shoal/v1/history",
        "GET /ui/shell?task=web.1",
        "GET /unknown",
    ] {
        let (method, path) = request.split_once(' ').unwrap();
        assert_eq!(server.call(method, path, "").await.status, 403, "{request}");
    }
    assert_eq!(server.request_with("GET", "/containers/box/logs", "Upgrade: h2c\r\n", "").await.status, 403);
    assert_eq!(server.call("POST", "/containers/box/exec", &" ".repeat(900_000)).await.status, 403);
    assert_eq!(server.call("GET", "/services", "{}").await.status, 403);
}

#[tokio::test]
async fn service_with_a_read_only_socket_gets_a_warning() {
    let server = Server::start(&Fake::manager(), None).await;
    for (name, source, is_read_only, warns) in [
        ("a", "/var/run/docker.sock", true, true),
        ("b", "/run//docker.sock", true, true),
        ("c", "/var/run/docker.sock", false, false),
        ("d", "/srv/docker.sock", true, false),
    ] {
        let mount = json!({"Type": "bind", "Source": source, "Target": "/s", "ReadOnly": is_read_only});
        let spec =
            json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "x", "Mounts": [mount]}}});
        let created = server.call("POST", "/services/create", &spec.to_string()).await.json();
        assert_eq!(created["Warnings"].to_string().contains("read-only"), warns, "{name}: {created}");
    }
}
