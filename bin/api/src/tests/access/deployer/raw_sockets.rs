//! Tests that the tasks of a deployer do not get the capability `NET_RAW`.

use serde_json::{Value, json};

use super::{bind_mount, container, host_port};
use crate::tests::access::{ROOT, Team, add_user, assert_denied, service, with};

async fn dropped_capabilities(team: &Team, service: &str) -> Value {
    let service = team.get(ROOT, &format!("/services/{service}")).await.json();
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["CapabilityDrop"].clone()
}

#[tokio::test]
async fn stacks_of_deployers_have_no_raw_sockets() {
    let team = Team::new().await;
    let granted = with(service("shop", "ping"), container(json!({"CapabilityAdd": ["CAP_NET_RAW"]})));
    let hardened = with(service("shop", "api"), container(json!({"CapabilityDrop": ["ALL"]})));
    for (token, spec, expected) in [
        (&team.deployer, service("shop", "web"), json!(["CAP_NET_RAW"])),
        (&team.deployer, hardened, json!(["ALL", "CAP_NET_RAW"])),
        (ROOT, service("shop", "db"), json!(["CAP_NET_RAW"])),
        (ROOT, granted, Value::Null),
        (ROOT, service("blog", "web"), Value::Null),
    ] {
        let id = team.create(token, "services", &spec).await;
        assert_eq!(dropped_capabilities(&team, &id).await, expected, "{spec}");
    }
    // Deploying the same file again is not a change.
    let before = team.get(ROOT, "/services/shop_web").await.json();
    let redeploy = |spec: &mut Value| *spec = service("shop", "web");
    assert_eq!(
        team.update(&team.deployer, "/services/shop_web", "&ifChanged=true", redeploy).await.status,
        200
    );
    assert_eq!(team.get(ROOT, "/services/shop_web").await.json(), before);
}

#[tokio::test]
async fn existing_service_loses_raw_sockets_with_its_next_restart() {
    let team = Team::new().await;
    team.create(ROOT, "services", &with(service("blog", "web"), bind_mount())).await;
    let created = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    assert!(created["Warnings"][0].as_str().unwrap().contains("update --force blog_web"), "{created}");
    let token = created["Token"].as_str().unwrap().to_owned();
    let scale = |spec: &mut Value| spec["Mode"] = json!({"Replicated": {"Replicas": 2}});
    assert_eq!(team.update(&token, "/services/blog_web", "", scale).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, Value::Null);
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(&token, "/services/blog_web", "", restart).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
    assert_eq!(team.update(ROOT, "/services/blog_web", "&rollback=previous", |_| {}).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
}

#[tokio::test]
async fn existing_service_loses_raw_sockets_with_a_new_host_port() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let publish = |spec: &mut Value| *spec = with(spec.take(), host_port(9090));
    assert_eq!(team.update(ROOT, "/services/blog_web", "", publish).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
}

#[tokio::test]
async fn existing_service_with_raw_sockets_cannot_get_a_check() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    let user = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let token = user["Token"].as_str().unwrap().to_owned();
    let probe = |spec: &mut Value| spec["Labels"]["SERVICE_CHECK_HTTP"] = "/quit".into();
    assert_denied(&team.update(&token, "/services/blog_web", "", probe).await, &["SERVICE_CHECK"]);

    let granted = with(service("shop", "ping"), container(json!({"CapabilityAdd": ["CAP_NET_RAW"]})));
    team.create(ROOT, "services", &granted).await;
    let replace = |spec: &mut Value| {
        *spec = with(service("shop", "ping"), json!({"Labels": {"SERVICE_CHECK_TCP": "1"}}))
    };
    assert_denied(&team.update(&team.deployer, "/services/shop_ping", "", replace).await, &["SERVICE_CHECK"]);
}

#[tokio::test]
async fn plan_from_before_the_first_deployer_is_rejected() {
    let team = Team::new().await;
    let calls = json!({"Calls": [{"Path": "/services/create", "Body": service("blog", "web")}]});
    let plan = team.call(ROOT, "POST", "/shoal/v1/plan?forecast=1", &calls).await.json()["Plan"].take();
    add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let reply = team.call(ROOT, "POST", "/shoal/v1/apply", &plan).await;
    assert!(reply.status == 409 && reply.message().contains("NET_RAW"), "{reply:?}");
}

#[tokio::test]
async fn removing_the_dropped_capability_causes_a_warning() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("shop", "web")).await;
    let remove = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["CapabilityDrop"] = json!([]);
    for (query, warns) in [("&registryAuthFrom=spec", true), ("", false)] {
        let reply = team.update(ROOT, "/services/shop_web", query, remove).await.json();
        assert_eq!(reply["Warnings"].to_string().contains("NET_RAW stays dropped"), warns, "{reply}");
    }
}

#[tokio::test]
async fn earlier_task_with_raw_sockets_is_reported_and_cannot_be_entered() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    team.fake.disable_reconciling();
    let deployer = |name: &str| json!({"Name": name, "Role": "deployer", "Stacks": ["blog"]});
    let token = add_user(&team.server, deployer("bo")).await["Token"].as_str().unwrap().to_owned();
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(ROOT, "/services/blog_web", "", restart).await.status, 200);
    let created = add_user(&team.server, deployer("cy")).await;
    assert!(created["Warnings"].to_string().contains("finish its update"), "{}", created["Warnings"]);
    let path = format!("/containers/{}/exec", team.fake.now().tasks().next().unwrap().name());
    assert_denied(&team.call(&token, "POST", &path, &json!({"Cmd": ["sh"]})).await, &["NET_RAW"]);
}

#[tokio::test]
async fn automatic_rollback_cannot_be_enabled_to_restore_raw_sockets() {
    let team = Team::new().await;
    let ports = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    team.create(ROOT, "services", &with(service("blog", "web"), ports)).await;
    let created = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let (token, path) = (created["Token"].as_str().unwrap().to_owned(), "/services/blog_web");
    let restart = |count: u64| move |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = count.into();
    let enable = |spec: &mut Value| spec["Labels"]["shoal.heal.errors"] = "2x".into();
    assert_eq!(team.update(ROOT, path, "", restart(1)).await.status, 200);
    let reply = team.update(&token, path, "", enable).await;
    assert!(reply.status == 403 && reply.message().contains("NET_RAW"), "{reply:?}");
    assert_eq!(team.update(&token, path, "", restart(2)).await.status, 200);
    assert_eq!(team.update(&token, path, "", enable).await.status, 200);
}
