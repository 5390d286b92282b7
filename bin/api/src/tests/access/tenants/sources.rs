//! The objects, rights and status of Git sources.

use std::time::Duration;

use shoal_agent::mesh::Perimeter;
use shoal_control::sources::reconnections;
use shoal_model::problems::{Problem, Severity};
use shoal_model::release::Release;
use shoal_model::{ContentKind, Digest, ReleaseId};
use shoal_net::pki::web::pem;
use shoal_state::releases::ReleaseWrite;

use super::*;
use crate::clock;
use crate::tests::fake::OWN;
use crate::tests::releases::{RELEASES, ROLLBACK, complete, request};

const SOURCES: &str = "/shoal/v1/sources";
const SHOP: &str = "/shoal/v1/sources/shop";
const REPORT: &str = "/shoal/v1/sources/shop/report";
const RUNNER: &str = "source-shop_runner";

impl Team {
    async fn put_source(&self, name: &str, fields: Value) -> Reply {
        let base = json!({
            "Stack": "shop", "URL": "git@example.com:shop.git", "Branch": "main", "Config": "hunter2",
            "Image": {"Name": "shoal:1"},
        });
        self.call(ROOT, "PUT", &format!("{SOURCES}/{name}"), &with(base, fields)).await
    }

    /// Adds a source and returns its token.
    async fn add_source(&self, name: &str, fields: Value) -> Token {
        assert_ok(&self.put_source(name, fields).await);

        let state = self.fake.now();
        let secrets = state.content_versions(ContentKind::Secret, &format!("source-{name}_token"));
        String::from_utf8(secrets[0].spec.data.0.clone()).unwrap()
    }

    fn object_counts(&self) -> [usize; 6] {
        let state = self.fake.now();
        [
            state.sources().iter().len(),
            state.tenants().iter().len(),
            state.tokens().iter().len(),
            state.services().count(),
            state.networks().count(),
            state.contents(ContentKind::Secret).count(),
        ]
    }

    fn source_problems(&self, after_seconds: u64) -> Vec<Problem> {
        let now = clock::now().plus(Duration::from_secs(after_seconds));
        let all = shoal_control::problems::problems(
            &self.fake.now(),
            Some(OWN),
            &Default::default(),
            Some(OWN),
            now,
        );
        all.into_iter().filter(|it| it.kind.name().starts_with("source-")).collect()
    }

    fn open_destinations(&self, tenant: &str) -> Vec<String> {
        let perimeter = Perimeter::of(&self.fake.now(), &Default::default());
        perimeter.outbound[tenant].iter().map(ToString::to_string).collect()
    }

    /// Updates the sources in place of the leader, and returns how many were outdated.
    fn reconnect_sources(&self) -> usize {
        let state = self.fake.now();
        let updates = reconnections(&state, &pem(&state.remote_api().unwrap().ca.cert_der), clock::now());

        let count = updates.len();
        for update in updates {
            self.fake.apply(update.unwrap().writes);
        }
        count
    }
}

#[tokio::test]
async fn source_deploys_its_stack_and_cannot_reach_its_own_secrets() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({"WebhookHost": "hook.example.com"})).await;

    assert!(team.fake.now().service_named(RUNNER).unwrap().spec.task.confinement.is_some());
    assert_eq!(team.get(&token, "/secrets").await.json(), json!([]));
    assert_eq!(team.try_create(&token, "services", &service("source-shop", "x")).await.status, 403);
    assert_ok(&team.call(&token, "POST", RELEASES, &request("app:1", "x")).await);

    let other = team.add_deployer("olga", "blog").await;
    assert_eq!(team.get(&other, SOURCES).await.json(), json!([]));
    assert_eq!(team.call(&other, "POST", &format!("{SHOP}/resume"), &json!({})).await.status, 404);
    assert_eq!(team.call(&team.deployer, "POST", REPORT, &json!({})).await.status, 403);

    for path in [SOURCES, "/services", "/shoal/v1/audit"] {
        let text = team.get(ROOT, path).await.json().to_string();
        assert!(!text.contains("hunter2") && !text.contains(&token), "{text}");
    }
}

#[tokio::test]
async fn only_administrators_and_sources_with_a_build_node_prepare_builds() {
    let team = Team::new().await;
    let check = async |token: &Token, node: &str, is_running: bool| {
        team.call(token, "POST", "/shoal/v1/builds/check", &json!({"Node": node, "IsRunning": is_running}))
            .await
    };

    assert_rejected(&check(ROOT, "host1", false).await, 409, &["build node host1", "a build needs 1.1 GB"]);
    assert_ok(&check(ROOT, "host1", true).await);
    assert_rejected(&check(ROOT, "typo", false).await, 404, &["typo"]);
    assert_rejected(&check(&team.deployer, "host1", false).await, 403, &[]);

    let plain = team.add_source("shop", json!({})).await;
    assert_rejected(&check(&plain, "host1", false).await, 403, &[]);

    let building = team.add_source("shop", json!({"BuildNode": "host1"})).await;
    assert_rejected(&check(&building, "another", false).await, 409, &["build node host1"]);
}

#[tokio::test]
async fn replaced_source_loses_its_token_and_a_removed_one_leaves_nothing() {
    let team = Team::new().await;
    let before = team.object_counts();

    let mut old = team.add_source("shop", json!({})).await;
    for fields in [json!({"BuildNode": "host1"}), json!({"Administrator": true}), json!({"Image": null})] {
        let new = team.add_source("shop", fields).await;
        assert_eq!(team.get(&old, SHOP).await.status, 401);
        assert_ok(&team.call(&new, "POST", REPORT, &json!({})).await);
        old = new;
    }

    assert_ok(&team.remove(ROOT, SHOP).await);
    assert_eq!(team.object_counts(), before);
}

#[tokio::test]
async fn rejected_source_changes_nothing() {
    let team = Team::new().await;
    team.create(ROOT, "services", &with(service("host", "web"), bind_mount())).await;
    team.create(ROOT, "services", &service("source-code", "web")).await;
    let before = team.object_counts();

    for (name, fields, status, text) in [
        ("shop", json!({"URL": "https://token@example.com/a"}), 400, "without credentials"),
        ("shop", json!({"URL": "ssh://git:word@example.com/a"}), 400, "without credentials"),
        ("blog", json!({"Stack": "blog", "Config": ""}), 400, "Config"),
        ("shop-preview", json!({"Previews": true}), 409, "shoal preview enable"),
        ("shop-preview", json!({"Previews": true, "Administrator": true}), 400, "Administrator"),
        ("host-check", json!({"Stack": "host", "Check": true}), 409, "--administrator"),
        ("code", json!({"Stack": "code"}), 409, "source-code"),
    ] {
        assert_rejected(&team.put_source(name, fields).await, status, &[text]);
        assert_eq!(team.object_counts(), before);
    }
}

#[tokio::test]
async fn check_of_a_source_reports_but_adopts_nothing() {
    let team = Team::new().await;
    let before = team.object_counts();
    let path = format!("{SOURCES}/blog-check");

    for fields in [json!({}), json!({"BuildNode": "host1", "Administrator": true})] {
        let token =
            team.add_source("blog-check", with(json!({"Stack": "blog", "Check": true}), fields)).await;

        assert_eq!(team.get(&token, &path).await.json()["IsSuspended"], true);
        assert_ok(&team.call(&token, "POST", &format!("{path}/report"), &json!({})).await);
        assert_eq!(team.try_create(&token, "services", &service("blog", "x")).await.status, 403);

        assert_ok(&team.remove(ROOT, &path).await);
        assert_eq!(team.object_counts(), before);
    }
}

#[tokio::test]
async fn source_follows_the_port_and_the_ca_of_the_api() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({})).await;
    assert_eq!(team.reconnect_sources(), 0);

    for change in [json!({"RotateCA": true}), json!({"Port": 2999})] {
        assert_ok(&team.call(ROOT, "POST", "/shoal/v1/remote", &change).await);
        assert_eq!([team.reconnect_sources(), team.reconnect_sources()], [1, 0]);
    }
    assert_ok(&team.get(&token, SHOP).await);
    assert_eq!(team.open_destinations("source-shop"), ["10.1.1.1@2999"]);
    assert!(team.open_destinations("shop").is_empty());

    assert_ok(&team.remove(ROOT, "/shoal/v1/remote").await);
    assert!(team.open_destinations("source-shop").is_empty());
}

#[tokio::test]
async fn failures_of_a_source_become_problems_without_audit_records() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({})).await;
    let records = team.fake.now().audit_log().iter().count();

    assert_ok(&team.call(&token, "POST", REPORT, &json!({"Error": "key\u{1b}revoked"})).await);
    assert!(team.source_problems(0).is_empty());
    assert!(team.source_problems(301)[0].cause.ends_with("key revoked"));
    assert_eq!(team.source_problems(301)[0].severity, Severity::Critical, "all targets must be notified");

    let source = team.get(&token, SHOP).await.json();
    assert_eq!(source["PolledAt"], Value::Null);
    let branch = json!({"Name": "main", "Commit": "abc", "Error": "broken"});
    let report = json!({"Generation": source["Generation"], "Branches": [branch]});
    assert_ok(&team.call(&token, "POST", REPORT, &report).await);
    assert_eq!(team.source_problems(0)[0].cause, "failed to deploy commit abc of branch main: broken");
    assert_eq!(team.fake.now().audit_log().iter().count(), records);

    // A report from before the resumption must not mark the commit as failed again.
    assert_ok(&team.call(&team.deployer, "POST", &format!("{SHOP}/resume"), &json!({})).await);
    assert_ok(&team.call(&token, "POST", REPORT, &report).await);
    assert!(team.source_problems(0).is_empty());
}

#[tokio::test]
async fn rollback_suspends_the_source_and_rejects_its_pending_release() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({})).await;
    let release = |after: u32| with(request(&format!("app:{after}"), "x"), json!({"ExpectedRelease": after}));

    for after in [0, 1] {
        assert_ok(&team.call(&token, "POST", RELEASES, &release(after)).await);
        complete(&team.fake);
    }
    assert_eq!(team.get(&token, SHOP).await.json()["IsSuspended"], false);

    assert_ok(&team.call(&team.deployer, "POST", ROLLBACK, &json!({})).await);
    assert_eq!(team.get(&token, SHOP).await.json()["State"], "suspended");
    assert_eq!(team.call(&token, "POST", RELEASES, &release(2)).await.status, 412);

    let resumed = team.call(&team.deployer, "POST", &format!("{SHOP}/resume"), &json!({})).await;
    assert_eq!(resumed.json()["IsSuspended"], false);

    // Another release arrives between the admission and the commit.
    let latest = Release::clone(team.fake.now().releases().latest("shop").unwrap());
    let other = ReleaseWrite::Submit(Release { id: ReleaseId::from_u128(9), ..latest });
    team.fake.faults(|faults| faults.concurrent_write = Some(other.into()));
    assert_eq!(team.call(&token, "POST", RELEASES, &release(3)).await.status, 412);
}

#[tokio::test]
async fn source_gets_the_uploads_of_another_stack() {
    let team = Team::new().await;
    let image = |id: u8| json!({"Name": "shoal:1", "Uploads": [Digest([id; 32]).to_string()]});
    for id in [1, 2] {
        assert_ok(&team.upload(ROOT, "images", id, &[id]).await);
    }

    let token = team.add_source("shop", json!({"Image": image(1)})).await;
    assert_ok(&team.call(ROOT, "PUT", &format!("{SHOP}/image"), &image(2)).await);

    let state = team.fake.now();
    let uploads = state.service_named(RUNNER).unwrap().spec.task.container.uploads();
    assert_eq!(Vec::from_iter(uploads.map(|it| it.id)), [Digest([2; 32])]);
    assert_ok(&team.get(&token, SHOP).await);
}

#[tokio::test]
async fn source_runs_only_on_managers() {
    let team = Team::new().await;

    for is_administrator in [false, true] {
        team.add_source("shop", json!({"Administrator": is_administrator})).await;

        let state = team.fake.now();
        let constraints = &state.service_named(RUNNER).unwrap().spec.task.placement.constraints;
        assert_eq!(constraints[0].to_string(), "node.role==manager");
    }
}

#[tokio::test]
async fn user_of_a_source_cannot_be_removed_or_renewed() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({})).await;
    let user = "/shoal/v1/users/source-shop";

    let renewal = team.call(ROOT, "POST", &format!("{user}/renew"), &json!({"Overlap": "0"})).await;
    assert_rejected(&renewal, 409, &["shoal source add"]);
    assert_rejected(&team.remove(ROOT, user).await, 409, &["shoal source rm shop"]);
    assert_ok(&team.call(&token, "POST", REPORT, &json!({})).await);
}

#[tokio::test]
async fn stack_is_removed_only_after_its_source() {
    let team = Team::new().await;
    let token = team.add_source("shop", json!({})).await;
    assert_ok(&team.call(&token, "POST", RELEASES, &request("app:1", "x")).await);
    complete(&team.fake);

    assert_rejected(&team.remove(ROOT, RELEASES).await, 409, &["shoal source rm shop"]);

    assert_ok(&team.remove(ROOT, SHOP).await);
    assert_ok(&team.remove(ROOT, RELEASES).await);
}
