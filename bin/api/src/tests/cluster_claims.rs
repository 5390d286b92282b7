//! Tests of the cluster endpoint with nodes whose claims are false, outdated or missing.

use serde_json::{Value, json};
use shoal_model::*;
use shoal_state::store::Write;

use super::cluster_containers::{Engine, Fixture, WORKER};
use super::fake::OWN;

const MANAGER: NodeId = NodeId::from_u128(3);

fn add_manager(fixture: &Fixture) -> Engine {
    let socket = fixture.dir.path().join("manager");
    fixture.fake.add_node(MANAGER, "host3", Role::Manager, NodeState::Ready);
    fixture.fake.set_engine(MANAGER, &socket);
    Engine::start(&socket)
}

fn image(byte: u8, created: &str, tagged: &str) -> Value {
    json!({"Id": Digest([byte; 32]).to_string(), "Created": created, "Metadata": {"LastTagTime": tagged}})
}

/// Creates a container from the image `app`. Returns the first byte of its image ID, and the
/// warnings.
async fn run_app(fixture: &Fixture, name: &str) -> (u8, String) {
    let reply = fixture.post(&format!("/containers/create?name={name}"), json!({"Image": "app"})).await;
    let resolved = fixture.fake.now().container_named(name).unwrap().spec.resolved_image;
    let Some(ResolvedImage::Engine(image)) = resolved else { panic!("{resolved:?}") };
    (image.id.0[0], reply.json()["Warnings"].to_string())
}

#[tokio::test]
async fn create_uses_the_newest_image_among_the_managers() {
    let (fixture, never) = (Fixture::new().await, "0001-01-01T00:00:00Z");
    let manager = add_manager(&fixture);
    fixture.own.on("GET /images/app", 200, image(7, "2024-02-01T00:00:00Z", never));
    manager.on("GET /images/app", 200, image(7, "2024-02-01T00:00:00Z", "2024-05-01T00:00:00Z"));
    assert_eq!(run_app(&fixture, "same").await, (7, "[]".to_owned()));
    fixture.fake.add_image("app", EngineImage { node: MANAGER, id: Digest([8; 32]), digest: None, size: 1 });
    for (name, created, tagged, expected, host) in [
        ("older", "2024-01-01T00:00:00Z", never, 7, "host1"),
        ("rebuilt", "2024-03-01T00:00:00.123456789Z", never, 8, "host3"),
        ("rolled-back", "2024-01-01T00:00:00Z", "2024-03-01T00:00:00+01:00", 8, "host3"),
    ] {
        manager.on("GET /images/app", 200, image(8, created, tagged));
        let (used, warnings) = run_app(&fixture, name).await;
        assert!(used == expected && warnings.contains(&format!("newest, from {host}")), "{name}: {warnings}");
    }
    manager.on("GET /images/app", 500, json!({}));
    let (used, warnings) = run_app(&fixture, "alone").await;
    assert!(used == 7 && warnings.contains("may be outdated: manager host3"), "{warnings}");
}

#[tokio::test]
async fn worker_cannot_claim_an_image_name_while_a_manager_is_silent() {
    let fixture = Fixture::new().await;
    let manager = add_manager(&fixture);
    fixture.worker.on("GET /images/tool", 200, image(9, "", ""));
    let reply = fixture.post("/containers/create?name=first", json!({"Image": "tool"})).await;
    assert!(reply.json()["Warnings"].to_string().contains("only on workers"), "{reply:?}");
    let unresolved = fixture.fake.now().container_named("first").unwrap().spec.resolved_image;
    assert_eq!(unresolved, None, "only resolved images are copied to other nodes");
    assert_eq!(fixture.get("/images/tool/json").await.status, 200);

    manager.on("GET /images/tool", 500, json!({}));
    assert_eq!(fixture.post("/containers/create", json!({"Image": "tool"})).await.status, 503);
    assert_eq!(fixture.get("/images/tool/json").await.status, 404);
    fixture.create("selected", json!({"Image": "tool", "Env": ["constraint:node==host2"]})).await;
    manager.on("GET /images/tool", 200, image(1, "", ""));
    let late = fixture.create("late", json!({"Image": "tool"})).await;
    assert_eq!(late.spec.restrictions[0].nodes, [MANAGER].into());
}

#[tokio::test]
async fn image_of_an_unsuitable_worker_is_pulled_and_never_copied() {
    let fixture = Fixture::new().await;
    let body = json!({"Image": "tool", "HostConfig": {"Binds": ["/srv:/srv"]}});
    let mut copy = image(9, "", "");
    fixture.own.on("POST /images/create", 200, json!({"errorDetail": {"message": "denied"}}));
    for (digests, cause) in [(json!([]), "not from a registry"), (json!(["tool@sha256:9"]), "failed: denied")]
    {
        copy["RepoDigests"] = digests;
        fixture.worker.on("GET /images/tool", 200, copy.clone());
        let reply = fixture.post("/containers/create", body.clone()).await;
        let parts = ["No such image: tool:latest", "node host2", cause, "docker tag"];
        assert!(reply.status == 404 && parts.iter().all(|it| reply.message().contains(it)), "{reply:?}");
    }
    fixture.own.on("POST /images/create?fromImage=tool%3Alatest", 200, json!({"status": "Downloaded"}));
    let pulled = EngineImage { node: OWN, id: Digest([1; 32]), digest: None, size: 1 };
    let fake = std::sync::Arc::clone(&fixture.fake);
    fixture.own.after("POST /images/create", move || fake.add_image("tool", pulled));
    let created = fixture.create("db", body).await;
    assert_eq!((created.node, created.spec.resolved_image), (Some(OWN), Some(ResolvedImage::Engine(pulled))));
}

#[tokio::test]
async fn worker_cannot_claim_a_container_name_while_a_manager_is_silent() {
    let (fixture, id) = (Fixture::new().await, "a".repeat(64));
    fixture.worker.on("GET /containers/vault/json", 200, json!({"Id": id, "Name": "/vault"}));
    fixture.worker.on(&format!("POST /containers/{id}/exec"), 201, json!({"Id": "e1"}));
    let exec = async |name| fixture.post(&format!("/containers/{name}/exec"), json!({})).await.status;
    assert_eq!(exec("vault").await, 201);
    fixture.own.on("GET /containers/vault/json", 500, json!({}));
    assert_eq!((exec("vault").await, exec("host2/vault").await), (503, 201));
}

#[tokio::test]
async fn one_worker_cannot_change_the_meaning_of_cpu_shares() {
    let (fixture, other) = (Fixture::new().await, NodeId::from_u128(4));
    fixture.fake.add_node(other, "host4", Role::Worker, NodeState::Ready);
    for (node, name, reserved) in [(WORKER, "weight", 0), (other, "cores", 512_000_000_000)] {
        let mut description = fixture.fake.now().node(OWN).unwrap().description.clone().unwrap();
        description.resources.nano_cpus = 1_024_000_000_000;
        fixture.fake.apply(vec![Write::NodeDescription(node, description)]);
        let created = fixture.create(name, json!({"Image": "app", "HostConfig": {"CpuShares": 512}})).await;
        assert_eq!(created.spec.resources.nano_cpus, reserved, "{name}");
    }
}

#[tokio::test]
async fn worker_cannot_forge_or_break_the_disk_usage() {
    let (fixture, own) = (Fixture::new().await, "a".repeat(64));
    let db = fixture.create("db", json!({"Image": "app", "Env": ["constraint:node==host1"]})).await;
    fixture.own.on("GET /system/df", 200, json!({"LayersSize": 10, "BuildCache": []}));
    let containers = json!([
        {"Id": db.engine_id, "Names": ["/db"]},
        {"Id": own, "Names": ["/own", "/db"], "SizeRw": "large", "id": db.engine_id},
    ]);
    let forged = json!({
        "LayersSize": -10, "layerssize": "x", "BuildCache": [5, {"ID": "c", "CreatedAt": "soon"}],
        "Volumes": [{"Name": "data", "UsageData": 1}], "ContainerUsage": {"Items": containers},
    });
    fixture.worker.on("GET /system/df", 200, forged);
    let containers = json!([{"Id": own, "Names": ["/own"], "SizeRw": null}]);
    let expected = json!({
        "LayersSize": 10, "BuildCache": [{"ID": "c", "CreatedAt": null}], "Images": [],
        "Volumes": [{"Name": "data", "UsageData": {"Size": 0, "RefCount": 0}}],
        "Containers": containers, "ContainerUsage": {"Items": containers},
    });
    assert_eq!(fixture.get("/system/df").await.json(), expected);
}

#[tokio::test]
async fn container_prune_reports_a_failed_removal_after_the_others() {
    let fixture = Fixture::new().await;
    let (stuck, free) = (fixture.on_worker("stuck").await, fixture.on_worker("free").await);
    fixture.worker.on("GET /containers/json", 200, json!([{"Id": stuck}, {"Id": free}]));
    fixture.worker.on("DELETE /containers/", 200, json!({}));
    fixture.worker.on(&format!("DELETE /containers/{stuck}"), 500, json!({"message": "device busy"}));
    let reply = fixture.post("/containers/prune", json!({})).await;
    assert!(reply.status == 500 && reply.message().contains("node host2: device busy"), "{reply:?}");
    assert!(fixture.fake.now().container_named("free").is_none());
    fixture.worker.on(&format!("DELETE /containers/{stuck}"), 409, json!({"message": "running"}));
    assert_eq!(fixture.post("/containers/prune", json!({})).await.status, 200);
}
