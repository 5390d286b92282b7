//! Tests that every spelling of a path gets the same checks and the same handler.
//!
//! Without an engine, a request that reaches the proxy fails with 503.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use serde_json::json;
use shoal_api_types::v1::Operation as _;
use shoal_api_types::v1::operations::InspectVolume;
use tokio::io::AsyncWriteExt as _;

use super::fake::Fake;
use super::harness::{Reply, Server};
use super::proxying::{MockEngine, read_until};
use crate::http::body::{BODY_BYTES_MAX, CONTENT_BYTES_MAX};
use crate::{ApiListener, ServeOptions};

const SWARM_SPELLINGS: [&str; 6] =
    ["/swarm", "/%73warm", "/v1.41/swarm", "/%761.41/sw%61rm", "/v1%2E41/swarm", "http://docker/v1.41/swarm"];

/// Sends a request such as `GET /info` without a body.
async fn send(server: &Server, request: &str) -> Reply {
    let (method, path) = request.split_once(' ').unwrap();
    server.call(method, path, "").await
}

#[tokio::test]
async fn encoded_and_versioned_paths_reach_the_same_handler() {
    let server = Server::start(&Fake::manager(), None).await;
    for path in SWARM_SPELLINGS {
        assert!(server.call("GET", path, "").await.json()["JoinTokens"].is_object(), "{path}");
    }
    for (request, message) in [
        ("GET /services/a%2Fb", "service a/b not found"),
        ("GET /services/%2577eb", "service %77eb not found"),
        ("GET /services/a%3Fb", "service a?b not found"),
        ("GET /services/", "service  not found"),
        ("GET /%761.99/swarm", "client version 1.99 is too new. Maximum supported API version is 1.56"),
        ("GET /images/%zz", "invalid URL: malformed % escape"),
        ("GET /images/%ff", "invalid URL: not valid UTF-8"),
    ] {
        assert_eq!(send(&server, request).await.message(), message, "{request}");
    }
}

#[tokio::test]
async fn restricted_listeners_and_cross_site_check_cover_every_spelling() {
    let fake = Fake::manager();
    let restricted = async |restrict| Server::listening(&fake, None, ServeOptions::default(), restrict).await;
    let servers = [
        (restricted(ApiListener::read_only).await, ""),
        (restricted(ApiListener::dashboard_only).await, ""),
        (Server::start(&fake, None).await, "Sec-Fetch-Site: cross-site\r\n"),
    ];
    let others = ["/%63ontainers/x/export", "/images/get", "/ui%2F../swarm", "//ui/", "/v1.41/v1.41/ui/"];
    for (server, headers) in &servers {
        for path in SWARM_SPELLINGS.iter().chain(&others) {
            for method in ["GET", "HEAD", "POST", "PURGE"] {
                assert_eq!(
                    server.request_with(method, path, headers, "").await.status,
                    403,
                    "{method} {path}"
                );
            }
        }
    }
    let root = send(&servers[1].0, "GET /").await;
    assert_eq!((root.status, root.header("location").as_deref()), (303, Some("/ui/")));
}

#[tokio::test]
async fn unknown_swarm_requests_get_json_404_and_are_never_proxied() {
    let server = Server::start(&Fake::manager(), None).await;
    for request in [
        "PUT /swarm",
        "GET /swarm/",
        "GET /%73warm/unknown",
        "GET /v1.41/swarm/init",
        "POST /services",
        "POST /services/web/logs",
        "PURGE /nodes/host1",
        "GET /tasks/a/b/c",
        "GET /s%65crets//x",
        "GET /shoal/v1/plan",
        "GET /shoal",
        "GET /ui/",
    ] {
        let reply = send(&server, request).await;
        assert_eq!((reply.status, reply.header("allow")), (404, None), "{request}");
        assert_eq!(reply.message(), "page not found", "{request}");
    }
    assert_eq!(send(&server, "HEAD /services").await.status, 404);
    assert_eq!(send(&server, "HEAD /_ping").await.status, 200);
}

#[tokio::test]
async fn engine_gets_original_uri_and_unrouted_methods() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::inactive(), Some(&engine.socket())).await;
    for request in [
        "GET /v1.41/%69mages/a%2fb:1//json?x=%20+y",
        "GET /",
        "OPTIONS *",
        "HEAD /info",
        "HEAD /events",
        "HEAD /containers/box/archive?path=/",
        "POST /_ping",
        "PUT /networks/create",
        "DELETE /containers/create",
        "GET /containers/box/rename",
    ] {
        let response = "HTTP/1.1 200 OK\r\nX-MiXed: 1\r\n\r\n";
        let (reply, received) = tokio::join!(send(&server, request), engine.respond(response));
        assert!(received.starts_with(&format!("{request} HTTP/1.1")), "{received}");
        assert!(reply.status == 200 && reply.head.contains("X-MiXed: 1"), "{request}: {reply:?}");
        assert_eq!((reply.header("allow"), reply.header("content-length")), (None, None), "{request}");
    }
}

#[tokio::test]
async fn objects_can_be_named_like_routes() {
    let server = Server::start(&Fake::manager(), None).await;
    for name in ["create", "cre", "created", "prune"] {
        for (kind, mut spec) in [
            ("services", json!({ "TaskTemplate": { "ContainerSpec": { "Image": "i" } } })),
            ("secrets", json!({ "Data": "eA==" })),
            ("configs", json!({ "Data": "eA==" })),
            ("networks", json!({ "Driver": "overlay" })),
        ] {
            spec["Name"] = name.into();
            let created = server.call("POST", &format!("/{kind}/create"), &spec.to_string()).await;
            assert_eq!(created.status, 201, "{created:?}");
            let path = format!("/{kind}/{name}");
            let found = server.call("GET", &path, "").await;
            assert_eq!(found.status, 200, "{path}");
            if kind != "networks" {
                let update = format!("{path}/update?version={}", found.json()["Version"]["Index"]);
                let updated = server.call("POST", &update, &found.json()["Spec"].to_string()).await;
                assert_eq!(updated.status, 200, "{update}: {updated:?}");
            }
            assert!(server.call("DELETE", &path, "").await.status < 300, "{path}");
        }
    }
}

#[tokio::test]
async fn body_limits_apply_to_encoded_paths() {
    let server = Server::start(&Fake::manager(), None).await;
    for (path, limit) in
        [("/%73ervices/create", BODY_BYTES_MAX), ("/v1.41/%73ecrets/create", CONTENT_BYTES_MAX)]
    {
        let mut stream = server.connect().await;
        let head = format!("POST {path} HTTP/1.1\r\nHost: d\r\nContent-Length: {}\r\n\r\n", limit + 1);
        stream.write_all(head.as_bytes()).await.unwrap();
        let response = read_until(&mut stream, "}").await;
        assert!(response.starts_with("HTTP/1.1 413") && response.contains(&limit.to_string()), "{response}");
    }
}

#[tokio::test]
async fn dry_run_decodes_paths_and_reaches_only_plannable_routes() {
    let server = Server::start(&Fake::manager(), None).await;
    for (method, path, status) in [
        ("GET", "/v1.41/%73ervices", 200),
        ("GET", "/shoal/v1/schedules", 200),
        ("GET", "/v1.99/services", 400),
        ("GET", "/services/web/logs", 404),
        ("DELETE", "/networks/create", 404),
        ("GET", "/networks/create", 400),
        ("POST", "/%73warm/leave", 400),
        ("POST", "/shoal/v1/plan", 400),
        ("POST", "/containers/box/kill", 400),
    ] {
        let plan = json!({ "Calls": [{ "Method": method, "Path": path }] });
        let planned = server.call("POST", "/shoal/v1/plan", &plan.to_string()).await.json();
        assert_eq!(planned["Answers"][0]["Status"], status, "{method} {path}: {planned}");
    }
}

#[tokio::test]
async fn own_rejections_are_counted_but_engine_errors_are_not() {
    let mut engine = MockEngine::start();
    let (options, mut registry) = (ServeOptions::default(), Registry::default());
    registry.register_collector(Box::new(options.rejections.clone()));
    let server =
        Server::listening(&Fake::manager(), Some(&engine.socket()), options, ApiListener::read_only).await;
    for request in ["GET /v9.9/info", "GET /swarm", "GET /services/none"] {
        send(&server, request).await;
    }
    let missing = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
    tokio::join!(send(&server, "GET /images/none/json"), engine.respond(missing));
    let mut metrics = String::new();
    encode(&mut metrics, &registry).unwrap();
    for kind in ["invalid", "forbidden", "not_found"] {
        assert!(metrics.contains(&format!("{{kind=\"{kind}\"}} 1\n")), "{metrics}");
    }
}

#[tokio::test]
async fn path_parameter_of_a_client_reaches_the_handler_unchanged() {
    let server = Server::start(&Fake::manager(), None).await;
    for name in ["data#x", "data?x=1", "../whoami", "..", ".", "", "%64ata", "a+b c", "{name}", "!", "\u{e4}"]
    {
        let target = InspectVolume { name: name.to_owned() }.encode().target;
        let reply = server.call("GET", &target, "").await;

        assert_eq!(reply.status, 404, "{target}: {reply:?}");
        assert!(reply.message().ends_with(&format!("volume {name} not found")), "{target}: {reply:?}");
    }
}
