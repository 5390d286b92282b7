//! Tests of images, builds, volumes, networks, events and system routes on the cluster endpoint.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use shoal_api::{ApiListener, ServeOptions};
use shoal_model::*;
use shoal_state::store::{ContainerChange, Write};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;

use super::fake::{Fake, OWN};
use super::harness::{Server, filters};
use super::proxying::read_until;
use super::releases::{self, RELEASES};

const WORKER: NodeId = NodeId::from_u128(2);
const THIRD: NodeId = NodeId::from_u128(3);

/// A fake engine. It responds with the most recently added rule whose prefix matches the request,
/// or with 404.
#[derive(Clone, Default)]
struct Engine {
    rules: Arc<Mutex<Vec<(String, u16, String)>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Engine {
    fn on(&self, prefix: &str, status: u16, body: impl ToString) {
        self.rules.lock().push((prefix.to_owned(), status, body.to_string()));
    }

    fn has_seen(&self, part: &str) -> bool {
        self.requests.lock().iter().any(|request| request.contains(part))
    }

    async fn serve(self, listener: UnixListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let engine = self.clone();
            tokio::spawn(async move {
                let head = read_until(&mut stream, "\r\n\r\n").await.replace("%3A", ":");
                let rule = engine.rules.lock().iter().rfind(|rule| head.starts_with(&rule.0)).cloned();
                engine.requests.lock().push(head);
                let (_, status, body) = rule.unwrap_or_else(|| (String::new(), 404, "{}".to_owned()));
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                drop(stream.write_all(response.as_bytes()).await);
                drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
            });
        }
    }
}

struct Cluster {
    server: Server,
    fake: Arc<Fake>,
    own: Engine,
    worker: Engine,
    third: Engine,
    sockets: tempfile::TempDir,
}

impl Cluster {
    /// Starts a manager, a worker, and a third node with the given role.
    async fn start(role: Role) -> Self {
        let (fake, sockets) = (Fake::manager(), tempfile::tempdir().unwrap());
        fake.add_node(WORKER, "host2", Role::Worker, NodeState::Ready);
        fake.add_node(THIRD, "host3", role, NodeState::Ready);
        let [own, worker, third] = [OWN, WORKER, THIRD].map(|node| {
            let (engine, socket) = (Engine::default(), sockets.path().join(node.to_string()));
            fake.set_engine(node, &socket);
            tokio::spawn(engine.clone().serve(UnixListener::bind(socket).unwrap()));
            engine
        });
        let socket = sockets.path().join(OWN.to_string());
        let server =
            Server::listening(&fake, Some(&socket), ServeOptions::default(), ApiListener::cluster).await;
        Self { server, fake, own, worker, third, sockets }
    }

    async fn get(&self, path: &str) -> Value {
        let reply = self.server.call("GET", path, "").await;
        assert_eq!(reply.status, 200, "{}", reply.message());
        reply.json()
    }

    async fn status(&self, method: &str, path: &str, body: &str) -> u16 {
        self.server.call(method, path, body).await.status
    }

    /// Records the container `web` on `node`. It has engine ID `hex('c')`, image `id('1')` and the
    /// volume `data`.
    fn add_container(&self, node: NodeId) -> ClusterContainer {
        let image = EngineImage { node: OWN, id: id('1').parse().unwrap(), digest: None, size: 1 };
        let spec = ClusterContainerSpec {
            image: "app:1".into(),
            resolved_image: Some(ResolvedImage::Engine(image)),
            volumes: vec!["data".into()],
            ..Default::default()
        };
        let web = ClusterContainer { name: "web".into(), spec: Arc::new(spec), ..Default::default() };
        let create = ContainerChange::Create(Box::new(web.clone()));
        let changes = [create, ContainerChange::Assign(node), ContainerChange::Created(hex('c'))];
        self.fake.apply(changes.map(|change| change.to(&web)).into());
        web
    }
}

fn hex(digit: char) -> String {
    digit.to_string().repeat(64)
}

fn id(digit: char) -> String {
    format!("sha256:{}", hex(digit))
}

fn image(digit: char, tags: &[&str]) -> Value {
    json!({ "Id": id(digit), "RepoTags": tags })
}

fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

#[tokio::test]
async fn worker_cannot_shadow_the_name_or_id_of_a_managers_image() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.own.on("GET /images/json", 200, json!([image('1', &["app:1"])]));
    cluster.own.on("GET /images/json?filters", 200, "[]");
    let respelled = json!({ "Id": id('3'), "RepoTags": ["own:1"], "repotags": ["app:1"] });
    let forged = json!([image('1', &[]), image('2', &["docker.io/library/app:1"]), respelled]);
    cluster.worker.on("GET /images/json", 200, forged);
    cluster.own.on("GET /images/json?filters=%7B%7D", 200, json!([image('1', &["app:1"])]));
    assert_eq!(cluster.get("/images/json").await, json!([image('1', &["app:1"]), image('3', &["own:1"])]));
    for filter in [r#"{"dangling":["true"]}"#, r#"{"label":["a"]}"#] {
        let list = cluster.get(&format!("/images/json?filters={}", filters(filter))).await;
        assert!(!list.to_string().contains(&hex('1')) && !list.to_string().contains("app:1"), "{list}");
    }
}

#[tokio::test]
async fn image_filters_compare_with_an_image_of_any_node() {
    let cluster = Cluster::start(Role::Worker).await;
    let listed = |digit, seconds: u64| json!({ "Id": id(digit), "Created": seconds });
    let described = |digit, time| json!({ "Id": id(digit), "Created": format!("1970-01-01T00:00:{time}Z") });
    cluster.own.on("GET /images/json", 200, json!([listed('1', 10), listed('3', 20)]));
    cluster.own.on(&format!("GET /images/{}", id('3')), 200, described('3', "20.9"));
    cluster.worker.on("GET /images/json", 200, json!([listed('2', 20)]));
    for name in ["tool".to_owned(), id('2')] {
        cluster.worker.on(&format!("GET /images/{name}/json"), 200, described('2', "20.5"));
    }
    cluster.third.on("GET /images/json", 200, json!([listed('4', 30)]));
    let path = |filter: &str| format!("/images/json?filters={}", filters(filter));
    assert_eq!(column(&cluster.get(&path(r#"{"before":["tool"]}"#)).await, "Id"), json!([id('1')]));
    assert_eq!(column(&cluster.get(&path(r#"{"since":["tool"]}"#)).await, "Id"), json!([id('4'), id('3')]));
    assert!(!cluster.third.has_seen("since"));
    assert_eq!(cluster.status("GET", &path(r#"{"since":["none"]}"#), "").await, 404);
}

#[tokio::test]
async fn workers_network_with_the_name_of_a_managers_is_listed_with_its_node() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.own.on("GET /networks?", 200, json!([{ "Id": hex('1'), "Name": "lan" }]));
    cluster.worker.on("GET /networks?", 200, json!([{ "Id": hex('2'), "Name": "lan" }]));
    assert_eq!(column(&cluster.get("/networks").await, "Name"), json!(["lan", "host2/lan", "ingress"]));
}

#[tokio::test]
async fn image_only_on_a_worker_cannot_be_pushed_or_take_a_managers_tag() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.own.on("GET /images/app:1/json", 200, image('1', &["app:1"]));
    cluster.worker.on("GET /images/", 200, image('2', &["team/tool:1"]));
    assert_eq!(cluster.get("/images/team/tool:1/json").await["Id"], id('2'));
    assert_eq!(cluster.get("/images/app:1/json").await["Id"], id('1'));
    let auth = "X-Registry-Auth: secret\r\n";
    assert_eq!(
        cluster.server.request_with("POST", "/images/team/tool/push?tag=1", auth, "").await.status,
        409
    );
    assert_eq!(cluster.status("POST", "/images/team/tool:1/tag?repo=app&tag=1", "").await, 409);
    assert!(!cluster.worker.has_seen("secret") && !cluster.own.has_seen("POST"));
}

#[tokio::test]
async fn image_is_removed_from_all_nodes_only_when_unused() {
    let cluster = Cluster::start(Role::Worker).await;
    let web = cluster.add_container(WORKER);
    cluster.own.on("GET /images/app:1/json", 200, image('1', &["app:1"]));
    cluster.own.on("GET /images/json", 200, json!([image('1', &["app:1"])]));
    cluster.own.on("DELETE /images/app:1", 200, json!([{ "Untagged": "app:1" }]));
    cluster.worker.on("GET /images/json", 200, json!([image('1', &[])]));
    assert_eq!(cluster.status("DELETE", "/images/app:1", "").await, 409);
    assert!(!cluster.own.has_seen("DELETE"));
    cluster.fake.apply(vec![ContainerChange::Remove.to(&web)]);
    assert_eq!(cluster.status("DELETE", "/images/app:1", "").await, 200);
    assert!(cluster.worker.has_seen(&format!("DELETE /images/{}", id('1'))));
    cluster.worker.on("DELETE", 500, json!({ "message": "disk error" }));
    let failed = cluster.server.call("DELETE", "/images/app:1", "").await;
    assert!(failed.status == 500 && failed.message().contains("node host2: disk error"), "{failed:?}");
}

#[tokio::test]
async fn image_prune_keeps_images_of_containers_on_other_nodes() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.add_container(WORKER);

    assert_prune_keeps_only_the_first_image(&cluster).await;
}

#[tokio::test]
async fn image_prune_keeps_images_of_retained_releases() {
    let cluster = Cluster::start(Role::Worker).await;
    let without_engine = Server::start(&cluster.fake, None).await;
    releases::post(&without_engine, RELEASES, &releases::request(&id('1'), "one")).await;
    releases::post(&without_engine, "/shoal/v1/stacks/shop/cancel", &json!({})).await;
    assert_eq!(cluster.fake.now().services().len(), 0);

    assert_prune_keeps_only_the_first_image(&cluster).await;
}

#[tokio::test]
async fn image_prune_and_cleanup_keep_images_of_pre_start_commands() {
    let cluster = Cluster::start(Role::Worker).await;
    let without_engine = Server::start(&cluster.fake, None).await;
    let mut request = releases::request("app:1", "one");
    request["Services"][0]["PreStart"] = json!([{"Command": ["migrate"], "Image": id('1')}]);
    releases::post(&without_engine, RELEASES, &request).await;

    let query =
        shoal_agent::image::cleanup::UsageQuery { keys: [id('1'), id('2')].into(), cached_bytes: None };
    let in_use = shoal_agent::image::cleanup::keys_in_use(&cluster.fake.now(), &query);
    assert_eq!(Vec::from_iter(in_use), [id('1')]);
    assert_prune_keeps_only_the_first_image(&cluster).await;
}

async fn assert_prune_keeps_only_the_first_image(cluster: &Cluster) {
    for engine in [&cluster.own, &cluster.worker, &cluster.third] {
        engine.on("GET", 200, "[]");
        engine.on("POST /images/prune", 200, json!({ "SpaceReclaimed": 5 }));
    }
    cluster.own.on("GET /images/json", 200, json!([image('1', &[]), image('2', &[])]));
    cluster.own.on("DELETE", 200, json!([{ "Deleted": id('2') }]));
    let report = cluster.server.call("POST", "/images/prune", "").await.json();
    assert_eq!(report, json!({ "ImagesDeleted": [{ "Deleted": id('2') }], "SpaceReclaimed": 10 }));
    assert!(!cluster.own.has_seen(&hex('1')) && !cluster.own.has_seen("prune"));
}

#[tokio::test]
async fn successful_pull_removes_the_outdated_tag_from_other_managers() {
    let cluster = Cluster::start(Role::Manager).await;
    cluster.add_container(WORKER);
    cluster.own.on("GET /images/json", 200, "[]");
    cluster.own.on("GET /images/app:1/json", 200, image('2', &["app:1"]));
    cluster.third.on("", 200, image('1', &["app:1"]));
    cluster.own.on("POST /images/create", 200, r#"{"errorDetail":{"message":"denied"}}"#);
    cluster.status("POST", "/images/create?fromImage=app&tag=1", "").await;
    assert!(!cluster.third.has_seen("DELETE"), "a failed pull must not change other managers");
    cluster.own.on("POST /images/create", 200, "{}");
    assert_eq!(cluster.status("POST", "/images/create?fromImage=app&tag=1", "").await, 200);
    assert!(
        cluster.third.has_seen("repo=shoal-superseded") && cluster.third.has_seen("DELETE /images/app:1")
    );
}

#[tokio::test]
async fn image_built_on_a_worker_is_tagged_only_if_its_content_is_verified() {
    let cluster = Cluster::start(Role::Worker).await;
    let path = format!("/build?t=app&buildargs={}", filters(r#"{"constraint:node":"=host2","A":"b"}"#));
    assert_eq!(cluster.status("POST", &format!("{path}&version=2"), "").await, 400);
    cluster.worker.on("POST /build", 200, "{\"stream\":\"Successfully built 222222222222\\n\"}\n");
    cluster.worker.on("GET /images/", 200, image('2', &[]));
    let reply = cluster.server.request_with("POST", &path, "X-Registry-Config: secret\r\n", "").await;
    assert!(String::from_utf8_lossy(&reply.body).contains("failed to copy image"), "{reply:?}");
    assert!(["secret", "constraint", "t=app"].iter().all(|part| !cluster.worker.has_seen(part)));
    assert!(!cluster.own.has_seen("/tag"));
    cluster.own.on("", 200, image('2', &[]));
    let reply = cluster.server.call("POST", &path, "").await;
    assert!(String::from_utf8_lossy(&reply.body).contains("Successfully tagged app"), "{reply:?}");
}

#[tokio::test]
async fn volume_record_is_removed_only_after_its_data_is_deleted() {
    let cluster = Cluster::start(Role::Worker).await;
    let created =
        cluster.server.call("POST", "/volumes/create", r#"{"Name":"data","Labels":{"a":"b"}}"#).await;
    assert_eq!((created.status, created.json()), (201, cluster.get("/volumes/data").await));
    for (body, status) in
        [(r#"{"Name":"a b"}"#, 400), (r#"{"Driver":"x"}"#, 404), (r#"{"DriverOpts":{"x":""}}"#, 400)]
    {
        assert_eq!(cluster.status("POST", "/volumes/create", body).await, status, "{body}");
    }
    let web = cluster.add_container(WORKER);
    cluster.third.on("GET /volumes", 200, json!({ "Volumes": [{ "Name": "data", "Labels": { "x": "y" } }] }));
    assert_eq!(column(&cluster.get("/volumes").await["Volumes"], "Labels"), json!([{ "a": "b" }]));
    assert_eq!(cluster.status("DELETE", "/volumes/data", "").await, 409);
    cluster.fake.apply(vec![ContainerChange::Remove.to(&web)]);
    cluster.fake.set_engine(WORKER, "/nonexistent".as_ref());
    assert_eq!(cluster.status("DELETE", "/volumes/data?force=1", "").await, 503);
    cluster.fake.set_engine(WORKER, &cluster.sockets.path().join(WORKER.to_string()));
    cluster.worker.on("DELETE /volumes/data", 200, "");
    assert_eq!(cluster.status("DELETE", "/volumes/data", "").await, 204);
    assert!(cluster.fake.now().cluster_volume("data").is_none() && !cluster.third.has_seen("DELETE"));
}

#[tokio::test]
async fn volume_prune_removes_unpinned_named_volumes_only_before_api_1_42() {
    let cluster = Cluster::start(Role::Worker).await;
    let volumes = [&*hex('a'), "named", "pinned"].map(|name| json!({ "Name": name, "Driver": "local" }));
    [&cluster.own, &cluster.third].iter().for_each(|engine| engine.on("GET /volumes?", 200, "{}"));
    cluster.worker.on("GET /volumes?", 200, json!({ "Volumes": volumes }));
    let pin = PinChange {
        volume: "pinned".into(),
        service: "db".into(),
        from: None,
        to: Some(WORKER),
        cause: PinCause::Placement,
    };
    cluster.fake.apply(vec![Write::VolumePin(Box::new(pin))]);
    for (path, expected) in [
        ("/v1.42/volumes/prune".to_owned(), json!([hex('a')])),
        ("/v1.41/volumes/prune".to_owned(), json!([hex('a'), "named"])),
        (format!("/v1.41/volumes/prune?filters={}", filters(r#"{"label":["x"]}"#)), json!([])),
    ] {
        assert_eq!(cluster.server.call("POST", &path, "").await.json()["VolumesDeleted"], expected, "{path}");
    }
}

#[tokio::test]
async fn bridge_network_is_created_as_an_attachable_cluster_network() {
    let cluster = Cluster::start(Role::Worker).await;
    let body = json!({
        "Name": "app_default", "Driver": "bridge", "CheckDuplicate": true, "EnableIPv4": true,
        "IPAM": { "Driver": "default", "Config": [], "Options": null }, "Labels": { "a": "b" },
    });
    assert_eq!(cluster.status("POST", "/networks/create", &body.to_string()).await, 201);
    assert_eq!(cluster.status("POST", "/networks/create", &body.to_string()).await, 409);
    let network = cluster.get("/networks/app_default").await;
    let shown = ["Driver", "Scope", "Attachable", "Labels"].map(|field| network[field].clone());
    assert_eq!(json!(shown), json!(["bridge", "swarm", true, { "a": "b" }]));
    let local = |digit, name| json!({ "Id": hex(digit), "Name": name });
    cluster.own.on("GET /networks?", 200, json!([local('1', "bridge")]));
    cluster.worker.on(
        "GET /networks?",
        200,
        json!([local('2', "bridge"), local('3', "app_default"), local('4', "lan")]),
    );
    assert_eq!(
        column(&cluster.get("/networks").await, "Name"),
        json!(["bridge", "lan", "ingress", "app_default"])
    );
    cluster.worker.on("POST /networks/create", 201, json!({ "Id": hex('4') }));
    assert_eq!(cluster.status("POST", "/networks/create", r#"{"Name":"host2/lan"}"#).await, 201);
    assert_eq!(cluster.status("DELETE", "/networks/app_default", "").await, 204);
    assert_eq!(cluster.fake.now().networks().len(), 0);
}

fn event(action: &str, digit: char, name: &str, nanos: u64) -> String {
    let actor = json!({ "ID": hex(digit), "Attributes": { "name": name, "image": id('1') } });
    format!("{}\n", json!({ "Type": "container", "Action": action, "Actor": actor, "timeNano": nanos }))
}

#[tokio::test]
async fn event_history_lists_only_genuine_events_in_time_order() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.add_container(WORKER);
    cluster.own.on("GET /events", 200, event("start", 'a', "local", 9));
    cluster.worker.on("GET /events", 200, event("start", 'c', "web", 5));
    let service = event("remove", 'e', "db", 3).replace("container", "service");
    cluster.third.on("GET /events", 200, event("die", 'c', "x", 1) + &event("die", 'd', "web", 2) + &service);
    let path = format!("/events?since=0&until=1&filters={}", filters(r#"{"scope":["local"]}"#));
    let body = cluster.server.call("GET", &path, "").await.body;
    let events: Value = serde_json::Deserializer::from_slice(&body).into_iter::<Value>().flatten().collect();
    assert_eq!(column(&events, "timeNano"), json!([5, 9]));
    let attributes = &events[0]["Actor"]["Attributes"];
    assert_eq!((&attributes["image"], &attributes["node.name"]), (&json!("app:1"), &json!("host2")));
}

#[tokio::test]
async fn event_stream_resumes_after_the_last_event_when_an_engine_reconnects() {
    let cluster = Cluster::start(Role::Worker).await;
    let web = cluster.add_container(WORKER);
    cluster.own.on("GET /events", 200, "");
    cluster.worker.on("GET /events", 200, event("start", 'c', "web", 5));
    cluster.worker.on("GET /events?filters=%7B%7D&since=0.000000006", 200, "");
    let mut client = cluster.server.connect().await;
    client.write_all(b"GET /events HTTP/1.1\r\nHost: docker\r\n\r\n").await.unwrap();
    read_until(&mut client, "\"start\"").await;
    cluster.fake.apply(vec![ContainerChange::Remove.to(&web)]);
    cluster.worker.on("GET /events?filters=%7B%7D&since=0.000000006", 200, event("destroy", 'c', "web", 7));
    read_until(&mut client, "\"destroy\"").await;
    assert!(read_until(&mut client, "timeNano").await.contains("app:1"));
}

#[tokio::test]
async fn info_and_version_are_aggregated_over_distinct_engines() {
    let cluster = Cluster::start(Role::Worker).await;
    for (engine, id, version) in
        [(&cluster.own, "a", "1.50"), (&cluster.worker, "b", "1.12"), (&cluster.third, "a", "1.50")]
    {
        engine.on("GET /info", 200, json!({ "ID": id, "Containers": 2 }));
        engine.on("GET /images/json", 200, json!([{ "Id": format!("sha256:{}", hex('1')) }]));
        engine.on("GET /version", 200, json!({ "ApiVersion": version }));
    }
    let info = cluster.get("/info").await;
    assert_eq!((&info["Containers"], &info["NCPU"]), (&json!(4), &json!(6)));
    assert_eq!(info["Images"], 1, "copies of an image should count once");
    assert_eq!(info["SystemStatus"][0], json!(["Strategy", "spread"]));
    cluster.fake.add_node(NodeId::from_u128(4), "host4", Role::Worker, NodeState::Down);
    let status = cluster.get("/info").await["SystemStatus"].to_string();
    assert!(status.contains(r#""Unhealthy""#) && status.contains(r#""0 B / "#), "{status}");
    assert_eq!(cluster.get("/version").await["ApiVersion"], "1.41");
    cluster.worker.requests.lock().clear();
    assert_eq!(cluster.server.call("HEAD", "/_ping", "").await.header("api-version").unwrap(), "1.41");
    assert!(!cluster.worker.has_seen("GET"), "the version must be cached");
}

#[tokio::test]
async fn worker_cannot_make_prune_remove_named_volumes_by_lowering_the_version() {
    let cluster = Cluster::start(Role::Worker).await;
    for (engine, version) in [(&cluster.own, "1.50"), (&cluster.worker, "1.41"), (&cluster.third, "1.50")] {
        engine.on("GET /info", 200, "{}");
        engine.on("GET /version", 200, json!({ "ApiVersion": version }));
        engine.on("GET /volumes?", 200, json!({ "Volumes": [{ "Name": "named", "Driver": "local" }] }));
    }
    assert_eq!(cluster.get("/version").await["ApiVersion"], "1.41");
    for (filter, expected) in [("{}", json!([])), (r#"{"all":["1"]}"#, json!(["named"]))] {
        let path = format!("/v1.41/volumes/prune?filters={}", filters(filter));
        assert_eq!(cluster.server.call("POST", &path, "").await.json()["VolumesDeleted"], expected);
    }
}

#[tokio::test]
async fn worker_cannot_label_another_nodes_volume_or_make_a_list_unreadable() {
    let cluster = Cluster::start(Role::Worker).await;
    let forged = json!({ "Name": "data", "Labels": { "temporary": "1" }, "Driver": 5, "scope": [] });
    cluster.worker.on("GET /volumes", 200, json!({ "Volumes": [forged] }));
    cluster.third.on("GET /volumes", 200, json!({ "Volumes": [{ "Name": "data" }] }));
    let expected = json!([{ "Name": "data", "Labels": {}, "Driver": null }]);
    assert_eq!(cluster.get("/volumes").await["Volumes"], expected);
    cluster.own.on("GET", 200, "[]");
    cluster.worker.on("GET /images/json", 200, json!([{ "Id": id('1'), "Size": 0.5 }]));
    assert_eq!(cluster.get("/images/json").await, json!([{ "Id": id('1'), "Size": null }]));
    cluster.worker.on("GET /networks?", 200, json!([{ "Id": hex('1'), "Name": "lan", "Created": "soon" }]));
    assert_eq!(cluster.get("/networks").await[0], json!({ "Id": hex('1'), "Name": "lan", "Created": null }));
}

#[tokio::test]
async fn list_with_too_many_values_is_not_parsed() {
    let cluster = Cluster::start(Role::Worker).await;
    let padding = "0,".repeat(500_000);
    cluster.worker.on("GET /volumes", 200, format!(r#"{{"Volumes":[{{"Name":"big","x":[{padding}0]}}]}}"#));
    assert_eq!(cluster.get("/volumes").await["Volumes"], json!([]));
}

#[tokio::test]
async fn tag_on_a_worker_does_not_allow_removing_an_image_in_use() {
    let cluster = Cluster::start(Role::Worker).await;
    cluster.add_container(THIRD);
    cluster.own.on("GET /images/app:1/json", 200, image('1', &["app:1"]));
    cluster.own.on("GET /images/json", 200, json!([image('1', &["app:1"])]));
    cluster.worker.on("GET /images/json", 200, json!([image('1', &["other:1"])]));
    assert_eq!(cluster.status("DELETE", "/images/app:1", "").await, 409);
}
