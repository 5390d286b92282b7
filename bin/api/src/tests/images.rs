//! Image resolution, against an engine that only serves registry lookups.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use shoal_model::{Digest, EngineImage, NodeId, NodeState, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};
use super::releases;

const IMAGE: &str = "registry.example/app:latest";
const WORKER: NodeId = NodeId::from_u128(2);

#[derive(Default)]
struct Registry {
    /// The byte that is repeated to form the tag's digest, or `None` while the registry is down.
    latest: Option<u8>,
    requests: Vec<String>,
}

struct Setup {
    fake: Arc<Fake>,
    server: Server,
    registry: Arc<Mutex<Registry>>,
    _dir: tempfile::TempDir,
}

fn digest(byte: u8) -> String {
    Digest([byte; 32]).to_string()
}

fn spec() -> Value {
    json!({ "Name": "app", "TaskTemplate": { "ContainerSpec": { "Image": IMAGE } } })
}

fn force(spec: &mut Value) {
    spec["TaskTemplate"]["ForceUpdate"] =
        (spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0) + 1).into();
}

async fn serve_lookups(listener: UnixListener, registry: Arc<Mutex<Registry>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut request = vec![0; 4096];
        let length = stream.read(&mut request).await.unwrap();
        registry.lock().requests.push(String::from_utf8_lossy(&request[..length]).to_lowercase());
        let (status, body) = match registry.lock().latest {
            Some(byte) => (200, json!({ "Descriptor": { "digest": digest(byte) } })),
            None => (500, json!({ "message": "connection refused" })),
        };
        stream.write_all(format!("HTTP/1.0 {status} X\r\n\r\n{body}").as_bytes()).await.unwrap();
    }
}

impl Setup {
    async fn new(latest: Option<u8>) -> Self {
        let fake = Fake::manager();
        fake.add_node(WORKER, "builder", Role::Worker, NodeState::Ready);
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock");
        let registry = Arc::new(Mutex::new(Registry { latest, requests: Vec::new() }));
        tokio::spawn(serve_lookups(UnixListener::bind(&socket).unwrap(), Arc::clone(&registry)));
        Self { server: Server::start(&fake, Some(&socket)).await, fake, registry, _dir: dir }
    }

    async fn create(&self, spec: &Value) -> Reply {
        self.server
            .request_with("POST", "/services/create", "X-Registry-Auth: c2VjcmV0\r\n", &spec.to_string())
            .await
    }

    async fn service(&self) -> Value {
        self.server.call("GET", "/services/app", "").await.json()
    }

    /// Updates the service and returns the digest that it then runs.
    async fn update(&self, query: &str, change: impl FnOnce(&mut Value)) -> Value {
        let mut service = self.service().await;
        change(&mut service["Spec"]);
        let path = format!("/services/app/update?version={}{query}", service["Version"]["Index"]);
        let reply = self.server.call("POST", &path, &service["Spec"].to_string()).await;
        assert_eq!(reply.status, 200, "{}", reply.message());
        self.service().await["ResolvedImage"]["Digest"].clone()
    }

    fn lookups(&self) -> usize {
        self.registry
            .lock()
            .requests
            .iter()
            .filter(|request| request.starts_with("get /distribution/"))
            .count()
    }
}

#[tokio::test]
async fn tag_is_resolved_per_revision_and_restored_by_rollback() {
    let setup = Setup::new(Some(1)).await;
    assert_eq!(setup.create(&spec()).await.json()["Warnings"], Value::Null);
    let service = setup.service().await;
    assert_eq!(service["ResolvedImage"], json!({ "Source": "registry", "Digest": digest(1) }));
    assert_eq!(service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"], IMAGE);

    setup.registry.lock().latest = Some(2);
    assert_eq!(setup.update("", |spec| spec["Mode"]["Replicated"]["Replicas"] = 3.into()).await, digest(1));
    let set_env = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=1"]);
    assert_eq!(setup.update("&resolveImage=changed", set_env).await, digest(1));
    assert_eq!(setup.lookups(), 1);

    assert_eq!(setup.update("", force).await, digest(2));
    assert_eq!(setup.update("&rollback=previous", |_| ()).await, digest(1));
    assert_eq!(setup.lookups(), 2);
    let requests = &setup.registry.lock().requests;
    assert_eq!(requests.iter().filter(|request| request.contains("x-registry-auth: c2vjcmv0")).count(), 2);
}

#[tokio::test]
async fn unchanged_deploy_updates_service_only_if_tag_moved() {
    let setup = Setup::new(Some(1)).await;
    setup.create(&spec()).await;
    let before = setup.service().await;
    setup.update("&resolveImage=always&ifChanged=true", |_| ()).await;
    assert_eq!(setup.service().await["Version"], before["Version"]);
    setup.registry.lock().latest = Some(2);
    assert_eq!(setup.update("&resolveImage=always&ifChanged=true", |_| ()).await, digest(2));
}

#[tokio::test]
async fn worker_image_is_used_only_if_named_as_source() {
    let setup = Setup::new(None).await;
    let mut named = spec();
    for (source, problem) in [("builder", "does not have image"), ("missing", "node missing not found")] {
        named["Labels"] = json!({ "shoal.image.source": source });
        let reply = setup.create(&named).await;
        assert!(reply.status == 400 && reply.message().contains(problem), "{}", reply.message());
    }
    setup.fake.add_image(IMAGE, EngineImage { node: WORKER, id: Digest([7; 32]), digest: None, size: 1 });
    let warning = setup.create(&spec()).await.json()["Warnings"][0].to_string();
    assert!(
        warning.contains("connection refused") && warning.contains("shoal.image.source=NODE"),
        "{warning}"
    );
    assert_eq!(setup.service().await["ResolvedImage"], json!({ "Source": "each-node" }));
    assert_eq!(
        setup.update("", |spec| spec["Labels"] = json!({ "shoal.image.source": "builder" })).await,
        digest(7)
    );
}

#[tokio::test]
async fn stale_local_tag_does_not_replace_registry_image() {
    let setup = Setup::new(Some(2)).await;
    setup.fake.add_image(IMAGE, EngineImage { node: OWN, id: Digest([1; 32]), digest: None, size: 1 });
    setup.create(&spec()).await;
    setup.registry.lock().latest = None;
    assert_eq!(setup.update("", force).await, digest(2));
}

#[tokio::test]
async fn repeated_dry_runs_share_one_registry_lookup() {
    let setup = Setup::new(Some(1)).await;
    let plan = json!({ "Seed": 5, "Calls": [{ "Path": "/services/create", "Body": spec() }] }).to_string();
    for _ in 0..3 {
        assert_eq!(
            setup.server.call("POST", "/shoal/v1/plan", &plan).await.json()["Answers"][0]["Status"],
            201
        );
    }
    assert_eq!(setup.lookups(), 1);
}

#[tokio::test]
async fn release_looks_up_each_image_once_and_its_rollback_none() {
    let Setup { fake, server, registry, .. } = &Setup::new(None).await;
    let mut request = releases::request(IMAGE, "one");
    request["Services"][1]["RegistryAuth"] = "c2VjcmV0".into();

    for latest in [1, 2] {
        registry.lock().latest = Some(latest);
        releases::post(server, releases::RELEASES, &request).await;
        releases::complete(fake);
    }
    releases::post(server, releases::ROLLBACK, &json!({})).await;
    releases::complete(fake);

    let web = server.call("GET", "/services/shop_web", "").await.json();
    assert_eq!(web["ResolvedImage"]["Digest"], digest(1));
    let requests = registry.lock().requests.clone();
    let lookups = requests.iter().filter(|it| it.contains("/distribution/"));
    assert_eq!(lookups.map(|it| it.contains("x-registry-auth")).collect::<Vec<_>>(), [true, true]);
}
