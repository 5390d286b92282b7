//! Dashboard tests: escaping of untrusted text, cross-site protection, forms and live updates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_api::extension::{Buffered, escape};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, ContainerId, ContainerStatus, NodeCondition, NodeId, NodeState,
    NodeStatus, PortConfig, PortMode, Role, ScaleStatus, Slot, StopRecord, Task, TaskId, TaskState,
    TaskStatus, Timestamp, UpdateState, UpdateStatus,
};
use shoal_state::store::{ContainerChange, Write};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};
use super::start;

const HOSTILE: &str = "<script>alert(1)</script>\"'&";

async fn create(server: &Server, name: &str, replicas: u64) {
    let task = json!({ "ContainerSpec": { "Image": "i" } });
    let spec =
        json!({ "Name": name, "TaskTemplate": task, "Mode": { "Replicated": { "Replicas": replicas } } });
    let created = server.call("POST", "/services/create", &spec.to_string()).await;
    assert_eq!(created.status, 201, "{created:?}");
}

pub(super) fn text(reply: &Reply) -> String {
    String::from_utf8(reply.body.clone()).unwrap()
}

#[tokio::test]
async fn shell_is_started_by_post_only() {
    let fake = Fake::manager();
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("engine.sock");
    let engine = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    engine.set_nonblocking(true).unwrap();
    // A server with an engine would call it to look up the image.
    create(&start(&fake, None).await, "web", 1).await;
    let server = start(&fake, Some(&socket)).await;
    let task = Task::clone(fake.now().tasks().next().unwrap());
    let container = Some(ContainerStatus { container_id: "c0ffee".into(), ..ContainerStatus::default() });
    fake.apply(vec![Write::TaskStatus(task.id, TaskStatus { container, ..task.status })]);
    let path = format!("/ui/shell?task={}", task.id);
    assert_eq!(server.request_with("GET", &path, "Sec-Fetch-Site: same-site\r\n", "").await.status, 403);

    let mut stream = server.connect().await;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n").as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let id = loop {
        if let Some(id) = lines.next_line().await.unwrap().unwrap().strip_prefix("data: ") {
            break id.trim_matches('"').to_owned();
        }
    };
    let keys = format!("/ui/shell?id={id}");
    assert_eq!(server.request_with("POST", &keys, "Sec-Fetch-Site: same-site\r\n", "").await.status, 403);
    assert!(engine.accept().is_err(), "the engine was called without a valid POST");
}

#[tokio::test]
async fn untrusted_text_is_escaped_on_every_page() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(2), HOSTILE, Role::Worker, NodeState::Down);
    let server = start(&fake, None).await;
    create(&server, "web", 2).await;
    let state = fake.now();
    let task = state.tasks().next().unwrap();
    let status = TaskStatus { state: TaskState::Failed, error: HOSTILE.into(), ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(task.id, status)]);
    fake.disable_reconciling();
    let container = ClusterContainer {
        id: ContainerId::from_u128(1),
        name: HOSTILE.into(),
        spec: Arc::new(ClusterContainerSpec { image: HOSTILE.into(), ..ClusterContainerSpec::default() }),
        ports: vec![PortConfig { target_port: 80, ..PortConfig::default() }],
        ..ClusterContainer::default()
    };
    let changes = [
        ContainerChange::Create(Box::new(container.clone())),
        ContainerChange::Assign(OWN),
        ContainerChange::Wait(HOSTILE.into()),
    ];
    fake.apply(changes.map(|change| change.to(&container)).into());
    for path in ["containers", "nodes/host1?tab=containers"] {
        let html = text(&server.call("GET", &format!("/ui/{path}"), "").await);
        assert!(
            html.contains(&format!("containers-{}", container.id)),
            "{path} should list the container: {html}"
        );
    }
    for path in [
        "",
        "containers",
        "containers?q=%22%3E%3Cscript%3E",
        "map",
        "services",
        "services/web",
        "services/web?tab=logs&q=%22%3E%3Cscript%3E",
        "services/web?tab=configuration",
        "services/web?sort=%3Cscript%3E&%3Cscript%3E=%22%3E%3Cscript%3E",
        &format!("tasks/{}", task.id),
        "nodes",
        "nodes/host1",
        "networks",
        "routes",
        "events",
        "services/%3Cscript%3E",
        "?q=%22%3E%3Cscript%3E",
    ] {
        let page = server.call("GET", &format!("/ui/{path}"), "").await;
        let (status, html) = (page.status, text(&page));
        assert_eq!(
            status,
            if path.contains("%3Cscript%3E") && !path.contains('?') { 404 } else { 200 },
            "{path}: {html}"
        );
        assert!(!html.contains("<script>") && !html.contains("style="), "{path}: {html}");
        let policy = page.header("content-security-policy").unwrap();
        assert!(
            policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe"),
            "{policy}"
        );
    }
}

/// Uses 500 nodes, 200 services and 20,000 tasks. With `--nocapture`, prints the time of each view.
#[tokio::test]
async fn page_sizes_are_bounded_in_large_cluster() {
    let fake = Fake::manager();
    for number in 2..=500 {
        fake.add_node(NodeId::from_u128(number), &format!("host{number}"), Role::Worker, NodeState::Ready);
    }
    let server = start(&fake, None).await;
    for number in 0..200 {
        let spec = json!({
            "Name": format!("service{number}"),
            "Labels": { STACK_LABEL: format!("stack{}", number % 10) },
            "TaskTemplate": { "ContainerSpec": { "Image": "i" } },
            "Mode": { "Replicated": { "Replicas": 0 } },
        });
        assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    }
    // The orchestrator would remove the tasks of services that have no replicas.
    fake.disable_reconciling();
    let state = fake.now();
    let tasks = state.services().enumerate().flat_map(|(at, service)| {
        (0..100u128).map(move |number| {
            let id = TaskId::from_u128((at as u128 + 1) << 32 | number);
            let slot = Slot::Replica(number as u64 + 1);
            let task =
                Task::new(id, service.id, service.spec.name.as_str(), slot, Arc::clone(&service.spec.task));
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let node = NodeId::from_u128((at as u128 * 100 + number) % 500 + 1);
            Write::TaskCreate(Task { node_id: Some(node), status, ..task }.into())
        })
    });
    fake.apply(tasks.collect());
    assert_eq!(fake.now().tasks().len(), 20_000);
    let task = format!("tasks/{}", fake.now().tasks().next().unwrap().id);
    let tabs = ["tasks", "logs", "metrics", "configuration", "revisions", "settings"];
    let tabs = tabs.map(|tab| format!("services/service7?tab={tab}"));
    let lists =
        ["", "services", "services?q=running&sort=-Tasks", "jobs", "containers", "networks", "events"];
    let nodes = ["nodes", "nodes?q=host&sort=CPU&page=7", "nodes/host7", "map", &task];
    let others =
        ["stacks", "stacks/stack3", "stacks/stack3/edit", "volumes", "secrets", "configs", "users", "audit"];
    for path in lists.into_iter().chain(nodes).chain(others).chain(tabs.iter().map(String::as_str)) {
        let started = std::time::Instant::now();
        let page = server.call("GET", &format!("/ui/{path}"), "").await;
        let kilobytes = page.body.len() >> 10;
        println!("{:>5} ms {kilobytes:>4} KB /ui/{path}", started.elapsed().as_millis());
        assert!(
            page.status == 200 && kilobytes <= if path == "map" { 900 } else { 60 },
            "{path}: {kilobytes} KB"
        );
    }
}

#[tokio::test]
async fn search_finds_objects_of_different_kinds() {
    let server = start(&Fake::manager(), None).await;
    create(&server, "shop-web", 0).await;
    create(&server, "blog", 0).await;
    server.call("POST", "/secrets/create", r#"{"Name": "shop-key", "Data": "eA=="}"#).await;
    let page = text(&server.call("GET", "/ui/search?q=SHOP", "").await);
    assert!(page.contains("/ui/services/shop-web") && page.contains("/ui/secrets/shop-key"), "{page}");
    assert!(!page.contains("blog"), "{page}");
}

#[tokio::test]
async fn tables_are_filtered_sorted_and_paginated_by_query() {
    let server = start(&Fake::manager(), None).await;
    for number in 1..=60 {
        create(&server, &format!("web{number}"), 0).await;
    }
    let names = async |query: &str| {
        let page = text(&server.call("GET", &format!("/ui/services?{query}"), "").await);
        let links = page.split("<td><a href=\"/ui/services/web").skip(1);
        links.map(|rest| rest.split('"').next().unwrap().parse().unwrap()).collect::<Vec<u32>>()
    };
    assert_eq!(names("").await, Vec::from_iter(1..=50));
    assert_eq!(names("page=99").await, Vec::from_iter(51..=60));
    assert_eq!(names("q=WEB6+zero&sort=-Name").await, [60, 6]);
    assert!(names("q=nothing").await.is_empty());
}

#[tokio::test]
async fn failed_action_keeps_input_and_shows_error_at_its_field() {
    let server = start(&Fake::manager(), None).await;
    create(&server, "web", 2).await;
    let rejected =
        server.request_with("POST", "/ui/services/web?tab=settings", "", "do=scale&replicas=-7").await;
    let page = text(&rejected);
    assert_eq!(rejected.status, 400);
    assert!(page.contains("aria-invalid=\"true\" autofocus value=\"-7\""), "{page}");
    assert_eq!(page.matches("expected a non-negative integer").count(), 1, "{page}");
}

#[tokio::test]
async fn first_page_with_assets_fits_in_150_kb() {
    let server = start(&Fake::manager(), None).await;
    for number in 0..60 {
        create(&server, &format!("service-{number}"), 2).await;
    }
    let page = server.call("GET", "/ui/", "").await.body.len();
    let total = page + crate::ui::ASSETS.iter().map(|(.., text)| text.len()).sum::<usize>();
    println!("first page with assets: {total} bytes");
    assert!(total <= 150_000, "{total} bytes");
}

#[tokio::test]
async fn forms_apply_actions_and_reject_cross_site_requests() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 2).await;
    let post =
        async |path: &str, headers: &str, form: &str| server.request_with("POST", path, headers, form).await;
    for foreign in ["Origin: https://evil.example\r\n", "Sec-Fetch-Site: cross-site\r\n", "Origin: null\r\n"]
    {
        assert_eq!(post("/ui/services/web", foreign, "do=remove").await.status, 403, "{foreign}");
    }
    for path in ["/services/web", "/containers/x/attach/ws"] {
        let foreign = "Origin: https://evil.example\r\nSec-Fetch-Site: cross-site\r\n";
        assert_eq!(server.request_with("DELETE", path, foreign, "").await.status, 403, "{path}");
    }
    let own = "Origin: https://docker\r\nSec-Fetch-Site: same-origin\r\n";
    let scaled = post("/ui/services/web", own, "do=scale&replicas=5").await;
    assert_eq!((scaled.status, scaled.header("location").as_deref()), (303, Some("/ui/services/web")));
    let web = server.call("GET", "/services/web", "").await.json();
    assert_eq!(web["Spec"]["Mode"]["Replicated"]["Replicas"], 5);
    for (form, expected) in [
        ("do=scale&replicas=many", "replicas: invalid value &#34;many&#34;: expected a non-negative integer"),
        ("do=image&image=", "image: must not be empty"),
        ("do=rollbak", "do: unknown action &#34;rollbak&#34;"),
        ("", "do: unknown action &#34;&#34;"),
    ] {
        let rejected = post("/ui/services/web", own, form).await;
        assert!(rejected.status == 400 && text(&rejected).contains(expected), "{form}: {}", text(&rejected));
    }
    assert_eq!(post("/ui/services/web", own, "do=image&image=i%3A2").await.status, 303);
    assert_eq!(post("/ui/services/web", own, "do=rollback&version=1").await.status, 409);
    assert_eq!(post("/ui/services/web", own, "do=rollback").await.status, 303);
    assert_eq!(post("/ui/services/web", own, "do=restart").await.status, 303);
    let web = server.call("GET", "/services/web", "").await.json();
    let task = &web["Spec"]["TaskTemplate"];
    assert_eq!((&task["ContainerSpec"]["Image"], &task["ForceUpdate"]), (&json!("i"), &json!(1)));
    assert_eq!(post("/ui/nodes/host1", own, "do=drain").await.status, 303);
    assert_eq!(server.call("GET", "/nodes/host1", "").await.json()["Spec"]["Availability"], "drain");
    assert_eq!(
        post("/ui/services/web", own, "do=remove").await.header("location").as_deref(),
        Some("/ui/services")
    );
    assert_eq!(server.call("GET", "/services/web", "").await.status, 404);
}

/// Requests an event stream.
pub(super) async fn listen(server: &Server, url: &str, headers: &str) -> BufReader<UnixStream> {
    let mut stream = server.connect().await;
    stream.write_all(format!("GET {url} HTTP/1.1\r\nHost: d\r\n{headers}\r\n").as_bytes()).await.unwrap();
    BufReader::new(stream)
}

/// Returns the data of the next server-sent event called `name`.
pub(super) async fn next(reader: &mut BufReader<UnixStream>, name: &str) -> Value {
    let next = async {
        let mut found = false;
        loop {
            let mut line = String::new();
            assert_ne!(reader.read_line(&mut line).await.unwrap(), 0, "the stream has ended");
            match line.trim_end().split_once(": ") {
                Some(("event", event)) => found = event == name,
                Some(("data", data)) if found => return serde_json::from_str(data).unwrap(),
                _ => {}
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(10), next).await.expect("timed out waiting for the event")
}

#[tokio::test]
async fn live_stream_patches_only_changed_elements() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 1).await;
    let page = text(&server.call("GET", "/ui/", "").await);
    let live = page.split_once("data-live=\"").unwrap().1.split_once('"').unwrap().0.replace("&#38;", "&");
    let mut reader = listen(&server, &live, "").await;
    // Wait for the keep-alive comment that follows the first render.
    let mut line = String::new();
    while line != ":\n" {
        line.clear();
        reader.read_line(&mut line).await.unwrap();
    }
    create(&server, "db", 1).await;
    let patch = next(&mut reader, "patch").await;
    let id = format!("services-{}", fake.now().service_named("db").unwrap().id);
    assert!(patch["parts"][&id].as_str().unwrap().contains("/ui/services/db"), "{patch}");
    let order = patch["lists"]["services"].as_array().unwrap();
    assert_eq!((order.len(), &order[0]), (2, &json!(id)), "services must be sorted by name");
    let web = format!("services-{}", fake.now().service_named("web").unwrap().id);
    assert!(patch["parts"].get(&web).is_none(), "an unchanged row was sent: {patch}");
}

#[tokio::test]
async fn one_channel_carries_the_streams_of_several_pages() {
    let server = start(&Fake::manager(), None).await;
    create(&server, "web", 1).await;
    let mut reader = listen(&server, "/ui/streams", "").await;
    let channel = next(&mut reader, "channel").await;
    let subscribe = async |channel: &str, key: u32, url: &str| {
        server
            .call("POST", &format!("/ui/streams?channel={channel}&key={key}&url={}", escape(url)), "")
            .await
            .status
    };
    let channel = channel.as_str().unwrap();
    for (key, page, list) in [(1, "/ui/nodes", "nodes"), (2, "/ui/services/web", "tasks")] {
        assert_eq!(subscribe(channel, key, &format!("/ui/live?of={page}")).await, 204);
        assert!(next(&mut reader, "patch").await["lists"][list].is_array());
    }
    assert_eq!(subscribe("unknown", 3, "/ui/live").await, 409);
    assert_eq!(subscribe(channel, 3, "/services").await, 404);
    assert_eq!(server.call("DELETE", "/services/web", "").await.status, 200);
    next(&mut reader, "end").await;
}

#[tokio::test]
async fn live_stream_reports_removed_service() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 1).await;
    let mut reader = listen(&server, "/ui/live?of=/ui/services/web", "").await;
    next(&mut reader, "patch").await;
    assert_eq!(server.call("DELETE", "/services/web", "").await.status, 200);
    assert_eq!(next(&mut reader, "gone").await, "service web not found");
}

#[tokio::test]
async fn metrics_history_is_served_as_json_and_charts() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 2).await;
    let history = server.call("GET", "/shoal/v1/history?service=web&since=24h&points=3", "").await.json();
    assert_eq!((&history["Name"], history["Metrics"]["cpu"].as_array().unwrap().len()), (&json!("web"), 3));
    assert_eq!(history["Metrics"]["memory"][1]["Mean"], 1.0);
    assert!(history["Metrics"].get("latency").is_none(), "{history}");
    for (query, expected) in [
        ("service=web&since=yesterday", "since: invalid time \"yesterday\""),
        ("service=web&points=0", "points: expected a number from 1 to 1000"),
    ] {
        let rejected = server.call("GET", &format!("/shoal/v1/history?{query}"), "").await;
        assert!(rejected.status == 400 && rejected.message().contains(expected), "{rejected:?}");
    }
    let wrong_kind = server.call("GET", "/shoal/v1/history?service=host1", "").await;
    assert!(wrong_kind.message().ends_with("use --node"), "{wrong_kind:?}");
    let charts = text(&server.call("GET", "/ui/charts?service=web", "").await);
    assert!(charts.contains("aria-label=\"CPU: now 0.25, 0 to 2 in"), "{charts}");
    let overview = text(&server.call("GET", "/ui/", "").await);
    assert!(overview.contains(">1.9 GB<") && overview.contains("40 %"), "{overview}");
}

#[tokio::test]
async fn autoscaling_labels_are_validated_and_status_is_shown() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    let spec = |labels: Value| {
        let task = json!({ "ContainerSpec": { "Image": "i" } });
        json!({ "Name": "web", "Labels": labels, "TaskTemplate": task }).to_string()
    };
    for (labels, expected) in [
        (json!({"shoal.scale": "ten"}), "Spec.Labels.shoal.scale: invalid range \"ten\""),
        (json!({"shoal.scale": "0..3", "shoal.scale.cpu": "70%"}), "--reserve-cpu or --limit-cpu"),
        (json!({"shoal.scale": "2..9"}), "add a target, such as shoal.scale.cpu=70%"),
        (json!({"shoal.scale.latency": "1s"}), "requires shoal.scale"),
    ] {
        let rejected = server.call("POST", "/services/create", &spec(labels)).await;
        assert!(rejected.status == 400 && rejected.message().contains(expected), "{rejected:?}");
    }
    create(&server, "web", 2).await;
    let service = fake.now().service_named("web").unwrap().id;
    let status = ScaleStatus { at: Timestamp(0), from: 2, to: 5, why: "cpu is at 250% of target".into() };
    fake.apply(vec![Write::Scale(service, status)]);
    let web = server.call("GET", "/services/web", "").await.json();
    assert_eq!(
        (&web["ScaleStatus"]["To"], &web["Spec"]["Mode"]["Replicated"]["Replicas"]),
        (&json!(5), &json!(5))
    );
    let page = text(&server.call("GET", "/ui/services/web", "").await);
    assert!(page.contains("from 2 to 5 tasks: cpu is at 250% of target"), "{page}");
}

#[tokio::test]
async fn lost_task_is_shown_only_on_old_node_page_after_host_rejoins() {
    let (fake, lost) = (Fake::manager(), NodeId::from_u128(2));
    fake.add_node(lost, "host1", Role::Worker, NodeState::Down);
    let server = start(&fake, None).await;
    create(&server, "web", 0).await;
    fake.disable_reconciling();
    let web = Arc::clone(fake.now().service_named("web").unwrap());
    let task = Task::new(TaskId::from_u128(7), web.id, "web", Slot::Replica(1), Arc::clone(&web.spec.task));
    let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
    let task = Task { node_id: Some(lost), status, desired: TaskState::Shutdown, ..task };
    fake.apply(vec![Write::TaskCreate(task.into())]);
    let map = text(&server.call("GET", "/ui/map", "").await);
    assert!(!map.contains("web.1"), "{map}");
    let overview = text(&server.call("GET", "/ui/", "").await);
    assert!(overview.contains("down</span></td><td>worker</td><td>0</td>"), "{overview}");
    let mut pages = Vec::new();
    for link in map.split('"').filter(|part| part.starts_with("/ui/nodes/")) {
        let page = server.call("GET", link, "").await;
        pages.push((page.status, text(&page).contains(">lost</span>")));
    }
    pages.sort_unstable();
    assert_eq!(pages, [(200, false), (200, true)]);
}

#[tokio::test]
async fn update_without_running_tasks_is_reported_as_problem() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 2).await;
    let state = fake.now();
    fake.disable_reconciling();
    let failed = || TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    let update = UpdateStatus::new(UpdateState::Updating, Timestamp(0));
    let update = Write::ServiceUpdate(state.service_named("web").unwrap().id, Some(update));
    fake.apply(state.tasks().map(|task| Write::TaskStatus(task.id, failed())).chain([update]).collect());
    let page = text(&server.call("GET", "/ui/", "").await);
    assert!(page.contains("0 of 2 tasks running during update"), "{page}");
}

#[tokio::test]
async fn only_current_version_of_assets_is_cacheable() {
    let server = start(&Fake::manager(), None).await;
    let page = text(&server.call("GET", "/ui/", "").await);
    let named = page.split('"').find(|part| part.starts_with("/ui/dashboard.js")).unwrap();
    for (address, is_cacheable) in [(named, true), ("/ui/dashboard.js?0", false), ("/ui/", false)] {
        let reply = server.call("GET", address, "").await;
        assert_eq!(reply.head.contains("immutable"), is_cacheable, "{address}");
    }
}

#[tokio::test]
async fn dashboard_reports_full_disk_even_if_engine_is_down() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    fake.faults(|faults| faults.is_disk_full = true);
    let conditions = [NodeCondition::EngineDown].into();
    let status = NodeStatus::degraded(conditions, Timestamp(0));
    fake.apply(vec![Write::NodeStatus(OWN, status)]);
    let page = text(&server.call("GET", "/ui/", "").await);
    assert!(page.contains("engine is not running") && page.contains("99% full"), "{page}");
}

#[tokio::test]
async fn map_marks_task_as_outdated_only_if_update_replaces_it() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 1).await;
    fake.disable_reconciling();
    let web = Arc::clone(fake.now().service_named("web").unwrap());
    let is_marked = async |spec| {
        fake.apply(vec![Write::ServiceSpec(web.id, spec)]);
        text(&server.call("GET", "/ui/map", "").await).contains(", old revision")
    };
    let mut spec = web.spec.clone();
    Arc::make_mut(&mut spec.task).restart.delay += Duration::from_secs(1);
    assert!(!is_marked(spec).await, "a new restart policy must not mark the task as outdated");
    let mut spec = web.spec.clone();
    let port = PortConfig { target_port: 80, mode: PortMode::Host, ..PortConfig::default() };
    spec.endpoint.ports.push(port);
    assert!(is_marked(spec).await, "a new host port must mark the task as outdated");
}

#[tokio::test]
async fn service_page_shows_stop_reasons() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 2).await;
    fake.disable_reconciling();
    let tasks: Vec<TaskId> = fake.now().tasks().map(|task| task.id).collect();
    let reasons = [("its node host1 is drained", false), ("its service was updated", true)];
    for (&task, (reason, is_routine)) in tasks.iter().zip(reasons) {
        let record = Box::new(StopRecord {
            at: Timestamp(0),
            reason: reason.to_owned(),
            is_routine,
            cause: Default::default(),
        });
        fake.apply(vec![Write::TaskDesired(task, TaskState::Shutdown), Write::TaskStopped(task, record)]);
    }
    let status = TaskStatus { state: TaskState::Failed, error: "exit 1".into(), ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(tasks[0], status)]);
    let page = text(&server.call("GET", "/ui/services/web", "").await);
    assert!(page.contains("exit 1; its node host1 is drained") && page.contains("its service was updated"));
}

#[tokio::test]
async fn replacement_of_crashed_task_is_shown_as_restarting() {
    let fake = Fake::manager();
    let server = start(&fake, None).await;
    create(&server, "web", 0).await;
    fake.disable_reconciling();
    let web = Arc::clone(fake.now().service_named("web").unwrap());
    let task = Task::new(TaskId::from_u128(7), web.id, "web", Slot::Replica(1), Arc::clone(&web.spec.task));
    let start_after = Some(Timestamp(shoal_api::extension::now().0 + 3_600_000));
    fake.apply(vec![Write::TaskCreate(Task { start_after, ..task }.into())]);
    for path in ["/ui/map", "/ui/services/web"] {
        let page = text(&server.call("GET", path, "").await).to_lowercase();
        assert!(page.contains(">restarting<") && !page.contains("waiting for a node"), "{page}");
    }
}

#[test]
fn large_page_counts_against_the_limit_of_unread_responses() {
    let is_counted = |bytes| {
        let response = crate::html(crate::ui::Html::trusted("x".repeat(bytes)), None);
        response.extensions().get::<Buffered>().is_some()
    };
    assert_eq!((is_counted(1 << 10), is_counted(1 << 20)), (false, true));
}
