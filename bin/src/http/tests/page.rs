//! The page: what it shows of strangers' text, what it lets others do, and how it follows the cluster.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_core::model::{
    NodeId, NodeState, Role, ScaleStatus, Slot, Task, TaskId, TaskState, TaskStatus, Timestamp, UpdateState,
    UpdateStatus,
};
use shoal_core::store::Write;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::fake::Fake;
use super::harness::{Reply, Server};

const HOSTILE: &str = "<script>alert(1)</script>\"'&";

async fn create(server: &Server, name: &str, replicas: u64) {
    let task = json!({ "ContainerSpec": { "Image": "i" } });
    let spec =
        json!({ "Name": name, "TaskTemplate": task, "Mode": { "Replicated": { "Replicas": replicas } } });
    let created = server.ask("POST", "/services/create", &spec.to_string()).await;
    assert_eq!(created.status, 201, "{created:?}");
}

fn text(reply: &Reply) -> String {
    String::from_utf8(reply.body.clone()).unwrap()
}

#[tokio::test]
async fn strangers_text_is_text_on_every_page() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(2), HOSTILE, Role::Worker, NodeState::Down);
    let server = Server::start(&fake, None).await;
    create(&server, "web", 2).await;
    let state = fake.now();
    let task = state.tasks().next().unwrap();
    let status = TaskStatus { state: TaskState::Failed, error: HOSTILE.into(), ..TaskStatus::default() };
    fake.apply(vec![Write::TaskStatus(task.id, status)]);
    for path in [
        "",
        "map",
        "services/web",
        "nodes/host1",
        "networks",
        "events",
        "services/%3Cscript%3E",
        "?q=%22%3E%3Cscript%3E",
    ] {
        let page = server.ask("GET", &format!("/ui/{path}"), "").await;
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

#[tokio::test]
async fn the_first_page_is_small_with_many_services() {
    let fake = Fake::manager();
    (2..6).for_each(|n| {
        fake.add_node(NodeId::from_u128(n), &format!("host{n}"), Role::Worker, NodeState::Ready)
    });
    let server = Server::start(&fake, None).await;
    for n in 0..170 {
        create(&server, &format!("service-{n}"), 2).await;
    }
    let page = server.ask("GET", "/ui/", "").await;
    assert!(page.body.len() < 50_000, "{} bytes", page.body.len());
}

/// 500 nodes and 20,000 tasks of 200 services.
#[tokio::test]
async fn a_large_cluster_makes_pages_that_browsers_take() {
    let fake = Fake::manager();
    for number in 2..=500 {
        fake.add_node(NodeId::from_u128(number), &format!("host{number}"), Role::Worker, NodeState::Ready);
    }
    let server = Server::start(&fake, None).await;
    for number in 0..200 {
        create(&server, &format!("service{number}"), 0).await;
    }
    let state = fake.now();
    let tasks = state.services().enumerate().flat_map(|(at, service)| {
        (0..100u128).map(move |number| {
            let id = TaskId::from_u128((at as u128 + 1) << 32 | number);
            let slot = Slot::Replica(number as u64 + 1);
            let task =
                Task::new(id, service.id, service.spec.name.as_str(), slot, Arc::clone(&service.spec.task));
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let node = NodeId::from_u128((at as u128 * 100 + number) % 500 + 1);
            Write::TaskCreate(Arc::new(Task { node_id: Some(node), status, ..task }))
        })
    });
    fake.apply(tasks.collect());
    for (path, kilobytes) in
        [("", 600), ("map", 900), ("services/service7", 150), ("nodes/host7", 100), ("events", 100)]
    {
        let begun = std::time::Instant::now();
        let page = server.ask("GET", &format!("/ui/{path}"), "").await;
        println!("/ui/{path}: {} KB after {:?}", page.body.len() >> 10, begun.elapsed());
        assert!(
            page.status == 200 && page.body.len() >> 10 <= kilobytes,
            "{path}: {} KB",
            page.body.len() >> 10
        );
    }
}

#[tokio::test]
async fn forms_do_what_they_say_and_only_for_our_own_pages() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "web", 2).await;
    let post =
        async |path: &str, headers: &str, form: &str| server.ask_with("POST", path, headers, form).await;
    for foreign in ["Origin: https://evil.example\r\n", "Sec-Fetch-Site: cross-site\r\n", "Origin: null\r\n"]
    {
        assert_eq!(post("/ui/services/web", foreign, "do=remove").await.status, 403, "{foreign}");
    }
    for path in ["/services/web", "/containers/x/attach/ws"] {
        let foreign = "Origin: https://evil.example\r\nSec-Fetch-Site: cross-site\r\n";
        assert_eq!(server.ask_with("DELETE", path, foreign, "").await.status, 403, "{path}");
    }
    let own = "Origin: https://docker\r\nSec-Fetch-Site: same-origin\r\n";
    let scaled = post("/ui/services/web", own, "do=scale&replicas=5").await;
    assert_eq!((scaled.status, scaled.header("location").as_deref()), (303, Some("/ui/services/web")));
    let web = server.ask("GET", "/services/web", "").await.json();
    assert_eq!(web["Spec"]["Mode"]["Replicated"]["Replicas"], 5);
    for (form, expected) in [
        ("do=scale&replicas=many", "replicas: &#34;many&#34; is no number of tasks"),
        ("do=image&image=", "image: it is empty"),
        ("do=rollbak", "do: &#34;rollbak&#34; is unknown"),
        ("", "do: &#34;&#34; is unknown"),
    ] {
        let refused = post("/ui/services/web", own, form).await;
        assert!(refused.status == 400 && text(&refused).contains(expected), "{form}: {}", text(&refused));
    }
    assert_eq!(post("/ui/services/web", own, "do=image&image=i%3A2").await.status, 303);
    assert_eq!(post("/ui/services/web", own, "do=rollback").await.status, 303);
    assert_eq!(post("/ui/services/web", own, "do=restart").await.status, 303);
    let web = server.ask("GET", "/services/web", "").await.json();
    let task = &web["Spec"]["TaskTemplate"];
    assert_eq!((&task["ContainerSpec"]["Image"], &task["ForceUpdate"]), (&json!("i"), &json!(1)));
    assert_eq!(post("/ui/nodes/host1", own, "do=drain").await.status, 303);
    assert_eq!(server.ask("GET", "/nodes/host1", "").await.json()["Spec"]["Availability"], "drain");
    assert_eq!(post("/ui/services/web", own, "do=remove").await.header("location").as_deref(), Some("/ui/"));
    assert_eq!(server.ask("GET", "/services/web", "").await.status, 404);
}

/// The data of the next event of this name.
async fn next(reader: &mut BufReader<UnixStream>, name: &str) -> Value {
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
    tokio::time::timeout(Duration::from_secs(10), next).await.expect("no event")
}

#[tokio::test]
async fn an_open_page_follows_the_cluster() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "web", 1).await;
    let page = text(&server.ask("GET", "/ui/", "").await);
    let live = page.split_once("data-live=\"").unwrap().1.split_once('"').unwrap().0.replace("&#38;", "&");
    let mut stream = server.connect().await;
    stream.write_all(format!("GET {live} HTTP/1.1\r\nHost: d\r\n\r\n").as_bytes()).await.unwrap();
    let mut reader = BufReader::new(stream);
    create(&server, "db", 1).await;
    let patch = next(&mut reader, "patch").await;
    let id = format!("s-{}", fake.now().service_named("db").unwrap().id);
    assert!(patch["parts"][&id].as_str().unwrap().contains("/ui/services/db"), "{patch}");
    let order = patch["lists"]["services"].as_array().unwrap();
    assert_eq!((order.len(), &order[0]), (2, &json!(id)), "by name");
    let web = format!("s-{}", fake.now().service_named("web").unwrap().id);
    assert!(patch["parts"].get(&web).is_none(), "what has not changed is not sent: {patch}");
}

#[tokio::test]
async fn a_page_that_is_no_more_says_so() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "web", 1).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /ui/live?of=/ui/services/web HTTP/1.1\r\nHost: d\r\n\r\n").await.unwrap();
    let mut reader = BufReader::new(stream);
    next(&mut reader, "patch").await;
    assert_eq!(server.ask("DELETE", "/services/web", "").await.status, 200);
    assert_eq!(next(&mut reader, "gone").await, "service web not found");
}

#[tokio::test]
async fn what_was_measured_is_told_in_numbers_and_drawn() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "web", 2).await;
    let history = server.ask("GET", "/shoal/v1/history?service=web&since=24h&points=3", "").await.json();
    assert_eq!((&history["Name"], history["Figures"]["cpu"].as_array().unwrap().len()), (&json!("web"), 3));
    assert_eq!(history["Figures"]["memory"][1]["Mean"], 1.0);
    assert!(history["Figures"].get("latency").is_none(), "{history}");
    for (query, expected) in [
        ("service=web&since=yesterday", "since: \"yesterday\" is no time"),
        ("service=web&points=0", "points: a number from 1 to 1000 is wanted"),
    ] {
        let refused = server.ask("GET", &format!("/shoal/v1/history?{query}"), "").await;
        assert!(refused.status == 400 && refused.message().contains(expected), "{refused:?}");
    }
    let mistaken = server.ask("GET", "/shoal/v1/history?service=host1", "").await;
    assert!(mistaken.message().ends_with("ask with --node"), "{mistaken:?}");
    let curves = text(&server.ask("GET", "/ui/plots?service=web", "").await);
    assert!(curves.contains("aria-label=\"Processors: now 0.25, 0 to 2 in"), "{curves}");
    let overview = text(&server.ask("GET", "/ui/", "").await);
    assert!(overview.contains("1.00 cpu, 1.9 GB") && overview.contains("40 %"), "{overview}");
}

#[tokio::test]
async fn what_scales_by_its_load_says_when_and_why_and_wrong_labels_are_refused() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let spec = |labels: Value| {
        let task = json!({ "ContainerSpec": { "Image": "i" } });
        json!({ "Name": "web", "Labels": labels, "TaskTemplate": task }).to_string()
    };
    for (labels, expected) in [
        (json!({"shoal.scale": "ten"}), "Spec.Labels.shoal.scale: \"ten\" is no range"),
        (json!({"shoal.scale": "0..3", "shoal.scale.cpu": "70%"}), "--reserve-cpu or --limit-cpu"),
        (json!({"shoal.scale": "2..9"}), "add a target, such as shoal.scale.cpu=70%"),
        (json!({"shoal.scale.latency": "1s"}), "it says nothing without shoal.scale"),
    ] {
        let refused = server.ask("POST", "/services/create", &spec(labels)).await;
        assert!(refused.status == 400 && refused.message().contains(expected), "{refused:?}");
    }
    create(&server, "web", 2).await;
    let service = fake.now().service_named("web").unwrap().id;
    let status =
        ScaleStatus { at: Timestamp(0), from: 2, to: 5, why: "cpu is at 250 % of its target".into() };
    fake.apply(vec![Write::Scale(service, status)]);
    let web = server.ask("GET", "/services/web", "").await.json();
    assert_eq!(
        (&web["ScaleStatus"]["To"], &web["Spec"]["Mode"]["Replicated"]["Replicas"]),
        (&json!(5), &json!(5))
    );
    let page = text(&server.ask("GET", "/ui/services/web", "").await);
    assert!(page.contains("from 2 to 5 tasks: cpu is at 250 % of its target"), "{page}");
}

#[tokio::test]
async fn a_host_that_joined_again_has_two_pages_and_what_was_lost_with_it_is_off_the_map() {
    let (fake, lost) = (Fake::manager(), NodeId::from_u128(2));
    fake.add_node(lost, "host1", Role::Worker, NodeState::Down);
    let server = Server::start(&fake, None).await;
    create(&server, "web", 0).await;
    fake.forget_reconciling();
    let web = Arc::clone(fake.now().service_named("web").unwrap());
    let task = Task::new(TaskId::from_u128(7), web.id, "web", Slot::Replica(1), Arc::clone(&web.spec.task));
    let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
    let task = Task { node_id: Some(lost), status, desired: TaskState::Shutdown, ..task };
    fake.apply(vec![Write::TaskCreate(Arc::new(task))]);
    let map = text(&server.ask("GET", "/ui/map", "").await);
    assert!(!map.contains("web.1"), "{map}");
    let overview = text(&server.ask("GET", "/ui/", "").await);
    assert!(overview.contains("down worker, 0 tasks</p></li>"), "{overview}");
    let mut pages = Vec::new();
    for link in map.split('"').filter(|part| part.starts_with("/ui/nodes/")) {
        let page = server.ask("GET", link, "").await;
        pages.push((page.status, text(&page).contains("<td>lost")));
    }
    pages.sort_unstable();
    assert_eq!(pages, [(200, false), (200, true)]);
}

#[tokio::test]
async fn an_update_in_which_nothing_runs_is_a_problem() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, "web", 2).await;
    let state = fake.now();
    fake.forget_reconciling();
    let failed = || TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    let update = UpdateStatus::new(UpdateState::Updating, Timestamp(0));
    let update = Write::ServiceUpdate(state.service_named("web").unwrap().id, Some(update));
    fake.apply(state.tasks().map(|task| Write::TaskStatus(task.id, failed())).chain([update]).collect());
    let page = text(&server.ask("GET", "/ui/", "").await);
    assert!(page.contains("0 of 2 tasks run in its update"), "{page}");
}

#[tokio::test]
async fn browsers_keep_the_script_that_a_page_names_and_none_of_another_release() {
    let server = Server::start(&Fake::manager(), None).await;
    let page = text(&server.ask("GET", "/ui/", "").await);
    let named = page.split('"').find(|part| part.starts_with("/ui/page.js")).unwrap();
    for (address, is_kept) in [(named, true), ("/ui/page.js?0", false), ("/ui/", false)] {
        let reply = server.ask("GET", address, "").await;
        assert_eq!(reply.head.contains("immutable"), is_kept, "{address}");
    }
}
