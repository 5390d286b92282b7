//! Tests of enabling, deploying and listing the previews of a stack.

use serde_json::{Value, json};
use shoal_state::tenancy::Quota;

use super::{ROOT, Team, assert_ok, assert_rejected, file, joined, service_with, volume};
use crate::tests::access::{content, network};
use crate::tests::releases::request;

const ENABLE: &str = "/shoal/v1/stacks/shop/previews";
const LIST: &str = "/shoal/v1/previews";

async fn with_previews() -> Team {
    let team = Team::new().await;
    assert_ok(
        &team.call(ROOT, "POST", ENABLE, &json!({"Domain": "*.Preview.example.com", "Maximum": 1})).await,
    );
    team
}

fn release_of(stack: &str) -> Value {
    serde_json::from_str(&request("app:1", "x").to_string().replace("shop", stack)).unwrap()
}

#[tokio::test]
async fn invalid_preview_setting_is_named() {
    let team = Team::new().await;

    for (field, body) in [
        ("Domain", json!({})),
        ("Domain", json!({"Domain": "https://a.test"})),
        ("Maximum", json!({"Domain": "a.test", "Maximum": 0})),
        ("Lifetime", json!({"Domain": "a.test", "Lifetime": "0s"})),
    ] {
        assert_rejected(&team.call(ROOT, "POST", ENABLE, &body).await, 400, &[field]);
    }
    assert_eq!(team.get(ROOT, LIST).await.json(), json!([]));
}

#[tokio::test]
async fn new_domain_replaces_its_grant_and_keeps_other_settings() {
    let team = with_previews().await;

    let changed = team.call(ROOT, "POST", ENABLE, &json!({"Domain": "b.test"})).await.json();
    assert_eq!(changed["Tenant"]["Grants"], json!(["host:*.b.test"]));
    assert_eq!(team.get(ROOT, LIST).await.json()[0]["Maximum"], 1);

    assert_ok(&team.remove(ROOT, "/shoal/v1/tenants/shop-preview").await);
    assert_eq!(team.get(ROOT, LIST).await.json(), json!([]));
}

#[tokio::test]
async fn only_members_release_and_see_previews() {
    let team = with_previews().await;
    let member = team.add_deployer("branches", "shop-preview").await;
    let first = "/shoal/v1/stacks/shop-preview-a/releases";
    let second = "/shoal/v1/stacks/shop-preview-b/releases";

    assert_rejected(&team.call(&team.deployer, "POST", first, &release_of("shop-preview-a")).await, 403, &[]);
    assert_ok(&team.call(&member, "POST", first, &release_of("shop-preview-a")).await);
    let reply = team.call(&member, "POST", second, &release_of("shop-preview-b")).await;
    assert_rejected(&reply, 403, &["maximum number of previews"]);

    assert_eq!(team.get(&member, first).await.json()[0]["Number"], 1);
    assert_eq!(team.get(&member, LIST).await.json()[0]["Previews"][0]["Name"], "a");
    assert_eq!(team.get(&team.deployer, LIST).await.json(), json!([]));
}

#[tokio::test]
async fn preview_gets_shared_secrets_and_nothing_of_production() {
    let team = with_previews().await;
    let secret = team.create(ROOT, "secrets", &content("shop", "key")).await;
    let backend = team.create(ROOT, "networks", &network("shop", "backend")).await;

    for fields in [file("Secret", &secret, "shop_key"), joined(&backend, &[]), volume("shop_data", json!({}))]
    {
        let spec = service_with("shop-preview-a", "web", [fields]);
        assert_rejected(&team.try_create(ROOT, "services", &spec).await, 403, &["is not granted"]);
    }

    let shared = team.create(ROOT, "secrets", &content("shop-preview", "key")).await;
    let spec = service_with("shop-preview-a", "web", [file("Secret", &shared, "shop-preview_key")]);
    assert_ok(&team.try_create(ROOT, "services", &spec).await);
}

#[tokio::test]
async fn only_members_remove_a_preview() {
    let team = with_previews().await;
    let member = team.add_deployer("branches", "shop-preview").await;
    let releases = "/shoal/v1/stacks/shop-preview-a/releases";
    assert_ok(&team.call(&member, "POST", releases, &release_of("shop-preview-a")).await);

    let preview = format!("{ENABLE}/a");
    assert_rejected(&team.remove(&team.deployer, &preview).await, 404, &["shoal preview ls"]);
    assert_ok(&team.remove(&member, &preview).await);
    assert_eq!(team.get(ROOT, LIST).await.json()[0]["Previews"], json!([]));
}

#[tokio::test]
async fn member_sees_the_routes_and_middlewares_of_production() {
    let team = with_previews().await;
    let member = team.add_deployer("branches", "shop-preview").await;
    assert_ok(&team.change_tenant("shop", json!({"GrantsAdd": ["host:a.test", "label:traefik.*"]})).await);

    let mut spec = service_with("shop", "admin", [json!({})]);
    spec["Labels"]["shoal.route"] = json!("a.test:80");
    spec["Labels"]["shoal.route.middlewares"] = json!("office");
    spec["Labels"]["traefik.http.middlewares.office.ipallowlist.sourcerange"] = json!("192.0.2.0/24");
    assert_ok(&team.try_create(ROOT, "services", &spec).await);

    let mut release = release_of("shop");
    release["Project"] = json!({"Routes": {"web": "b.test:80/https"}});
    release["ChangeDialect"] = json!(true);
    assert_ok(&team.call(ROOT, "POST", "/shoal/v1/stacks/shop/releases", &release).await);

    let listed = team.get(&member, LIST).await.json();
    assert_eq!(listed[0]["Routes"], release["Project"]["Routes"]);
    assert_eq!(listed[0]["Middlewares"], json!({"admin": "office"}));
}

#[tokio::test]
async fn only_default_quotas_follow_the_maximum() {
    let team = with_previews().await;
    let default = Quota::Tasks.default_limit();

    for (body, tasks) in [
        (json!({"Maximum": 30}), 3 * default),
        (json!({"Maximum": 5}), default),
        (json!({"Quotas": ["tasks=7"]}), 7),
        (json!({"Maximum": 30}), 7),
    ] {
        let changed = team.call(ROOT, "POST", ENABLE, &body).await.json();
        assert_eq!(changed["Tenant"]["Quotas"][0]["Limit"], tasks, "{body}");
    }
}
