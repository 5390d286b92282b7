//! Tests that service specs are returned exactly as Docker Swarm returns them.

use serde_json::{Value, json};
use shoal_model::{Timestamp, UpdateFailure, UpdateState, UpdateStatus};
use shoal_state::store::Write;

use super::fake::Fake;
use super::harness::Server;

/// Recorded requests, each with the `Spec` that Docker Engine 28.5 in swarm mode returned without
/// and with `insertDefaults`. `$network`, `$secret` and `$config` are placeholders for IDs.
const RECORDED: &str = include_str!("golden/swarm_specs.json");

async fn create(server: &Server, noun: &str, body: &Value) -> String {
    let reply = server.call("POST", &format!("/{noun}/create"), &body.to_string()).await;
    assert_eq!(reply.status, 201, "{body}: {}", reply.message());
    let created = reply.json();
    created["ID"].as_str().or_else(|| created["Id"].as_str()).unwrap().to_owned()
}

async fn inspect(server: &Server, name: &str) -> Value {
    server.call("GET", &format!("/services/{name}"), "").await.json()
}

/// Updates a service and returns its new state, or the error message.
async fn update(server: &Server, name: &str, query: &str, spec: &Value) -> Result<Value, String> {
    let version = &inspect(server, name).await["Version"]["Index"];
    let path = format!("/services/{name}/update?version={version}{query}");
    let reply = server.call("POST", &path, &spec.to_string()).await;
    if reply.status == 200 { Ok(inspect(server, name).await) } else { Err(reply.message()) }
}

fn constrained(constraints: &[&str]) -> Value {
    let task = json!({"ContainerSpec": {"Image": "app:1"}, "Placement": {"Constraints": constraints}});
    json!({"Name": "db", "TaskTemplate": task})
}

#[tokio::test]
async fn inspected_specs_match_recorded_swarm_responses() {
    let server = Server::start(&Fake::manager(), None).await;
    let content = json!({"Name": "given", "Data": "eA=="});
    let recorded = RECORDED
        .replace("$secret", &create(&server, "secrets", &content).await)
        .replace("$config", &create(&server, "configs", &content).await)
        .replace(
            "$network",
            &create(&server, "networks", &json!({"Name": "given", "Driver": "overlay"})).await,
        )
        // Go encodes whole-number floats without a fraction.
        .replace("\"MaxFailureRatio\": 0,", "\"MaxFailureRatio\": 0.0,");
    for case in serde_json::from_str::<Vec<Value>>(&recorded).unwrap() {
        let id = create(&server, "services", &case["request"]).await;
        let service = inspect(&server, &id).await;
        assert_eq!(service["Spec"], case["spec"]);
        assert_eq!(
            inspect(&server, &format!("{id}?insertDefaults=true")).await["Spec"],
            case["with_defaults"]
        );
        let tasks = server.call("GET", "/tasks", "").await.json();
        for task in tasks.as_array().unwrap().iter().filter(|task| task["ServiceID"] == *id) {
            assert_eq!(task["Spec"], case["spec"]["TaskTemplate"]);
        }
        // Resubmitting the original request or the returned spec must be a no-op, except that a job
        // runs again.
        for spec in [&case["request"], &case["spec"]] {
            let updated = update(&server, &id, "&ifChanged=true", spec).await.unwrap();
            assert_eq!(updated["Spec"], service["Spec"]);
            assert!(updated == service || !service["JobStatus"].is_null(), "{updated}");
        }
    }
}

#[tokio::test]
async fn whitespace_only_update_keeps_tasks_and_can_be_rolled_back() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "services", &constrained(&["node.role==manager"])).await;
    let revision = || fake.now().service_named("db").unwrap().task_spec_version;
    let (first, first_revision) = (inspect(&server, "db").await, revision());

    let second = update(&server, "db", "", &constrained(&["node.role == manager"])).await.unwrap();
    assert_eq!(second["Spec"]["TaskTemplate"]["Placement"]["Constraints"][0], "node.role == manager");
    assert_eq!((&second["PreviousSpec"], revision()), (&first["Spec"], first_revision));
    let third = update(&server, "db", "&rollback=previous", &json!({})).await.unwrap();
    assert_eq!(third["Spec"], first["Spec"]);
}

#[tokio::test]
async fn misplaced_shoal_label_causes_error_or_warning() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut spec = constrained(&[]);
    spec["Labels"] = json!({"shoal.socket": "engine"});
    assert!(
        server
            .call("POST", "/services/create", &spec.to_string())
            .await
            .message()
            .contains("container label")
    );
    spec["Labels"] = json!({});
    spec["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({"shoal.balance": "local"});
    let created = server.call("POST", "/services/create", &spec.to_string()).await.json();
    assert!(created["Warnings"].to_string().contains("shoal.balance has no effect"), "{created}");
}

#[tokio::test]
async fn unchanged_spec_keeps_the_rollback_target_only_on_request() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "services", &constrained(&[])).await;
    let (first, spec) = (inspect(&server, "db").await, constrained(&["node.role==manager"]));
    update(&server, "db", "", &spec).await.unwrap();
    let id = fake.now().service_named("db").unwrap().id;
    let failure = UpdateFailure::TaskFailed(shoal_model::TaskId::from_u128(1));
    for (state, expected) in [
        (UpdateState::Updating, json!("updating")),
        (UpdateState::Completed, json!("completed")),
        (UpdateState::Paused(failure), Value::Null),
    ] {
        fake.apply(vec![Write::ServiceUpdate(id, Some(UpdateStatus::new(state, Timestamp(1))))]);
        let after = update(&server, "db", "&ifChanged=true", &spec).await.unwrap();
        assert_eq!((&after["PreviousSpec"], &after["UpdateStatus"]["State"]), (&first["Spec"], &expected));
    }
    let before = inspect(&server, "db").await;
    let after = update(&server, "db", "", &spec).await.unwrap();
    assert_eq!(after["PreviousSpec"], after["Spec"]);
    assert_ne!(after["Version"], before["Version"]);
}

#[tokio::test]
async fn constraint_conflict_is_rejected_for_spec_without_notation() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "services", &constrained(&["node.hostname == a"])).await;
    let mut service = shoal_model::Service::clone(fake.now().service_named("db").unwrap());
    service.spec.task.remove_notation();
    fake.apply(vec![Write::ServiceSpec(service.id, service.spec)]);

    let both = constrained(&["node.hostname==a", "node.hostname == b"]);
    assert!(
        update(&server, "db", "", &both).await.unwrap_err().contains("--constraint-rm 'node.hostname==a'")
    );
}

#[tokio::test]
async fn assigned_port_is_kept_when_port_is_prepended() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut spec = constrained(&[]);
    spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80}]});
    create(&server, "services", &spec).await;
    spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 70}, {"TargetPort": 80}]});
    let ports = &update(&server, "db", "", &spec).await.unwrap()["Endpoint"]["Ports"];
    assert_eq!([&ports[0]["PublishedPort"], &ports[1]["PublishedPort"]], [30_001, 30_000]);
}

#[tokio::test]
async fn settings_that_swarm_ignores_cause_warnings_and_read_back() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let mut spec = json!({
        "Name": "agent",
        "Mode": {"Global": {}},
        "RollbackConfig": {"FailureAction": "rollback"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "app:1", "Privileged": true, "Hosts": ["nonsense", "10.0.0.1 a"]},
            "Placement": {"MaxReplicas": 1, "Preferences": [{"Spread": {"SpreadDescriptor": "rack"}}]},
        },
    });
    let created = server.call("POST", "/services/create", &spec.to_string()).await.json();
    spec["Labels"] = json!({"a": "b"});
    let path =
        format!("/services/agent/update?version={}", inspect(&server, "agent").await["Version"]["Index"]);
    let updated = server.call("POST", &path, &spec.to_string()).await.json();
    for field in ["FailureAction", "Privileged", "Hosts", "MaxReplicas", "SpreadDescriptor"] {
        for response in [&created, &updated] {
            assert!(response["Warnings"].to_string().contains(field), "{field}: {response}");
        }
    }
    let shown = inspect(&server, "agent").await["Spec"].clone();
    for pointer in
        ["/TaskTemplate/Placement", "/TaskTemplate/ContainerSpec/Hosts", "/RollbackConfig/FailureAction"]
    {
        assert_eq!(shown.pointer(pointer), spec.pointer(pointer), "{pointer}");
    }
    let task = fake.now().service_named("agent").unwrap().spec.task.clone();
    assert_eq!((task.placement.max_replicas, &task.container.hosts[..]), (0, &["10.0.0.1 a".to_owned()][..]));
}

#[tokio::test]
async fn unchanged_job_runs_again_unless_it_is_scheduled_or_opts_out() {
    let server = Server::start(&Fake::manager(), None).await;
    for (name, labels, reruns) in [
        ("plain", json!({}), true),
        ("once", json!({"shoal.job.rerun": "on-change"}), false),
        ("yearly", json!({"shoal.schedule": "@yearly"}), false),
    ] {
        let task = json!({"ContainerSpec": {"Image": "app:1"}});
        let spec = json!({"Name": name, "Labels": labels, "Mode": {"GlobalJob": {}}, "TaskTemplate": task});
        create(&server, "services", &spec).await;
        let before = inspect(&server, name).await;
        let after = update(&server, name, "", &spec).await.unwrap();
        assert_eq!(after["Spec"], before["Spec"]);
        assert_eq!(
            after["JobStatus"]["JobIteration"] != before["JobStatus"]["JobIteration"],
            reruns,
            "{name}"
        );
    }
}
