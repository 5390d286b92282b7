//! Git sources and previews on the pages of stacks.

use serde_json::{Value, json};
use shoal_model::ContentKind;
use shoal_model::labels::STACK_LABEL;

use super::browser::Browser;

const PAGE: &str = "/ui/stacks/shop";
const DOWNLOAD: &str = "/ui/logs/download?service=source-shop_runner";
const SOURCE: &str = "/shoal/v1/sources/shop";

async fn call(browser: &Browser, method: &str, path: &str, body: Value) {
    let reply = browser.server.request_with(method, path, &browser.authorization, &body.to_string()).await;
    assert!(reply.status < 300, "{}", reply.json());
}

#[tokio::test]
async fn failed_first_commit_is_shown_and_can_be_retried() {
    let mut browser = Browser::start().await;
    let source = json!({
        "Stack": "shop", "URL": "git@example.com:shop.git", "Branch": "main", "Config": "{}",
        "Image": {"Name": "shoal:1"},
    });
    call(&browser, "POST", "/shoal/v1/remote", json!({})).await;
    call(&browser, "PUT", SOURCE, source).await;
    browser.get(PAGE).await.expect(200, &["git@example.com:shop.git", ">never<"]);

    let token =
        browser.fake.now().content_versions(ContentKind::Secret, "source-shop_token")[0].spec.data.0.clone();
    browser.authorization = format!("Authorization: Bearer {}\r\n", String::from_utf8(token).unwrap());
    let generation = browser.object(SOURCE).await["Generation"].clone();
    let branch = json!({"Name": "main", "Commit": "abc", "Error": "no Dockerfile"});
    call(
        &browser,
        "POST",
        &format!("{SOURCE}/report"),
        json!({"Generation": generation, "Branches": [branch]}),
    )
    .await;

    browser.get("/ui/stacks").await.expect(200, &[PAGE, ">failed<"]);
    browser.get(PAGE).await.expect(200, &["Failed commit", "no Dockerfile", "Retry"]);

    let builds = format!("{PAGE}?tab=builds");
    let retry = [("do", "resume-source"), ("name", "shop")];
    browser.become_user("viewer", "").await;
    assert!(!browser.post(PAGE, &retry).await.expect(403, &[]).text.contains("Retry the"));
    browser.get(&builds).await.expect(200, &["no Dockerfile", "data-log="]);
    browser.become_named("dana", "deployer", "shop").await;
    let page = browser.get(&builds).await.expect(200, &["/ui/logs?service=source-shop_runner"]);
    assert!(!page.text.contains("Older logs"));
    browser.get(DOWNLOAD).await.expect(200, &[]);

    browser.become_user("deployer", "blog").await;
    browser.get(PAGE).await.expect(404, &[]);
    browser.get(DOWNLOAD).await.expect(404, &[]);
    browser.post(PAGE, &[("do", "remove")]).await.expect(404, &[]);

    browser.authorization.clear();
    browser.post(PAGE, &retry).await;
    assert!(!browser.get(PAGE).await.expect(200, &[]).text.contains("Failed commit"));
}

#[tokio::test]
async fn preview_is_listed_with_its_parent_and_can_be_removed() {
    let mut browser = Browser::with_stack().await;
    let own_page = "/ui/stacks/shop-preview-cart";
    let config = json!({"Name": "shop-preview-cart_site", "Labels": {STACK_LABEL: "shop-preview-cart"}, "Data": "eA=="});
    call(&browser, "POST", "/shoal/v1/stacks/shop/previews", json!({"Domain": "preview.example.com"})).await;
    call(&browser, "POST", "/configs/create", config).await;

    browser.get("/ui/stacks").await.expect(200, &[">1 preview<"]);
    browser.get(PAGE).await.expect(200, &[own_page]);
    browser.get(own_page).await.expect(200, &["This is a preview of", "their data are deleted"]);

    let removal = [("do", "remove-preview"), ("parent", "shop"), ("preview", "cart")];
    browser.become_user("viewer", "").await;
    browser.post(PAGE, &removal).await.expect(403, &[]);

    browser.authorization.clear();
    browser.post(own_page, &removal).await.expect(303, &[]);
    browser.get(PAGE).await.expect(200, &["No previews", "shop_web"]);
}
