//! Tests for updates that wait for manual promotion.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::{Promotion, Rollout, RolloutStage, Timestamp, UpdateState, UpdateStatus};
use shoal_state::store::Write;

use super::docker_client::run;
use super::failures;
use super::fake::Fake;
use super::harness::{Reply, Server};

fn web(labels: &Value) -> String {
    let container = json!({ "ContainerSpec": { "Image": "busybox:1" } });
    json!({ "Name": "web", "Labels": labels, "TaskTemplate": container }).to_string()
}

/// Puts a service into a canary rollout that is waiting for promotion.
pub(super) fn await_promotion(fake: &Fake, name: &str) {
    let service = fake.now().service_named(name).unwrap().clone();
    let revision = service.task_spec_version;
    let stage = RolloutStage::Canary { promoted: 0 };
    let state = UpdateState::AwaitsPromotion(Promotion::Step { step: 1, steps: 2 });
    fake.apply(vec![
        Write::Rollout(service.id, Some(Rollout { old_from: 0, old_until: revision, revision, stage })),
        Write::ServiceUpdate(service.id, Some(UpdateStatus::new(state, Timestamp(0)))),
    ]);
}

fn stage(fake: &Fake) -> Option<RolloutStage> {
    let state = fake.now();
    state.rollout(state.service_named("web").unwrap().id).map(|rollout| rollout.stage)
}

/// Updates `web` with the promote label set to `value`, after applying `change` to its spec.
async fn promote(server: &Server, value: &str, change: impl FnOnce(&mut Value)) -> Reply {
    let now = server.call("GET", "/services/web", "").await.json();
    let mut spec = now["Spec"].clone();
    spec["Labels"]["shoal.update.promote"] = json!(value);
    change(&mut spec);
    let path = format!("/services/web/update?version={}", now["Version"]["Index"]);
    server.call("POST", &path, &spec.to_string()).await
}

#[tokio::test]
async fn promote_label_advances_rollout_and_is_not_stored() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    for (labels, expected) in [
        (
            json!({"shoal.update.promote": "next"}),
            "Spec.Labels.shoal.update.promote: applies only to an update awaiting promotion",
        ),
        (json!({"shoal.update.canary": "none"}), "Spec.Labels.shoal.update.canary: invalid step \"none\""),
    ] {
        let rejected = server.call("POST", "/services/create", &web(&labels)).await;
        assert!(rejected.status == 400 && rejected.message().contains(expected), "{rejected:?}");
    }
    let created =
        server.call("POST", "/services/create", &web(&json!({"shoal.update.canary": "1,50%"}))).await;
    assert_eq!(created.status, 201, "{created:?}");
    let rejected = promote(&server, "next", |_| {}).await;
    assert!(
        rejected.status == 409 && rejected.message().contains("service web has no update awaiting promotion"),
        "{rejected:?}"
    );

    await_promotion(&fake, "web");
    let status = server.call("GET", "/services/web", "").await.json()["UpdateStatus"].clone();
    assert_eq!((&status["State"], &status["Awaits"]), (&json!("completed"), &json!("promotion")));
    assert!(status.get("CompletedAt").is_none(), "{status}");
    assert_eq!(server.call("GET", "/tasks", "").await.json()[0]["Labels"]["shoal.release"], "canary");

    let rejected = promote(&server, "soon", |_| {}).await;
    assert!(rejected.status == 400 && rejected.message().contains("expected next or all"), "{rejected:?}");
    let other = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("busybox:2");
    let rejected = promote(&server, "next", other).await;
    assert!(
        rejected.status == 400 && rejected.message().contains("make them in a separate update"),
        "{rejected:?}"
    );
    assert_eq!(stage(&fake), Some(RolloutStage::Canary { promoted: 0 }));

    assert_eq!(promote(&server, "next", |_| {}).await.status, 200);
    assert_eq!(stage(&fake), Some(RolloutStage::Canary { promoted: 1 }));
    let now = server.call("GET", "/services/web", "").await.json();
    assert_eq!((&now["UpdateStatus"]["State"], now.get("PreviousSpec")), (&json!("updating"), None));
    assert!(now["Spec"]["Labels"].get("shoal.update.promote").is_none(), "{now}");
}

/// Creates `web` with `busybox:1`, then adds a canary of `busybox:2` that awaits promotion.
async fn with_waiting_canary() -> Server {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    assert_eq!(server.call("POST", "/services/create", &web(&json!({}))).await.status, 201);
    let updated = failures::update(&server, "/services/web", |spec| {
        spec["Labels"] = json!({"shoal.update.canary": "1"});
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("busybox:2");
    })
    .await;
    assert_eq!(updated.status, 200, "{updated:?}");
    await_promotion(&fake, "web");
    server
}

#[tokio::test]
async fn strategy_cannot_be_removed_while_an_update_awaits_promotion() {
    for (labels, image, status) in [
        (json!({}), "busybox:2", 409),
        (json!({}), "busybox:3", 409),
        (json!({"shoal.update.strategy": "rolling"}), "busybox:2", 409),
        (json!({"shoal.update.canary": "2"}), "busybox:2", 200),
        (json!({"shoal.update.strategy": "blue-green"}), "busybox:2", 200),
        (json!({}), "busybox:1", 200),
    ] {
        let server = with_waiting_canary().await;
        let reply = failures::update(&server, "/services/web", |spec| {
            spec["Labels"] = labels.clone();
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
        })
        .await;
        assert_eq!(reply.status, status, "{labels} {image}: {reply:?}");
        assert!(status == 200 || reply.message().contains("awaiting promotion"), "{reply:?}");
    }
}

#[tokio::test]
async fn rollback_may_remove_the_strategy_while_an_update_awaits_promotion() {
    let server = with_waiting_canary().await;
    let now = server.call("GET", "/services/web", "").await.json();
    let path = format!("/services/web/update?version={}&rollback=previous", now["Version"]["Index"]);
    let reply = server.call("POST", &path, "{}").await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

#[tokio::test]
async fn unchanged_spec_gets_the_rollout_label_warning() {
    let server = Server::start(&Fake::manager(), None).await;
    let spec = web(&json!({"shoal.update.promotion": "auto"}));
    assert_eq!(server.call("POST", "/services/create", &spec).await.status, 201);
    let reply = failures::update(&server, "/services/web", |_| {}).await;
    let warnings = reply.json()["Warnings"].to_string();
    assert!(warnings.contains("shoal.update.promotion has no effect"), "{reply:?}");
}

#[tokio::test]
async fn blue_green_standby_tasks_are_labeled_as_receiving_no_traffic() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    assert_eq!(server.call("POST", "/services/create", &web(&json!({}))).await.status, 201);
    let service = fake.now().service_named("web").unwrap().clone();
    let revision = service.task_spec_version;
    let stage = RolloutStage::BlueLive { promoted: false };
    fake.apply(vec![Write::Rollout(
        service.id,
        Some(Rollout { old_from: 0, old_until: revision, revision, stage }),
    )]);
    let labels = server.call("GET", "/tasks", "").await.json()[0]["Labels"].clone();
    assert_eq!(labels, json!({"shoal.release": "green", "shoal.traffic": "none"}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_cli_exits_at_promotion_step_and_can_promote() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    assert_eq!(
        server.call("POST", "/services/create", &web(&json!({"shoal.update.canary": "1"}))).await.status,
        201
    );
    // Stop replacing tasks, so a client that waited for replacements would hang.
    fake.disable_reconciling();
    let update = ["service", "update", "--no-resolve-image", "--env-add", "A=1", "web"];
    let waits = async {
        while fake.now().service_named("web").unwrap().spec.task.container.env.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        await_promotion(&fake, "web");
    };
    let (output, ()) = tokio::join!(run(&server, &update), waits);
    assert!(output.status.success(), "{output:?}");
    let shown = run(&server, &["service", "inspect", "--pretty", "web"]).await;
    assert!(String::from_utf8_lossy(&shown.stdout).contains("awaiting promotion"), "{shown:?}");
    let promote = ["service", "update", "--detach", "--label-add", "shoal.update.promote=all", "web"];
    let output = run(&server, &promote).await;
    assert!(output.status.success(), "{output:?}");
    assert_eq!(stage(&fake), Some(RolloutStage::Promoted));
}

#[tokio::test]
async fn traefik_lists_only_tasks_that_should_get_traffic() {
    let (fake, server) = failures::cluster().await;
    let mut spec = failures::spec("web", &json!({}));
    spec["Mode"] = json!({"Global": {}});
    assert_eq!(failures::create(&server, &spec).await.status, 201);
    let counts = async || {
        let proxy = server.request_with("GET", "/tasks", "User-Agent: Traefik 3.7.0\r\n", "").await;
        let other = server.call("GET", "/tasks", "").await;
        [proxy, other].map(|reply| reply.json().as_array().unwrap().len())
    };
    assert_eq!(counts().await, [2, 2]);
    fake.apply(vec![failures::down(failures::OTHER)]);
    assert_eq!(counts().await, [1, 2]);
    fake.apply(vec![failures::down(super::fake::OWN)]);
    assert_eq!(counts().await, [2, 2], "expected the tasks on down nodes if there are no others");

    let service = fake.now().service_named("web").unwrap().clone();
    let (revision, stage) = (service.task_spec_version, RolloutStage::BlueLive { promoted: false });
    let rollout = Rollout { old_from: 0, old_until: revision, revision, stage };
    fake.apply(vec![Write::Rollout(service.id, Some(rollout))]);
    assert_eq!(counts().await, [0, 2], "expected no task of the unpromoted revision");
}
