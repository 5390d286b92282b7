//! Tests which volumes a deployer can create from an archive.

use serde_json::Value;

use super::Team;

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
