//! Tests that a deployer cannot take the ports of other stacks.

use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{Slot, Task, TaskId};
use shoal_state::store::Write;

use super::{container, host_port};
use crate::tests::access::{ROOT, Team, assert_denied, service, with};

#[tokio::test]
async fn host_port_of_a_task_stays_taken_until_the_task_has_stopped() {
    let team = Team::new().await;
    let port = |mode: &str| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 9000, "PublishMode": mode}]}});
    team.create(&team.deployer, "services", &with(service("shop", "spy"), port("host"))).await;
    team.fake.disable_reconciling();
    let closed = team.update(&team.deployer, "/services/shop_spy", "", |spec| *spec = service("shop", "spy"));
    assert_eq!(closed.await.status, 200);
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(&team.deployer, "/services/shop_spy", "", restart).await.status, 200);
    let web = with(service("bank", "web"), port("ingress"));
    let reply = team.call(ROOT, "POST", "/services/create", &web).await;
    assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    team.create(ROOT, "services", &web).await;
}

#[tokio::test]
async fn host_port_cannot_be_shared_with_another_stack() {
    let (team, dan) = (Team::new().await, |name, port| with(service("shop", name), host_port(port)));
    team.create(ROOT, "services", &with(service("blog", "edge"), host_port(443))).await;
    let take = async || team.call(&team.deployer, "POST", "/services/create", &dan("spy", 443)).await;
    assert_denied(&take().await, &["port 443 is published in host mode"]);
    // The service could roll back to that port.
    let moved = |spec: &mut Value| *spec = with(spec.take(), host_port(444));
    assert_eq!(team.update(ROOT, "/services/blog_edge", "", moved).await.status, 200);
    assert_denied(&take().await, &["port 443 is published in host mode"]);

    team.create(&team.deployer, "services", &dan("a", 8443)).await;
    team.create(&team.deployer, "services", &dan("b", 8443)).await;
    let reply =
        team.call(ROOT, "POST", "/services/create", &with(service("bank", "web"), host_port(8443))).await;
    assert!(reply.status == 409 && reply.message().contains("a deployer controls"), "{reply:?}");
}

#[tokio::test]
async fn host_port_of_a_rollback_target_cannot_become_an_ingress_port() {
    let team = Team::new().await;
    team.create(&team.deployer, "services", &with(service("shop", "spy"), host_port(8080))).await;
    let moved = |spec: &mut Value| *spec = with(spec.take(), host_port(8081));
    assert_eq!(team.update(&team.deployer, "/services/shop_spy", "", moved).await.status, 200);
    team.fake.disable_reconciling();
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    let ingress = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}});
    let reply = team.call(ROOT, "POST", "/services/create", &with(service("bank", "web"), ingress)).await;
    assert!(reply.status == 409 && reply.message().contains("can roll back to it"), "{reply:?}");
}

#[tokio::test]
async fn host_port_of_a_stopping_task_in_a_nested_stack_is_taken() {
    let team = Team::new().await;
    let labeled = with(service("shop_pay", "edge"), container(json!({"Labels": {STACK_LABEL: "shop_pay"}})));
    let id = team.create(ROOT, "services", &with(labeled, host_port(443))).await.parse().unwrap();
    team.fake.disable_reconciling();
    let spec = team.fake.now().service(id).unwrap().spec.clone();
    let mut task = Task::new(TaskId::from_u128(1), id, &spec.name, Slot::Replica(2), spec.task);
    task.ports = spec.endpoint.ports;
    team.fake.apply(vec![Write::TaskCreate(task.into()), Write::ServiceRemove(id)]);
    let spy = with(service("shop", "spy"), host_port(443));
    assert_denied(&team.call(&team.deployer, "POST", "/services/create", &spy).await, &["port 443"]);
}
