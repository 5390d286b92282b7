//! Failure policy labels, and how tasks on failed nodes and stopped tasks are reported.

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::{
    AuditRecord, NodeId, NodeState, NodeStatus, ObjectId, Role, StopRecord, TaskId, TaskState, TaskStatus,
};
use shoal_state::store::Write;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};
use super::streams::{event, watch};
use crate::clock;

pub(super) const OTHER: NodeId = NodeId::from_u128(2);

/// Two ready nodes. Replicated tasks run on `host1`.
pub(super) async fn cluster() -> (Arc<Fake>, Server) {
    let fake = Fake::manager();
    fake.add_node(OTHER, "host2", Role::Worker, NodeState::Ready);
    let server = Server::start(&fake, None).await;
    (fake, server)
}

pub(super) fn spec(name: &str, labels: &Value) -> Value {
    json!({"Name": name, "Labels": labels, "TaskTemplate": {"ContainerSpec": {"Image": "i"}}})
}

pub(super) async fn create(server: &Server, spec: &Value) -> Reply {
    server.call("POST", "/services/create", &spec.to_string()).await
}

/// Reads an object, changes its specification and writes it back.
pub(super) async fn update(server: &Server, path: &str, change: impl FnOnce(&mut Value)) -> Reply {
    let mut object = server.call("GET", path, "").await.json();
    change(&mut object["Spec"]);
    let path = format!("{path}/update?version={}", object["Version"]["Index"]);
    server.call("POST", &path, &object["Spec"].to_string()).await
}

pub(super) fn down(node: NodeId) -> Write {
    Write::NodeStatus(node, NodeStatus { state: NodeState::Down, ..NodeStatus::default() })
}

fn stop(task: TaskId, reason: &str, is_routine: bool) -> Vec<Write> {
    let record =
        StopRecord { at: clock::now(), reason: reason.to_owned(), is_routine, cause: Default::default() };
    vec![Write::TaskDesired(task, TaskState::Shutdown), Write::TaskStopped(task, Box::new(record))]
}

/// Creates `web` with two replicas, and returns their tasks by slot.
async fn two_tasks(fake: &Fake, server: &Server) -> [TaskId; 2] {
    let mut web = spec("web", &json!({}));
    web["Mode"] = json!({"Replicated": {"Replicas": 2}});
    assert_eq!(create(server, &web).await.status, 201);
    fake.disable_reconciling();
    ["web.1", "web.2"].map(|name| fake.now().tasks().find(|task| task.slot_name() == name).unwrap().id)
}

#[tokio::test]
async fn invalid_failure_policy_labels_are_rejected_by_name() {
    let (_, server) = cluster().await;
    for (path, label, value, problem) in [
        ("/services", "shoal.failure.delay", "soon", "invalid delay"),
        ("/services", "shoal.failure.dealy", "1s", "did you mean shoal.failure.delay?"),
        ("/services", "shoal.failure.at-most-one", "yes", "expected true or false"),
        ("/services", "shoal.volume.disposable", "cache", "invalid volume"),
        ("/services", "shoal.drain.deadline", "1m", "only supported on nodes"),
        ("/nodes/host2", "shoal.drain.deadline", "soon", "invalid duration"),
        ("/nodes/host2", "shoal.drain-deadline", "1s", "did you mean shoal.drain.deadline?"),
        ("/nodes/host2", "shoal.failure.at-most-one", "true", "only supported on services"),
        ("/nodes/host2", "shoal.volume.disposable", "*", "only supported on services"),
        ("/swarm", "shoal.failure.delay", "soon", "invalid delay"),
        ("/swarm", "shoal.failure-delay", "1s", "did you mean shoal.failure.delay?"),
        ("/swarm", "shoal.drain.deadline", "1s", "only supported on nodes"),
    ] {
        let labels = json!({ label: value });
        let reply = match path {
            "/services" => create(&server, &spec("web", &labels)).await,
            _ => update(&server, path, |spec| spec["Labels"] = labels).await,
        };
        let message = reply.message();
        assert_eq!(reply.status, 400, "{path} {label}");
        assert!(
            message.starts_with(&format!("Spec.Labels.{label}: ")) && message.contains(problem),
            "{message}"
        );
    }
}

#[tokio::test]
async fn valid_failure_policy_labels_are_accepted() {
    let (_fake, server) = cluster().await;
    let labels = json!({"shoal.drain.deadline": "5m", "shoal.heal.disk": "90%", "shoal.zone": "a"});
    assert_eq!(update(&server, "/nodes/host2", |spec| spec["Labels"] = labels).await.status, 200);
    let labels = json!({"shoal.failure.delay": "never"});
    assert_eq!(update(&server, "/swarm", |spec| spec["Labels"] = labels).await.status, 200);
}

#[tokio::test]
async fn redeploying_an_at_most_one_service_keeps_its_tasks() {
    let (fake, server) = cluster().await;
    let labels = json!({"shoal.failure.at-most-one": "true", "shoal.failure.delay": "20s"});
    assert_eq!(create(&server, &spec("db", &labels)).await.status, 201);
    let before = fake.now();
    assert!(before.service_named("db").unwrap().spec.task.lease.is_some());
    assert_eq!(update(&server, "/services/db", |_| {}).await.status, 200);
    let revision = |state: &shoal_state::store::State| state.service_named("db").unwrap().task_spec_version;
    assert_eq!(revision(&fake.now()), revision(&before));
}

#[tokio::test]
async fn tasks_on_a_down_node_do_not_count_as_running() {
    let (fake, server) = cluster().await;
    let mut agent = spec("agent", &json!({}));
    agent["Mode"] = json!({"Global": {}});
    assert_eq!(create(&server, &agent).await.status, 201);
    let [task, _] = two_tasks(&fake, &server).await;
    fake.apply(vec![down(OWN)]);

    let overview = server.call("GET", "/shoal/v1/overview", "").await.json();
    assert_eq!([&overview["Services"][0]["Replicas"], &overview["Services"][1]["Replicas"]], ["1/1", "0/2"]);
    assert_eq!(overview["Nodes"][0]["Tasks"]["web"], json!({"unreachable": [1, 2]}));
    assert!(
        overview["Problems"].to_string().contains("0 of 2 tasks running: node host1 is down"),
        "{overview}"
    );
    let status = server.call("GET", &format!("/tasks/{task}"), "").await.json()["Status"].clone();
    assert!(status["Err"].as_str().unwrap().starts_with("node host1 is down"), "{status}");
    assert_eq!((&status["HoldReason"], &status["HoldVolumes"]), (&status["Err"], &Value::Null));
}

#[tokio::test]
async fn stop_reasons_appear_in_tasks_and_history() {
    let (fake, server) = cluster().await;
    let [failed, updated] = two_tasks(&fake, &server).await;
    fake.apply(stop(failed, "its node host1 is drained", false));
    fake.apply(stop(updated, "its service was updated", true));
    let status = TaskStatus { state: TaskState::Failed, error: "exit 1".into(), ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(failed, status)]);

    let status = server.call("GET", &format!("/tasks/{failed}"), "").await.json()["Status"].clone();
    assert_eq!(status["Err"], "exit 1; its node host1 is drained");
    let status = server.call("GET", &format!("/tasks/{updated}"), "").await.json()["Status"].clone();
    assert_eq!(
        (&status["Err"], &status["Message"]),
        (&Value::Null, &json!("started; its service was updated"))
    );

    for query in ["", "?service=web", "?node=host1", "?task=web.1"] {
        let history = server.call("GET", &format!("/shoal/v1/history{query}"), "").await.json();
        let history = history["Changes"].to_string();
        assert!(
            history.contains("stopped web.1 on node host1: its node host1 is drained"),
            "{query}: {history}"
        );
        assert_eq!(history.contains("stopped web.2"), query != "?task=web.1", "{query}: {history}");
    }
}

#[tokio::test]
async fn history_finds_a_removed_service_by_name() {
    let (fake, server) = cluster().await;
    // The first entry enables the audit log.
    fake.apply(vec![Write::audit(ObjectId::Cluster, AuditRecord::by_cluster("upgraded"))]);
    for name in ["web", "web2"] {
        assert_eq!(create(&server, &spec(name, &json!({}))).await.status, 201);
        assert_eq!(server.call("DELETE", &format!("/services/{name}"), "").await.status, 200);
    }
    let descriptions = async || {
        let history = server.call("GET", "/shoal/v1/history?service=web", "").await.json();
        let changes = history["Changes"].as_array().unwrap();
        changes.iter().map(|change| change["Description"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(descriptions().await, [json!("created service web"), json!("removed service web")]);
    assert_eq!(server.call("GET", "/shoal/v1/history?service=other", "").await.status, 404);

    assert_eq!(create(&server, &spec("web", &json!({}))).await.status, 201);
    assert_eq!(descriptions().await, [json!("created service web")]);
}

#[tokio::test]
async fn task_stop_emits_one_event_and_volume_report_emits_none() {
    let (fake, server) = cluster().await;
    let [first, second] = two_tasks(&fake, &server).await;
    let mut events = watch(&server, "").await;
    let report = || Write::NodeVolumes { node: OTHER, added: Vec::new(), removed: Vec::new() };
    fake.apply(vec![report()]);
    fake.apply(stop(first, "its node host1 is drained", false));
    fake.apply(vec![Write::TaskStatus(
        first,
        TaskStatus { state: TaskState::Shutdown, ..TaskStatus::default() },
    )]);
    let stopped = event(&mut events).await;
    assert_eq!([&stopped["Type"], &stopped["Action"]], ["task", "stop"]);
    assert_eq!(
        stopped["Actor"]["Attributes"],
        json!({"name": "web.1", "service": "web", "node": "host1", "reason": "its node host1 is drained"})
    );

    fake.apply(vec![Write::TaskRemove(first), down(OTHER), report()]);
    assert_eq!(event(&mut events).await["Actor"]["Attributes"]["state.new"], "down");
    fake.apply(stop(second, "its service was updated", true));
    assert_eq!(event(&mut events).await["Actor"]["Attributes"]["name"], "web.2");
}

#[tokio::test]
async fn port_that_a_node_cannot_serve_is_a_problem_of_the_service() {
    let (fake, server) = cluster().await;
    let mut web = spec("web", &json!({}));
    web["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
    assert_eq!(create(&server, &web).await.status, 201);
    for (port, is_published) in [(8080, true), (9090, false)] {
        let (service, cause) = ("web".to_owned(), "in use".to_owned());
        let error = shoal_agent::port_errors::PortError { service, port, cause, ..Default::default() };
        fake.faults(|faults| faults.port_errors = vec![error]);
        let expected = format!("cannot serve port {port}/tcp on node host1: in use");
        for path in ["/tasks", "/shoal/v1/overview"] {
            let body = server.call("GET", path, "").await.json().to_string();
            assert_eq!(body.contains(&expected), is_published, "{path}: {body}");
        }
    }
}
