//! Tests for login, and for what each role can see and do.

use std::sync::Arc;

use serde_json::json;
use shoal_model::{ContainerStatus, TaskState, TaskStatus};
use shoal_state::store::Write;

use super::fake::Fake;
use super::harness::Server;
use super::pages::{listen, next, text};
use super::start;

/// Occurs in every value that a viewer must not see.
const CONFIDENTIAL: &str = "hunter2";
const TABS: [&str; 6] = ["tasks", "logs", "metrics", "configuration", "revisions", "settings"];

async fn post(server: &Server, path: &str, body: serde_json::Value) -> serde_json::Value {
    let reply = server.call("POST", path, &body.to_string()).await;
    assert!(reply.status < 300, "{path}: {}", text(&reply));
    reply.json()
}

/// Starts a cluster with the service `shop_web`, whose current and previous specs are confidential.
async fn cluster() -> (Arc<Fake>, Server) {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    post(&server, "/shoal/v1/remote", json!({ "Port": port })).await;
    let spec = |revision: u32| {
        let value = format!("{CONFIDENTIAL}-{revision}");
        json!({
            "Name": "shop_web",
            "Labels": {
                "com.docker.stack.namespace": "shop",
                "shoal.heal.webhook": format!("https://chat.example/{value}"),
            },
            "TaskTemplate": {
                "ContainerSpec": { "Image": "i", "Env": [format!("PASSWORD={value}")] },
                "Networks": [{ "Target": "none" }],
                "LogDriver": { "Name": "splunk", "Options": { "splunk-token": value } },
            },
        })
    };
    post(&server, "/services/create", spec(1)).await;
    let version = fake.now().service_named("shop_web").unwrap().meta.spec_version;
    post(&server, &format!("/services/shop_web/update?version={version}"), spec(2)).await;
    (fake, server)
}

/// Creates a user and returns its token. A user with `stacks` is a deployer, and otherwise a viewer.
async fn token(server: &Server, name: &str, stacks: &[&str]) -> String {
    let role = if stacks.is_empty() { "viewer" } else { "deployer" };
    let created =
        post(server, "/shoal/v1/users", json!({ "Name": name, "Role": role, "Stacks": stacks })).await;
    created["Token"].as_str().unwrap().to_owned()
}

/// Creates a user and returns the header that authenticates it.
async fn user(server: &Server, name: &str, stacks: &[&str]) -> String {
    format!("Authorization: Bearer {}\r\n", token(server, name, stacks).await)
}

#[tokio::test]
async fn confidential_values_are_shown_only_to_deployers_of_the_stack() {
    let (fake, server) = cluster().await;
    let mut paths = ["", "services", "jobs", "map", "events", "networks", "nodes/host1", "search"]
        .map(String::from)
        .to_vec();
    paths.extend(TABS.map(|tab| format!("services/shop_web?tab={tab}")));
    paths.push("charts?service=shop_web".into());
    for (name, stacks, expected) in [("vera", &[][..], 0), ("dana", &["shop"], 2)] {
        if expected > 0 {
            // A tenant cannot have this log driver.
            for revision in [3, 4] {
                let mut service = server.call("GET", "/services/shop_web", "").await.json();
                let task = &mut service["Spec"]["TaskTemplate"];
                task["LogDriver"].take();
                task["ContainerSpec"]["Env"][0] = format!("PASSWORD={CONFIDENTIAL}-{revision}").into();
                let path = format!("/services/shop_web/update?version={}", service["Version"]["Index"]);
                post(&server, &path, service["Spec"].take()).await;
            }
            let tenant =
                json!({"Name": "shop", "StacksAdd": stacks, "GrantsAdd": ["label:shoal.heal.webhook"]});
            post(&server, "/shoal/v1/tenants", tenant).await;
        }
        let task = fake.now().tasks().next().unwrap().id;
        let paths = [&paths[..], &[format!("tasks/{task}"), format!("tasks/{task}?tab=details")]].concat();
        let user = user(&server, name, stacks).await;
        let mut revealing = Vec::new();
        for path in &paths {
            let page = server.request_with("GET", &format!("/ui/{path}"), &user, "").await;
            assert_eq!(page.status, 200, "{name}: {path}");
            revealing.extend(text(&page).contains(CONFIDENTIAL).then_some(path));
        }
        assert_eq!(revealing.len(), expected, "{name}: {revealing:?}");
        let mut live = listen(&server, "/ui/live?of=/ui/services/shop_web%3Ftab=configuration", &user).await;
        let patch = next(&mut live, "patch").await.to_string();
        assert!(
            patch.contains("PASSWORD") && patch.contains(CONFIDENTIAL) == (expected > 0),
            "{name}: {patch}"
        );
    }
}

#[tokio::test]
async fn viewer_gets_no_buttons_and_its_actions_are_denied() {
    let (fake, server) = cluster().await;
    let viewer = user(&server, "vera", &[]).await;
    for path in ["/ui/services/shop_web?tab=settings", "/ui/nodes/host1"] {
        let page = text(&server.request_with("GET", path, &viewer, "").await);
        assert!(!page.contains("name=\"do\"") && !page.contains("/ui/users"), "{page}");
    }
    let events = text(&server.request_with("GET", "/ui/events", &viewer, "").await);
    assert!(events.contains("shop_web") && !events.contains("created user"), "{events}");
    let specs = || {
        let state = fake.now();
        (
            state.service_named("shop_web").map(|it| it.spec.clone()),
            state.nodes().next().unwrap().spec.clone(),
        )
    };
    let before = specs();
    let actions = ["scale&replicas=9", "image&image=i", "restart", "rollback", "remove"];
    for (path, action) in
        actions.map(|it| ("services/shop_web", it)).into_iter().chain([("nodes/host1", "drain")])
    {
        let denied =
            server.request_with("POST", &format!("/ui/{path}"), &viewer, &format!("do={action}")).await;
        let page = text(&denied);
        assert!(denied.status == 403 && page.contains("missing permission"), "{action}: {page}");
        assert!(!page.contains(CONFIDENTIAL), "{action}: {page}");
    }
    assert_eq!(specs(), before);
}

#[tokio::test]
async fn pages_of_a_deployer_have_nothing_of_other_owners() {
    let (fake, server) = cluster().await;
    let deployer = user(&server, "bob", &["blog"]).await;
    user(&server, "sam", &["shop2"]).await;
    for stack in ["blog", "shop2"] {
        let (name, labels) = (format!("{stack}_a"), json!({ "com.docker.stack.namespace": stack }));
        post(&server, "/networks/create", json!({ "Name": name, "Driver": "overlay" })).await;
        post(&server, "/secrets/create", json!({ "Name": name, "Data": "YQ==" })).await;
        post(&server, "/configs/create", json!({ "Name": name, "Data": "YQ==" })).await;
        let task = json!({ "ContainerSpec": { "Image": "i" }, "Networks": [{ "Target": name }] });
        post(&server, "/services/create", json!({ "Name": name, "Labels": labels, "TaskTemplate": task }))
            .await;
    }
    let get = async |path: &str| server.request_with("GET", &format!("/ui/{path}"), &deployer, "").await;
    let listing =
        ["services", "stacks", "networks", "secrets", "configs", "nodes/host1", "tenants", "search"];
    let others = ["", "map", "events", "jobs", "containers", "nodes", "volumes", "audit"];
    for path in listing.into_iter().chain(others) {
        let reply = get(path).await;
        let page = text(&reply);
        assert!(reply.status == 200 && !page.contains("shop"), "{path}: {page}");
        assert!(page.contains("blog") || !listing.contains(&path), "{path}: {page}");
    }
    let task = fake.now().tasks().find(|task| &*task.service_name == "shop_web").unwrap().id;
    let of_task = [format!("tasks/{task}"), format!("shell?task={task}")];
    let named =
        ["services/shop_web", "stacks/shop2", "logs?service=shop_web", "logs/download?service=shop_web"];
    for path in of_task.iter().map(String::as_str).chain(named) {
        assert_eq!(get(path).await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn shells_and_channels_belong_to_the_user_who_opened_them() {
    let (fake, server) = cluster().await;
    fake.disable_reconciling();
    let task = fake.now().tasks().find(|task| task.is_live()).unwrap().id;
    let container = Some(ContainerStatus { container_id: "c0ffee".into(), ..ContainerStatus::default() });
    let status = TaskStatus { state: TaskState::Running, container, ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(task, status)]);
    let (viewer, path) = (user(&server, "vera", &[]).await, format!("/ui/shell?task={task}"));
    assert_eq!(server.request_with("GET", &path, &viewer, "").await.status, 403);

    let (mut shell, mut channel) =
        (listen(&server, &path, "").await, listen(&server, "/ui/streams", "").await);
    let keys = format!("/ui/shell?id={}", next(&mut shell, "shell").await.as_str().unwrap());
    let subscription =
        format!("/ui/streams?key=1&channel={}", next(&mut channel, "channel").await.as_str().unwrap());
    for (path, status) in [(keys, 404), (subscription, 409)] {
        assert_eq!(server.request_with("POST", &path, &viewer, "").await.status, status, "{path}");
        assert_eq!(server.call("POST", &path, "").await.status, 204, "{path}");
    }
}

#[tokio::test]
async fn login_starts_a_session_and_logout_ends_it() {
    let (_, server) = cluster().await;
    let token = token(&server, "vera", &[]).await;
    let log_in = async |token: &str| {
        server.request_with("POST", "/ui/login?next=/ui/nodes", "", &format!("do=login&token={token}")).await
    };
    let rejected = log_in("shoal_wrong").await;
    let page = text(&rejected);
    assert!(
        rejected.status == 401 && page.contains("aria-invalid") && !page.contains("shoal_wrong"),
        "{page}"
    );

    let accepted = log_in(&token).await;
    assert_eq!(accepted.header("location").as_deref(), Some("/ui/nodes"));
    let cookie = format!("Cookie: {}\r\n", accepted.header("set-cookie").unwrap().split(';').next().unwrap());
    let is_logged_in =
        async || text(&server.request_with("GET", "/ui/", &cookie, "").await).contains("<b>vera</b>");
    assert!(is_logged_in().await);
    assert_eq!(server.request_with("POST", "/ui/logout", &cookie, "").await.status, 303);
    assert!(!is_logged_in().await);
}
