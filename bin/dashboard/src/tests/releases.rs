//! The releases on a stack's page.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use shoal_model::labels::STACK_LABEL;
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_model::release::ReleasePhase;

use super::browser::Browser;
use super::stacks::{EDIT, FILE, NEW};

const PAGE: &str = "/ui/stacks/shop";
const HISTORY: &str = "/ui/stacks/shop?tab=history";

#[tokio::test]
async fn page_shows_the_author_changes_and_drift_of_a_release() {
    let mut browser = Browser::start().await;
    browser.become_user("deployer", "shop").await;
    browser.deploy(NEW, FILE).await;
    browser.deploy(EDIT, &FILE.replace("image: web:1", "image: web:2\n    deploy: {replicas: 2}")).await;

    let page = browser
        .get(HISTORY)
        .await
        .expect(200, &["Release 2", "<b>deployer", "+ image: web:2", ">unchanged<"]);
    assert!(!page.text.contains("Drift"));

    browser.scale("shop_web", 3).await;
    browser.get("/ui/stacks").await.expect(200, &[">drift<"]);
    browser.get(PAGE).await.expect(200, &["Drift from release 2", "+ deploy.replicas: 3"]);
    browser.get(&format!("{PAGE}?tab=history&release=1")).await.expect(200, &["Release 1", "2 (current)"]);
    browser.get(&format!("{PAGE}?release=9")).await.expect(404, &[]);
}

#[tokio::test]
async fn rollback_needs_the_permission_and_a_current_page() {
    let mut browser = Browser::with_stack().await;
    browser.deploy(EDIT, &FILE.replace("web:1", "web:2")).await;
    browser.get(PAGE).await.expect(200, &["Roll back to 1"]);
    let rollback = [("do", "rollback-stack"), ("to", "1"), ("base", "2")];

    browser.become_user("viewer", "").await;
    assert!(!browser.post(PAGE, &rollback).await.expect(403, &[]).text.contains("Roll back"));

    browser.authorization.clear();
    browser.post(PAGE, &rollback).await;
    browser.fake.run_releases();
    let page = browser.get(HISTORY).await.expect(200, &["Release 3", "Rollback to release 1"]);
    assert!(!page.text.contains("Roll back to"));
    assert_eq!(browser.fake.now().service_named("shop_web").unwrap().spec.task.container.image, "web:1");

    browser.post(PAGE, &rollback).await.expect(409, &["has a newer release"]);
}

#[tokio::test]
async fn editor_only_submits_a_release_which_can_be_canceled() {
    let browser = Browser::start().await;
    browser.submit(NEW, FILE).await;

    assert_eq!(browser.fake.now().services().count(), 0);
    browser.get("/ui/stacks").await.expect(200, &[PAGE, ">updating<"]);
    browser.get(PAGE).await.expect(200, &["Cancel release"]);

    browser.post(PAGE, &[("do", "cancel-release"), ("base", "1")]).await.expect(303, &[]);
    browser.fake.run_releases();
    assert_eq!(browser.fake.now().releases().latest("shop").unwrap().status.phase, ReleasePhase::Canceled);
}

#[tokio::test]
async fn stack_and_service_with_a_problem_are_not_green() {
    let browser = Browser::with_stack().await;
    browser.get("/ui/stacks").await.expect(200, &[">running<"]);

    let web = Subject::service(browser.fake.now().service_named("shop_web").unwrap());
    browser
        .fake
        .faults(|faults| faults.problems = Some(vec![Problem::new(ProblemKind::OutOfMemory, web, "killed")]));

    assert!(!browser.get("/ui/stacks").await.text.contains(">running<"));
    for path in [PAGE, "/ui/services/shop_web"] {
        browser.get(path).await.expect(200, &[">unhealthy<", "killed"]);
    }

    let services = &browser.object("/shoal/v1/overview").await["Services"];
    assert!(services[0]["Degraded"] == false && services[1]["Degraded"] == true, "{services}");
}

#[tokio::test]
async fn editor_saves_a_change_to_comments() {
    let browser = Browser::with_stack().await;
    let text = format!("{FILE}# A note\n");
    browser.deploy(EDIT, &text).await;

    assert_eq!(browser.get(EDIT).await.text_area(), text);
}

#[tokio::test]
async fn editor_opens_the_file_of_version_0_3_until_a_release_has_one() {
    let browser = Browser::start().await;
    let config = json!({"Name": "shop_shoal.source", "Labels": {STACK_LABEL: "shop"}, "Data": STANDARD.encode("# old")});
    assert_eq!(browser.server.call("POST", "/configs/create", &config.to_string()).await.status, 201);
    assert_eq!(browser.get(EDIT).await.text_area(), "# old");

    browser.deploy(EDIT, FILE).await;
    assert_eq!(browser.get(EDIT).await.text_area(), FILE);
}

#[tokio::test]
async fn values_of_variables_are_masked_until_a_deployer_requests_them() {
    let mut browser = Browser::start().await;
    browser.deploy(NEW, "services: {web: {image: web, environment: [KEY=hunter2]}}").await;
    let page = "/ui/services/shop_web?tab=configuration";

    assert!(!browser.get(page).await.expect(200, &["KEY", "Show values"]).text.contains("hunter2"));
    browser.get(&format!("{page}&values=show")).await.expect(200, &["hunter2"]);

    browser.become_user("viewer", "").await;
    let text = browser.get(&format!("{page}&values=show")).await.expect(200, &["KEY"]).text;
    assert!(!text.contains("hunter2") && !text.contains("Show values"));
}

#[tokio::test]
async fn stack_file_has_an_editor_but_no_forms_for_projects() {
    let browser = Browser::with_stack().await;
    assert!(!browser.get(PAGE).await.expect(200, &[EDIT]).text.contains("tab=variables"));

    let page = browser.get(&format!("{PAGE}?tab=host-names")).await.expect(200, &["No host names"]);
    assert!(!page.text.contains("Add a host name"));
}
