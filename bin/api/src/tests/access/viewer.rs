//! Tests that confidential values are hidden from those who may not deploy their stack.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::{ContainerStatus, PinCause, PinChange, TaskStatus, VolumeCopy, VolumeScope};
use shoal_state::protection::{CommandExit, Failure, ProtectionWrite, Work, WorkChange};
use shoal_state::store::Write;

use super::{ROOT, Team, assert_denied, call, content, service, with};
use crate::tests::fake::OWN;
use crate::tests::harness::Server;
use crate::tests::proxying::MockEngine;

fn confidential_service(stack: &str) -> Value {
    let options = json!({"password": "hunter2"});
    let mount = json!({"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"DriverConfig": {"Options": options}}});
    let container = json!({"Env": ["PASSWORD=hunter2"], "Mounts": [mount]});
    let task = json!({"ContainerSpec": container, "LogDriver": {"Name": "splunk", "Options": options}});
    with(
        service(stack, "db"),
        json!({"Labels": {"shoal.heal.webhook": "https://example.com/hunter2"}, "TaskTemplate": task}),
    )
}

fn reveals(body: &[u8]) -> bool {
    ["hunter2", "aHVudGVyMg", "SWMTKN"].iter().any(|secret| String::from_utf8_lossy(body).contains(secret))
}

#[tokio::test]
async fn confidential_values_are_visible_only_to_deployers_of_their_stack() {
    let team = Team::new().await;
    team.create(ROOT, "services", &confidential_service("blog")).await;
    team.create(ROOT, "configs", &content("blog", "settings")).await;
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(ROOT, "/services/blog_db", "", restart).await.status, 200);
    let task = format!("/tasks/{}", team.fake.now().tasks().next().unwrap().id);
    for path in [
        "/services",
        "/services/blog_db?insertDefaults=1",
        "/tasks",
        &task,
        "/configs",
        "/configs/blog_settings",
        "/swarm",
    ] {
        assert!(reveals(&team.get(&team.administrator, path).await.body), "{path}");
        let reply = team.get(&team.viewer, path).await;
        assert!(reply.status == 200 && !reveals(&reply.body), "{path}: {}", reply.json());
        assert!(!reveals(&team.get(&team.deployer, path).await.body), "{path}");
        let calls = json!({"Calls": [{"Method": "GET", "Path": path}]});
        assert!(!reveals(&team.call(&team.deployer, "POST", "/shoal/v1/plan", &calls).await.body), "{path}");
    }
    let shown = team.get(&team.viewer, "/services/blog_db").await.json();
    assert_eq!(shown["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"], json!(["PASSWORD=<hidden>"]));

    let own = json!({"TaskTemplate": {"ContainerSpec": {"Env": ["PASSWORD=hunter2"]}}});
    team.create(ROOT, "services", &with(service("shop", "db"), own)).await;
    team.create(ROOT, "configs", &content("shop", "settings")).await;
    for path in ["/services/shop_db", "/tasks", "/configs/shop_settings"] {
        assert!(reveals(&team.get(&team.deployer, path).await.body), "{path}");
    }
}

#[tokio::test]
async fn update_does_not_confirm_a_guessed_value() {
    let team = Team::new().await;
    team.create(ROOT, "services", &confidential_service("blog")).await;
    team.create(ROOT, "secrets", &content("blog", "key")).await;
    assert_eq!(team.update(&team.deployer, "/services/blog_db", "", |_| {}).await.status, 404);
    for guess in ["aHVudGVyMg==", "eA=="] {
        let reply =
            team.update(&team.deployer, "/secrets/blog_key", "", |spec| spec["Data"] = guess.into()).await;
        assert_eq!(reply.status, 404);
    }
}

#[tokio::test]
async fn label_filter_does_not_confirm_a_guessed_value() {
    let team = Team::new().await;
    team.create(ROOT, "services", &confidential_service("blog")).await;
    let filters = json!({"label": ["shoal.heal.webhook=https://example.com/hunter2"]});
    for list in ["services", "tasks"] {
        let path = format!("/{list}?filters={}", crate::http::query::escape(&filters.to_string()));
        for (token, matches) in [(&team.administrator, 1), (&team.viewer, 0)] {
            assert_eq!(team.get(token, &path).await.json().as_array().unwrap().len(), matches, "{list}");
        }
    }
}

#[tokio::test]
async fn health_check_output_is_visible_only_to_deployers_of_its_stack() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    team.fake.set_engine(OWN, &engine.socket());
    team.create(ROOT, "services", &service("shop", "web")).await;
    let (task, id) = (team.fake.now().tasks().next().unwrap().clone(), "c".repeat(64));
    let container = Some(ContainerStatus { container_id: id.clone(), ..ContainerStatus::default() });
    team.fake.apply(vec![Write::TaskStatus(task.id, TaskStatus { container, ..task.status.clone() })]);
    for (token, name, is_visible) in [(&team.deployer, "shop_web.1", true), (&team.viewer, "c", false)] {
        let body = json!({"Id": id, "State": {"Health": {"Log": [{"Output": "hunter2"}]}}}).to_string();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let path = format!("/containers/{name}/json");
        let inspect = call(&server, token, "GET", &path, &Value::Null);
        let (reply, _) = tokio::join!(inspect, engine.respond(&response));
        assert_eq!((reply.status, reveals(&reply.body)), (200, is_visible), "{name}");
    }
}

#[tokio::test]
async fn engine_responses_are_redacted() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let of_run = json!({"com.docker.swarm.service.id": "removed"});
    let list = json!([{"Command": "visible"}, {"Command": "login hunter2", "Labels": of_run}]);
    let container = json!({
        "Id": "visible",
        "Args": ["hunter2"],
        "Config": {"Env": ["A=hunter2"], "Cmd": ["login", "hunter2"], "Labels": of_run},
        "HostConfig": {"LogConfig": {"Config": {"token": "hunter2"}}},
        "State": {"Error": "failed to mount: password=hunter2", "Health": {"Log": [{"Output": "hunter2"}]}},
    });
    let volumes = json!({"Volumes": [{"Name": "visible", "Options": {"o": "password=hunter2"}}]});
    let events = "{\"Action\":\"exec_start: login hunter2\"}\n{\"Action\":\"visible\"}\n".to_owned();
    for (path, body) in [
        ("/containers/c/json", container.to_string()),
        ("/containers/json", list.to_string()),
        ("/volumes", volumes.to_string()),
        ("/events", events),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let (reply, request) =
            tokio::join!(call(&server, &team.viewer, "GET", path, &Value::Null), engine.respond(&response));
        let text = String::from_utf8_lossy(&reply.body);
        assert!(text.contains("visible") && !reveals(&reply.body), "{path}: {text}");
        assert!(!request.contains(&team.viewer), "the engine received the token");
    }
    assert_denied(
        &call(&server, &team.viewer, "GET", "/containers/c/logs?details=1&details=0", &Value::Null).await,
        &[],
    );
}

#[tokio::test]
async fn deployer_reads_only_the_logs_of_its_stacks() {
    let team = Team::new().await;
    team.fake.set_engine(OWN, "/nonexistent".as_ref());
    for stack in ["shop", "blog"] {
        team.create(ROOT, "services", &service(stack, "web")).await;
    }
    for path in ["/services/blog_web/logs", "/tasks/blog_web.1/logs", "/containers/blog_web.1/logs"] {
        assert_eq!(team.get(&team.deployer, &format!("{path}?stdout=1")).await.status, 404, "{path}");
    }
    assert_eq!(team.get(&team.deployer, "/services/shop_web/logs?stdout=1").await.status, 200);
    assert_eq!(team.get(&team.viewer, "/services/blog_web/logs?stdout=1").await.status, 200);
}

#[tokio::test]
async fn history_does_not_reveal_other_users() {
    let team = Team::new().await;
    let names_user =
        async |token| team.get(token, "/shoal/v1/history").await.json().to_string().contains("user dan");
    assert!(names_user(&team.administrator).await && !names_user(&team.viewer).await);
}

#[tokio::test]
async fn output_of_a_backup_command_is_visible_only_to_its_owner() {
    let team = Team::new().await;
    let copy = VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None };
    let added = vec![("shop_data".to_owned(), copy)];
    team.fake.apply(vec![Write::NodeVolumes { node: OWN, added, removed: Vec::new() }]);
    let container = json!({"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/d"}]});
    let db =
        json!({"Labels": {"shoal.volume.backup": "daily"}, "TaskTemplate": {"ContainerSpec": container}});
    team.create(ROOT, "services", &with(service("shop", "db"), db)).await;
    let pin = PinChange {
        volume: "shop_data".into(),
        service: "shop_db".into(),
        from: None,
        to: Some(OWN),
        cause: PinCause::Placement,
    };
    team.fake.apply(vec![Write::VolumePin(Box::new(pin))]);

    let (destination, key) = Default::default();
    let message = CommandExit { code: 7, output: "hunter2".into() }.to_string();
    team.fake.apply(vec![
        ProtectionWrite::SetDestination { destination, key, verify_interval: Duration::from_secs(60) }.into(),
        Work::Backup("shop_data".into()).write(WorkChange::Failed(Failure { message, is_disk_fault: false })),
    ]);

    for path in ["/shoal/v1/volumes", "/shoal/v1/volumes/shop_data", "/shoal/v1/overview"] {
        let seen = team.get(&team.viewer, path).await.json().to_string();
        assert!(seen.contains("exited with code 7") && !reveals(seen.as_bytes()), "{path}: {seen}");
    }
    for user in [&team.deployer, &team.administrator] {
        assert!(reveals(&team.get(user, "/shoal/v1/volumes/shop_data").await.body));
    }
}
