//! Tests logs and exec for tasks on other nodes, using mock engines.

use serde_json::json;
use shoal_model::{NodeId, NodeState, Role};

use super::fake::{Fake, OWN};
use super::harness::Server;
use super::proxying::MockEngine;

pub(super) const OTHER: NodeId = NodeId::from_u128(2);

fn frame(stream: u8, text: &str) -> Vec<u8> {
    let length = u32::try_from(text.len()).unwrap().to_be_bytes();
    [&[stream, 0, 0, 0][..], &length, text.as_bytes()].concat()
}

fn http_response(body: &[u8]) -> String {
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    // Mock responses are strings. These frame headers contain only ASCII bytes, so they are valid
    // UTF-8.
    head + std::str::from_utf8(body).unwrap()
}

/// Starts a global service on two nodes, each with a mock engine.
pub(super) async fn two_nodes() -> (Server, MockEngine, MockEngine, std::sync::Arc<Fake>) {
    let (here, there) = (MockEngine::start(), MockEngine::start());
    let fake = Fake::manager();
    fake.add_node(OTHER, "host2", Role::Worker, NodeState::Ready);
    fake.set_engine(OWN, &here.socket());
    fake.set_engine(OTHER, &there.socket());
    let server = Server::start(&fake, Some(&here.socket())).await;
    let spec =
        json!({"Name": "web", "Mode": {"Global": {}}, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    (server, here, there, fake)
}

#[tokio::test]
async fn logs_are_read_from_each_task_node() {
    let (server, mut here, mut there, fake) = two_nodes().await;
    let (near, far) = (http_response(&frame(1, "near\n")), http_response(&frame(2, "far\n")));
    let (logs, received, _) = tokio::join!(
        server.call("GET", "/v1.42/services/web/logs?stdout=1&details=1&tail=7&since=9.5", ""),
        here.respond(&near),
        there.respond(&far)
    );
    let wanted =
        "GET /containers/c0ffee/logs?stdout=1&stderr=0&follow=0&timestamps=0&details=0&since=9.500&tail=7 ";
    assert!(received.starts_with(wanted), "{received}");
    assert_eq!(logs.header("content-type").as_deref(), Some("application/vnd.docker.multiplexed-stream"));
    let text = String::from_utf8_lossy(&logs.body).into_owned();
    for (node, line) in [(OWN, "near\n"), (OTHER, "far\n")] {
        let task = fake.now().tasks_of_node(node).next().unwrap().clone();
        let details = format!(
            "com.docker.swarm.node.id={node},com.docker.swarm.service.id={},com.docker.swarm.task.id={} {line}",
            task.service_id, task.id
        );
        assert!(text.contains(&details), "{text}");
    }
    // Logs of a single task, selected by name.
    let name = fake.now().tasks_of_node(OTHER).next().unwrap().name();
    let path = format!("/tasks/{name}/logs?stderr=1");
    let (logs, _) = tokio::join!(server.call("GET", &path, ""), there.respond(&far));
    assert_eq!((logs.status, logs.body), (200, frame(2, "far\n")));
}

#[tokio::test]
async fn unreachable_node_adds_warning_to_end_of_logs() {
    let (server, mut here, there, _) = two_nodes().await;
    drop(there);
    let near = http_response(&frame(1, "near\n"));
    let (logs, _) = tokio::join!(server.call("GET", "/services/web/logs?stdout=1", ""), here.respond(&near));
    let text = String::from_utf8_lossy(&logs.body[13..]).into_owned();
    assert_eq!((&logs.body[..13], logs.body[13]), (&frame(1, "near\n")[..], 3));
    assert!(text.contains("incomplete log stream") && text.contains("node host2 is not available"), "{text}");
}

#[tokio::test]
async fn invalid_log_parameters_are_rejected_by_name() {
    let (server, _here, _there, _) = two_nodes().await;
    for (query, wanted) in [
        ("", "at least one stream"),
        ("stdout=1&tail=-1", "tail: "),
        ("stdout=1&tail=x", "tail: "),
        ("stdout=1&since=yesterday", "since: "),
        ("stdout=1&until=x", "until: "),
    ] {
        let rejected = server.call("GET", &format!("/services/web/logs?{query}"), "").await;
        assert!(rejected.status == 400 && rejected.message().contains(wanted), "{query}: {rejected:?}");
    }
    assert_eq!(server.call("GET", "/services/missing/logs?stdout=1", "").await.status, 404);
    assert_eq!(server.call("GET", "/tasks/missing/logs?stdout=1", "").await.status, 404);
}

#[tokio::test]
async fn exec_runs_on_node_of_container() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let name = fake.now().tasks_of_node(OTHER).next().unwrap().name();
    let made = r#"{"Id":"e1"}"#;
    let made = format!("HTTP/1.1 201 Created\r\nContent-Length: {}\r\n\r\n{made}", made.len());
    let path = format!("/v1.41/containers/{name}/exec");
    let (created, received) = tokio::join!(server.call("POST", &path, "{}"), there.respond(&made));
    assert!(received.starts_with("POST /v1.41/containers/c0ffee/exec HTTP"), "{received}");
    assert_eq!(created.status, 201);
    let path = format!("/exec/{}/json", created.json()["Id"].as_str().unwrap());
    let state = http_response(b"{}");
    let (shown, received) = tokio::join!(server.call("GET", &path, ""), there.respond(&state));
    assert!(shown.status == 200 && received.starts_with("GET /exec/e1/json "), "{received}");
}
