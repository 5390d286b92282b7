//! Planned changes: told, kept and applied, or refused with what has moved.

use serde_json::{Value, json};
use shoal_core::model::{NodeId, NodeState, Role};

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
    // Real tasks are the orchestrator's: the fake one's would all be here.
    fake.forget_reconciling();
    let server = Server::start(&fake, None).await;
    (fake, server)
}

async fn plan(server: &Server, calls: Value, more: &Value) -> Reply {
    let mut body = json!({ "Seed": 7, "Calls": calls });
    if let (Some(body), Some(more)) = (body.as_object_mut(), more.as_object()) {
        body.extend(more.clone());
    }
    server.ask("POST", "/shoal/v1/plan?forecast=true", &body.to_string()).await
}

fn create(spec: Value) -> Value {
    json!({ "Path": "/services/create", "Body": spec })
}

#[tokio::test]
async fn a_plan_tells_everything_and_changes_nothing_until_it_is_applied() {
    let (fake, server) = two_nodes().await;
    let before = fake.now();
    let network = json!({ "Path": "/networks/create", "Body": { "Name": "back", "Driver": "overlay" } });
    let mut web = spec("web", 3);
    web["TaskTemplate"]["Networks"] = json!([{ "Target": "back" }]);
    web["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80 }] });
    let mut call = create(web);
    call["RegistryAuth"] = "c2VjcmV0".into();
    let told = plan(&server, json!([network, call]), &json!({})).await;
    assert_eq!(told.status, 200, "{told:?}");
    assert!(fake.now() == before, "a plan changed something");
    let told = told.json();
    assert_eq!((&told["Answers"][0]["Status"], &told["Answers"][1]["Status"]), (&json!(201), &json!(201)));
    let forecast = &told["Forecast"];
    assert_eq!((&forecast["Changes"], &forecast["Tasks"]["start"]), (&json!(true), &json!(3)));
    let service = forecast["Objects"].as_array().unwrap().iter().find(|it| it["Kind"] == "service").unwrap();
    assert_eq!((&service["Does"], &service["Gets"]), (&json!("create"), &json!(["30000->80/tcp"])));
    let nodes: Vec<&Value> =
        forecast["Services"][0]["Tasks"].as_array().unwrap().iter().map(|it| &it["To"]).collect();
    assert!(nodes.contains(&&json!("host1")) && nodes.contains(&&json!("host2")), "{nodes:?}");
    // Neither credentials nor variables can be read in what is kept.
    let kept = told["Plan"].to_string();
    assert!(!kept.contains("c2VjcmV0") && !kept.contains("hidden") && !kept.contains("nginx"), "{kept}");

    let applied = server.ask("POST", "/shoal/v1/apply", &kept).await;
    assert_eq!(applied.status, 200, "{applied:?}");
    let id = &told["Answers"][1]["Body"]["ID"];
    assert_eq!(applied.json()["Services"], json!([{ "ID": id, "Name": "web", "IsThere": true }]));
    let service = server.ask("GET", "/services/web", "").await.json();
    assert_eq!((&service["ID"], &service["Endpoint"]["Ports"][0]["PublishedPort"]), (id, &json!(30_000)));
    let again = server.ask("POST", "/shoal/v1/apply", &kept).await;
    assert!(again.status == 409 && again.message().contains("service web is there already"), "{again:?}");
}

#[tokio::test]
async fn a_plan_of_an_older_state_is_refused_by_name_and_nothing_changes() {
    let (fake, server) = two_nodes().await;
    for name in ["web", "db"] {
        assert_eq!(server.ask("POST", "/services/create", &spec(name, 2).to_string()).await.status, 201);
    }
    let version = |name: &'static str| {
        let server = &server;
        async move { server.ask("GET", &format!("/services/{name}"), "").await.json()["Version"]["Index"].clone() }
    };
    let update = |name: &str, version: &Value| format!("/services/{name}/update?version={version}");
    let (web, db) = (version("web").await, version("db").await);
    let calls = json!([
        { "Path": update("web", &web), "Body": spec("web", 5) },
        { "Path": update("db", &db), "Body": spec("db", 1) },
    ]);
    let kept = plan(&server, calls, &json!({})).await.json()["Plan"].to_string();
    // Somebody else changes one of the two.
    assert_eq!(server.ask("POST", &update("db", &db), &spec("db", 4).to_string()).await.status, 200);
    let before = fake.now();
    let refused = server.ask("POST", "/shoal/v1/apply", &kept).await;
    assert_eq!(refused.status, 409, "{refused:?}");
    let expected = "since the plan was made service db has changed: nothing was done, plan anew";
    assert_eq!(refused.message(), expected);
    assert!(fake.now() == before, "a refused plan changed something");
}

#[tokio::test]
async fn files_that_are_no_plans_or_were_altered_are_refused_by_field() {
    let (_fake, server) = two_nodes().await;
    let plan = plan(&server, json!([create(spec("web", 1))]), &json!({})).await.json()["Plan"].clone();
    let sealed = plan["Sealed"].as_str().unwrap();
    let flipped = if sealed.ends_with("AAAA") { "BBBB" } else { "AAAA" };
    let flipped = format!("{}{flipped}", &sealed[..sealed.len() - 4]);
    for (field, value, expected) in [
        ("Format", "shoal-plan/2", "Format: \"shoal-plan/2\" is unknown"),
        ("Cluster", "other", "Cluster: the plan was made for cluster other"),
        ("MadeAt", "2020-01-01T00:00:00Z", "Sealed: the plan was altered"),
        ("Sealed", &flipped, "Sealed: the plan was altered"),
        ("Sealed", "AAAA", "Sealed: the plan was altered"),
        ("Sealed", "", "Sealed: the plan was altered"),
        ("More", "x", "unknown field More"),
    ] {
        let mut altered = plan.clone();
        altered[field] = value.into();
        let refused = server.ask("POST", "/shoal/v1/apply", &altered.to_string()).await;
        assert!(refused.status == 400 && refused.message().contains(expected), "{field}: {refused:?}");
    }
}

#[tokio::test]
async fn planned_calls_are_refused_as_real_ones_would_be() {
    let (_fake, server) = two_nodes().await;
    let calls = json!([
        create(spec("web", 1)),
        create(spec("web", 1)),
        { "Path": "/swarm/leave?force=1" },
        { "Method": "GET", "Path": "/services/web" },
        { "Path": "/services/none/update?version=1", "Body": spec("none", 1) },
    ]);
    let told = plan(&server, calls, &json!({})).await.json();
    let statuses: Vec<&Value> = told["Answers"].as_array().unwrap().iter().map(|it| &it["Status"]).collect();
    assert_eq!(statuses, [201, 409, 400, 200, 404]);
    let messages = told["Answers"].to_string();
    assert!(
        messages.contains("service web already exists") && messages.contains("cannot be planned"),
        "{messages}"
    );
    let many = json!({ "Calls": vec![json!({}); 1_001] }).to_string();
    let many = server.ask("POST", "/shoal/v1/plan", &many).await;
    assert!(many.status == 400 && many.message().starts_with("Calls: 1001 are too many"), "{many:?}");
}

#[tokio::test]
async fn the_loss_of_a_node_is_told_and_cannot_be_applied() {
    let (fake, server) = two_nodes().await;
    let told = plan(&server, json!([]), &json!({ "Lost": ["host2"] })).await.json();
    assert_eq!(
        told["Forecast"]["Objects"][0]["Fields"][0],
        json!({ "Field": "State", "From": "ready", "To": "down" })
    );
    assert!(told["Plan"].is_null() && told["NotKept"].as_str().unwrap().contains("only supposed"), "{told}");
    assert!(fake.now().nodes().all(|node| node.status.state == NodeState::Ready));
    let nobody = plan(&server, json!([]), &json!({ "Lost": ["host9"] })).await;
    assert_eq!((nobody.status, nobody.message().as_str()), (404, "node host9 not found"));
}

#[tokio::test]
async fn nothing_would_change_where_nothing_is_asked() {
    let (_fake, server) = two_nodes().await;
    let told = plan(&server, json!([]), &json!({})).await.json();
    assert_eq!((&told["Forecast"]["Changes"], &told["Forecast"]["Objects"]), (&json!(false), &json!([])));
}

#[tokio::test]
async fn each_waiting_task_is_explained_with_every_node() {
    let (_fake, server) = two_nodes().await;
    let mut web = spec("web", 1);
    web["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==host2"] });
    assert_eq!(server.ask("POST", "/services/create", &web.to_string()).await.status, 201);
    let told = server.ask("GET", "/shoal/v1/explain?service=web", "").await.json();
    let one = &told["Explained"][0];
    assert_eq!((&one["Waiting"], &one["Fitting"]), (&json!([]), &json!(1)));
    assert_eq!(one["Refused"], json!(["scheduling constraints not satisfied on 1 node"]));
    let refused = one["Nodes"].as_array().unwrap().iter().find(|node| node["ID"] == OWN.to_string()).unwrap();
    assert_eq!(
        (&refused["Score"], &refused["Reasons"][0]),
        (&Value::Null, &json!("does not satisfy node.hostname==host2"))
    );
    let fits = one["Nodes"].as_array().unwrap().iter().find(|node| node["Fits"] == true).unwrap();
    assert_eq!((&fits["Score"]["Rank"], &fits["Score"]["KeepsFailing"]), (&json!(1), &json!(false)));
}

#[tokio::test]
async fn a_plan_asks_the_address_that_a_service_would_be_scaled_by() {
    let (_fake, server) = two_nodes().await;
    let mut worker = spec("worker", 0);
    worker["Labels"] =
        json!({"shoal.scale": "0..9", "shoal.scale.url": "http://queue/30", "shoal.scale.value": "10"});
    let told = plan(&server, json!([create(worker)]), &json!({})).await.json();
    assert_eq!(told["Forecast"]["Loads"][0]["Would"], "0 -> 3: there is work for it", "{told}");
}
