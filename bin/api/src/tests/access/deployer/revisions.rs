//! Tests that a deployer cannot reuse a revision that has an administrator's settings.

use serde_json::{Value, json};

use super::{bind_mount, container, task};
use crate::tests::access::{ROOT, Team, assert_denied, service, with};
use crate::tests::permissions::enable_consul_api;
use crate::tests::rollouts::await_promotion;

#[tokio::test]
async fn privileged_service_of_an_administrator_can_only_be_scaled() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_agent");
    team.create(ROOT, "services", &with(service("shop", "agent"), bind_mount())).await;
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    assert_eq!(
        team.update(dan, path, "", patch(json!({"Mode": {"Replicated": {"Replicas": 2}}}))).await.status,
        200
    );
    for change in [
        container(json!({"Image": "evil"})),
        json!({"Labels": {"used-in-a-template": "x"}}),
        json!({"UpdateConfig": {"FailureAction": "rollback"}}),
    ] {
        assert_denied(&team.update(dan, path, "", patch(change)).await, &["bind mount"]);
    }
    let exec = team.call(dan, "POST", "/containers/shop_agent.1/exec", &json!({"Cmd": ["sh"]})).await;
    assert_denied(&exec, &["bind mount"]);
    assert_eq!(team.update(dan, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    assert_denied(&team.update(dan, path, "&rollback=previous", |_| {}).await, &["bind mount"]);
}

#[tokio::test]
async fn earlier_revision_cannot_be_steered_with_new_labels_or_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let mount = json!({"Type": "bind", "Source": "/srv/{{index .Service.Labels \"dir\"}}", "Target": "/srv"});
    team.create(ROOT, "services", &with(service("shop", "a"), container(json!({"Mounts": [mount]})))).await;
    let named = container(json!({"Env": ["SERVICE_NAME=postgres"]}));
    team.create(&team.deployer, "services", &with(service("shop", "b"), named)).await;
    let on_host = task(json!({"Networks": [{"Target": "host"}]}));
    team.create(ROOT, "services", &with(service("shop", "c"), on_host)).await;
    for (name, patch, reason) in [
        ("a", json!({"Labels": {"dir": "../.."}}), "earlier revision"),
        ("c", json!({"EndpointSpec": {"Ports": [{"TargetPort": 2375}]}}), "the host's network"),
        ("b", json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}), "SERVICE_NAME"),
    ] {
        let replace = |spec: &mut Value| *spec = with(service("shop", name), patch);
        assert_denied(
            &team.update(&team.deployer, &format!("/services/shop_{name}"), "", replace).await,
            &[reason],
        );
    }
}

#[tokio::test]
async fn automatic_rollback_cannot_restore_settings_that_an_administrator_has_removed() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_app");
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    team.create(ROOT, "services", &with(service("shop", "app"), bind_mount())).await;
    assert_eq!(team.update(ROOT, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    // With this label, a change that leaves the tasks alone keeps the rollback target.
    let keeping = json!({
        "Labels": {"shoal.heal.errors": "2x"},
        "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
        "UpdateConfig": {"FailureAction": "rollback"},
    });
    assert_denied(&team.update(dan, path, "", patch(keeping.clone())).await, &["roll back", "bind mount"]);
    let replacing = with(keeping, container(json!({"Image": "app:2"})));
    assert_eq!(team.update(dan, path, "", patch(replacing)).await.status, 200);
    assert!(!team.get(ROOT, path).await.json()["PreviousSpec"].to_string().contains("/host"));
}

#[tokio::test]
async fn automatic_rollback_cannot_restore_labels_or_ports_that_an_administrator_has_removed() {
    let port =
        |number: u16| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number}]}});
    let priority = with(port(81), json!({"Labels": {"shoal.priority": "100"}}));
    for (reason, granted) in [("shoal.priority", priority), ("port 8500", port(8500))] {
        let (team, path) = (Team::new().await, "/services/shop_app");
        team.create(ROOT, "services", &with(service("shop", "app"), granted)).await;
        let plain = with(with(service("shop", "app"), port(81)), container(json!({"Image": "app:2"})));
        assert_eq!(team.update(ROOT, path, "", |spec| *spec = plain).await.status, 200);
        let enable = |spec: &mut Value| spec["Labels"]["shoal.heal.errors"] = "2x".into();
        assert_denied(&team.update(&team.deployer, path, "", enable).await, &["roll back", reason]);
    }
}

#[tokio::test]
async fn canary_that_replaces_a_privileged_revision_can_only_be_corrected() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_app");
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    let canary = with(service("shop", "app"), json!({"Labels": {"shoal.update.canary": "1"}}));
    team.create(ROOT, "services", &with(canary, bind_mount())).await;
    assert_eq!(team.update(dan, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    await_promotion(&team.fake, "shop_app");
    let arming = json!({"UpdateConfig": {"FailureAction": "rollback"}});
    assert_denied(&team.update(dan, path, "", patch(arming)).await, &["roll back", "bind mount"]);
    let corrected = team.update(dan, path, "", patch(container(json!({"Image": "app:2"})))).await;
    assert_eq!(corrected.status, 200, "{}", corrected.message());
    assert!(team.get(ROOT, path).await.json()["PreviousSpec"].to_string().contains("/host"));
}

#[tokio::test]
async fn privileged_job_of_an_administrator_cannot_be_run_again() {
    let team = Team::new().await;
    let job = with(bind_mount(), json!({"Mode": {"ReplicatedJob": {}}}));
    team.create(ROOT, "services", &with(service("shop", "job"), job)).await;
    let force = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_denied(&team.update(&team.deployer, "/services/shop_job", "", force).await, &["bind mount"]);
}
