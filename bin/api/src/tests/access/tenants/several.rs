//! A deployer with several tenants.

use super::*;
use crate::tests::access::{content, network};
use crate::tests::releases::{RELEASES, request};

/// Adds a user for the existing tenant `shop` and the new tenant `blog`.
async fn add_lead(team: &Team) -> Token {
    let added =
        add_user(&team.server, json!({"Name": "lea", "Role": "deployer", "Stacks": ["shop", "blog"]})).await;
    assert_eq!(added["User"]["Tenants"], json!(["blog", "shop"]));
    added["Token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn deployer_manages_each_of_its_tenants_and_no_other() {
    let team = Team::new().await;
    let (lead, other) = (add_lead(&team).await, team.add_deployer("olga", "wiki").await);
    team.create(&other, "services", &service("wiki", "db")).await;

    for stack in ["shop", "blog"] {
        team.create(&lead, "services", &service(stack, "db")).await;
        assert_ok(&team.patch(&lead, &format!("/services/{stack}_db"), replicas(2)).await);
        let secret = team.create(&lead, "secrets", &content(stack, "key")).await;
        assert_ok(&team.remove(&lead, &format!("/secrets/{secret}")).await);
    }
    assert_eq!(team.get(&lead, "/services").await.json().as_array().unwrap().len(), 2);
    assert_ok(&team.call(&lead, "POST", RELEASES, &request("app:1", "x")).await);

    for stack in ["wiki", "admin"] {
        assert_eq!(team.try_create(&lead, "services", &service(stack, "x")).await.status, 403);
        assert_eq!(team.try_create(&lead, "secrets", &content(stack, "x")).await.status, 403);
    }
    assert_eq!(team.get(&team.deployer, "/services/blog_db").await.status, 404);
}

#[tokio::test]
async fn tenants_of_one_deployer_stay_isolated_from_each_other() {
    let team = Team::new().await;
    let lead = add_lead(&team).await;
    team.grant(&["port:8080"]).await;
    team.create(&lead, "networks", &network("shop", "default")).await;
    let secret = team.create(&lead, "secrets", &content("shop", "key")).await;

    for fields in [
        port(8080),
        joined("shop_default", &[]),
        file("Secret", &secret, "shop_key"),
        volume("shop_data", Value::Null),
    ] {
        let reply = team.try_create(&lead, "services", &service_with("blog", "web", [fields])).await;
        assert_rejected(&reply, 403, &[]);
    }
}

#[tokio::test]
async fn update_replaces_the_tenants_of_a_deployer() {
    let team = Team::new().await;
    let lead = add_lead(&team).await;
    team.create(&lead, "services", &service("shop", "db")).await;
    let update = async |request: Value| team.call(ROOT, "POST", "/shoal/v1/users/lea/update", &request).await;

    assert_rejected(&team.remove(ROOT, &format!("{TENANTS}/shop")).await, 409, &["lea"]);
    assert_rejected(&update(json!({"Tenants": ["blog", "typo"]})).await, 404, &["typo"]);
    assert_eq!(update(json!({"GrantsAdd": ["key:a:read"]})).await.json()["Tenants"], json!(["blog", "shop"]));

    assert_ok(&update(json!({"Tenant": "blog"})).await);
    assert_eq!(team.get(&lead, "/services/shop_db").await.status, 404);
}
