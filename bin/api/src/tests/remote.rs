//! Tests that responses and container IDs from a compromised worker cannot mislead a manager.

use shoal_model::{ContainerStatus, NodeId, ObjectId, TaskStatus};
use shoal_state::store::Write;
use tokio::io::AsyncWriteExt as _;

use super::fake::{Fake, OWN};
use super::logs::{OTHER, two_nodes};
use super::proxying::read_until;

fn response(status: &str, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

fn path(fake: &Fake, action: &str) -> String {
    format!("/containers/{}/{action}", fake.now().tasks_of_node(OTHER).next().unwrap().name())
}

fn report_container(fake: &Fake, node: NodeId, id: &str) {
    let task = fake.now().tasks_of_node(node).next().unwrap().clone();
    let container = Some(ContainerStatus { container_id: id.into(), ..ContainerStatus::default() });
    fake.apply(vec![Write::TaskStatus(task.id, TaskStatus { container, ..task.status.clone() })]);
}

#[tokio::test]
async fn redirects_and_unrequested_upgrades_become_502() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let path = path(&fake, "restart");
    for (status, expected) in [("301 M", 502), ("307 T", 502), ("101 S", 502), ("304 N", 304)] {
        let response = response(status, "Location: /_ping\r\n", "");
        let (reply, _) = tokio::join!(server.call("POST", &path, ""), there.respond(&response));
        assert_eq!((reply.status, reply.header("location")), (expected, None));
    }
}

#[tokio::test]
async fn only_allowed_headers_and_content_types_are_relayed() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let headers =
        "Content-Type: text/html\r\nSet-Cookie: a=b\r\nRefresh: 0\r\nX-Docker-Container-Path-Stat: e30=\r\n";
    let (path, response) = (path(&fake, "top"), response("200 Injected", headers, "<hr>"));
    let credentials = "Cookie: secret\r\nAuthorization: secret\r\nX-Registry-Auth: secret\r\n";
    let (reply, request) =
        tokio::join!(server.request_with("GET", &path, credentials, ""), there.respond(&response));
    assert!(!request.contains("secret"), "{request}");
    assert!(reply.head.starts_with("HTTP/1.1 200 OK") && reply.body == b"<hr>", "{reply:?}");
    assert_eq!((reply.header("set-cookie"), reply.header("refresh")), (None, None));
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("x-content-type-options", "nosniff"),
        ("content-security-policy", "sandbox; default-src 'none'"),
        ("x-docker-container-path-stat", "e30="),
    ] {
        assert_eq!(reply.header(name).as_deref(), Some(value));
    }
}

#[tokio::test]
async fn oversized_worker_responses_are_cut_off() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let logs = format!("/tasks/{}/logs?stdout=1", fake.now().tasks_of_node(OTHER).next().unwrap().id);
    for (method, path, start) in [
        ("GET", logs, "HTTP/1.1 400 Bad Request\r\n\r\n"),
        ("POST", path(&fake, "exec"), "HTTP/1.1 201 Created\r\n\r\n"),
        ("GET", path(&fake, "json"), "HTTP/1.1 200 OK\r\n\r\n"),
        ("GET", path(&fake, "top"), "HTTP/1.1 200 OK\r\nOstype: "),
    ] {
        let flood = async {
            let mut stream = there.next().await;
            read_until(&mut stream, "\r\n\r\n").await;
            stream.write_all(start.as_bytes()).await.unwrap();
            stream.write_all(&vec![b'x'; 4 << 20]).await
        };
        let (reply, written) = tokio::join!(server.call(method, &path, ""), flood);
        assert!(written.is_err() && reply.body.len() < 1024, "{path}");
    }
}

#[tokio::test]
async fn duplicate_container_ids_are_rejected() {
    let (server, mut here, _there, fake) = two_nodes().await;
    let id = "ab".repeat(32);
    let path = format!("/containers/{id}/exec");
    report_container(&fake, OTHER, &id);
    let standalone = response("200 OK", "", "{}");
    let (reply, _) = tokio::join!(server.call("POST", &path, "{}"), here.respond(&standalone));
    assert!(reply.status == 409 && reply.message().contains("on this node"), "{reply:?}");
    report_container(&fake, OWN, &id);
    let reply = server.call("POST", &path, "{}").await;
    assert!(reply.status == 409 && reply.message().contains("and task web."), "{reply:?}");
}

#[tokio::test]
async fn inspect_response_cannot_point_to_another_container() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let (path, own, other) = (path(&fake, "json"), "ab".repeat(32), "cd".repeat(32));
    for (reported, returned, status) in [(&*own, &*own, 200), (&own, &other, 502), ("db", "db", 502)] {
        report_container(&fake, OTHER, reported);
        let response = response("200 OK", "", &format!(r#"{{"Id":"{returned}"}}"#));
        let (reply, _) = tokio::join!(server.call("GET", &path, ""), there.respond(&response));
        assert_eq!(reply.status, status, "{returned}");
    }
}

#[tokio::test]
async fn worker_cannot_hijack_local_exec_id() {
    let (server, mut here, mut there, fake) = two_nodes().await;
    let (path, created) = (path(&fake, "exec"), response("201 Created", "", r#"{"Id":"e1"}"#));
    let (reply, _) = tokio::join!(server.call("POST", &path, "{}"), there.respond(&created));
    assert_ne!(reply.json()["Id"], "e1");
    let started = response("200 OK", "", "");
    let (_, request) = tokio::join!(server.call("POST", "/exec/e1/start", ""), here.respond(&started));
    assert!(request.starts_with("POST /exec/e1/start "), "{request}");
}

#[tokio::test]
async fn exec_archive_and_export_are_recorded_in_the_history() {
    let (server, _here, mut there, fake) = two_nodes().await;
    let task = fake.now().tasks_of_node(OTHER).next().unwrap().clone();
    fake.apply(vec![Write::audit(ObjectId::Cluster, shoal_model::AuditRecord::by_cluster("upgraded"))]);
    for (method, action, expected) in [
        ("POST", "exec", "ran a command in NAME"),
        ("GET", "%61rchive?path=/run/secrets", r#"copied files from NAME: "/run/secrets""#),
        ("PUT", "archive?path=/", r#"copied files to NAME: "/""#),
        ("GET", "export", "exported NAME"),
        ("GET", "top", "exported NAME"),
    ] {
        let (path, response) = (path(&fake, action), response("200 OK", "", r#"{"Id":"e1"}"#));
        tokio::join!(server.call(method, &path, ""), there.respond(&response));
        let state = fake.now();
        let last = state.changes(ObjectId::Service(task.service_id)).last().unwrap();
        assert_eq!(last.description, expected.replace("NAME", &task.slot_name()));
    }
}
