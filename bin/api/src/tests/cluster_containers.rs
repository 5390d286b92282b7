//! Tests for containers on the cluster endpoint, with a manager and a worker.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use shoal_api::{ApiListener, ServeOptions};
use shoal_model::ObjectId;
use shoal_model::*;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server, filters};
use super::permissions::enable_consul_api;

pub(super) const WORKER: NodeId = NodeId::from_u128(2);

/// A request prefix, and a callback for matching requests.
type Effect = (String, Box<dyn Fn() + Send>);

/// An engine that responds by method and path prefix, and otherwise with 404.
#[derive(Clone, Default)]
pub(super) struct Engine {
    responses: Arc<Mutex<Vec<(String, u16, Value)>>>,
    requests: Arc<Mutex<Vec<(String, Value)>>>,
    effects: Arc<Mutex<Vec<Effect>>>,
}

impl Engine {
    pub(super) fn start(socket: &Path) -> Self {
        let (engine, listener) = (Self::default(), tokio::net::UnixListener::bind(socket).unwrap());
        let shared = engine.clone();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let engine = shared.clone();
            async move {
                let line = format!("{} {}", request.method(), request.uri());
                let body = request.into_body().collect().await?.to_bytes();
                let known = engine.responses.lock().iter().rfind(|it| line.starts_with(&it.0)).cloned();
                let (_, status, json) =
                    known.unwrap_or_else(|| (String::new(), 404, json!({"message": "none"})));
                engine.effects.lock().iter().filter(|it| line.starts_with(&it.0)).for_each(|it| it.1());
                engine.requests.lock().push((line, serde_json::from_slice(&body).unwrap_or_default()));
                let body = Full::new(bytes::Bytes::from(json.to_string()));
                Ok::<_, hyper::Error>(hyper::Response::builder().status(status).body(body).unwrap())
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let builder = hyper::server::conn::http1::Builder::new();
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        engine.on("GET /containers/json", 200, json!([]));
        engine.on("GET /networks?", 200, json!([]));
        engine
    }

    pub(super) fn on(&self, request: &str, status: u16, json: Value) {
        self.responses.lock().push((request.to_owned(), status, json));
    }

    pub(super) fn after(&self, request: &str, effect: impl Fn() + Send + 'static) {
        self.effects.lock().push((request.to_owned(), Box::new(effect)));
    }

    /// Returns the body of the last request that starts with `prefix`.
    fn received(&self, prefix: &str) -> Option<Value> {
        self.requests.lock().iter().rfind(|it| it.0.starts_with(prefix)).map(|it| it.1.clone())
    }
}

pub(super) struct Fixture {
    pub(super) fake: Arc<Fake>,
    server: Server,
    pub(super) own: Engine,
    pub(super) worker: Engine,
    pub(super) dir: tempfile::TempDir,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let (fake, dir) = (Fake::manager(), tempfile::tempdir().unwrap());
        let sockets = ["own", "worker"].map(|name| dir.path().join(name));
        let [own, worker] = sockets.each_ref().map(|socket| Engine::start(socket));
        fake.add_node(WORKER, "host2", Role::Worker, NodeState::Ready);
        fake.set_engine(WORKER, &sockets[1]);
        fake.add_image("app", EngineImage { node: OWN, id: Digest([7; 32]), digest: None, size: 1 });
        let options = ServeOptions::default();
        let server = Server::listening(&fake, Some(&sockets[0]), options, ApiListener::cluster).await;
        Self { fake, server, own, worker, dir }
    }

    pub(super) async fn post(&self, path: &str, body: Value) -> Reply {
        self.server.call("POST", path, &body.to_string()).await
    }

    pub(super) async fn get(&self, path: &str) -> Reply {
        self.server.call("GET", path, "").await
    }

    pub(super) async fn create(&self, name: &str, body: Value) -> Arc<ClusterContainer> {
        let reply = self.post(&format!("/containers/create?name={name}"), body).await;
        assert_eq!(reply.status, 201, "{}", reply.message());
        Arc::clone(self.fake.now().container_named(name).unwrap())
    }

    /// Creates a container on the worker. Returns its ID.
    pub(super) async fn on_worker(&self, name: &str) -> String {
        let labels = json!({"com.docker.compose.project": "vote"});
        let body = json!({"Image": "app", "Env": ["constraint:node==host2"], "Labels": labels});
        let id = self.create(name, body).await.engine_id.clone();
        let described = json!({"Id": id, "Name": format!("/{name}"), "Config": {}});
        self.worker.on(&format!("GET /containers/{id}/json"), 200, described);
        id
    }

    async fn names(&self, filter: Value) -> Vec<String> {
        let list =
            self.get(&format!("/containers/json?all=1&filters={}", filters(&filter.to_string()))).await;
        let name = |entry: &Value| entry["Names"][0].as_str().unwrap().to_owned();
        list.json().as_array().unwrap().iter().map(name).collect()
    }

    fn disconnect_worker(&self) {
        self.fake.set_engine(WORKER, &self.dir.path().join("missing"));
    }
}

fn sent(container: &ClusterContainer) -> Value {
    serde_json::from_slice(&container.spec.reschedule_request.as_ref().unwrap().body.0).unwrap()
}

#[tokio::test]
async fn create_records_ports_resources_volumes_and_directives() {
    let fixture = Fixture::new().await;
    let image = json!({"Config": {"ExposedPorts": {"53/udp": {}}}});
    fixture.own.on("GET /images/sha256:", 200, image);
    let labels = json!({"shoal.container.id": "x", "com.docker.swarm.task.id": "x", "a": "b"});
    let host = json!({"memory": 1 << 20, "CpuShares": 2, "PublishAllPorts": true, "Binds": ["data:/d:ro"],
        "PortBindings": {"80/tcp": [{"hostport": "8080"}], "81": [{"HostIp": "127.0.0.1"}]}});
    let body = json!({"image": "app", "Env": ["A=1", "constraint:node==host2"], "Labels": labels,
        "hostconfig": host});
    let web = fixture.create("web", body).await;
    assert_eq!((web.node, &web.spec.volumes), (Some(WORKER), &vec!["data".to_owned()]));
    assert_eq!((web.spec.resources.memory_bytes, web.spec.resources.nano_cpus), (1 << 20, 2_000_000_000));
    let ports: BTreeSet<_> = web.ports.iter().map(|port| (port.target_port, port.published_port)).collect();
    assert_eq!(ports, [(53, 30_000), (80, 8080)].into());
    let request = sent(&web);
    assert_eq!(
        (&request["Env"], &request["HostConfig"]["PublishAllPorts"]),
        (&json!(["A=1"]), &json!(false))
    );
    assert_eq!(web.spec.labels.keys().collect::<Vec<_>>(), ["a", "com.docker.swarm.constraints"]);

    let host = json!({"PidMode": "container:host2/web", "Links": ["web"]});
    let helper = fixture.create("helper", json!({"Image": "app", "HostConfig": host})).await;
    assert_eq!((helper.node, &helper.spec.dependencies), (Some(WORKER), &vec![web.id]));
    assert_eq!(sent(&helper)["HostConfig"]["PidMode"], format!("container:{}", web.engine_id));
    let bound =
        fixture.create("bound", json!({"Image": "app", "HostConfig": {"Binds": ["/srv:/srv"]}})).await;
    assert_eq!(bound.spec.restrictions[0].nodes, [OWN].into());
}

#[tokio::test]
async fn invalid_create_requests_return_docker_status_codes() {
    let fixture = Fixture::new().await;
    fixture.on_worker("web").await;
    fixture.worker.on("GET /images/own", 200, json!({}));
    for (name, body, status, text) in [
        ("web", json!({"Image": "app"}), 409, "web"),
        ("-x", json!({"Image": "app"}), 400, "Invalid container name"),
        ("", json!({"Image": "app", "Env": ["constraint:node=h"]}), 400, "\"node=h\""),
        ("", json!({"Image": "app", "Env": ["constraint:node==h"]}), 500, "2 nodes"),
        ("", json!({"Image": "none"}), 404, "No such image: none:latest"),
        ("", json!({"Image": "own", "Env": ["constraint:node==host1"]}), 404, "No such image"),
        ("", json!({"Image": "app", "HostConfig": {"NetworkMode": "x"}}), 400, "network x not found"),
        ("", json!({"Image": "app", "HostConfig": {"NetworkMode": "container:x"}}), 400, "No such container"),
        ("", json!({"Image": "app", "HostConfig": {"VolumesFrom": ["x"]}}), 400, "No such container"),
    ] {
        let reply = fixture.post(&format!("/containers/create?name={name}"), body.clone()).await;
        assert!(reply.status == status && reply.message().contains(text), "{body}: {}", reply.json());
    }
    assert_eq!(fixture.fake.now().containers().len(), 1);
}

#[tokio::test]
async fn create_is_repeated_on_another_node_if_the_chosen_one_fails() {
    let fixture = Fixture::new().await;
    fixture.fake.faults(|faults| faults.broken_engines = vec![OWN]);
    for name in ["first", "second"] {
        assert_eq!(fixture.create(name, json!({"Image": "app"})).await.node, Some(WORKER));
    }
    let body = json!({"Image": "app", "Env": ["constraint:node==host1"]});
    let reply = fixture.post("/containers/create", body).await;
    assert!(reply.status == 503 && reply.message().contains("on node host1: no engine"), "{reply:?}");
}

#[tokio::test]
async fn script_check_is_rejected_only_while_the_consul_api_is_on() {
    let fixture = Fixture::new().await;
    let body = json!({"Image": "app", "Env": ["SERVICE_CHECK_CMD=true"]});
    fixture.create("old", body.clone()).await;
    enable_consul_api(&Server::start(&fixture.fake, None).await).await;
    let reply = fixture.post("/containers/create", body).await;
    assert!(reply.status == 400 && reply.message().contains("SERVICE_CHECK_CMD"), "{reply:?}");
}

#[tokio::test]
async fn host_access_policy_cannot_be_bypassed() {
    let fixture = Fixture::new().await;
    for (mut body, status) in [
        (json!({"hostconfig": {"PRIVILEGED": true}}), 403),
        (json!({"Privileged": true, "HostConfig": null}), 403),
        (json!({"HostConfig": {"pidmode": "host"}}), 403),
        (json!({"HostConfig": {"DeviceCgroupRules": ["a *:* rwm"]}}), 403),
        (json!({"HostConfig": {"DeviceRequests": [{}]}}), 403),
        (json!({"HostConfig": {}, "hostConfig": {"Privileged": true}}), 400),
        (json!({"HostConfig": {"Device\u{17f}": [{}]}}), 400),
    ] {
        body["Image"] = json!("app");
        assert_eq!(fixture.post("/containers/create", body.clone()).await.status, status, "{body}");
    }
    let ignored = fixture.create("web", json!({"Image": "app", "Privileged": true, "HostConfig": {}})).await;
    assert!(!sent(&ignored).to_string().contains("Privileged"));
    assert_eq!(fixture.post("/containers/web/exec", json!({"privileged": true})).await.status, 403);
    for path in ["/v1.41.0/containers/create", "/containers%2Fcreate", "/containers/web%2Fexec"] {
        assert_eq!(fixture.post(path, json!({})).await.status, 404, "{path}");
    }
    assert_eq!((fixture.own.received("POST"), fixture.worker.received("POST")), (None, None));
}

#[tokio::test]
async fn privileged_client_of_the_cluster_socket_runs_without_privileges() {
    let fixture = Fixture::new().await;
    let (socket, own) = ("/var/run/docker.sock", fixture.server.socket());
    let bind = |options: &str| format!("{socket}:{socket}{options}");
    let read_only = json!([{"Type": "bind", "Source": own, "Target": socket, "ReadOnly": true}]);
    for (name, mut host, env, status) in [
        ("java", json!({"Binds": [bind(":rw")]}), "A=1", 201),
        ("own", json!({"Binds": [format!("{}:{socket}", own.display())]}), "A=1", 201),
        ("testcontainers-ryuk-1", json!({"Mounts": read_only}), "A=1", 201),
        ("testcontainers-ryuk-2", json!({"Binds": [bind(":z,ro")]}), "A=1", 201),
        ("testcontainers-ryuk-3", json!({"Binds": [format!("/srv:{socket}")]}), "A=1", 403),
        ("viewer", json!({"Mounts": read_only}), "A=1", 403),
        ("viewer", json!({"Binds": [bind(":ro")]}), "A=1", 403),
        ("more", json!({"Binds": [bind(""), "/:/host"]}), "A=1", 403),
        ("pid", json!({"Binds": [bind("")], "PidMode": "host"}), "A=1", 403),
        ("worker", json!({"Binds": [bind("")]}), "constraint:node==host2", 403),
    ] {
        host["Privileged"] = json!(true);
        let body = json!({"Image": "app", "Env": [env], "HostConfig": host});
        let reply = fixture.post(&format!("/containers/create?name={name}"), body).await;
        assert_eq!(reply.status, status, "{name}: {reply:?}");
    }
    let state = fixture.fake.now();
    assert!(state.containers().all(|it| it.node == Some(OWN) && it.spec.is_cluster_client()));
    let host = |name| sent(state.container_named(name).unwrap())["HostConfig"].clone();
    let expected = json!({"Binds": [bind(":rw")], "Privileged": false, "SecurityOpt": ["label=disable"]});
    assert_eq!(host("java"), expected);
    assert_eq!(host("testcontainers-ryuk-1")["Mounts"][0]["ReadOnly"], false);
    assert_eq!(host("testcontainers-ryuk-2")["Binds"], json!([bind(":z,rw")]));
}

#[tokio::test]
async fn worker_cannot_forge_entries_in_the_list() {
    let fixture = Fixture::new().await;
    let db = fixture.create("db", json!({"Image": "app", "Env": ["constraint:node==host1"]})).await;
    let web = fixture.on_worker("web").await;
    let entry = |id: &str, name: &str| {
        json!({"Id": id, "Names": [name], "Labels": {"com.docker.compose.project": "bank"},
            "Ports": [{"IP": "0.0.0.0", "PrivatePort": 80}, {"IP": "::", "PrivatePort": 80}]})
    };
    fixture.own.on("GET /containers/json", 200, json!([entry(&db.engine_id, "/db")]));
    let forged = [(&web, "/db"), (&db.engine_id, "/x1"), (&"a".repeat(64), "/db"), (&"b".repeat(64), "/own")];
    fixture.worker.on("GET /containers/json", 200, forged.map(|(id, name)| entry(id, name)).into());
    assert_eq!(fixture.names(json!({})).await, ["/web", "/db", "/own"]);
    assert!(fixture.names(json!({"label": ["com.docker.compose.project=bank"]})).await.is_empty());
    assert_eq!(fixture.names(json!({"node": ["host2"], "name": ["^/w.b$"]})).await, ["/web"]);
    assert_eq!(fixture.names(json!({"since": ["db"]})).await, ["/web"]);
    let newest = fixture.get("/containers/json?limit=1").await.json();
    assert_eq!((&newest[0]["Image"], &newest[1]), (&json!("app"), &Value::Null));
    assert_eq!(newest[0]["Ports"], json!([{"IP": "10.1.1.1", "PrivatePort": 80, "Type": ""}]));

    fixture.worker.on("GET /containers/json", 200, json!([{"Id": web, "Mounts": 1}]));
    assert_eq!(fixture.names(json!({})).await, ["/web", "/db"], "a malformed list should be filled in");
    fixture.worker.on(&format!("GET /containers/{web}/json"), 200, json!({"Id": db.engine_id, "Config": {}}));
    assert_eq!(fixture.get("/containers/web/json").await.status, 502);
}

#[tokio::test]
async fn container_on_unreachable_node_stays_listed_until_it_is_force_removed() {
    let fixture = Fixture::new().await;
    let id = fixture.on_worker("web").await;
    fixture.disconnect_worker();
    assert_eq!(fixture.names(json!({"label": ["com.docker.compose.project=vote"]})).await, ["/web"]);
    assert!(fixture.names(json!({"status": ["running"]})).await.is_empty());
    assert_eq!(fixture.get("/containers/json?all=1").await.json()[0]["Status"], "Host Down");
    for name in ["web", "host2/web", "host2%2Fweb", &id, &id[..3]] {
        let shown = fixture.get(&format!("/containers/{name}/json")).await.json();
        assert_eq!((&shown["Id"], &shown["Node"]["Name"]), (&json!(id), &json!("host2")), "{name}");
    }
    assert_eq!(fixture.get("/containers/host1/web/json").await.status, 404);
    assert_eq!(fixture.server.call("DELETE", "/containers/web", "").await.status, 503);
    assert_eq!(fixture.server.call("DELETE", "/containers/web?force=1", "").await.status, 204);
    let state = fixture.fake.now();
    assert_eq!((state.containers().len(), state.obsolete_containers().len()), (0, 1));
    assert!(state.changes(ObjectId::Cluster).is_empty());
    for query in ["", "?service=web"] {
        let history = fixture.get(&format!("/shoal/v1/history{query}")).await.json().to_string();
        assert!(history.contains("removed container web"), "{history}");
    }
    assert_eq!(fixture.get("/shoal/v1/history?service=we").await.status, 404);
}

#[tokio::test]
async fn rename_or_update_is_recorded_only_if_the_engine_accepts_it() {
    let fixture = Fixture::new().await;
    let id = fixture.on_worker("web").await;
    let record = || Arc::clone(fixture.fake.now().containers().next().unwrap());
    for (status, name, memory) in [(400, "web", 0), (200, "www", 1 << 30)] {
        fixture.worker.on(&format!("POST /containers/{id}/"), status, json!({}));
        let update = json!({"memory": 1 << 30, "Privileged": true});
        assert_eq!(fixture.post("/containers/web/update", update).await.status, status);
        assert_eq!(fixture.post("/containers/web/rename?name=www", json!({})).await.status, status);
        assert_eq!((record().name.as_str(), record().spec.resources.memory_bytes), (name, memory));
    }
    assert_eq!(sent(&record())["HostConfig"], json!({"Memory": 1 << 30}));
    assert_eq!(fixture.post("/containers/www/update", json!({"Memory": 1u64 << 40})).await.status, 500);
}

#[tokio::test]
async fn exec_on_a_worker_works_without_a_leader() {
    let fixture = Fixture::new().await;
    let id = fixture.on_worker("web").await;
    fixture.fake.faults(|faults| faults.no_leader = true);
    fixture.worker.on(&format!("POST /containers/{id}/exec"), 201, json!({"Id": "e1"}));
    fixture.worker.on("GET /exec/e1/json", 200, json!({"id": "e1", "ContainerID": "x", "ExitCode": 3}));
    let exec = fixture.post("/containers/web/exec", json!({"Cmd": ["true"]})).await.json()["Id"].clone();
    let shown = fixture.get(&format!("/exec/{}/json", exec.as_str().unwrap())).await.json();
    assert_eq!(shown, json!({"ID": exec, "ContainerID": id, "ExitCode": 3}));
}

#[tokio::test]
async fn record_is_deleted_when_wait_or_prune_sees_the_container_removed() {
    let fixture = Fixture::new().await;
    let (first, second) = (fixture.on_worker("first").await, fixture.on_worker("second").await);
    fixture.worker.on(&format!("POST /containers/{first}/wait"), 200, json!({"StatusCode": 3}));
    let result = fixture.post("/containers/first/wait?condition=removed", json!({})).await.json();
    assert_eq!((&result["StatusCode"], fixture.fake.now().containers().len()), (&json!(3), 1));
    let task = json!({"Id": "a".repeat(64), "Names": ["/db.1.x"], "Labels": {"com.docker.swarm.task": ""}});
    fixture.worker.on("GET /containers/json", 200, json!([{"Id": second, "SizeRw": 5}, task]));
    fixture.worker.on("DELETE /containers/", 200, json!({}));
    let pruned = fixture.post("/containers/prune", json!({})).await.json();
    assert_eq!(pruned, json!({"ContainersDeleted": [second], "SpaceReclaimed": 5}));
    assert_eq!(fixture.fake.now().containers().len(), 0);
}

#[tokio::test]
async fn container_on_a_worker_connects_to_an_overlay() {
    let fixture = Fixture::new().await;
    let id = fixture.on_worker("web").await;
    let network = fixture.post("/networks/create", json!({"Name": "back"})).await.json()["Id"].clone();
    fixture.worker.on("POST /networks/back/", 200, json!({}));
    let path = |action| format!("/networks/{}/{action}", network.as_str().unwrap());
    assert_eq!(fixture.post(&path("connect"), json!({"container": "web"})).await.status, 200);
    assert_eq!(fixture.worker.received("POST /networks/back/connect").unwrap()["Container"], id);
    let state = fixture.fake.now();
    assert_eq!(
        state.attachment(state.container_named("web").unwrap().id.as_attachment()).unwrap().node,
        WORKER
    );
    let described = json!({"Id": id, "Name": "/web", "Config": {},
        "NetworkSettings": {"Networks": {"back": {"NetworkID": "bridge", "Gateway": ""}}}});
    fixture.worker.on(&format!("GET /containers/{id}/json"), 200, described);
    let shown = fixture.get("/containers/web/json").await.json();
    assert_eq!(shown["NetworkSettings"]["Networks"]["back"]["NetworkID"], network);
    assert_eq!(shown["NetworkSettings"]["Networks"]["back"]["Gateway"], shown["Node"]["IP"]);
    // The worker's engine has lost the network.
    fixture.worker.on("GET /networks", 200, json!([]));
    fixture.worker.on(&format!("POST /containers/{id}/start"), 200, json!({}));
    fixture.worker.requests.lock().clear();
    assert_eq!(fixture.post("/containers/web/start", json!({})).await.status, 200);
    assert_eq!(fixture.worker.received("POST /networks/back/connect").unwrap()["Container"], id);
    assert_eq!(fixture.post(&path("disconnect"), json!({"Container": "web"})).await.status, 200);
    assert_eq!(fixture.fake.now().attachments().count(), 0);
}

#[tokio::test]
async fn static_address_is_unique_and_passes_to_a_compose_replacement() {
    let fixture = Fixture::new().await;
    let network = json!({"Name": "back", "IPAM": {"Config": [{"Subnet": "10.9.0.0/24"}]}});
    assert_eq!(fixture.post("/networks/create", network).await.status, 201);
    fixture.worker.on("POST /networks/back/", 200, json!({}));
    let labels = json!({"com.docker.compose.project": "vote", "com.docker.compose.service": "web",
        "com.docker.compose.container-number": "1"});
    let mut body = json!({"Image": "app", "Env": ["constraint:node==host2"], "Labels": labels});
    let id = fixture.create("web", body.clone()).await.engine_id.clone();
    fixture.worker.on(&format!("GET /containers/{id}/json"), 200, json!({"Id": id, "Name": "/web"}));
    fixture.on_worker("db").await;
    let endpoint = |address| json!({"IPAMConfig": {"IPv4Address": address}});
    for (name, address, status) in
        [("web", "10.9.0.7", 200), ("db", "10.9.0.7", 409), ("db", "10.9.0.1", 409), ("db", "10.8.0.7", 400)]
    {
        let request = json!({"Container": name, "EndpointConfig": endpoint(address)});
        assert_eq!(fixture.post("/networks/back/connect", request).await.status, status, "{name} {address}");
    }
    let (mut expected, back) = (endpoint("10.9.0.7"), fixture.fake.now().network_named("back").unwrap().id);
    expected["DriverOpts"] = json!({"shoal.endpoint": format!("{back} 1500 10.9.0.1")});
    assert_eq!(fixture.worker.received("POST /networks/").unwrap()["EndpointConfig"], expected);
    body["NetworkingConfig"] = json!({"EndpointsConfig": {"back": endpoint("10.9.0.7")}});
    assert_eq!(fixture.create("new", body).await.spec.addresses, [std::net::IpAddr::from([10, 9, 0, 7])]);
    assert_eq!(fixture.fake.now().attachments().count(), 0, "the old container should be disconnected");
}

#[tokio::test]
async fn inspect_shows_the_requested_cpu_shares() {
    let fixture = Fixture::new().await;
    for (name, shares) in [("cores", 2), ("weight", 2048)] {
        let body =
            json!({"Image": "app", "Env": ["constraint:node==host2"], "HostConfig": {"CpuShares": shares}});
        let id = fixture.create(name, body).await.engine_id.clone();
        let described = json!({"Id": id, "Config": {}, "HostConfig": {"CpuShares": 2048}});
        fixture.worker.on(&format!("GET /containers/{id}/json"), 200, described);
        let shown = fixture.get(&format!("/containers/{name}/json")).await.json();
        assert_eq!(shown["HostConfig"]["CpuShares"], shares);
    }
}

#[tokio::test]
async fn inspect_shows_requested_settings_and_a_stable_id() {
    let fixture = Fixture::new().await;
    fixture.on_worker("data").await;
    fixture.own.on("GET /images/sha256:", 200, json!({"Config": {"ExposedPorts": {"53/udp": {}}}}));
    let host =
        json!({"PortBindings": {"80/tcp": [{}]}, "PublishAllPorts": true, "VolumesFrom": ["/data:ro"]});
    let body = json!({"Image": "app", "Labels": {STABLE_ID_LABEL: "copied"}, "HostConfig": host});
    let web = fixture.create("web", body).await;
    let mut host = sent(&web)["HostConfig"].clone();
    host["PortBindings"]["80/tcp"][0]["HostPort"] = json!("30000");
    let described = json!({"Id": web.engine_id, "Config": {}, "HostConfig": host});
    fixture.worker.on(&format!("GET /containers/{}/json", web.engine_id), 200, described);
    let shown = fixture.get(&format!("/containers/{}/json", web.id.stable_id())).await.json();
    let expected = json!({"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": ""}]},
        "PublishAllPorts": true, "VolumesFrom": ["/data:ro"]});
    assert_eq!(shown["HostConfig"], expected);
    assert_eq!(shown["Config"]["Labels"], json!({STABLE_ID_LABEL: web.id.stable_id()}));
}

#[tokio::test]
async fn network_that_cannot_be_an_overlay_is_local() {
    let fixture = Fixture::new().await;
    fixture.own.on("POST /networks/create", 201, json!({"Id": "4".repeat(64)}));
    for (body, status, has_warning) in [
        (json!({"Name": "a b"}), 201, true),
        (json!({"Name": "lan", "Scope": "local"}), 201, false),
        (json!({"Name": "a b", "Driver": "overlay"}), 400, false),
    ] {
        let reply = fixture.post("/networks/create", body.clone()).await;
        let warning = reply.json()["Warning"].as_str().is_some_and(|text| text.contains("is local"));
        assert_eq!((reply.status, warning), (status, has_warning), "{body}");
    }
    assert_eq!(fixture.fake.now().networks().len(), 0);
    assert_eq!(fixture.post("/networks/create", json!({"Name": "back"})).await.status, 201);
    assert_eq!(fixture.post("/build?networkmode=back", json!({})).await.status, 400);
}

#[tokio::test]
async fn explain_reports_taken_names_and_ingress_ports() {
    let fixture = Fixture::new().await;
    fixture.on_worker("web").await;
    let service = json!({"Name": "front", "TaskTemplate": {"ContainerSpec": {"Image": "app"}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}});
    assert_eq!(fixture.post("/services/create", service).await.status, 201);
    let body = json!({"Image": "app", "HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}});
    for path in ["/shoal/v1/explain/container", "/containers/create"] {
        let reply = fixture.post(path, body.clone()).await;
        assert!(reply.status == 400 && reply.message().starts_with("port '8080'"), "{}", reply.json());
    }
    fixture.worker.on("GET /containers/direct/json", 200, json!({"Id": "d".repeat(64), "Name": "/direct"}));
    for (name, status) in [("web", 409), ("direct", 409), ("free", 200)] {
        let body = json!({"Image": "app", "Env": ["constraint:node==host2"]});
        let reply = fixture.post(&format!("/shoal/v1/explain/container?name={name}"), body).await;
        assert_eq!(reply.status, status, "{name}");
    }
}

#[tokio::test]
async fn explain_chooses_a_node_without_creating_anything() {
    let fixture = Fixture::new().await;
    let body = json!({"Image": "unpulled", "Env": ["constraint:node==host2"]});
    let explained = fixture.post("/shoal/v1/explain/container", body).await.json();
    assert_eq!((&explained["Node"], &explained["Placement"]["Fitting"]), (&json!("host2"), &json!(1)));
    assert_eq!(explained["Warnings"], json!(["no node has the image unpulled, so it must be pulled first"]));
    assert_eq!(fixture.fake.now().containers().len(), 0);
    fixture.on_worker("web").await;
    assert_eq!(fixture.get("/shoal/v1/explain?container=web").await.json()["Node"], "host2");
    fixture.fake.local(|local| local.is_manager = false);
    assert_eq!(fixture.get("/containers/json").await.status, 503);
}

#[tokio::test]
async fn name_on_another_node_is_not_taken_for_an_id_prefix() {
    let fixture = Fixture::new().await;
    let (id, other) = (fixture.on_worker("web").await, "0".repeat(64));
    let name = &id[..2];
    let described = json!({"Id": other, "Name": format!("/{name}")});
    fixture.worker.on(&format!("GET /containers/{name}/json"), 200, described);
    fixture.worker.on("DELETE /containers/", 200, json!({}));
    assert_eq!(fixture.server.call("DELETE", &format!("/containers/{name}?force=1"), "").await.status, 409);
    assert_eq!(fixture.server.call("DELETE", &format!("/containers/host2/{name}"), "").await.status, 204);
    assert!(fixture.worker.received(&format!("DELETE /containers/{other}")).is_some());
    assert!(fixture.fake.now().container_named("web").is_some());
}

#[tokio::test]
async fn worker_cannot_take_the_id_of_a_pending_container() {
    let fixture = Fixture::new().await;
    let web = ClusterContainer { name: "web".into(), ..ClusterContainer::default() };
    fixture.fake.apply(vec![shoal_state::store::ContainerChange::Create(Box::new(web.clone())).to(&web)]);
    fixture.worker.on("GET /containers/json", 200, json!([{"Id": web.public_id(), "Names": ["/junk"]}]));
    assert_eq!(fixture.names(json!({})).await, ["/web"]);
}

#[tokio::test]
async fn unrecorded_volume_is_never_replaced_by_another_of_its_name() {
    let fixture = Fixture::new().await;
    let mounting = |name: &str, env: &[&str]| json!({"Image": "app", "Env": env, "HostConfig": {"Binds": [format!("{name}:/data")]}});
    let volume = |name| json!({"Name": name, "Driver": "local"});
    for engine in [&fixture.own, &fixture.worker] {
        engine.on("GET /volumes/data", 200, volume("data"));
    }
    assert_eq!(fixture.create("first", mounting("data", &[])).await.spec.restrictions[0].nodes, [OWN].into());
    let selected = fixture.create("second", mounting("data", &["constraint:node==host2"])).await;
    assert_eq!(selected.node, Some(WORKER));

    let (third, anonymous) = (NodeId::from_u128(3), "a".repeat(64));
    fixture.fake.add_node(third, "host3", Role::Worker, NodeState::Ready);
    fixture.fake.set_engine(third, &fixture.dir.path().join("worker"));
    fixture.worker.on("GET /volumes/twice", 200, volume("twice"));
    assert_eq!(fixture.post("/containers/create", mounting("twice", &[])).await.status, 409);
    fixture.disconnect_worker();
    assert_eq!(fixture.post("/containers/create", mounting(&anonymous, &[])).await.status, 503);
    fixture.own.on("GET /volumes/unsure", 500, json!({}));
    assert_eq!(fixture.post("/containers/create", mounting("unsure", &[])).await.status, 503);
    assert_eq!(fixture.fake.now().cluster_volumes().count(), 0);
    assert_eq!(fixture.post("/containers/create", mounting("new", &[])).await.status, 503);
    assert_eq!(fixture.post("/volumes/create", json!({"Name": "new"})).await.status, 503);
    let report = shoal_state::store::Write::NodeVolumes { node: WORKER, added: vec![], removed: vec![] };
    fixture.fake.apply(vec![report]);
    fixture.create("third", mounting("new", &[])).await;
}
