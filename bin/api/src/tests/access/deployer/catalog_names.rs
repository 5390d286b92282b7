//! Tests that a deployer cannot publish a catalog name outside its stack.

use serde_json::{Value, json};
use shoal_model::TaskState;
use shoal_state::store::Write;

use super::{container, file};
use crate::tests::access::{ROOT, Team, add_user, assert_denied, content, service, with};
use crate::tests::permissions::enable_consul_api;

#[tokio::test]
async fn rollback_target_cannot_combine_a_foreign_catalog_name_with_new_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let (dan, path) = (&team.deployer, "/services/shop_web");
    let ports =
        json!({"Labels": {"shoal.heal.errors": "2x"}, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    let config = team.create(dan, "configs", &content("shop", "old")).await;
    for (label, status) in [("SERVICE_80_NAME", 403), ("harmless", 200)] {
        let first = with(json!({"Labels": {label: "bank_web"}}), file("Config", &config, "shop_old"));
        team.create(dan, "services", &with(service("shop", "web"), first)).await;
        let second = with(service("shop", "web"), container(json!({"Image": "app:2"})));
        assert_eq!(team.update(dan, path, "", |spec| *spec = second).await.status, 200);
        if status == 200 {
            // A config that only the target uses can be removed, which must not cause a denial.
            assert_eq!(team.call(dan, "DELETE", "/configs/shop_old", &Value::Null).await.status, 204);
        }
        let reply = team.update(dan, path, "", |spec| *spec = with(spec.take(), ports.clone())).await;
        assert_eq!(reply.status, status, "{}", reply.message());
        assert_eq!(team.call(dan, "DELETE", path, &Value::Null).await.status, 200);
    }
}

#[tokio::test]
async fn foreign_catalog_name_cannot_be_left_in_the_previous_revision_when_ports_are_added() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let named = with(service("shop", "web"), json!({"Labels": {"SERVICE_NAME": "bank_web"}}));
    team.create(&team.deployer, "services", &named).await;
    let published = with(service("shop", "web"), json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}));
    let reply = team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = published).await;
    assert_denied(&reply, &["roll back", "SERVICE_NAME"]);
}

#[tokio::test]
async fn consul_api_cannot_be_enabled_while_a_deployer_has_a_foreign_catalog_name() {
    let team = Team::new().await;
    let ports = with(service("shop", "web"), json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}));
    let enable = |spec: &mut Value| spec["Labels"]["shoal.consul-api"] = "true".into();
    for patch in
        [json!({"Labels": {"SERVICE_NAME": "vault"}}), container(json!({"Env": ["SERVICE_NAME=vault"]}))]
    {
        team.create(&team.deployer, "services", &with(ports.clone(), patch)).await;
        let reply = team.update(ROOT, "/swarm", "", enable).await;
        assert!(reply.status == 409 && reply.message().contains("shop_web"), "{reply:?}");
        assert_eq!(team.call(ROOT, "DELETE", "/services/shop_web", &Value::Null).await.status, 200);
    }
    team.create(&team.deployer, "services", &with(ports, json!({"Labels": {"SERVICE_NAME": "shop_site"}})))
        .await;
    enable_consul_api(&team.server).await;
}

#[tokio::test]
async fn catalog_name_is_checked_while_earlier_tasks_have_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let ports = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": "host"}]}});
    team.create(&team.deployer, "services", &with(service("shop", "web"), ports)).await;
    let env = container(json!({"Env": ["SERVICE_NAME=bank_web"]}));
    for patch in [json!({"Labels": {"SERVICE_NAME": "bank_web"}}), env] {
        let renamed = with(service("shop", "web"), patch);
        let reply = team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = renamed).await;
        assert_denied(&reply, &["SERVICE_NAME"]);
    }
}

#[tokio::test]
async fn service_cannot_join_the_catalog_entry_of_another_stack() {
    let team = Team::new().await;
    let mut foreign = service("blog", "api");
    foreign["Name"] = "shop_api".into();
    team.create(ROOT, "services", &foreign).await;
    let named = container(json!({"Env": ["SERVICE_NAME=shop_db-80"]}));
    team.create(ROOT, "services", &with(service("blog", "db"), named)).await;
    for name in ["API", "api-80", "db"] {
        let reply = team.call(&team.deployer, "POST", "/services/create", &service("shop", name)).await;
        assert_denied(&reply, &["a service outside the stack"]);
    }
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    assert_eq!(team.call(ROOT, "POST", "/services/create", &service("Shop", "web")).await.status, 409);
    let user = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["Blog"]})).await;
    let token = user["Token"].as_str().unwrap().to_owned();
    let reply = team.call(&token, "POST", "/services/create", &service("Blog", "new")).await;
    assert_denied(&reply, &["belongs to the stack blog"]);
}

#[tokio::test]
async fn stopping_task_cannot_be_given_a_foreign_catalog_name() {
    let name = json!({"SERVICE_NAME": "bank_web"});
    let port = |mode: &str| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": mode}]}});
    for (first, last) in
        [(port("host"), json!({"Labels": name})), (container(json!({"Labels": name})), port("ingress"))]
    {
        let team = Team::new().await;
        enable_consul_api(&team.server).await;
        team.create(&team.deployer, "services", &with(service("shop", "web"), first)).await;
        team.fake.disable_reconciling();
        let replace = async |patch: Value| {
            let new = with(service("shop", "web"), patch);
            team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = new).await
        };
        // After two updates, only the task remains of the first revision.
        for image in ["app:2", "app:3"] {
            assert_eq!(replace(container(json!({"Image": image}))).await.status, 200);
        }
        let task = team.fake.now().tasks().next().unwrap().id;
        team.fake.apply(vec![Write::TaskDesired(task, TaskState::Shutdown)]);
        assert_denied(&replace(last.clone()).await, &["SERVICE_NAME"]);
        team.fake.apply(vec![Write::TaskRemove(task)]);
        assert_eq!(replace(last).await.status, 200);
    }
}

#[tokio::test]
async fn new_stack_is_rejected_if_a_deployer_has_a_catalog_name_with_its_prefix() {
    let team = Team::new().await;
    let named = container(json!({"Env": ["SERVICE_NAME=shop_PAY_api"]}));
    team.create(&team.deployer, "services", &with(service("shop", "spy"), named)).await;
    team.create(&team.deployer, "services", &service("shop", "crm_api")).await;
    for stack in ["shop_pay", "shop_crm"] {
        let reply = team.call(ROOT, "POST", "/services/create", &service(stack, "web")).await;
        assert!(reply.status == 409 && reply.message().contains("a deployer controls"), "{reply:?}");
    }
}
