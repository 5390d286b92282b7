//! Tests which volumes a deployer can create from an archive.

use serde_json::{Value, json};

use super::{ROOT, Team};

#[tokio::test]
async fn import_is_rejected_outside_the_own_stacks_and_nodes() {
    let team = Team::new().await;
    for (path, status, text) in [
        ("blog/volumes/blog_data", 403, "your stacks"),
        ("shop/volumes/blog_data", 400, "invalid volume"),
        ("shop/volumes/shop_db.1.data", 400, "invalid volume"),
        ("shop/volumes/shop_data?constraints=ssd", 400, "constraints"),
        ("shop/volumes/shop_data?constraints=node.hostname%3D%3Dnone", 409, "no active node"),
    ] {
        let reply = team.call(&team.deployer, "PUT", &format!("/shoal/v1/stacks/{path}"), &Value::Null).await;
        assert!(reply.status == status && reply.message().contains(text), "{path}: {reply:?}");
    }
}

#[tokio::test]
async fn concurrent_imports_neither_repeat_a_volume_nor_exceed_the_quota() {
    let team = Team::new().await;
    let limit = json!({"Quotas": ["volumes=3"]});
    assert_eq!(team.call(ROOT, "POST", "/shoal/v1/tenants/shop/update", &limit).await.status, 200);

    for (token, names, expected) in [
        (&team.deployer, ["shop/volumes/shop_a"; 3], [201, 409, 409]),
        (
            &team.deployer,
            ["shop/volumes/shop_b", "shop/volumes/shop_c", "shop/volumes/shop_d"],
            [201, 201, 403],
        ),
        (ROOT, ["blog/volumes/blog_a"; 3], [201, 409, 409]),
    ] {
        let import = async |name: &str| {
            team.call(token, "PUT", &format!("/shoal/v1/stacks/{name}"), &Value::Null).await.status
        };
        let (a, b, c) = tokio::join!(import(names[0]), import(names[1]), import(names[2]));

        let mut statuses = [a, b, c];
        statuses.sort_unstable();
        assert_eq!(statuses, expected, "{names:?}");
    }
}
