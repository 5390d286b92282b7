//! Who may submit and read the releases of a stack.

use serde_json::json;

use super::{ROOT, TENANTS, Team, assert_ok, assert_rejected, bind_mount, with};
use crate::tests::releases::{RELEASES, ROLLBACK, complete, request};

async fn with_two_releases() -> Team {
    let team = Team::new().await;
    for (image, password) in [("app:1", "hunter1"), ("app:2", "hunter2")] {
        assert_ok(&team.call(&team.deployer, "POST", RELEASES, &request(image, password)).await);
        complete(&team.fake);
    }
    team
}

#[tokio::test]
async fn other_tenant_can_neither_see_nor_change_releases() {
    let team = with_two_releases().await;
    let other = team.add_deployer("olga", "blog").await;

    assert_eq!(team.get(&other, "/shoal/v1/stacks").await.json(), json!([]));
    for (method, path) in [
        ("GET", RELEASES),
        ("GET", "/shoal/v1/stacks/shop/releases/1/source"),
        ("DELETE", RELEASES),
        ("POST", ROLLBACK),
        ("POST", "/shoal/v1/stacks/shop/cancel"),
    ] {
        assert_rejected(&team.call(&other, method, path, &json!({})).await, 404, &["stack shop not found"]);
    }
    assert_rejected(&team.call(&other, "POST", RELEASES, &request("app:3", "x")).await, 403, &[]);
    assert_ok(&team.call(&team.deployer, "POST", ROLLBACK, &json!({})).await);
}

#[tokio::test]
async fn viewers_and_the_audit_log_get_no_confidential_values_of_a_release() {
    let team = with_two_releases().await;

    for (token, path) in [(&team.viewer, RELEASES), (ROOT, "/shoal/v1/audit")] {
        let text = team.get(token, path).await.json().to_string();
        assert!(text.contains("environment.PASSWORD") && text.contains("app:2"), "{text}");
        assert!(!text.contains("hunter"), "{text}");
    }

    let source = format!("{RELEASES}/1/source");
    assert_eq!(team.get(&team.viewer, &source).await.status, 403);
    assert_eq!(team.get(&team.deployer, &source).await.json()["Text"], "# hunter1");
}

#[tokio::test]
async fn release_that_breaks_the_profile_is_rejected_as_a_whole() {
    let team = Team::new().await;

    for patch in
        [json!({"Spec": bind_mount()}), json!({"PreStart": [{"Command": ["id"], "Privileged": true}]})]
    {
        let mut release = request("app:1", "x");
        release["Services"][0] = with(release["Services"][0].take(), patch);
        for token in [&team.deployer, ROOT] {
            assert_rejected(&team.call(token, "POST", RELEASES, &release).await, 403, &["service web"]);
        }
    }

    let state = team.fake.now();
    assert_eq!((state.releases().iter().len(), state.networks().count()), (0, 0));
}

#[tokio::test]
async fn adoption_awaits_the_release_in_progress_and_keeps_the_history() {
    let (team, releases) = (Team::new().await, "/shoal/v1/stacks/blog/releases");
    let release = request("app:1", "hunter1").to_string().replace("shop", "blog");
    assert_ok(&team.call(ROOT, "POST", releases, &serde_json::from_str(&release).unwrap()).await);

    let tenant = json!({"Name": "blog", "StacksAdd": ["blog"]});
    assert_rejected(&team.call(ROOT, "POST", TENANTS, &tenant).await, 409, &["shoal stack cancel blog"]);
    assert_ok(&team.call(ROOT, "POST", "/shoal/v1/stacks/blog/cancel", &json!({})).await);
    assert_rejected(
        &team.call(ROOT, "POST", TENANTS, &tenant).await,
        200,
        &["deployers of stack blog can read"],
    );

    let deployer = team.add_deployer("bo", "blog").await;
    assert_eq!(team.get(&deployer, &format!("{releases}/1/source")).await.status, 200);
    assert_eq!(team.fake.now().releases().iter().len(), 1);
}

#[tokio::test]
async fn change_of_a_tenant_keeps_the_releases_of_its_stacks() {
    let team = with_two_releases().await;

    assert_ok(&team.change_tenant("shop", json!({"StacksAdd": ["blog"]})).await);
    assert_eq!(team.fake.now().releases().iter().len(), 2);
}
