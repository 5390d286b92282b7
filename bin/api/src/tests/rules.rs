//! Tests the behavior and validation of each endpoint.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, NodeState, Role};
use shoal_state::store::Write;

use super::fake::{Fake, OWN, of_root};
use super::harness::{Server, filters};

fn spec(name: &str) -> Value {
    json!({ "Name": name, "TaskTemplate": { "ContainerSpec": { "Image": "nginx" } } })
}

async fn create(server: &Server, spec: &Value) -> String {
    let reply = server.call("POST", "/services/create", &spec.to_string()).await;
    assert_eq!(reply.status, 201, "{reply:?}");
    reply.json()["ID"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn swarm_calls_without_cluster_suggest_init() {
    let server = Server::start(&Fake::inactive(), None).await;
    for path in ["/swarm", "/nodes", "/services", "/v1.41/tasks", "/secrets", "/services/x", "/nodes/self"] {
        let reply = server.call("GET", path, "").await;
        assert_eq!(reply.status, 503, "{path}");
        assert!(reply.message().contains("docker swarm init"), "{}", reply.message());
    }
    let reply = server.call("POST", "/services/create", &spec("web").to_string()).await;
    assert_eq!(reply.status, 503);
    assert_eq!(server.call("POST", "/swarm/leave", "").await.status, 503);
    assert_eq!(server.call("GET", "/info", "").await.json()["Swarm"]["LocalNodeState"], "inactive");
}

#[tokio::test]
async fn worker_rejects_manager_only_requests() {
    let fake = Fake::manager();
    fake.local(|local| local.is_manager = false);
    let server = Server::start(&fake, None).await;
    let reply = server.call("GET", "/nodes", "").await;
    assert_eq!(reply.status, 503);
    assert!(reply.message().contains("Worker nodes can't be used"), "{}", reply.message());
    assert_eq!(server.call("GET", "/_ping", "").await.header("swarm").as_deref(), Some("active/worker"));
    assert_eq!(server.call("GET", "/info", "").await.json()["Swarm"]["ControlAvailable"], false);
}

#[tokio::test]
async fn init_leave_and_join_change_node_state() {
    let server = Server::start(&Fake::inactive(), None).await;
    let init = json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "", "DefaultAddrPool": null,
        "SubnetSize": 24, "Spec": { "Labels": null, "Raft": {}, "CAConfig": {} } });
    let reply = server.call("POST", "/swarm/init", &init.to_string()).await;
    assert_eq!((reply.status, reply.json()), (200, json!(OWN.to_string())));
    let info = server.call("GET", "/info", "").await.json()["Swarm"]["Cluster"].clone();
    for shown in [server.call("GET", "/swarm", "").await.json(), info] {
        assert_eq!(shown["DefaultAddrPool"], json!(["10.128.0.0/9"]));
        assert_eq!(shown["SubnetSize"], 20);
    }
    let again = server.call("POST", "/swarm/init", "{}").await;
    assert_eq!(again.status, 503);
    assert!(again.message().contains("already part of a swarm"));
    assert_eq!(server.call("POST", "/swarm/leave", "").await.status, 503);
    assert_eq!(server.call("POST", "/swarm/leave?force=1", "").await.status, 200);
    let join = json!({ "RemoteAddrs": ["10.1.1.1:2377"], "JoinToken": "SWMTKN-1-a-b", "ListenAddr": "" });
    assert_eq!(server.call("POST", "/swarm/join", &join.to_string()).await.status, 200);
    assert_eq!(server.call("GET", "/_ping", "").await.header("swarm").as_deref(), Some("active/worker"));
}

#[tokio::test]
async fn subnets_are_allocated_from_init_address_pools() {
    for (body, shown, subnet) in [
        (
            r#"{"DefaultAddrPool":["10.20.0.0/16","172.30.0.0/16"],"SubnetSize":26}"#,
            json!([["10.20.0.0/16", "172.30.0.0/16"], 26]),
            "10.20.0.0/26",
        ),
        (r#"{"DefaultAddrPool":["10.20.0.0/16"]}"#, json!([["10.20.0.0/16"], 24]), "10.20.0.0/24"),
        (r#"{"DefaultAddrPool":[],"SubnetSize":22}"#, json!([["10.128.0.0/9"], 22]), "10.128.0.0/22"),
    ] {
        let server = Server::start(&Fake::inactive(), None).await;
        assert_eq!(server.call("POST", "/swarm/init", body).await.status, 200, "{body}");
        let swarm = server.call("GET", "/swarm", "").await.json();
        let info = server.call("GET", "/info", "").await.json()["Swarm"]["Cluster"].clone();
        // Updating the swarm spec must not reset the pools.
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        assert_eq!(server.call("POST", &path, &swarm["Spec"].to_string()).await.status, 200);
        for seen in [swarm, info, server.call("GET", "/swarm", "").await.json()] {
            assert_eq!(json!([seen["DefaultAddrPool"], seen["SubnetSize"]]), shown);
        }
        let made = server.call("POST", "/networks/create", r#"{"Name":"back","Driver":"overlay"}"#).await;
        assert_eq!(made.status, 201, "{made:?}");
        let network = server.call("GET", "/networks/back", "").await.json();
        assert_eq!(network["IPAM"]["Config"][0]["Subnet"], subnet);
    }
}

#[tokio::test]
async fn invalid_init_and_join_options_are_rejected_by_name() {
    let server = Server::start(&Fake::inactive(), None).await;
    for (path, body, field) in [
        ("/swarm/init", r#"{"DataPathAddr":"10.0.0.9"}"#, "DataPathAddr"),
        ("/swarm/init", r#"{"DataPathPort":80}"#, "DataPathPort"),
        ("/swarm/init", r#"{"DefaultAddrPool":["fd00::/8"]}"#, "DefaultAddrPool"),
        ("/swarm/init", r#"{"DefaultAddrPool":["10.0.0.0/8","10.1.0.0/16"]}"#, "DefaultAddrPool"),
        ("/swarm/init", r#"{"SubnetSize":30}"#, "SubnetSize"),
        ("/swarm/init", r#"{"DefaultAddrPool":["10.0.0.0/16"],"SubnetSize":8}"#, "SubnetSize"),
        ("/swarm/init", r#"{"Availability":"lazy"}"#, "Availability"),
        ("/swarm/init", r#"{"Spec":{"Orchestration":{"Foo":1}}}"#, "unknown field Spec.Orchestration.Foo"),
        ("/swarm/join", r#"{"RemoteAddrs":["a"]}"#, "JoinToken"),
        ("/swarm/join", r#"{"JoinToken":"a"}"#, "RemoteAddrs"),
    ] {
        let reply = server.call("POST", path, body).await;
        assert_eq!(reply.status, 400, "{body}");
        assert!(reply.message().contains(field), "{body}: {}", reply.message());
    }
}

#[tokio::test]
async fn minimum_version_cannot_be_lowered() {
    let server = Server::start(&Fake::manager(), None).await;
    let set = async |version: &str| {
        let swarm = server.call("GET", "/swarm", "").await.json();
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        server.call("POST", &path, &json!({"Labels": {"shoal.release": version}}).to_string()).await
    };
    assert_eq!(set(&ShoalVersion::CURRENT.numbers()).await.status, 200);

    let lowered = set(&ShoalVersion::PREVIOUS.numbers()).await;
    assert_eq!(lowered.status, 400);
    assert!(lowered.message().contains("cannot be lowered"), "{}", lowered.message());
}

#[tokio::test]
async fn minimum_version_before_the_previous_one_is_rejected() {
    let server = Server::start(&Fake::manager(), None).await;
    let spec = json!({"Labels": {"shoal.release": ShoalVersion::PREVIOUS.previous().numbers()}});
    let swarm = server.call("GET", "/swarm", "").await.json();
    let update = format!("/swarm/update?version={}", swarm["Version"]["Index"]);

    for (path, body) in [("/swarm/init", json!({"Spec": spec})), (update.as_str(), spec.clone())] {
        let reply = server.call("POST", path, &body.to_string()).await;
        assert_eq!(reply.status, 400, "{path}");
        assert!(reply.message().contains("only adjacent minor versions"), "{}", reply.message());
    }
}

#[tokio::test]
async fn join_tokens_rotate_separately_and_keep_ca_digest() {
    let server = Server::start(&Fake::manager(), None).await;
    let before = server.call("GET", "/swarm", "").await.json();
    let update = |query: &str| {
        let path = format!("/swarm/update?version={}&{query}", before["Version"]["Index"]);
        (path, before["Spec"].to_string())
    };
    let (path, body) = update("rotateWorkerToken=true&rotateManagerToken=false");
    assert_eq!(server.call("POST", &path, &body).await.status, 200);
    let after = server.call("GET", "/swarm", "").await.json();
    assert_eq!(before["JoinTokens"]["Manager"], after["JoinTokens"]["Manager"]);
    assert_ne!(before["JoinTokens"]["Worker"], after["JoinTokens"]["Worker"]);
    let worker = after["JoinTokens"]["Worker"].as_str().unwrap();
    assert!(worker.starts_with("SWMTKN-1-digest-") && worker.len() == "SWMTKN-1-digest-".len() + 25);
    let again = server.call("POST", &path, &body).await;
    assert_eq!(again.status, 409);
    assert!(again.message().contains("update out of sequence"));
    assert_eq!(server.call("GET", "/swarm/unlockkey", "").await.json(), json!({ "UnlockKey": "" }));
    let unlock = server.call("POST", "/swarm/unlock", r#"{"UnlockKey":"x"}"#).await;
    assert_eq!((unlock.status, unlock.message().as_str()), (409, "swarm is not locked"));
}

#[tokio::test]
async fn ca_rotation_changes_issuer_first_and_trust_root_last() {
    let fake = Fake::manager();
    fake.disable_reconciling();
    fake.add_node(NodeId::from_u128(5), "host2", Role::Worker, NodeState::Down);
    let server = Server::start(&fake, None).await;
    let get = async |path: &str| server.call("GET", path, "").await.json();
    let update = async |swarm: &Value, ca: Value| {
        let mut spec = swarm["Spec"].clone();
        spec["CAConfig"] = ca;
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        server.call("POST", &path, &spec.to_string()).await
    };
    let before = get("/swarm").await;
    assert_eq!(update(&before, json!({"ForceRotate": 1})).await.status, 200);
    let during = get("/swarm").await;
    assert_eq!(during["RootRotationInProgress"], true);
    assert_eq!(during["TLSInfo"]["TrustRoot"], before["TLSInfo"]["TrustRoot"]);
    assert_ne!(during["TLSInfo"]["CertIssuerPublicKey"], before["TLSInfo"]["CertIssuerPublicKey"]);
    assert_eq!(during["Spec"]["CAConfig"]["ForceRotate"], 1);
    let node = get("/nodes/host2").await;
    assert_eq!(node["Description"]["TLSInfo"], before["TLSInfo"]);
    assert!(node["Status"]["Message"].as_str().unwrap().contains("node rm"), "{node}");
    let info = get("/info").await;
    assert!(info["Warnings"].to_string().contains("waiting for host2"), "{info}");
    // Resubmitting the returned `CAConfig` does not start another rotation.
    assert_eq!(update(&during, during["Spec"]["CAConfig"].clone()).await.status, 200);
    assert_eq!(get("/swarm").await["TLSInfo"], during["TLSInfo"]);
    for role in ["Worker", "Manager"] {
        assert_ne!(during["JoinTokens"][role], before["JoinTokens"][role]);
    }
    while !of_root(&fake.now()).is_empty() {
        assert_eq!(get("/swarm").await["RootRotationInProgress"], true);
        fake.apply(of_root(&fake.now()));
    }
    let after = get("/swarm").await;
    assert_eq!(after["RootRotationInProgress"], false);
    assert_ne!(after["TLSInfo"]["TrustRoot"], before["TLSInfo"]["TrustRoot"]);
    assert_ne!(after["JoinTokens"], before["JoinTokens"]);
    assert_eq!(get("/nodes/host2").await["Description"]["TLSInfo"], after["TLSInfo"]);
    for (ca, field) in [
        (json!({"SigningCACert": "x"}), "SigningCAKey: missing value"),
        (json!({"SigningCAKey": "x"}), "SigningCACert: missing value"),
        (json!({"SigningCACert": "x", "SigningCAKey": "x"}), "SigningCACert: 0 certificates"),
        (
            json!({"SigningCACert": after["TLSInfo"]["TrustRoot"], "SigningCAKey": "x"}),
            "SigningCAKey: no key",
        ),
        (
            json!({"ExternalCAs": [{"Protocol": "cfssl", "URL": "https://a"}]}),
            "ExternalCAs: external CAs are not supported",
        ),
    ] {
        let reply = update(&after, ca).await;
        assert_eq!(reply.status, 400, "{reply:?}");
        assert!(reply.message().contains(field), "{}", reply.message());
    }
}

#[tokio::test]
async fn publish_label_restricts_port_to_host_addresses() {
    let server = Server::start(&Fake::manager(), None).await;
    let published = |name: &str, label: &str, value: &str| {
        let mut spec = spec(name);
        spec["Labels"] = json!({ label: value });
        spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] });
        spec
    };
    create(&server, &published("in", "shoal.publish.8080", "127.0.0.1,::1")).await;
    create(&server, &published("out", "shoal.publish.8080/tcp", "10.0.0.0/8")).await;
    for (label, value, status, expected) in [
        ("shoal.publish.8080", "127.0.0.0/8", 400, "already in use by service 'in'"),
        // A port published on all addresses conflicts with both services.
        ("a", "b", 400, "already in use by service '"),
        ("shoal.publish.8081", "::1", 400, "Spec.Labels.shoal.publish.8081: port 8081 is not published"),
        ("shoal.publish.8080/udp", "::1", 400, "Spec.Labels.shoal.publish.8080/udp: port 8080/udp is not"),
        ("shoal.publish.8080", "here", 400, "Spec.Labels.shoal.publish.8080: invalid address \"here\""),
    ] {
        let reply =
            server.call("POST", "/services/create", &published("more", label, value).to_string()).await;
        assert_eq!(reply.status, status, "{label}={value}: {reply:?}");
        assert!(reply.message().contains(expected), "{label}={value}: {}", reply.message());
    }
}

#[tokio::test]
async fn service_can_be_created_updated_rolled_back_and_removed() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut web = spec("web");
    web["Mode"] = json!({ "Replicated": { "Replicas": 3 } });
    let id = create(&server, &web).await;
    let taken = server.call("POST", "/services/create", &web.to_string()).await;
    assert_eq!(taken.status, 409);
    assert!(taken.message().contains("service web already exists"), "{}", taken.message());

    let list = server.call("GET", "/services?status=true", "").await.json();
    assert_eq!(list[0]["ServiceStatus"], json!({"RunningTasks":3,"DesiredTasks":3,"CompletedTasks":0}));
    let path = format!("/tasks?filters={}", filters(r#"{"service":{"web":true}}"#));
    let tasks = server.call("GET", &path, "").await;
    assert_eq!(tasks.json().as_array().unwrap().len(), 3);

    let inspected =
        server.call("GET", &format!("/services/{}?insertDefaults=true", &id[..20]), "").await.json();
    assert_eq!(inspected["Spec"]["UpdateConfig"]["Parallelism"], 1);
    let index = inspected["Version"]["Index"].as_u64().unwrap();
    let mut next = server.call("GET", "/services/web", "").await.json()["Spec"].clone();
    next["Mode"]["Replicated"]["Replicas"] = json!(1);
    let path = format!("/services/web/update?version={index}");
    assert_eq!(server.call("POST", &path, &next.to_string()).await.json(), json!({ "Warnings": null }));
    let late = server.call("POST", &path, &next.to_string()).await;
    assert_eq!(late.status, 409);
    assert!(late.message().contains("update out of sequence"));
    let now = server.call("GET", "/services/web", "").await.json();
    assert_eq!(now["PreviousSpec"]["Mode"]["Replicated"]["Replicas"], 3);

    let back = format!("/services/web/update?version={}&rollback=previous", now["Version"]["Index"]);
    assert_eq!(server.call("POST", &back, "{}").await.status, 200);
    let now = server.call("GET", "/services/web", "").await.json();
    assert_eq!(now["Spec"]["Mode"]["Replicated"]["Replicas"], 3);

    assert_eq!(server.call("DELETE", "/services/web", "").await.status, 200);
    let gone = server.call("GET", "/services/web", "").await;
    assert_eq!((gone.status, gone.message().as_str()), (404, "service web not found"));
}

#[tokio::test]
async fn service_name_and_mode_cannot_be_changed() {
    let server = Server::start(&Fake::manager(), None).await;
    create(&server, &spec("web")).await;
    let version = server.call("GET", "/services/web", "").await.json()["Version"]["Index"].clone();
    let path = format!("/services/web/update?version={version}");
    assert_eq!(server.call("POST", &path, &spec("other").to_string()).await.status, 501);
    let mut global = spec("web");
    global["Mode"] = json!({ "Global": {} });
    assert_eq!(server.call("POST", &path, &global.to_string()).await.status, 501);
    let back = server.call("POST", &format!("{path}&rollback=previous"), "").await;
    assert!(back.status == 400 && back.message().contains("previous spec"), "{back:?}");
    assert_eq!(server.call("POST", "/services/web/update", "{}").await.status, 400);
}

#[tokio::test]
async fn unnamed_service_gets_name_and_keeps_credentials_hidden() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let reply = server
        .request_with("POST", "/services/create", "X-Registry-Auth: c2VjcmV0\r\n", &spec("").to_string())
        .await;
    assert_eq!(reply.status, 201);
    let state = fake.now();
    let service = state.services().next().unwrap();
    assert!(service.spec.name.contains('_'), "{}", service.spec.name);
    let auth = service.spec.task.container.registry_auth.clone().unwrap();
    assert_eq!(auth.header(), b"c2VjcmV0");
    let shown = server.call("GET", "/services", "").await;
    assert!(!String::from_utf8_lossy(&shown.body).contains("c2VjcmV0"));
    // An update without credentials keeps them.
    let json = &shown.json()[0];
    let path = format!("/services/{}/update?version={}", service.id, json["Version"]["Index"]);
    assert_eq!(server.call("POST", &path, &json["Spec"].to_string()).await.status, 200);
    let kept = fake.now().services().next().unwrap().spec.task.container.registry_auth.clone();
    assert_eq!(kept, Some(auth));
}

#[tokio::test]
async fn without_leader_writes_fail_and_reads_are_marked_stale() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    fake.faults(|f| (f.stale, f.no_leader) = (true, true));
    let read = server.call("GET", "/nodes", "").await;
    assert_eq!(read.status, 200);
    assert_eq!(read.header("shoal-stale").as_deref(), Some("no quorum for 3 s"));
    assert!(read.header("warning").unwrap().starts_with("199 "));
    let write = server.call("POST", "/services/create", &spec("web").to_string()).await;
    assert_eq!((write.status, write.message().as_str()), (503, "no quorum for 3 s"));
    // The leader is lost between the read and the write.
    fake.faults(|f| f.stale = false);
    let write = server.call("POST", "/services/create", &spec("web").to_string()).await;
    assert_eq!(write.status, 503);
    assert!(write.message().contains("no leader: 2 of 3"), "{}", write.message());
    fake.faults(|f| f.hang = true);
    let before = Instant::now();
    let write = server.call("POST", "/services/create", &spec("web").to_string()).await;
    assert_eq!(write.status, 503);
    assert!(before.elapsed() < Duration::from_millis(5_500));
}

#[tokio::test]
async fn nodes_are_found_by_id_prefix_name_and_self() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(u128::MAX), "host2", Role::Worker, NodeState::Ready);
    let server = Server::start(&fake, None).await;
    for wanted in ["self", "host1", &OWN.to_string()] {
        let node = server.call("GET", &format!("/nodes/{wanted}"), "").await.json();
        assert_eq!(node["ID"], OWN.to_string(), "{wanted}");
        assert_eq!(node["ManagerStatus"]["Leader"], true);
        assert_eq!(node["Status"]["Addr"], "10.1.1.1");
        assert!(node["Description"]["TLSInfo"]["TrustRoot"].as_str().unwrap().contains("BEGIN CERT"));
    }
    assert_eq!(server.call("GET", "/nodes/f5lxx", "").await.json()["Description"]["Hostname"], "host2");
    assert_eq!(server.call("GET", "/nodes/none", "").await.message(), "node none not found");
    let of = |json: &'static str| format!("/nodes?filters={}", filters(json));
    for (json, count) in [
        (r#"{"role":["worker"]}"#, 1),
        (r#"{"name":["host"]}"#, 2),
        (r#"{"id":["f5l"]}"#, 1),
        (r#"{"membership":["accepted"]}"#, 2),
        (r#"{"node.label":["zone"]}"#, 0),
        (r#"{"label":["disk=ssd"]}"#, 0),
    ] {
        let found = server.call("GET", &of(json), "").await.json();
        assert_eq!(found.as_array().unwrap().len(), count, "{json}");
    }
    assert_eq!(server.call("GET", &of(r#"{"rolle":["worker"]}"#), "").await.status, 400);
    assert_eq!(server.call("GET", &of(r#"{"role":["boss"]}"#), "").await.status, 400);
}

async fn set_role(server: &Server, node: &str, role: &str) -> super::harness::Reply {
    let json = server.call("GET", &format!("/nodes/{node}"), "").await.json();
    let mut spec = json["Spec"].clone();
    spec["Role"] = json!(role);
    let path = format!("/nodes/{node}/update?version={}", json["Version"]["Index"]);
    server.call("POST", &path, &spec.to_string()).await
}

#[tokio::test]
async fn demotion_that_would_lose_quorum_is_rejected() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let last = set_role(&server, "host1", "worker").await;
    assert_eq!(last.status, 400);
    assert!(last.message().contains("last manager"), "{}", last.message());

    let (two, three) = (NodeId::from_u128(2), NodeId::from_u128(3));
    fake.add_node(two, "host2", Role::Manager, NodeState::Ready);
    fake.add_node(three, "host3", Role::Manager, NodeState::Down);
    fake.faults(|f| f.unreachable = vec![three]);
    let rejected = set_role(&server, "host2", "worker").await;
    assert_eq!(rejected.status, 400);
    assert!(rejected.message().contains("loss of quorum"), "{}", rejected.message());
    assert_eq!(set_role(&server, "host3", "worker").await.status, 200);
    // The node cannot be removed while it is still a voter.
    let early = server.call("DELETE", "/nodes/host3?force=1", "").await;
    assert!(early.status == 400 && early.message().contains("still being demoted"), "{early:?}");
    fake.apply(vec![Write::NodeManager(three, None), Write::NodeRole(three, Role::Worker)]);
    assert_eq!(server.call("DELETE", "/nodes/host3", "").await.status, 200);
}

#[tokio::test]
async fn node_update_with_an_outdated_version_is_not_retried() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let spec = server.call("GET", "/nodes/host1", "").await.json()["Spec"].to_string();
    let before = fake.reads();
    let reply = server.call("POST", "/nodes/host1/update?version=999", &spec).await;
    assert!(reply.message().contains("out of sequence"), "{reply:?}");
    assert_eq!(fake.reads() - before, 1);
}

#[tokio::test]
async fn concurrent_demotions_succeed_until_one_manager_is_left() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    for (id, name) in [(2, "host2"), (3, "host3"), (4, "host4")] {
        fake.add_node(NodeId::from_u128(id), name, Role::Manager, NodeState::Ready);
    }
    let demote = |id| Some(Write::NodeSpec(NodeId::from_u128(id), shoal_model::NodeSpec::default()));
    fake.faults(|faults| faults.concurrent_write = demote(4));
    assert_eq!(set_role(&server, "host3", "worker").await.status, 200);
    fake.faults(|faults| faults.concurrent_write = demote(2));
    let last = set_role(&server, "host1", "worker").await;
    assert!(last.status == 400 && last.message().contains("last manager"), "{last:?}");
}

#[tokio::test]
async fn removing_ready_worker_requires_force_and_manager_requires_demotion() {
    let fake = Fake::manager();
    let two = NodeId::from_u128(2);
    fake.add_node(two, "host2", Role::Worker, NodeState::Ready);
    let server = Server::start(&fake, None).await;
    let up = server.call("DELETE", "/nodes/host2", "").await;
    assert!(up.status == 400 && up.message().contains("not down"), "{up:?}");
    let manager = server.call("DELETE", "/nodes/host1?force=1", "").await;
    assert!(manager.status == 400 && manager.message().contains("demoted to worker before removal"));
    assert_eq!(server.call("DELETE", "/nodes/host2?force=1", "").await.status, 200);
    assert!(fake.now().is_removed(two));
}

#[tokio::test]
async fn task_filters_match_and_invalid_ones_are_rejected() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let mut web = spec("web");
    web["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
    web["Labels"] = json!({ "tier": "front" });
    create(&server, &web).await;
    create(&server, &spec("db")).await;
    for (json, count) in [
        (r#"{"service":["web"]}"#, 2),
        (r#"{"node":["self"]}"#, 3),
        (r#"{"name":["web.1"]}"#, 1),
        (r#"{"label":["tier=front"]}"#, 2),
        (r#"{"desired-state":["running"]}"#, 3),
        (r#"{"desired-state":["shutdown"]}"#, 0),
        (r#"{"_up-to-date":["true"],"service":["web"]}"#, 2),
        (r#"{"runtime":["plugin"]}"#, 0),
    ] {
        let found = server.call("GET", &format!("/tasks?filters={}", filters(json)), "").await.json();
        assert_eq!(found.as_array().unwrap().len(), count, "{json}");
    }
    for (json, status) in
        [(r#"{"service":["x"]}"#, 404), (r#"{"desired-state":["up"]}"#, 400), (r#"{"slot":["1"]}"#, 400)]
    {
        let reply = server.call("GET", &format!("/tasks?filters={}", filters(json)), "").await;
        assert_eq!(reply.status, status, "{json}");
    }
}

#[tokio::test]
async fn restart_policy_change_does_not_mark_tasks_outdated() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    create(&server, &spec("web")).await;
    let old = std::sync::Arc::clone(fake.now().tasks().next().unwrap());
    let service = server.call("GET", "/services/web", "").await.json();
    let mut spec = service["Spec"].clone();
    spec["TaskTemplate"]["RestartPolicy"]["Condition"] = json!("none");
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.call("POST", &path, &spec.to_string()).await.status, 200);
    // Restore the old task in place of the one that the fake created.
    fake.disable_reconciling();
    let state = fake.now();
    fake.apply(state.tasks().map(|t| Write::TaskRemove(t.id)).collect());
    fake.apply(vec![Write::TaskCreate(old.into())]);
    let path = format!("/tasks?filters={}", filters(r#"{"_up-to-date":["true"]}"#));
    assert_eq!(server.call("GET", &path, "").await.json().as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn secrets_and_configs_can_be_created_listed_and_removed() {
    let server = Server::start(&Fake::manager(), None).await;
    for noun in ["secrets", "configs"] {
        let spec = r#"{"Name":"Db","Data":"eA==","Labels":{"com.docker.stack.namespace":"app"}}"#;
        let created = server.call("POST", &format!("/{noun}/create"), spec).await;
        assert_eq!(created.status, 201);
        let id = created.json()["ID"].as_str().unwrap().to_owned();
        let again = server.call("POST", &format!("/{noun}/create"), &spec.replace("Db", "dB")).await;
        assert_eq!((again.status, again.message().contains("dB already exists")), (409, true));
        for (filter, found) in [
            (r#"{"name":{"D":true}}"#, 1),
            (r#"{"name":["x"]}"#, 0),
            (r#"{"label":["com.docker.stack.namespace=app"]}"#, 1),
        ] {
            let list = server.call("GET", &format!("/{noun}?filters={}", filters(filter)), "").await;
            assert_eq!(list.json().as_array().unwrap().len(), found, "{filter}");
        }
        let shown = server.call("GET", &format!("/{noun}/Db"), "").await.json();
        assert_eq!(shown["Spec"].get("Data").is_some(), noun == "configs");
        let update = format!("/{noun}/{id}/update?version={}", shown["Version"]["Index"]);
        assert_eq!(server.call("POST", &update, &spec.replace("eA==", "eQ==")).await.status, 400);
        assert_eq!(server.call("POST", &update, spec).await.status, 200);
        assert_eq!(server.call("POST", &update, spec).await.status, 409, "a stale version must be rejected");
        assert_eq!(server.call("DELETE", &format!("/{noun}/Db"), "").await.status, 204);
        assert_eq!(server.call("DELETE", &format!("/{noun}/Db"), "").await.status, 404);
    }
}

#[tokio::test]
async fn schedule_labels_are_validated_and_only_allowed_on_jobs() {
    let server = Server::start(&Fake::manager(), None).await;
    let job = |key: &str, value: &str| {
        let mut spec = spec("backup");
        spec["Mode"] = json!({"ReplicatedJob": {"TotalCompletions": 1, "MaxConcurrent": 1}});
        spec["Labels"] = json!({"shoal.schedule": "30 2 * * *", "shoal.schedule.zone": "Europe/Berlin"});
        spec["Labels"][key] = json!(value);
        spec
    };
    for (key, value) in [
        ("shoal.schedule", "61 * * * *"),
        ("shoal.schedule.zone", "Berlin"),
        ("shoal.schedule.overlap", "never"),
        ("shoal.job.deadline", "soon"),
        ("shoal.priority", "high"),
    ] {
        let reply = server.call("POST", "/services/create", &job(key, value).to_string()).await;
        let named = reply.message().starts_with(&format!("Spec.Labels.{key}: "));
        assert_eq!((reply.status, named), (400, true), "{}", reply.message());
    }
    let mut web = job("a", "b");
    web["Mode"] = json!({"Global": {}});
    let reply = server.call("POST", "/services/create", &web.to_string()).await;
    assert!(reply.status == 400 && reply.message().contains("only supported on jobs"), "{}", reply.message());
    let reply = server.call("POST", "/services/create", &job("a", "b").to_string()).await;
    let warning = reply.json()["Warnings"][0].as_str().unwrap().to_owned();
    assert!(warning.starts_with("the first run is due at "), "{warning}");
    let list = server.call("GET", "/shoal/v1/schedules", "").await.json();
    assert_eq!(
        (&list[0]["Name"], &list[0]["Schedule"]),
        (&json!("backup"), &json!("30 2 * * * Europe/Berlin"))
    );
    assert!(warning.contains(list[0]["Next"].as_str().unwrap()), "{list}");
}

#[tokio::test]
async fn bad_requests_return_error_with_message() {
    let server = Server::start(&Fake::manager(), None).await;
    for (method, path, status) in [
        ("POST", "/secrets/create", 400),
        ("GET", "/secrets/x", 404),
        ("PUT", "/configs/x", 404),
        ("GET", "/services/x/logs", 400),
        ("GET", "/tasks/x/logs", 400),
        ("PUT", "/services", 404),
        ("GET", "/shoal/v1/none", 404),
        ("GET", "/v1.23/services", 400),
        ("GET", "/v1.57/services", 400),
    ] {
        let reply = server.call(method, path, "{}").await;
        assert_eq!(reply.status, status, "{method} {path}");
        assert!(!reply.message().is_empty());
    }
}

#[tokio::test]
async fn options_may_be_in_both_the_query_and_the_body() {
    let server = Server::start(&Fake::manager(), None).await;
    create(&server, &spec("web")).await;
    let node = server.call("GET", "/nodes", "").await.json()[0]["ID"].take();
    let node = format!("/nodes/{}", node.as_str().unwrap());
    for path in ["/services/web", &node, "/swarm"] {
        let mut object = server.call("GET", path, "").await.json();
        let (version, mut body) = (object["Version"]["Index"].take(), object["Spec"].take());
        body["version"] = version.clone();
        body["Labels"] = json!({"a": "b"});
        let query = format!("Labels={}&version={version}", "%22".repeat(100_000));
        let reply = server.call("POST", &format!("{path}/update?{query}"), &body.to_string()).await;
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
    }
    let listed = server.call("GET", r#"/services?filters={"label":["a=b"]}"#, "").await.json();
    assert_eq!(listed[0]["Spec"]["Name"], "web");
}

#[tokio::test]
async fn forced_cluster_rejects_only_settings_that_differ_from_the_present_ones() {
    let server = Server::start(&Fake::inactive(), None).await;
    let limit = |limit: u32| json!({ "Orchestration": { "TaskHistoryRetentionLimit": limit } });
    let init = async |body: Value| server.call("POST", "/swarm/init", &body.to_string()).await;
    assert_eq!(init(json!({ "Spec": limit(9) })).await.status, 200);

    for (body, is_rejected) in [
        (json!({ "ForceNewCluster": true, "Spec": limit(5) }), true),
        (json!({ "ForceNewCluster": true, "DefaultAddrPool": ["10.9.0.0/16"] }), true),
        (json!({ "ForceNewCluster": true, "Spec": limit(9) }), false),
        (json!({ "ForceNewCluster": true, "Spec": { "Labels": null }, "SubnetSize": 24 }), false),
    ] {
        let reply = init(body.clone()).await;
        assert_eq!(reply.status == 400, is_rejected, "{body}: {reply:?}");
    }
}
