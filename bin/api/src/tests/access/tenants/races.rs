//! Tests that the rules hold when another change commits right after a request was checked.

use std::sync::Arc;

use serde_json::json;
use tokio::sync::Barrier;

use super::*;

/// Runs `overtaking` between the admission and the commit of `request`.
async fn overtake(
    team: &Team,
    request: impl Future<Output = Reply>,
    overtaking: impl Future<Output = Reply>,
) -> Reply {
    let barrier = Arc::new(Barrier::new(2));
    team.fake.faults(|faults| faults.pause = Some(Arc::clone(&barrier)));
    let overtaking = async {
        barrier.wait().await;
        assert_ok(&overtaking.await);
        barrier.wait().await;
    };
    tokio::join!(request, overtaking).0
}

#[tokio::test]
async fn concurrent_services_are_created_only_while_they_fit_the_quota() {
    let team = Team::new().await;
    team.limit("tasks=3").await;
    let create = async |name| team.try_create(&team.deployer, "services", &service("shop", name)).await;
    assert_ok(&overtake(&team, create("a"), create("b")).await);
    assert_rejected(&overtake(&team, create("c"), create("d")).await, 403, &["quota tasks"]);
}

#[tokio::test]
async fn port_is_not_shared_when_its_grant_changes_during_a_request() {
    let team = Team::new().await;
    let publish = async |token, stack| {
        team.try_create(token, "services", &service_with(stack, "web", [port(443)])).await
    };
    let change = async |field: &str| team.change_tenant("shop", json!({field: ["port:443"]})).await;
    let late = overtake(&team, publish(ROOT, "blog"), change("GrantsAdd")).await;
    assert_rejected(&late, 403, &["belongs to tenant shop"]);
    let late = overtake(&team, publish(&team.deployer, "shop"), change("GrantsRemove")).await;
    assert_rejected(&late, 403, &["missing grant port:443"]);
    assert_rejected(&overtake(&team, change("GrantsAdd"), publish(ROOT, "blog")).await, 409, &["blog_web"]);
}

#[tokio::test]
async fn privileged_service_does_not_enter_a_stack_during_its_adoption() {
    let team = Team::new().await;
    let create =
        async |stack| team.try_create(ROOT, "services", &service_with(stack, "a", [bind_mount()])).await;
    let adopt = async |stack| team.change_tenant("shop", json!({"StacksAdd": [stack]})).await;
    assert_rejected(&overtake(&team, create("blog"), adopt("blog")).await, 403, &["bind mount"]);
    assert_rejected(&overtake(&team, adopt("wiki"), create("wiki")).await, 409, &["bind mount"]);
}

#[tokio::test]
async fn deployer_cannot_remove_a_service_whose_stack_is_leaving_its_tenant() {
    let team = Team::new().await;
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    let leave = team.change_tenant("shop", json!({"StacksAdd": ["blog"], "StacksRemove": ["shop"]}));
    let late = overtake(&team, team.remove(&team.deployer, "/services/shop_web"), leave).await;
    assert_rejected(&late, 403, &["only its own objects"]);
}

#[tokio::test]
async fn concurrent_change_of_a_tenant_does_not_restore_a_revoked_grant() {
    let team = Team::new().await;
    let revoke = team.change_tenant("shop", json!({"GrantsRemove": ["network:proxy"]}));
    let late = overtake(&team, team.change_tenant("shop", json!({"Quotas": ["tasks=1"]})), revoke).await;
    assert_rejected(&late, 409, &["try again"]);
}
