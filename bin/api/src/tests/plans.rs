//! Tests for creating, saving and applying plans, and for rejecting stale or altered ones.

use serde_json::{Value, json};
use shoal_model::{ClusterContainer, ClusterContainerSpec, CreateRequest, NodeId, NodeState, Role};
use shoal_state::store::ContainerChange;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};

const OTHER: NodeId = NodeId::from_u128(2);

fn spec(name: &str, replicas: u64) -> Value {
    json!({ "Name": name, "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": { "ContainerSpec": { "Image": "nginx", "Env": ["KEY=hidden"] } } })
}

async fn two_nodes() -> (std::sync::Arc<Fake>, Server) {
    let fake = Fake::manager();
    fake.add_node(OTHER, "host2", Role::Worker, NodeState::Ready);
    // Leave task placement to the real orchestrator. The fake would put all tasks on this node.
    fake.disable_reconciling();
    let server = Server::start(&fake, None).await;
    (fake, server)
}

async fn plan(server: &Server, calls: Value, more: &Value) -> Reply {
    let mut body = json!({ "Seed": 7, "Calls": calls });
    if let (Some(body), Some(more)) = (body.as_object_mut(), more.as_object()) {
        body.extend(more.clone());
    }
    server.call("POST", "/shoal/v1/plan?forecast=true", &body.to_string()).await
}

fn create(spec: Value) -> Value {
    json!({ "Path": "/services/create", "Body": spec })
}

#[tokio::test]
async fn plan_without_changes_adds_no_log_entry() {
    let (fake, server) = two_nodes().await;
    let kept = plan(&server, json!([]), &json!({})).await.json()["Plan"].to_string();
    let before = fake.now().applied();

    let applied = server.call("POST", "/shoal/v1/apply", &kept).await;

    assert_eq!(applied.status, 200, "{applied:?}");
    assert_eq!(fake.now().applied(), before);
}

#[tokio::test]
async fn plan_predicts_changes_and_commits_only_on_apply() {
    let (fake, server) = two_nodes().await;
    let before = fake.now();
    let network = json!({ "Path": "/networks/create", "Body": { "Name": "back", "Driver": "overlay" } });
    let mut web = spec("web", 3);
    web["TaskTemplate"]["Networks"] = json!([{ "Target": "back" }]);
    web["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80 }] });
    let mut call = create(web);
    call["RegistryAuth"] = "c2VjcmV0".into();
    let plan_response = plan(&server, json!([network, call]), &json!({})).await;
    assert_eq!(plan_response.status, 200, "{plan_response:?}");
    assert!(fake.now() == before, "creating a plan changed the state");
    let plan_response = plan_response.json();
    assert_eq!(
        (&plan_response["Answers"][0]["Status"], &plan_response["Answers"][1]["Status"]),
        (&json!(201), &json!(201))
    );
    let prediction = &plan_response["Forecast"];
    assert_eq!((&prediction["Changes"], &prediction["Tasks"]["start"]), (&json!(true), &json!(3)));
    let service =
        prediction["Objects"].as_array().unwrap().iter().find(|it| it["Kind"] == "service").unwrap();
    assert_eq!((&service["Does"], &service["Gets"]), (&json!("create"), &json!(["30000->80/tcp"])));
    let nodes: Vec<&Value> =
        prediction["Services"][0]["Tasks"].as_array().unwrap().iter().map(|it| &it["To"]).collect();
    assert!(nodes.contains(&&json!("host1")) && nodes.contains(&&json!("host2")), "{nodes:?}");
    // The saved plan must not reveal credentials or environment variables.
    let kept = plan_response["Plan"].to_string();
    assert!(!kept.contains("c2VjcmV0") && !kept.contains("hidden") && !kept.contains("nginx"), "{kept}");

    let applied = server.call("POST", "/shoal/v1/apply", &kept).await;
    assert_eq!(applied.status, 200, "{applied:?}");
    let id = &plan_response["Answers"][1]["Body"]["ID"];
    assert_eq!(applied.json()["Services"], json!([{ "ID": id, "Name": "web", "IsThere": true }]));
    let service = server.call("GET", "/services/web", "").await.json();
    assert_eq!((&service["ID"], &service["Endpoint"]["Ports"][0]["PublishedPort"]), (id, &json!(30_000)));
    let again = server.call("POST", "/shoal/v1/apply", &kept).await;
    assert!(again.status == 409 && again.message().contains("service web already exists"), "{again:?}");
}

#[tokio::test]
async fn stale_plan_is_rejected_without_changes() {
    let (fake, server) = two_nodes().await;
    for name in ["web", "db"] {
        assert_eq!(server.call("POST", "/services/create", &spec(name, 2).to_string()).await.status, 201);
    }
    let version = |name: &'static str| {
        let server = &server;
        async move {
            server.call("GET", &format!("/services/{name}"), "").await.json()["Version"]["Index"].clone()
        }
    };
    let update = |name: &str, version: &Value| format!("/services/{name}/update?version={version}");
    let (web, db) = (version("web").await, version("db").await);
    let calls = json!([
        { "Path": update("web", &web), "Body": spec("web", 5) },
        { "Path": update("db", &db), "Body": spec("db", 1) },
    ]);
    let kept = plan(&server, calls, &json!({})).await.json()["Plan"].to_string();
    // Another client updates one of the two services.
    assert_eq!(server.call("POST", &update("db", &db), &spec("db", 4).to_string()).await.status, 200);
    let before = fake.now();
    let rejected = server.call("POST", "/shoal/v1/apply", &kept).await;
    assert_eq!(rejected.status, 409, "{rejected:?}");
    let expected = "the plan is out of date (service db has changed): nothing was applied, create a new plan";
    assert_eq!(rejected.message(), expected);
    assert!(fake.now() == before, "a rejected plan changed the state");
}

#[tokio::test]
async fn invalid_or_altered_plan_is_rejected_by_field() {
    let (_fake, server) = two_nodes().await;
    let plan = plan(&server, json!([create(spec("web", 1))]), &json!({})).await.json()["Plan"].clone();
    let sealed = plan["Sealed"].as_str().unwrap();
    let flipped = if sealed.ends_with("AAAA") { "BBBB" } else { "AAAA" };
    let flipped = format!("{}{flipped}", &sealed[..sealed.len() - 4]);
    for (field, value, expected) in [
        ("Format", "shoal-plan/2", "Format: unknown plan format \"shoal-plan/2\""),
        ("Cluster", "other", "Cluster: the plan was created for cluster other"),
        ("MadeAt", "2020-01-01T00:00:00Z", "Sealed: the plan was modified"),
        ("Sealed", &flipped, "Sealed: the plan was modified"),
        ("Sealed", "AAAA", "Sealed: the plan was modified"),
        ("Sealed", "", "Sealed: the plan was modified"),
        ("More", "x", "unknown field More"),
    ] {
        let mut altered = plan.clone();
        altered[field] = value.into();
        let rejected = server.call("POST", "/shoal/v1/apply", &altered.to_string()).await;
        assert!(rejected.status == 400 && rejected.message().contains(expected), "{field}: {rejected:?}");
    }
}

#[tokio::test]
async fn planned_calls_are_validated_like_real_ones() {
    let (_fake, server) = two_nodes().await;
    let calls = json!([
        create(spec("web", 1)),
        create(spec("web", 1)),
        { "Path": "/swarm/leave?force=1" },
        { "Method": "GET", "Path": "/services/web" },
        { "Path": "/services/none/update?version=1", "Body": spec("none", 1) },
    ]);
    let plan_response = plan(&server, calls, &json!({})).await.json();
    let statuses: Vec<&Value> =
        plan_response["Answers"].as_array().unwrap().iter().map(|it| &it["Status"]).collect();
    assert_eq!(statuses, [201, 409, 400, 200, 404]);
    let messages = plan_response["Answers"].to_string();
    assert!(
        messages.contains("service web already exists") && messages.contains("cannot be planned"),
        "{messages}"
    );
    let many = json!({ "Calls": vec![json!({}); 1_001] }).to_string();
    let many = server.call("POST", "/shoal/v1/plan", &many).await;
    assert!(many.status == 400 && many.message().starts_with("Calls: too many entries (1001)"), "{many:?}");
}

#[tokio::test]
async fn node_loss_can_be_simulated_but_not_applied() {
    let (fake, server) = two_nodes().await;
    let plan_response = plan(&server, json!([]), &json!({ "Lost": ["host2"] })).await.json();
    assert_eq!(
        plan_response["Forecast"]["Objects"][0]["Fields"][0],
        json!({ "Field": "State", "From": "ready", "To": "down" })
    );
    assert!(
        plan_response["Plan"].is_null()
            && plan_response["NotKept"].as_str().unwrap().contains("only simulated"),
        "{plan_response}"
    );
    assert!(fake.now().nodes().all(|node| node.status.state == NodeState::Ready));
    let unknown = plan(&server, json!([]), &json!({ "Lost": ["host9"] })).await;
    assert_eq!((unknown.status, unknown.message().as_str()), (404, "node host9 not found"));
}

#[tokio::test]
async fn plans_of_node_loss_and_removal_list_the_containers_of_the_node() {
    let (fake, server) = two_nodes().await;
    for (number, name, reschedule_request) in [(1, "db", None), (2, "web", Some(CreateRequest::default()))] {
        let spec = ClusterContainerSpec { reschedule_request, ..Default::default() }.into();
        let id = shoal_model::ContainerId::from_u128(number);
        let container = ClusterContainer { id, name: name.into(), spec, ..Default::default() };
        let changes = [
            ContainerChange::Create(Box::new(container.clone())),
            ContainerChange::Assign(OTHER),
            ContainerChange::Created(number.to_string().repeat(64)),
        ];
        fake.apply(changes.map(|change| change.to(&container)).into());
    }
    let removal = json!([{ "Method": "DELETE", "Path": "/nodes/host2?force=true" }]);
    for (calls, lost, db) in [(json!([]), json!(["host2"]), "stay"), (removal, json!([]), "stop")] {
        let response = plan(&server, calls, &json!({ "Lost": lost })).await.json();
        let containers = &response["Forecast"]["Containers"];
        assert_eq!(containers[0]["Does"], db, "{response}");
        let web = json!({"Name": "web", "Does": "move", "From": "host2", "To": "host1", "ToID": OWN.to_string(),
            "Why": "", "Volumes": []});
        assert_eq!(containers[1], web, "{response}");
    }
}

#[tokio::test]
async fn empty_plan_predicts_no_changes() {
    let (_fake, server) = two_nodes().await;
    let plan_response = plan(&server, json!([]), &json!({})).await.json();
    assert_eq!(
        (&plan_response["Forecast"]["Changes"], &plan_response["Forecast"]["Objects"]),
        (&json!(false), &json!([]))
    );
}

#[tokio::test]
async fn explain_reports_reasons_or_score_for_every_node() {
    let (_fake, server) = two_nodes().await;
    let mut web = spec("web", 1);
    web["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==host2"] });
    assert_eq!(server.call("POST", "/services/create", &web.to_string()).await.status, 201);
    let plan_response = server.call("GET", "/shoal/v1/explain?service=web", "").await.json();
    let one = &plan_response["Explained"][0];
    assert_eq!((&one["Waiting"], &one["Fitting"]), (&json!([]), &json!(1)));
    assert_eq!(one["Refused"], json!(["scheduling constraints not satisfied on 1 node"]));
    let rejected =
        one["Nodes"].as_array().unwrap().iter().find(|node| node["ID"] == OWN.to_string()).unwrap();
    assert_eq!(
        (&rejected["Score"], &rejected["Reasons"][0]),
        (&Value::Null, &json!("does not satisfy node.hostname==host2"))
    );
    let fits = one["Nodes"].as_array().unwrap().iter().find(|node| node["Fits"] == true).unwrap();
    assert_eq!((&fits["Score"]["Rank"], &fits["Score"]["KeepsFailing"]), (&json!(1), &json!(false)));
}

#[tokio::test]
async fn plan_queries_autoscaling_url() {
    let (_fake, server) = two_nodes().await;
    let mut worker = spec("worker", 0);
    worker["Labels"] =
        json!({"shoal.scale": "0..9", "shoal.scale.url": "http://queue/30", "shoal.scale.value": "10"});
    let plan_response = plan(&server, json!([create(worker)]), &json!({})).await.json();
    assert_eq!(
        plan_response["Forecast"]["Autoscaling"][0]["Message"],
        "0 -> 3: the external metric reports pending work",
        "{plan_response}"
    );
}

#[tokio::test]
async fn plan_previews_autoscaled_replicas_instead_of_requested_count() {
    let server = Server::start(&Fake::manager(), None).await;
    let scaled = |replicas| {
        let mut worker = spec("worker", replicas);
        worker["Labels"] =
            json!({"shoal.scale": "1..9", "shoal.scale.url": "http://queue/60", "shoal.scale.value": "10"});
        worker
    };
    assert_eq!(server.call("POST", "/services/create", &scaled(2).to_string()).await.status, 201);
    let version = &server.call("GET", "/services/worker", "").await.json()["Version"]["Index"];
    let update = json!({ "Path": format!("/services/worker/update?version={version}"), "Body": scaled(4) });
    let result = plan(&server, json!([update]), &json!({})).await.json();
    assert_eq!(result["Forecast"]["Autoscaling"][0]["Replicas"], 6, "{result}");
}

#[tokio::test]
async fn apply_response_lists_drained_nodes() {
    let (_fake, server) = two_nodes().await;
    for (availability, drained) in
        [("pause", json!([])), ("drain", json!([{ "ID": OTHER.to_string(), "Name": "host2" }]))]
    {
        let version = &server.call("GET", "/nodes/host2", "").await.json()["Version"]["Index"];
        let spec = json!({ "Role": "worker", "Availability": availability });
        let update = json!({ "Path": format!("/nodes/host2/update?version={version}"), "Body": spec });
        let kept = plan(&server, json!([update]), &json!({})).await.json()["Plan"].to_string();
        assert_eq!(server.call("POST", "/shoal/v1/apply", &kept).await.json()["DrainedNodes"], drained);
    }
}
