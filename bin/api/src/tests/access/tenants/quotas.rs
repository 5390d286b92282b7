//! Tests of the limits of a tenant.

use serde_json::{Value, json};
use shoal_model::{NodeId, NodeState, Role};

use super::*;
use crate::tests::access::{content, network};

fn resources(kind: &str, amounts: Value) -> Value {
    task(json!({"Resources": {kind: amounts}}))
}

#[tokio::test]
async fn request_above_a_quota_is_denied_with_its_amounts_and_changes_nothing() {
    const GIB: u64 = 1 << 30;
    let sized = |fields| ("services", service_with("shop", "a", [fields]));
    let large = with(content("shop", "a"), json!({"Data": "A".repeat(800_000)}));
    let autoscaled = json!({"Labels": {"shoal.scale": "1..3", "shoal.scale.requests": "10"}});
    let job = json!({"Mode": {"ReplicatedJob": {"MaxConcurrent": 3, "TotalCompletions": 3}}});
    for (quota, (kind, spec), amounts) in [
        ("tasks=5", sized(replicas(3)), "5, the usage is 3 and the request is 3"),
        ("tasks=5", sized(with(autoscaled, port(0))), "5, the usage is 3 and the request is 3"),
        ("tasks=5", sized(job), "5, the usage is 3 and the request is 3"),
        ("tasks=3", sized(json!({"Mode": {"Global": {}}})), "3, the usage is 2 and the request is 2"),
        ("tasks=1", sized(replicas(0)), "1, the usage is 1 and the request is 1"),
        (
            "cpu=1",
            sized(resources("Reservations", json!({"NanoCPUs": 750_000_000}))),
            "1, the usage is 0.75 and the request is 0.75",
        ),
        (
            "memory=3g",
            sized(resources("Reservations", json!({"MemoryBytes": 2 * GIB}))),
            "3 GiB, the usage is 2 GiB and the request is 2 GiB",
        ),
        ("total-memory=5g", sized(replicas(2)), "5 GiB, the usage is 4 GiB and the request is 4 GiB"),
        (
            "total-memory=1g",
            sized(resources("Limits", json!({"MemoryBytes": GIB}))),
            "1 GiB, the usage is 1 GiB and the request is 1 GiB",
        ),
        ("state=1m", ("configs", large), "1 MiB, the usage is 58"),
        ("networks=1", ("networks", network("shop", "a")), "1, the usage is 1 and the request is 1"),
        ("ports=1", sized(port(0)), "1, the usage is 1 and the request is 1"),
    ] {
        let team = Team::new().await;
        team.fake.add_node(NodeId::from_u128(2), "host2", Role::Worker, NodeState::Ready);
        team.limit(quota).await;
        team.create(&team.deployer, kind, &spec).await;
        let (name, second) = (quota.split('=').next().unwrap(), with(spec, json!({"Name": "shop_b"})));
        let denial = format!("quota {name} of tenant shop exceeded: the limit is {amounts}");
        for token in [&team.deployer, ROOT] {
            assert_rejected(&team.try_create(token, kind, &second).await, 403, &[&denial]);
        }
        let listed = team.get(ROOT, &format!("/{kind}")).await.json().to_string();
        assert!(listed.contains("shop_a") && !listed.contains("shop_b"), "{quota}");
        assert_ok(&team.remove(&team.deployer, &format!("/{kind}/shop_a")).await);
        team.create(&team.deployer, kind, &second).await;
    }
}

#[tokio::test]
async fn limits_of_a_task_cannot_exceed_those_of_its_tenant() {
    let team = Team::new().await;
    for (name, field, most, denial) in [
        ("task-memory", "MemoryBytes", 2u64 << 30, "the limit is 2 GiB"),
        ("task-pids", "Pids", 4096, "the limit is 4096"),
    ] {
        let limits = |amount: u64| resources("Limits", json!({field: amount}));
        team.create(&team.deployer, "services", &service_with("shop", name, [limits(most), replicas(2)]))
            .await;
        let reply = team.patch(&team.deployer, &format!("/services/shop_{name}"), limits(2 * most)).await;
        assert_rejected(&reply, 403, &[&format!("quota {name}"), denial]);
    }
}

#[tokio::test]
async fn stopping_tasks_count_until_they_are_gone() {
    for is_removed in [false, true] {
        let (team, path) = (Team::new().await, "/services/shop_a");
        let (dan, second) = (&team.deployer, service_with("shop", "b", [replicas(3)]));
        team.limit("tasks=4").await;
        team.create(dan, "services", &service_with("shop", "a", [replicas(3)])).await;
        team.fake.disable_reconciling();
        assert_ok(&if is_removed {
            team.remove(dan, path).await
        } else {
            team.patch(dan, path, replicas(1)).await
        });
        assert_rejected(&team.try_create(dan, "services", &second).await, 403, &["the usage is 3"]);
        team.remove_tasks();
        team.create(dan, "services", &second).await;
    }
}

#[tokio::test]
async fn tenant_above_a_lowered_limit_can_release_and_shrink_but_not_grow() {
    let (team, path) = (Team::new().await, "/services/shop_web");
    let dan = &team.deployer;
    team.create(dan, "services", &service_with("shop", "web", [replicas(5)])).await;
    team.limit("tasks=2").await;
    assert_ok(&team.patch(dan, path, image("app:2")).await);
    assert_ok(&team.patch(dan, path, replicas(4)).await);
    assert_rejected(&team.patch(dan, path, replicas(5)).await, 403, &["quota tasks"]);
    assert_rejected(&team.update(dan, path, "&rollback=previous", |_| {}).await, 403, &["quota tasks"]);
    let quotas = team.get(dan, &format!("{TENANTS}/shop")).await.json()["Quotas"].take();
    assert_eq!(quotas[0], json!({"Name": "tasks", "Limit": 2, "Usage": 4, "Summary": "4/2"}));
}

#[tokio::test]
async fn deployer_stops_when_its_actions_cannot_be_recorded() {
    let (team, path) = (Team::new().await, "/services/shop_web");
    let dan = &team.deployer;
    team.limit("changes=2").await;
    team.create(dan, "services", &service("shop", "web")).await;
    assert_ok(&team.patch(dan, path, replicas(2)).await);
    for reply in [
        team.patch(dan, path, replicas(3)).await,
        team.remove(dan, path).await,
        team.try_create(dan, "networks", &network("shop", "n")).await,
        team.call(dan, "POST", "/containers/shop_web.1/exec", &json!({"Cmd": ["sh"]})).await,
    ] {
        assert_rejected(&reply, 403, &["quota changes", "the limit is 2, the usage is 2"]);
    }
    assert_eq!(team.fake.now().tasks().count(), 2);
    assert_ok(&team.patch(ROOT, path, replicas(3)).await);
}
