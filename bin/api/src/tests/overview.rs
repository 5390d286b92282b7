//! Tests for `/shoal/v1/overview`, which `shoal top` displays.

use serde_json::json;
use shoal_core::model::{
    NodeId, NodeState, Role, TaskState, TaskStatus, Timestamp, UpdateState, UpdateStatus,
};
use shoal_core::store::Write;

use super::fake::Fake;
use super::harness::Server;

#[tokio::test]
async fn overview_lists_problems_and_task_placement() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(2), "host2", Role::Worker, NodeState::Down);
    let server = Server::start(&fake, None).await;
    let task = json!({ "ContainerSpec": { "Image": "i" } });
    let spec = json!({ "Name": "web", "TaskTemplate": task, "Mode": { "Replicated": { "Replicas": 3 } } });
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    let state = fake.now();
    let task = state.tasks().find(|task| task.slot_name() == "web.2").unwrap();
    let status = TaskStatus { state: TaskState::Failed, error: "no disk".into(), ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(task.id, status)]);
    let found = server.call("GET", "/shoal/v1/overview", "").await.json();
    assert_eq!((&found["Leader"], &found["OmittedProblems"]), (&json!("host1"), &json!(0)), "{found}");
    let problems = found["Problems"].as_array().unwrap();
    let about = |name: &str| problems.iter().find(|problem| problem["Name"] == name).unwrap();
    assert_eq!(about("host2")["Message"], "is down", "{found}");
    assert!(about("web")["Message"].as_str().unwrap().contains("no disk"), "{found}");
    // Nodes that are not ready come first.
    let [down, ready] = [&found["Nodes"][0], &found["Nodes"][1]];
    assert_eq!((&down["State"], &ready["State"]), (&json!("down"), &json!("ready")), "{found}");
    assert_eq!(ready["Tasks"]["web"]["failed"], json!([2]), "{found}");
    assert_eq!(ready["Gauges"][2], json!({"Name": "disk", "Percent": 40}), "{found}");
    let web = &found["Services"][0];
    assert!(web["Name"] == "web" && web["Degraded"] == true && web["Memory"].is_number(), "{found}");
}

#[tokio::test]
async fn unschedulable_update_is_reported_while_old_tasks_run() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let spec = json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "i" } } });
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    fake.disable_reconciling();
    let web = fake.now().service_named("web").unwrap().id;
    for unplaced in [None, Some("web.1".to_owned())] {
        let update = UpdateStatus {
            unplaced: unplaced.clone(),
            ..UpdateStatus::new(UpdateState::Updating, Timestamp(1))
        };
        fake.apply(vec![Write::ServiceUpdate(web, Some(update))]);
        let found = server.call("GET", "/shoal/v1/overview", "").await.json();
        assert_eq!(found["Problems"].to_string().contains("web.1"), unplaced.is_some(), "{found}");
    }
}
