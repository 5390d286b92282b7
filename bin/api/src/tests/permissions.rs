//! The cluster's settings, such as its `--allow` list, apply to requests that write a service.

use serde_json::{Value, json};

use super::fake::Fake;
use super::harness::{Reply, Server};

/// Changes the spec of the object at `path`.
async fn update(server: &Server, path: &str, query: &str, change: impl FnOnce(&mut Value)) -> Reply {
    let mut object = server.call("GET", path, "").await.json();
    change(&mut object["Spec"]);
    let url = format!("{path}/update?version={}{query}", object["Version"]["Index"]);
    server.call("POST", &url, &object["Spec"].to_string()).await
}

async fn allow(server: &Server, permissions: &str) {
    let reply = update(server, "/swarm", "", |spec| spec["Labels"]["shoal.allow"] = permissions.into()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

pub(super) async fn enable_consul_api(server: &Server) {
    let reply = update(server, "/swarm", "", |spec| spec["Labels"]["shoal.consul-api"] = "true".into()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

fn assert_needs(reply: &Reply, permission: &str) {
    assert!(reply.status == 403 && reply.message().contains(&format!("--allow {permission}")), "{reply:?}");
}

#[tokio::test]
async fn rollback_and_saved_plan_cannot_use_revoked_permission() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let container = json!({ "Image": "i", "Labels": { "shoal.pid": "host" } });
    let spec = |name| json!({ "Name": name, "TaskTemplate": { "ContainerSpec": container } });
    allow(&server, "pid").await;
    assert_eq!(server.call("POST", "/services/create", &spec("web").to_string()).await.status, 201);
    let remove = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({});
    assert_eq!(update(&server, "/services/web", "", remove).await.status, 200);
    let calls = json!({ "Calls": [{ "Path": "/services/create", "Body": spec("planned") }] });
    let plan =
        server.call("POST", "/shoal/v1/plan?forecast=1", &calls.to_string()).await.json()["Plan"].take();

    allow(&server, "").await;
    let before = fake.now();
    assert_needs(&server.call("POST", "/services/create", &spec("new").to_string()).await, "pid");
    assert_needs(&update(&server, "/services/web", "&rollback=previous", |_| {}).await, "pid");
    assert_needs(&server.call("POST", "/shoal/v1/apply", &plan.to_string()).await, "pid");
    assert!(fake.now() == before, "a rejected request changed the state");
}

#[tokio::test]
async fn loopback_and_link_local_urls_require_permission() {
    let server = Server::start(&Fake::manager(), None).await;
    let create = async |labels: &Value| {
        let spec = json!({ "Labels": labels, "TaskTemplate": { "ContainerSpec": { "Image": "i" } } });
        server.call("POST", "/services/create", &spec.to_string()).await
    };
    let scaled = |url| json!({ "shoal.scale": "1..3", "shoal.scale.url": url, "shoal.scale.value": "10" });
    let local = [
        scaled("http://127.0.0.1:9090/"),
        scaled("https://localhost/"),
        json!({ "shoal.heal.webhook": "http://169.254.169.254/" }),
    ];
    assert_eq!(create(&scaled("http://10.0.0.1/")).await.status, 201);
    for labels in &local {
        assert_needs(&create(labels).await, "local-urls");
    }
    allow(&server, "local-urls").await;
    for labels in &local {
        assert_eq!(create(labels).await.status, 201);
    }
}

#[tokio::test]
async fn new_script_check_is_rejected_only_while_the_consul_api_is_on() {
    let server = Server::start(&Fake::manager(), None).await;
    let create = async |name: &str, env: &[&str]| {
        let spec = json!({ "Name": name, "TaskTemplate": { "ContainerSpec": { "Image": "i", "Env": env } } });
        server.call("POST", "/services/create", &spec.to_string()).await
    };
    assert_eq!(create("old", &["SERVICE_CHECK_SCRIPT=true"]).await.status, 201);
    enable_consul_api(&server).await;
    let scale = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = 2.into();
    assert_eq!(update(&server, "/services/old", "", scale).await.status, 200);

    assert_eq!(create("plain", &[]).await.status, 201);
    let add = |spec: &mut Value| spec["Labels"]["SERVICE_CHECK_SCRIPT"] = "true".into();
    let updated = update(&server, "/services/plain", "", add).await;
    for reply in [updated, create("new", &["SERVICE_CHECK_SCRIPT=true"]).await] {
        assert!(reply.status == 400 && reply.message().contains("SERVICE_CHECK_SCRIPT"), "{reply:?}");
    }
}

#[tokio::test]
async fn restored_revision_must_fit_the_current_replicas() {
    let server = Server::start(&Fake::manager(), None).await;
    let restart = json!({ "MaxAttempts": 11, "Window": 60_000_000_000u64 });
    let task = json!({ "ContainerSpec": { "Image": "i" }, "RestartPolicy": restart });
    let spec = json!({ "Name": "web", "TaskTemplate": task });
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    let scale = |spec: &mut Value| {
        spec["TaskTemplate"]["RestartPolicy"] = json!({});
        spec["Mode"] = json!({ "Replicated": { "Replicas": 9_500 } });
    };
    assert_eq!(update(&server, "/services/web", "", scale).await.status, 200);
    let reply = update(&server, "/services/web", "&rollback=1", |_| {}).await;
    assert!(reply.status == 400 && reply.message().contains("too many attempts"), "{reply:?}");
}
