//! Submitting, planning and inspecting the releases of a stack.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde_json::{Value, json};
use shoal_control::admission::{Facts, ImageFact, admit};
use shoal_control::releases::service_request;
use shoal_model::labels::{ROTATED_BY, STACK_LABEL};
use shoal_model::release::{ReleasePhase, StepChange, StepKind, StepPhase, StepStatus};
use shoal_model::{
    AuditRecord, Content, ContentId, ContentKind, ContentSpec, Meta, ObjectId, Secret, ServiceMode,
    ServiceSpec,
};
use shoal_state::releases::{Progress, ReleaseWrite, Releases};
use shoal_state::store::Write;

use super::fake::Fake;
use super::harness::{Reply, Server};
use crate::clock;

pub(super) const RELEASES: &str = "/shoal/v1/stacks/shop/releases";
pub(super) const ROLLBACK: &str = "/shoal/v1/stacks/shop/rollback";

/// Returns a release of `web` and `worker`, which have `password` in a secret and in their specs.
pub(super) fn request(image: &str, password: &str) -> Value {
    let labels = json!({STACK_LABEL: "shop"});
    let container = json!({
        "Image": image,
        "Args": [password],
        "Env": [format!("PASSWORD={password}")],
        "Secrets": [{"SecretName": "shop_key", "File": {"Name": "key"}}],
    });
    let task = json!({"ContainerSpec": container, "Networks": [{"Target": "shop_default"}]});
    let spec = json!({"Labels": labels, "TaskTemplate": task});

    json!({
        "Services": [
            {"Key": "web", "Spec": spec, "DependsOn": {"worker": "service_started"}},
            {"Key": "worker", "Spec": spec},
        ],
        "Networks": [{"Name": "shop_default", "Driver": "overlay", "Labels": labels}],
        "Secrets": [{"Name": "shop_key", "Labels": labels, "Data": STANDARD.encode(password)}],
        "Source": format!("# {password}"),
    })
}

/// Writes the services of the latest release and ends it, in place of the leader.
pub(super) fn complete(fake: &Fake) {
    end_in(fake, ReleasePhase::Succeeded);
}

fn end_in(fake: &Fake, phase: ReleasePhase) {
    let release = Arc::clone(fake.now().releases().latest("shop").unwrap());
    let facts = Facts { now: clock::now(), is_fresh: true, image: ImageFact::Skipped };
    let state = fake.now();

    let mut writes = Vec::new();
    let mut progress = Progress { phase: Some(phase), ..Progress::of(&release) };
    for service in &release.services {
        writes.extend(admit(&state, None, service_request(&state, service), &facts).unwrap().writes);
        writes.push(Write::audit(ObjectId::Service(service.id), AuditRecord::by_cluster("updated")));

        let name = &service.spec.name;
        progress.steps.push(StepStatus::new(
            name,
            StepKind::Deploy,
            StepPhase::Succeeded,
            StepChange::Updated,
        ));
    }

    writes.push(ReleaseWrite::Progress(progress).into());
    fake.apply(writes);
}

pub(super) async fn post(server: &Server, path: &str, body: &Value) -> Value {
    let reply = try_post(server, path, body).await;
    assert_eq!(reply.status, 200, "{}", reply.message());
    reply.json()
}

async fn try_post(server: &Server, path: &str, body: &Value) -> Reply {
    server.call("POST", path, &body.to_string()).await
}

async fn deployed() -> (Arc<Fake>, Server) {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    post(&server, RELEASES, &request("app:1", "one")).await;
    complete(&fake);
    (fake, server)
}

fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|item| item[field].as_str().unwrap()).collect()
}

#[tokio::test]
async fn accepted_release_has_ordered_steps_and_changes() {
    let (_fake, server) = deployed().await;
    let mut next = request("app:2", "two");
    next["Services"][0]["PreStart"] = json!([{"Command": ["migrate"]}]);

    let accepted = post(&server, RELEASES, &next).await;

    assert_eq!(accepted["Created"], json!(["secret shop_key.2"]));
    assert_eq!(column(&accepted["Release"]["Steps"], "Name"), ["worker", "web pre_start 1", "web"]);
    let fields = &accepted["Release"]["Changes"][0]["Fields"];
    assert_eq!(column(fields, "Field"), ["command", "environment.PASSWORD", "image", "secrets", "pre_start"]);
    assert_eq!(column(fields, "To"), ["two", "…", "app:2", "shop_key.2", "…"]);
}

#[tokio::test]
async fn omitted_service_gets_a_warning_unless_it_is_pruned() {
    for prune in [false, true] {
        let (_fake, server) = deployed().await;
        let mut next = request("app:1", "one");
        next["Services"].as_array_mut().unwrap().remove(0);
        next["Prune"] = json!(prune);

        let warnings = post(&server, RELEASES, &next).await["Warnings"].to_string();

        assert_eq!(warnings.contains("shop_web is not in this release"), !prune, "{warnings}");
    }
}

#[tokio::test]
async fn rejected_release_names_each_service_and_changes_nothing() {
    let (fake, server) = deployed().await;
    let before = fake.now();
    let mut invalid = request("app:2", "two");
    invalid["Services"][0]["PreStart"] = json!([{"Image": "Not An Image"}]);
    invalid["Services"][1]["DependsOn"] = json!({"web": "soon"});

    let reply = try_post(&server, RELEASES, &invalid).await;

    assert_eq!(reply.status, 400);
    assert_eq!(column(&reply.json()["Rejections"], "Name"), ["web", "worker"]);
    assert!(reply.message().contains("web: PreStart.0: image: "), "{}", reply.message());
    assert_eq!(try_post(&server, RELEASES, &json!({"Prune": true})).await.status, 400);
    assert!(fake.now() == before);
}

#[tokio::test]
async fn unchanged_and_repeated_submissions_add_no_release() {
    let (fake, server) = deployed().await;
    assert_eq!(post(&server, RELEASES, &request("app:1", "one")).await["IsUnchanged"], true);

    let mut next = request("app:2", "one");
    next["RequestID"] = u64::MAX.into();
    for _ in 0..2 {
        assert_eq!(post(&server, RELEASES, &next).await["Release"]["Number"], 2);
    }
    assert_eq!(fake.now().releases().iter().len(), 2);
}

#[tokio::test]
async fn concurrent_releases_each_get_their_own_secret() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let requests: Vec<_> = (0..10).map(|n| request("app:1", &n.to_string())).collect();

    join_all(requests.iter().map(|request| post(&server, RELEASES, request))).await;

    let state = fake.now();
    let last = state.releases().numbered("shop", 10).unwrap();
    let container = &last.services[0].spec.task.container;
    assert_eq!(state.content(container.grants[0].content).unwrap().spec.data.0, container.args[0].as_bytes());
}

#[tokio::test]
async fn oversized_release_is_rejected_before_its_admission() {
    let (_fake, server) = deployed().await;
    let mut next = request("app:2", "one");
    next["Source"] = json!("#".repeat(1 << 20));
    next["Services"][0]["DependsOn"] = json!({"missing": "service_started"});

    let reply = try_post(&server, RELEASES, &next).await;

    assert_eq!(reply.status, 400);
    assert!(reply.message().contains("Split the stack"), "{}", reply.message());
}

#[tokio::test]
async fn configs_may_exceed_the_size_of_one_command() {
    let (fake, server) = deployed().await;
    let data = STANDARD.encode(vec![7; 600 << 10]);
    let mut next = request("app:2", "one");
    next["Configs"] =
        json!(["a", "b"].map(|name| json!({"Name": name, "Labels": {STACK_LABEL: "shop"}, "Data": data})));

    post(&server, RELEASES, &next).await;

    let indexes: Vec<_> = fake.now().contents(ContentKind::Config).map(|it| it.meta.spec_version).collect();
    assert_ne!(indexes[0], indexes[1]);
}

#[tokio::test]
async fn direct_change_is_drift_unless_the_file_leaves_it_open() {
    let (fake, server) = deployed().await;
    let web = Arc::clone(fake.now().service_named("shop_web").unwrap());
    let mut spec = ServiceSpec { mode: ServiceMode::Replicated { replicas: 3 }, ..web.spec.clone() };
    Arc::make_mut(&mut spec.task).container.image = "app:fix".into();
    fake.apply(vec![Write::ServiceSpec(web.id, spec)]);

    let release = server.call("GET", &format!("{RELEASES}/latest"), "").await.json();

    assert_eq!(column(&release["Drift"], "Name"), ["web"]);
    assert_eq!(release["Drift"][0]["Fields"], json!([{"Field": "image", "From": "app:1", "To": "app:fix"}]));
}

#[tokio::test]
async fn rotated_secret_is_no_drift_and_survives_a_rollback() {
    let (fake, server) = deployed().await;
    let labels = json!({STACK_LABEL: "shop", (ROTATED_BY.key): "update"});
    let secret = json!({"Name": "shop_key.2", "Labels": labels, "Data": "eA=="});
    let id = try_post(&server, "/secrets/create", &secret).await.json()["ID"].take();

    let mut web = server.call("GET", "/services/shop_web", "").await.json();
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"] = id;
    post(&server, &format!("/services/shop_web/update?version={}", web["Version"]["Index"]), &web["Spec"])
        .await;
    let rotated = fake.now().service_named("shop_web").unwrap().spec.clone();

    assert_eq!(server.call("GET", &format!("{RELEASES}/1"), "").await.json()["Drift"], json!([]));
    post(&server, ROLLBACK, &json!({"To": 1})).await;
    assert_eq!(fake.now().releases().latest("shop").unwrap().services[0].spec, rotated);
}

#[tokio::test]
async fn service_history_lists_the_fields_that_a_release_changed() {
    let (fake, server) = deployed().await;
    post(&server, RELEASES, &request("app:1", "two")).await;
    complete(&fake);
    post(&server, RELEASES, &request("app:1", "three")).await;
    complete(&fake);

    let history =
        server.call("GET", "/shoal/v1/history?service=shop_web&since=1970-01-01T00:00:00Z", "").await;

    let expected =
        "command changed, environment.PASSWORD changed, secrets shop_key -> shop_key.2 (release 2)";
    assert_eq!(history.json()["Changes"][1]["Description"], expected);
}

#[tokio::test]
async fn failed_release_leaves_drift_except_in_jobs_and_its_rollback_lists_it() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    for (image, phase) in [("app:1", ReleasePhase::Succeeded), ("app:2", ReleasePhase::Failed)] {
        let mut release = request(image, "one");
        release["Services"][1]["Spec"]["Mode"] = json!({"ReplicatedJob": {}});
        post(&server, RELEASES, &release).await;
        end_in(&fake, phase);
    }

    let current = server.call("GET", &format!("{RELEASES}/1"), "").await.json();
    assert_eq!(column(&current["Drift"], "Name"), ["web"]);

    let rollback = post(&server, ROLLBACK, &json!({})).await;
    assert_eq!(column(&rollback["Release"]["Changes"][0]["Fields"], "From"), ["app:2"]);
}

#[tokio::test]
async fn cancel_needs_a_release_in_progress() {
    let (_fake, server) = deployed().await;
    let cancel = "/shoal/v1/stacks/shop/cancel";
    post(&server, RELEASES, &request("app:2", "one")).await;

    assert_eq!(post(&server, cancel, &json!({})).await["Phase"], "canceled");
    assert_eq!(try_post(&server, cancel, &json!({})).await.status, 409);
}

#[tokio::test]
async fn plan_announces_pre_start_commands_only_if_they_will_run() {
    let (fake, server) = deployed().await;
    let migrating = |image: &str| {
        let mut release = request(image, "one");
        release["Services"][0]["PreStart"] = json!([{"Command": ["migrate"]}]);
        release
    };
    post(&server, RELEASES, &migrating("app:2")).await;
    complete(&fake);

    for (image, runs) in [("app:2", false), ("app:3", true)] {
        let calls = json!({"Calls": [{"Path": RELEASES, "Body": migrating(image)}]});
        let plan = post(&server, "/shoal/v1/plan", &calls).await.to_string();

        assert_eq!(plan.contains("web: its pre_start commands will run"), runs, "{plan}");
    }
}

#[tokio::test]
async fn saved_plan_submits_its_release_unless_another_came_first() {
    let (fake, server) = deployed().await;
    let plan = async |image| {
        let calls = json!({"Calls": [{"Path": RELEASES, "Body": request(image, "one")}]});
        post(&server, "/shoal/v1/plan?forecast=true", &calls).await
    };
    let (first, second) = (plan("app:2").await, plan("app:3").await);

    assert_eq!(column(&first["Forecast"]["Services"], "Name"), ["shop_web", "shop_worker"]);
    assert!(first["Forecast"]["Objects"].to_string().contains("app:2"));
    assert_eq!(fake.now().releases().iter().len(), 1);

    let applied = post(&server, "/shoal/v1/apply", &first["Plan"]).await;
    assert_eq!(applied["Releases"], json!([{"Stack": "shop", "Number": 2}]));
    for stale in [first, second] {
        assert_eq!(try_post(&server, "/shoal/v1/apply", &stale["Plan"]).await.status, 409);
    }
}

#[tokio::test]
async fn first_release_survives_the_removal_of_secrets_and_networks() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let mut first = request("app:1", "one");
    for kind in ["Secrets", "Networks"] {
        let mut unused = first[kind][0].clone();
        unused["Name"] = json!("shop_unused");
        first[kind].as_array_mut().unwrap().push(unused);
    }
    post(&server, RELEASES, &first).await;

    for path in ["/secrets/shop_unused", "/networks/shop_unused"] {
        assert_eq!(server.call("DELETE", path, "").await.status, 204, "{path}");
    }
    for path in ["/secrets/shop_key", "/networks/shop_default"] {
        let message = server.call("DELETE", path, "").await.message();
        assert!(message.contains("unfinished release 1 of stack shop"), "{message}");
    }
    assert_eq!(fake.now().releases().unfinished().count(), 1);
}

#[tokio::test]
async fn rotation_prunes_old_versions_without_raising_the_minimum_version() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let spec = ContentSpec {
        kind: ContentKind::Secret,
        name: "key".into(),
        labels: [].into(),
        is_template: false,
        data: Secret(vec![1]),
    };
    let first = Content { meta: Meta::default(), id: ContentId::from_u128(1), spec };
    // This happens at time 0, whereas `key.2` may still get its first service.
    fake.apply(vec![Write::ContentCreate(Box::new(first))]);

    for name in ["key.2", "key.3"] {
        let secret = json!({"Name": name, "Labels": {(ROTATED_BY.key): "update"}, "Data": "eA=="});
        assert_eq!(try_post(&server, "/secrets/create", &secret).await.status, 201);
    }

    let state = fake.now();
    let versions = state.content_versions(ContentKind::Secret, "key");
    assert_eq!(Vec::from_iter(versions.iter().map(|it| &it.spec.name)), ["key.3", "key.2"]);
    assert!(state.needs() < Releases::SINCE);
}

#[tokio::test]
async fn network_prune_keeps_a_network_while_a_retained_release_has_it() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    post(&server, RELEASES, &request("app:1", "one")).await;
    post(&server, "/shoal/v1/stacks/shop/cancel", &json!({})).await;

    post(&server, "/networks/prune", &json!({})).await;
    assert!(fake.now().network_named("shop_default").is_some());

    assert_eq!(server.call("DELETE", RELEASES, "").await.status, 200);
    post(&server, "/networks/prune", &json!({})).await;
    assert!(fake.now().network_named("shop_default").is_none());
}
