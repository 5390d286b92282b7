//! Tests for `/shoal/v1/overview`, which `shoal top` displays, and for its problems in
//! `shoal doctor`.

use serde_json::json;
use shoal_agent::doctor::{Finding, Status};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::{
    ClusterContainer, ContainerId, NodeId, NodeState, PortConfig, Role, TaskState, TaskStatus, Timestamp,
    UpdateState, UpdateStatus,
};
use shoal_state::store::{ContainerChange, Write};

use super::fake::Fake;
use super::harness::Server;
use super::problem_samples::{assert_shown, sample};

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

#[tokio::test]
async fn container_on_down_node_is_listed_with_its_ports_and_waiting_reason() {
    let (fake, node) = (Fake::manager(), NodeId::from_u128(2));
    fake.disable_reconciling();
    fake.add_node(node, "host2", Role::Worker, NodeState::Down);
    let ports = vec![PortConfig { target_port: 80, ..PortConfig::default() }];
    let db =
        ClusterContainer { id: ContainerId::from_u128(1), name: "db".into(), ports, ..Default::default() };
    let changes = [
        ContainerChange::Create(Box::new(db.clone())),
        ContainerChange::Assign(node),
        ContainerChange::Created("a".repeat(64)),
        ContainerChange::Wait("volume data is on host2".into()),
    ];
    fake.apply(changes.map(|change| change.to(&db)).into());
    let server = Server::start(&fake, None).await;
    let get = async |path: &str| server.call("GET", &format!("/shoal/v1/{path}"), "").await.json();

    let listed = get("containers").await;
    for (field, value) in [("Name", "db"), ("Node", "host2"), ("State", "unreachable"), ("Reschedule", "off")]
    {
        assert_eq!(listed[0][field], value, "{listed}");
    }
    assert!(listed[0]["Ports"][0]["PublishedPort"].as_u64().is_some_and(|port| port > 0), "{listed}");
    assert_eq!(get("containers?node=host2").await, listed);
    assert_eq!(get("containers?node=host1").await, json!([]));
    assert_eq!(get("ports").await["Containers"], listed);
    let overview = get("overview").await;
    assert_eq!(overview["Nodes"][0]["Containers"], json!({"unreachable": 1}), "{overview}");
    let problem = json!({"Severity": "warning", "Kind": "container", "Name": "db",
        "Message": "is waiting: volume data is on host2", "ProblemKind": "container-waiting",
        "Remedy": "Make a suitable node available, or remove the container"});
    assert!(overview["Problems"].as_array().unwrap().contains(&problem), "{overview}");
}

#[tokio::test]
async fn doctor_shows_a_reported_problem_unless_its_node_has_repeated_the_check() {
    let fake = Fake::manager();
    fake.faults(|it| it.reported = vec![Problem::local(ProblemKind::OverlayFailed, "no tunnel")]);
    let server = Server::start(&fake, None).await;
    let diagnosis = async || server.call("GET", "/shoal/v1/doctor", "").await.json().to_string();
    assert!(diagnosis().await.contains("no tunnel"));

    let passed = |check: &str| Finding {
        check: check.into(),
        status: Status::Ok,
        message: format!("{check} passed"),
        remedy: String::new(),
    };
    fake.faults(|it| it.findings = vec![passed("networking"), passed("backups")]);

    let found = diagnosis().await;
    assert!(!found.contains("no tunnel") && found.contains("networking passed"), "{found}");
    assert!(found.contains("no backup key") && !found.contains("backups passed"), "{found}");
}

#[tokio::test]
async fn flood_of_one_kind_hides_no_other_problem_from_doctor() {
    let problem = |kind, cause: &str| Problem::new(kind, Subject::Cluster, cause);
    let mut problems = vec![problem(ProblemKind::RouteInvalid, "rejects requests"); 500];
    problems.push(problem(ProblemKind::UploadFailing, "the upload failed"));

    let fake = Fake::manager();
    fake.faults(|faults| faults.problems = Some(problems));
    let server = Server::start(&fake, None).await;

    let found = server.call("GET", "/shoal/v1/doctor", "").await.json().to_string();
    assert!(found.contains("the upload failed") && found.contains("(400 more not shown)"), "{found}");
}

/// The daemon's test `every_kind_reaches_every_output_of_the_daemon` covers the other outputs.
#[tokio::test]
async fn every_kind_reaches_every_output_of_the_cli() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let get = async |path| server.call("GET", path, "").await.json();

    for kind in ProblemKind::ALL {
        let problem = sample(&fake.now(), *kind);
        fake.faults(|faults| faults.problems = Some(vec![problem.clone()]));

        let overview = serde_json::from_value(get("/shoal/v1/overview").await).unwrap();
        let top = shoal_cli::render_overview(&overview, 400);
        assert_shown(&problem, "top", &top, &[problem.severity.as_str()]);

        let diagnosis = serde_json::from_value(get("/shoal/v1/doctor").await).unwrap();
        let doctor = shoal_cli::render_diagnosis(&diagnosis);
        assert_shown(&problem, "doctor", &doctor, &[kind.declaration().check]);
    }
}

#[tokio::test]
async fn doctor_names_a_key_that_a_former_manager_knows() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let diagnosis = async || server.call("GET", "/shoal/v1/doctor", "").await.json().to_string();
    assert!(!diagnosis().await.contains("knows the root CA key"));

    fake.apply(vec![Write::RootKeyExposed]);

    let found = diagnosis().await;
    assert!(found.contains("knows the root CA key") && found.contains("cluster ca --rotate"), "{found}");
}
