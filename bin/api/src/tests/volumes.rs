//! Tests for `/shoal/v1/volumes`, and for volumes in warnings, plans and explanations.

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::{NodeId, ServiceId, Slot, Task, TaskId, TaskState, VolumeCopy, VolumeScope};
use shoal_state::store::Write;

use super::failures::{OTHER, cluster, create, down, spec, update};
use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};

fn database() -> Value {
    let mut db = spec("db", &json!({}));
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "data", "Target": "/d"}]);
    db
}

fn report(node: NodeId) -> Write {
    let copy = VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None };
    Write::NodeVolumes { node, added: vec![("data".to_owned(), copy)], removed: Vec::new() }
}

/// Starts a cluster in which `db` runs on `host1`, the node that has its volume.
async fn with_database() -> (Arc<Fake>, Server) {
    let (fake, server) = cluster().await;
    let nothing = Write::NodeVolumes { node: OTHER, added: Vec::new(), removed: Vec::new() };
    fake.apply(vec![report(OWN), nothing]);
    assert_eq!(create(&server, &database()).await.status, 201);
    fake.disable_reconciling();
    (fake, server)
}

async fn inspect(server: &Server) -> Value {
    server.call("GET", "/shoal/v1/volumes/data", "").await.json()
}

async fn pin(server: &Server, volume: &str, request: Value) -> Reply {
    server.call("POST", &format!("/shoal/v1/volumes/{volume}/pin"), &request.to_string()).await
}

#[tokio::test]
async fn stale_manager_reports_neither_node_data_nor_pending_replicas() {
    let (fake, server) = with_database().await;
    fake.faults(|faults| faults.stale = true);

    for path in ["/shoal/v1/node-data?nodes=host2", "/shoal/v1/pending-replicas"] {
        assert_eq!(server.call("GET", path, "").await.status, 503, "{path}");
    }
}

#[tokio::test]
async fn node_data_lists_only_the_volumes_of_the_given_nodes() {
    let (_fake, server) = with_database().await;

    let both = server.call("GET", "/shoal/v1/node-data?nodes=host1,host2", "").await.json();
    assert_eq!(both[0]["Name"], "volume data on host1");
    assert_eq!(server.call("GET", "/shoal/v1/node-data?nodes=host2", "").await.json(), json!([]));

    assert_eq!(server.call("GET", "/shoal/v1/node-data?nodes=other", "").await.status, 404);
    assert_eq!(server.call("GET", "/shoal/v1/node-data", "").await.status, 400);
}

#[tokio::test]
async fn volume_reports_pins_copies_and_node_state() {
    let (fake, server) = with_database().await;
    let id = OWN.to_string();
    let expected = json!([{
        "Name": "data", "Scope": "local", "Status": "pinned", "Message": "", "Services": ["db"],
        "Pins": [{"Service": "db", "NodeID": id, "Node": "host1", "NodeState": "ready"}],
        "Copies": [{
            "Scope": "local", "NodeID": id, "Node": "host1", "NodeState": "ready",
            "Generation": null, "LastUsedAt": null,
        }],
        "Size": 0, "WantedReplicas": 0, "Replicas": [], "Backups": null, "Takeover": null,
        "TakeoverError": "", "Alerts": [], "IsBackupEmpty": false,
        "Drills": null, "LastDrill": null, "Mount": null, "UnprotectedMounts": [],
        "Restore": null, "SetAsideFrom": null, "SetAside": [],
    }]);
    assert_eq!(server.call("GET", "/shoal/v1/volumes", "").await.json(), expected);
    assert_eq!(server.call("GET", "/shoal/v1/volumes/other", "").await.status, 404);

    assert_eq!(pin(&server, "data", json!({"Node": "host2", "AllowEmpty": true})).await.status, 200);
    assert_eq!(inspect(&server).await["Status"], "pinned");
    assert_eq!(
        update(&server, "/nodes/host2", |spec| spec["Availability"] = json!("drain")).await.status,
        200
    );
    assert_eq!(inspect(&server).await["Status"], "node drained");
    fake.apply(vec![down(OTHER)]);
    assert_eq!(inspect(&server).await["Status"], "node down");
    fake.apply(vec![Write::NodeRemove(OTHER)]);
    let volume = inspect(&server).await;
    assert_eq!([&volume["Status"], &volume["Pins"][0]["Node"]], ["node removed", "host2"]);
}

#[tokio::test]
async fn pinning_volume_resolves_conflict_between_copies() {
    let (fake, server) = cluster().await;
    fake.disable_reconciling();
    fake.apply(vec![report(OWN), report(OTHER)]);
    assert_eq!(inspect(&server).await["Status"], "unpinned");
    let id: ServiceId = create(&server, &database()).await.json()["ID"].as_str().unwrap().parse().unwrap();
    let task_spec = Arc::clone(&fake.now().service(id).unwrap().spec.task);
    let task = Arc::new(Task::new(TaskId::from_u128(7), id, "db", Slot::Replica(1), task_spec));
    fake.apply(vec![Write::TaskCreate(Arc::clone(&task).into())]);
    let volume = inspect(&server).await;
    assert_eq!(volume["Status"], "conflict");
    assert!(volume["Message"].as_str().unwrap().contains("shoal volume pin data NODE"), "{volume}");
    assert!(shoal_state::storage::waits_for_volume(&fake.now(), &task));

    let pinned = pin(&server, "data", json!({"Node": "host2"})).await.json();
    assert_eq!([&pinned["Restarting"], &pinned["Warnings"]], [&json!([]); 2]);
    assert_eq!(inspect(&server).await["Status"], "pinned");
    assert!(!shoal_state::storage::waits_for_volume(&fake.now(), &task));
    fake.apply(vec![down(OTHER)]);
    assert!(shoal_state::storage::waits_for_volume(&fake.now(), &task));
}

#[tokio::test]
async fn pin_stops_tasks_on_other_nodes_and_appears_in_history() {
    let (fake, server) = with_database().await;
    for (volume, request, status, problem) in [
        ("other", json!({"Node": "host2"}), 404, "volume other not found"),
        ("data", json!({"Node": "host9"}), 404, "node host9 not found"),
        ("data", json!({}), 400, "Node: missing"),
        ("data", json!({"Node": "host2"}), 409, "--allow-empty"),
        ("data", json!({"Node": "host1", "Service": "web"}), 409, "service web is not pinned"),
    ] {
        let reply = pin(&server, volume, request).await;
        assert!(reply.status == status && reply.message().contains(problem), "{}", reply.message());
    }
    let unpin = async || server.call("POST", "/shoal/v1/volumes/data/unpin", "").await;
    assert_eq!(unpin().await.status, 409);

    let pinned = pin(&server, "data", json!({"Node": "host2", "AllowEmpty": true})).await.json();
    assert_eq!(pinned["Restarting"], json!(["db.1"]));
    assert!(pinned["Warnings"][0].as_str().unwrap().contains("start with an empty one"), "{pinned}");
    assert!(fake.now().tasks().all(|task| task.desired == TaskState::Shutdown));
    assert_eq!(unpin().await.json()["PinsRemoved"], 1);
    assert_eq!(unpin().await.json()["PinsRemoved"], 0);

    let history = server.call("GET", "/shoal/v1/history?service=db", "").await.json()["Changes"].to_string();
    for entry in ["pinned volume data to node host2", "stopped db.1", "unpinned volume data from node host2"]
    {
        assert!(history.contains(entry), "{history}");
    }
}

#[tokio::test]
async fn volume_api_requires_manager() {
    let (fake, server) = cluster().await;
    fake.faults(|faults| faults.stale = true);
    assert!(server.call("GET", "/shoal/v1/volumes", "").await.header("shoal-stale").is_some());
    fake.local(|local| local.is_manager = false);
    assert_eq!(server.call("GET", "/shoal/v1/volumes", "").await.status, 503);
    assert_eq!(pin(&server, "data", json!({"Node": "host2"})).await.status, 503);
}

#[tokio::test]
async fn start_first_with_a_volume_returns_a_warning() {
    let (_, server) = cluster().await;
    let mut db = database();
    db["UpdateConfig"] = json!({"Order": "start-first"});
    let replies = [
        create(&server, &db).await,
        update(&server, "/services/db", |_| {}).await,
        update(&server, "/services/db", |spec| spec["Labels"]["a"] = json!("b")).await,
    ];
    for reply in replies.map(|reply| reply.json()) {
        assert!(reply["Warnings"][0].as_str().is_some_and(|it| it.contains("volume data")), "{reply}");
    }
    let reply =
        update(&server, "/services/db", |spec| spec["UpdateConfig"]["Order"] = json!("stop-first")).await;
    assert_eq!((reply.status, &reply.json()["Warnings"]), (200, &Value::Null));
}

#[tokio::test]
async fn drain_plan_explain_and_task_status_name_pinned_volume() {
    let (_, server) = with_database().await;
    let version = server.call("GET", "/nodes/host1", "").await.json()["Version"]["Index"].clone();
    let path = format!("/nodes/host1/update?version={version}");
    let drain = json!({"Role": "manager", "Availability": "drain"});
    let request = json!({"Calls": [{"Path": path, "Body": drain}]}).to_string();
    let prediction =
        server.call("POST", "/shoal/v1/plan?forecast=true", &request).await.json()["Forecast"].clone();
    let task = &prediction["Services"][0]["Tasks"][0];
    assert_eq!((&task["Does"], &task["Volumes"]), (&json!("stay"), &json!(["data"])), "{prediction}");
    assert_eq!(prediction["Tasks"]["stay"], 1);

    assert_eq!(server.call("POST", &path, &drain.to_string()).await.status, 200);
    let status = server.call("GET", "/tasks", "").await.json()[0]["Status"].clone();
    assert_eq!((&status["HoldReason"], &status["HoldVolumes"]), (&task["Why"], &json!(["data"])));
    let explained = server.call("GET", "/shoal/v1/explain?service=db", "").await.json();
    assert_eq!(explained["BoundTasks"][0]["HoldReason"], task["Why"]);
    assert!(
        explained["Explained"][0]["Nodes"][1]["Reasons"].to_string().contains("volume data"),
        "{explained}"
    );
}
