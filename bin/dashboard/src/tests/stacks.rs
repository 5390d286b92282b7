//! The stack editor, and the pages for secrets and configs.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{
    ContentKind, Promotion, Task, TaskId, TaskState, TaskStatus, Timestamp, UpdateFailure, UpdateState,
    UpdateStatus,
};
use shoal_state::store::Write;

use super::browser::{Browser, Document};

pub(super) const NEW: &str = "/ui/stacks/_new";
pub(super) const EDIT: &str = "/ui/stacks/shop/edit";
pub(super) const FILE: &str = "\
# <b>Our</b> \"shop\"
services:
  web:
    image: web:1
    configs: [site]
  db:
    image: db:1
configs:
  site: {content: one}
";

impl Browser {
    async fn preview(&self, path: &str, text: &str) -> Document {
        let base = self.get(path).await.hidden("base");
        self.post(path, &[("do", "preview"), ("name", "shop"), ("base", &base), ("text", text)]).await
    }

    async fn submit_plan(&self, path: &str, plan: &Document, action: &str) -> Document {
        let [base, text, plan] = ["base", "text", "plan"].map(|name| plan.hidden(name));
        self.post(
            path,
            &[("do", action), ("name", "shop"), ("base", &base), ("text", &text), ("plan", &plan)],
        )
        .await
    }

    pub(super) async fn submit(&self, path: &str, text: &str) {
        let plan = self.preview(path, text).await.expect(200, &[]);
        self.submit_plan(path, &plan, "apply").await.expect(303, &[]);
    }

    pub(super) async fn deploy(&self, path: &str, text: &str) {
        self.submit(path, text).await;
        self.fake.run_releases();
    }

    pub(super) async fn with_stack() -> Self {
        let browser = Self::start().await;
        browser.deploy(NEW, FILE).await;
        browser
    }

    pub(super) async fn scale(&self, name: &str, replicas: u64) {
        self.update(name, |spec| spec["Mode"] = json!({"Replicated": {"Replicas": replicas}})).await;
    }

    /// Changes a service without the editor.
    async fn update(&self, name: &str, change: impl FnOnce(&mut Value)) {
        let mut service = self.object(&format!("/services/{name}")).await;
        change(&mut service["Spec"]);
        let path = format!("/services/{name}/update?version={}", service["Version"]["Index"]);
        assert_eq!(self.server.call("POST", &path, &service["Spec"].to_string()).await.status, 200);
    }

    fn set_update(&self, name: &str, state: UpdateState) {
        let id = self.fake.now().service_named(name).unwrap().id;
        self.fake.apply(vec![Write::ServiceUpdate(id, Some(UpdateStatus::new(state, Timestamp(0))))]);
    }

    fn content_names(&self, kind: ContentKind) -> Vec<String> {
        let mut names: Vec<_> = self.fake.now().contents(kind).map(|it| it.spec.name.clone()).collect();
        names.sort();
        names
    }
}

#[tokio::test]
async fn preview_changes_nothing_and_apply_saves_the_file() {
    let browser = Browser::start().await;
    let before = browser.fake.now().applied();
    let plan = browser.preview(NEW, FILE).await.expect(200, &["shop_web", "shop_default", "shop_site"]);
    assert_eq!(browser.submit_plan(NEW, &plan, "edit").await.text_area(), FILE);
    assert_eq!(browser.fake.now().applied(), before);

    browser.submit_plan(NEW, &plan, "apply").await.expect(303, &[]);
    browser.fake.run_releases();
    let editor = browser.get(EDIT).await;
    assert_eq!(editor.text_area(), FILE);
    assert!(!editor.text.contains("out of date"));
    browser.get("/ui/stacks").await.expect(200, &["/ui/stacks/shop"]);
    for (tab, text) in [
        ("", "shop_db"),
        ("resources", "shop_default"),
        ("resources", "shop_site"),
        ("resources", "No volumes"),
    ] {
        browser.get(&format!("/ui/stacks/shop?tab={tab}")).await.expect(200, &[text]);
    }
    browser.preview(EDIT, FILE).await.expect(200, &["Nothing would change"]);
    browser.preview(NEW, FILE).await.expect(409, &["already exists"]);
}

#[tokio::test]
async fn plan_shows_changes_and_removals() {
    let browser = Browser::with_stack().await;
    let text = FILE.replace("web:1", "web:2").replace("  db:", "  cache:\n    depends_on: [web]");
    let expected = ["+ image: web:2", "will be removed:</b> shop_db", "+   cache:"];
    let plan = browser.preview(EDIT, &text).await.expect(200, &expected);
    browser.submit_plan(EDIT, &plan, "apply").await.expect(303, &[]);
    browser.fake.run_releases();
    let state = browser.fake.now();
    assert!(state.service_named("shop_db").is_none() && state.service_named("shop_cache").is_some());
}

#[tokio::test]
async fn errors_are_shown_at_their_line_and_keep_the_text() {
    let browser = Browser::start().await;
    let before = browser.fake.now().applied();
    for (line, problem) in [
        ("    imge: a", "did you mean image"),
        ("    env_file: /etc/passwd", "cannot read other files"),
        ("    user: ${HOME}", "has no value"),
        ("    deploy: {labels: {shoal.schedul: x}}", "shoal.schedule"),
        ("secrets: {key: {file: /etc/passwd}}", "Secrets page"),
    ] {
        let text = format!("\nservices:\n  web:\n    image: a\n{line}\n");
        let editor = browser.preview(NEW, &text).await.expect(400, &["Line 5</a>", problem]);
        assert_eq!(editor.text_area(), text);
    }
    assert_eq!(browser.fake.now().applied(), before);
}

#[tokio::test]
async fn conflicting_edit_keeps_the_text_and_changes_nothing() {
    let browser = Browser::with_stack().await;
    let (mine, theirs) = (FILE.replace("web:1", "web:2"), FILE.replace("db:1", "db:2"));
    let plan = browser.preview(EDIT, &mine).await;
    browser.deploy(EDIT, &theirs).await;
    let before = browser.fake.now().applied();
    for action in ["preview", "apply"] {
        let editor = browser
            .submit_plan(EDIT, &plan, action)
            .await
            .expect(409, &["shop was changed after you opened the editor, most recently by "]);
        assert_eq!(editor.text_area(), mine);
        let again = [("do", "preview"), ("base", &editor.hidden("base")), ("text", &mine)];
        browser.post(EDIT, &again).await.expect(200, &["- image: db:2"]);
    }
    assert_eq!(browser.fake.now().applied(), before);
}

#[tokio::test]
async fn unavailable_cluster_keeps_the_text() {
    let browser = Browser::with_stack().await;
    let plan = browser.preview(EDIT, &FILE.replace("web:1", "web:2")).await;
    browser.fake.faults(|faults| faults.no_leader = true);
    let editor = browser.submit_plan(EDIT, &plan, "apply").await.expect(503, &[]);
    assert!(editor.text_area().contains("web:2"));
}

#[tokio::test]
async fn editor_reports_changes_made_elsewhere_and_generates_a_file() {
    let browser = Browser::start().await;
    browser.deploy(NEW, &FILE.replace("image: web:1", "image: web:1\n    deploy: {replicas: 2}")).await;
    browser.scale("shop_web", 3).await;
    browser.get(EDIT).await.expect(200, &["out of date", "elsewhere: web."]);
    let editor = browser
        .get(&format!("{EDIT}?from=services"))
        .await
        .expect(200, &["generated from the running services", "replicas: 3"]);
    assert!(!editor.text.contains("Add these settings"), "{}", editor.text);
    browser.preview(EDIT, &editor.text_area()).await.expect(200, &["Nothing would change"]);
}

#[tokio::test]
async fn configs_of_releases_are_kept_and_removal_leaves_nothing() {
    let browser = Browser::with_stack().await;
    for content in ["two", "three", "four"] {
        browser.deploy(EDIT, &FILE.replace("one", content)).await;
    }
    assert_eq!(
        browser.content_names(ContentKind::Config),
        ["shop_site", "shop_site.2", "shop_site.3", "shop_site.4"]
    );
    browser.post("/ui/stacks/shop", &[("do", "remove")]).await.expect(303, &[]);
    assert!(browser.content_names(ContentKind::Config).is_empty());
    browser.get("/ui/stacks/shop").await.expect(404, &[]);
}

#[tokio::test]
async fn secret_is_created_and_rotated_but_never_shown() {
    let browser = Browser::start().await;
    let create = [("do", "create"), ("stack", "shop"), ("name", "key"), ("data", "hunter2\nx")];
    browser.post("/ui/secrets", &create).await.expect(303, &[]);
    browser.post("/ui/secrets", &create).await.expect(409, &[]);
    assert_eq!(browser.fake.now().contents(ContentKind::Secret).next().unwrap().spec.data.0, b"hunter2\nx");
    let file =
        "services: {web: {image: a, secrets: [key]}}\nsecrets: {key: {external: true, name: shop_key}}";
    browser
        .preview(NEW, &file.replace(", name: shop_key", ""))
        .await
        .expect(400, &["Line 2</a>", "add `name: shop_key`"]);
    browser
        .preview(NEW, &file.replace("shop_key", "other"))
        .await
        .expect(400, &["create it on the Secrets page"]);
    browser.deploy(NEW, file).await;

    let path = "/ui/secrets/shop_key";
    let page = browser.get(path).await.expect(200, &["shop_web"]);
    assert_eq!(page.text_area(), "");
    let update = [("do", "update"), ("base", &page.hidden("base")), ("data", "hunter3")];
    browser.post(path, &update).await.expect(303, &[]);
    browser.post(path, &update).await.expect(409, &["someone else created shop_key.2"]);
    let service = browser.object("/services/shop_web").await;
    let granted = &service["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"];
    assert_eq!(*granted, browser.object("/secrets/shop_key.2").await["ID"]);
    for path in ["/ui/secrets", path, "/ui/stacks/shop?tab=resources"] {
        assert!(!browser.get(path).await.expect(200, &["shop_key"]).text.contains("hunter"));
    }
    assert_ne!(browser.post(path, &[("do", "remove")]).await.status, 303, "the secret is in use");
}

#[tokio::test]
async fn deployer_sees_denials_at_their_line() {
    let mut browser = Browser::start().await;
    browser.become_user("deployer", "shop").await;
    let text = FILE.replace("image: db:1", "image: db:1\n    volumes: [/:/host]");
    browser.preview(NEW, &text).await.expect(403, &["Line 8</a>", "the bind mount of / is not allowed"]);
    let text = FILE.replace("image: db:1", "image: db:1\n    privileged: true");
    browser.preview(NEW, &text).await.expect(200, &["Line 8: services.db.privileged: ignored"]);
    browser.deploy(NEW, FILE).await;
    browser.deploy(EDIT, &FILE.replace("one", "two")).await;
    let editor = browser.post(NEW, &[("do", "preview"), ("name", "other"), ("text", FILE)]).await;
    assert_eq!(editor.expect(403, &["only its own objects"]).text_area(), FILE);
    browser.post("/ui/stacks/shop", &[("do", "remove")]).await.expect(303, &[]);
}

/// A deployer could hide a setting in the saved file, and wait for an administrator's next edit.
#[tokio::test]
async fn administrator_cannot_deploy_more_from_the_file_of_a_tenant_than_its_deployer() {
    let mut browser = Browser::start().await;
    browser.become_user("deployer", "shop").await;
    browser.deploy(NEW, FILE).await;
    browser.authorization.clear();
    browser.deploy(EDIT, &FILE.replace("web:1", "web:2")).await;
    assert!(browser.server.call("DELETE", "/shoal/v1/users/deployer", "").await.status < 300);
    let foreign = json!({"Name": "blog_site", "Data": "YQ=="}).to_string();
    assert_eq!(browser.server.call("POST", "/configs/create", &foreign).await.status, 201);
    for (old, new, reason) in [
        ("image: db:1", "image: db:1\n    volumes: [/:/host]", "the bind mount of / is not allowed"),
        ("{content: one}", "{external: true, name: blog_site}", "missing grant config:blog_site"),
        ("{content: one}", "{content: one, name: wiki_site}", "belongs to a tenant"),
    ] {
        let text = FILE.replace(old, new);
        assert_eq!(browser.preview(EDIT, &text).await.expect(403, &[reason]).text_area(), text);
    }
}

#[test]
fn carriage_return_is_read_as_a_line_break() {
    // The quoted string needs a correction, which must find its line.
    let file =
        "services:\n  web:\n    image: a\r    x-a: \"\n         '\nx\"\r    x-b: |\n    volumes: [/:/a] #'\n";
    let project = |text: &str| {
        let mut loaded = shoal_stack::compose::load_untrusted(text).unwrap();
        shoal_stack::compose::project(&mut loaded, "shop", &Default::default())
            .unwrap()
            .services
            .remove(0)
            .spec
    };
    assert_eq!(project(file), project(&file.replace('\r', "\n")));
}

#[tokio::test]
async fn rotation_skips_a_matching_name_in_another_stack() {
    let browser = Browser::start().await;
    for (stack, name, labels) in [
        ("shop", "shop_admin_key.2", json!({STACK_LABEL: "shop", "shoal.rotated-by": "update"})),
        ("shop_admin", "shop_admin_key.3", json!({STACK_LABEL: "shop_admin", "shoal.rotated-by": "stack"})),
    ] {
        let secret = json!({"Name": name, "Labels": labels, "Data": STANDARD.encode(name)});
        let id =
            browser.server.call("POST", "/secrets/create", &secret.to_string()).await.json()["ID"].take();
        let grant = json!({"SecretID": id, "SecretName": name, "File": {"Name": "key"}});
        let task = json!({"ContainerSpec": {"Image": "a", "Secrets": [grant]}});
        let service = json!({"Name": format!("{stack}_web"), "TaskTemplate": task});
        assert_eq!(browser.server.call("POST", "/services/create", &service.to_string()).await.status, 201);
    }
    let path = "/ui/secrets/shop_admin_key";
    let base = browser.get(path).await.hidden("base");
    browser.post(path, &[("do", "update"), ("base", &base), ("data", "new")]).await.expect(303, &[]);
    for (service, secret) in [("shop_web", "shop_admin_key.2"), ("shop_admin_web", "shop_admin_key.4")] {
        let state = browser.fake.now();
        assert_eq!(state.service_named(service).unwrap().spec.task.container.grants[0].name, secret);
    }
}

#[tokio::test]
async fn other_users_can_neither_read_nor_change_a_stack() {
    let mut browser = Browser::start().await;
    browser.deploy(NEW, &FILE.replace("one", "hunter2")).await;
    let plan = browser.preview(EDIT, FILE).await;
    // For a deployer, the stack does not exist.
    for (role, stacks, shown, denied) in [("viewer", "", 200, 403), ("deployer", "other", 404, 404)] {
        browser.become_user(role, stacks).await;
        for path in ["stacks/shop", "configs/shop_site", "stacks/shop?tab=history"] {
            let page = browser.get(&format!("/ui/{path}")).await.expect(shown, &[]).text;
            assert!(!page.contains("hunter2") && !page.contains("Remove"), "{path}: {page}");
        }
        browser.get(EDIT).await.expect(denied, &[]);
        let before = browser.fake.now();
        let disguised = [("do", "apply"), ("name", "other"), ("plan", &plan.hidden("plan"))];
        for attempt in [
            browser.submit_plan(EDIT, &plan, "apply").await,
            // The API checks the plan's own changes, whichever stack the form names.
            browser.post(NEW, &disguised).await,
            browser.post("/ui/configs/shop_site", &[("do", "remove")]).await,
        ] {
            assert!(matches!(attempt.status, 403 | 404 | 409), "{role}: {attempt:?}");
        }
        browser.post("/ui/stacks/shop", &[("do", "remove")]).await;
        let after = browser.fake.now();
        assert!(after.services().eq(before.services()), "{role}");
        assert!(after.contents(ContentKind::Config).eq(before.contents(ContentKind::Config)), "{role}");
    }
}

#[tokio::test]
async fn draft_is_bound_to_user_and_stack() {
    let mut browser = Browser::start().await;
    browser.become_user("deployer", "shop").await;
    browser.get(NEW).await.expect(200, &[r#"data-draft="_new" data-user="deployer">"#]);
    browser.deploy(NEW, FILE).await;
    browser
        .preview(EDIT, "x")
        .await
        .expect(400, &[r#"data-draft="shop" data-user="deployer" data-submitted>"#]);
}

#[tokio::test]
async fn conflict_names_the_last_author() {
    let mut browser = Browser::start().await;
    browser.deploy(NEW, FILE).await;
    let plan = browser.preview(EDIT, FILE).await;
    browser.become_user("deployer", "shop").await;
    browser.post("/ui/services/shop_db", &[("do", "remove")]).await.expect(303, &[]);
    // Removals are in the cluster's history, which a deployer does not see.
    browser.submit_plan(EDIT, &plan, "apply").await.expect(409, &["was changed after"]);
    browser.authorization.clear();
    browser.submit_plan(EDIT, &plan, "apply").await.expect(409, &["most recently by deployer on host1."]);
}

#[tokio::test]
async fn plan_shows_units_and_network_names() {
    let browser = Browser::with_stack().await;
    let settings = "image: db:1\n    networks: [back]\n    healthcheck: {test: 'true', interval: 5s}\n    \
                    deploy: {resources: {limits: {memory: 64M}}}";
    let text = FILE.replace("image: db:1", settings) + "networks: {back: {}}";
    let expected =
        ["+ healthcheck.interval: 5s", "memory: 64 MB", "- networks: shop_default", "+ networks: shop_back"];
    browser.preview(EDIT, &text).await.expect(200, &expected);
}

#[tokio::test]
async fn scheduled_job_neither_hides_the_status_nor_outdates_the_file() {
    let browser = Browser::start().await;
    let job = "  cron:\n    image: a\n    deploy: {mode: replicated-job, labels: {shoal.schedule: '0 0 1 1 *'}}\n  db:";
    browser.deploy(NEW, &FILE.replace("  db:", job)).await;
    assert!(!browser.get("/ui/stacks").await.expect(200, &[">running<"]).text.contains(">scheduled<"));
    browser.post("/ui/jobs/shop_cron", &[("do", "restart")]).await.expect(303, &[]);
    let editor = browser.get(EDIT).await.expect(200, &[]);
    assert!(!editor.text.contains("out of date"), "{}", editor.text);

    browser.fake.apply(vec![Write::JobRerun(browser.fake.now().service_named("shop_cron").unwrap().id)]);
    assert_eq!(browser.get(EDIT).await.hidden("base"), editor.hidden("base"));
}

#[tokio::test]
async fn stack_page_resolves_a_waiting_update_and_links_to_the_failed_task() {
    let mut browser = Browser::with_stack().await;
    browser.update("shop_web", |spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("web:2")).await;
    browser.fake.disable_reconciling();
    let state = browser.fake.now();
    let web = state.service_named("shop_web").unwrap();
    let old = state.tasks_of_service(web.id).find(|task| task.is_live()).unwrap();
    let canary =
        Task::new(TaskId::from_u128(1 << 64), web.id, "shop_web", old.slot, Arc::clone(&web.spec.task));
    let (id, page) = (canary.id, "/ui/stacks/shop");
    browser.fake.apply(vec![Write::TaskCreate(canary.into())]);
    browser.set_update("shop_web", UpdateState::AwaitsPromotion(Promotion::Step { step: 1, steps: 1 }));
    let waiting =
        browser.get(page).await.expect(200, &[">Promote<", ">Roll back<", " of 1 tasks up to date"]);
    assert!(!waiting.text.contains("shoal service approve"));

    let failed = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    browser.fake.apply(vec![Write::TaskStatus(id, failed)]);
    browser.set_update("shop_web", UpdateState::Paused(UpdateFailure::TaskFailed(id)));
    browser.get(page).await.expect(200, &[&format!(r#"href="/ui/tasks/{id}">Logs"#)]);
    let rollback = [("do", "rollback"), ("name", "shop_web")];
    browser.become_user("viewer", "").await;
    assert!(!browser.post(page, &rollback).await.expect(403, &[]).text.contains("Roll back"));
    browser.become_user("deployer", "shop").await;
    browser.post(page, &rollback).await.expect(303, &[]);
    assert_eq!(browser.fake.now().service_named("shop_web").unwrap().spec.task.container.image, "web:1");
    assert!(!browser.get("/ui/services/shop_web?tab=revisions").await.text.contains("has not been updated"));
}
