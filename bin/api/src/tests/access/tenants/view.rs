//! Tests that a deployer sees only its tenant's objects, and those granted to it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::problems::{Problem, ProblemKind};
use shoal_model::{VolumeCopy, VolumeScope};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::tests::access::{call, content, network};
use crate::tests::fake::OWN;
use crate::tests::harness::Server;
use crate::tests::proxying::{MockEngine, read_until};

/// The stacks of the administrators and of another tenant.
const FOREIGN: [&str; 2] = ["blog", "bank"];

/// Deploys the same objects in the stack `shop` and in each foreign one.
async fn deploy_stacks(team: &Team) {
    team.create_proxy_network().await;
    team.add_deployer("bo", "bank").await;
    assert_ok(&team.change_tenant("bank", json!({"GrantsAdd": ["network:proxy"]})).await);
    for stack in FOREIGN.into_iter().chain(["shop"]) {
        team.create(ROOT, "networks", &network(stack, "a")).await;
        team.create(ROOT, "secrets", &content(stack, "a")).await;
        team.create(ROOT, "configs", &content(stack, "a")).await;
        let name = format!("{stack}_a");
        let fields = [joined("proxy", &[]), port(0), volume(&name, Value::Null)];
        team.create(ROOT, "services", &service_with(stack, "a", fields)).await;
        let added = vec![(name, VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None })];
        team.fake.apply(vec![Write::NodeVolumes { node: OWN, added, removed: Vec::new() }]);
    }
}

#[track_caller]
fn assert_only_own(path: &str, body: &[u8]) {
    let text = String::from_utf8_lossy(body);
    assert!(text.contains("shop") && !FOREIGN.iter().any(|it| text.contains(it)), "{path}: {text}");
}

#[tokio::test]
async fn overview_has_no_problems_of_nodes_the_cluster_or_other_owners() {
    let team = Team::new().await;
    team.fake.disable_reconciling();
    deploy_stacks(&team).await;
    team.fake.faults(|faults| {
        faults.is_disk_full = true;
        faults.reported = vec![
            Problem::local(ProblemKind::BackupFailed, "the last backup failed"),
            Problem::local(ProblemKind::PeerUnreachable, "the peer does not respond"),
        ];
    });
    let subjects = async |token| {
        let overview = team.get(token, "/shoal/v1/overview").await.json();
        let names = overview["Problems"].as_array().unwrap().iter().map(|it| it["Name"].as_str().unwrap());
        Vec::from_iter(names.collect::<BTreeSet<_>>()).join(",")
    };

    assert_eq!(subjects(ROOT).await, ",bank_a,blog_a,host1,shop_a");
    assert_eq!(subjects(&team.deployer).await, "shop_a");
}

#[tokio::test]
async fn lists_have_no_objects_of_other_owners() {
    let team = Team::new().await;
    deploy_stacks(&team).await;
    team.fake.set_engine(OWN, "/nonexistent".as_ref());
    let docker = ["/services", "/tasks", "/secrets", "/configs", "/networks"].map(String::from);
    let own = ["tenants", "ports", "volumes", "history"].map(|name| format!("/shoal/v1/{name}"));
    for path in docker.iter().chain(&own) {
        assert!(String::from_utf8_lossy(&team.get(ROOT, path).await.body).contains("bank"), "{path}");
        assert_only_own(path, &team.get(&team.deployer, path).await.body);
    }
    for path in [
        "/info",
        "/nodes",
        "/networks/proxy?verbose=true",
        "/shoal/v1/overview",
        "/shoal/v1/containers",
        "/shoal/v1/schedules",
        "/shoal/v1/audit",
    ] {
        let reply = team.get(&team.deployer, path).await;
        assert_ok(&reply);
        assert_only_own(path, &[b"shop", &reply.body[..]].concat());
    }
}

#[tokio::test]
async fn object_of_another_owner_looks_like_a_missing_one() {
    let team = Team::new().await;
    deploy_stacks(&team).await;
    for path in [
        "/services/STACK_a",
        "/services/STACK_a/logs?stdout=1",
        "/tasks/STACK_a.1",
        "/tasks/STACK_a.1/logs?stdout=1",
        "/containers/STACK_a.1/json",
        "/containers/STACK_a.1/logs?stdout=1",
        "/containers/STACK_a.1/stats",
        "/secrets/STACK_a",
        "/configs/STACK_a",
        "/volumes/STACK_a",
        "/shoal/v1/volumes/STACK_a",
        "/shoal/v1/tenants/STACK",
    ] {
        for stack in FOREIGN {
            let get = async |stack| {
                let reply = team.get(&team.deployer, &path.replace("STACK", stack)).await;
                (reply.status, reply.message().replace(stack, "STACK"))
            };
            let (foreign, missing) = (get(stack).await, get("wiki").await);
            assert!(foreign.0 == 404 && foreign == missing, "{path}: {foreign:?}, {missing:?}");
        }
    }
    // An unknown name could be that of an engine's network, where the instances of overlays are
    // too.
    let mut engine = MockEngine::start();
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let request = call(&server, &team.deployer, "GET", "/networks/bank_a", &Value::Null);
    let response = ok(&json!({"Id": "1", "Name": "bank_a"}));
    assert_rejected(&tokio::join!(request, engine.respond(&response)).0, 404, &["network bank_a not found"]);
}

#[tokio::test]
async fn responses_of_an_engine_have_no_objects_of_other_owners() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    deploy_stacks(&team).await;
    let (server, state) = (Server::start(&team.fake, Some(&engine.socket())).await, team.fake.now());
    let containers = state.tasks().map(
        |task| json!({"Names": [task.name()], "Labels": {"com.docker.swarm.task.id": task.id.to_string()}}),
    );
    let containers = containers.chain([json!({"Names": ["/blog"]})]).collect();
    let volumes = ["shop_a", "bank_a", "blog_a"].map(|name| json!({"Name": name}));
    let local = json!([{"Id": "1", "Name": "blog", "Driver": "bridge", "Scope": "local"}]);
    let event = |name: &str| {
        let attributes = json!({"com.docker.swarm.service.name": name});
        let events = [
            json!({"Type": "container", "Action": "start", "Actor": {"ID": "1", "Attributes": attributes}}),
            json!({"Type": "volume", "Action": "mount", "Actor": {"ID": name}}),
            json!({"Type": "image", "Action": "pull", "Actor": {"ID": "blog:1"}}),
        ];
        events.map(|event| format!("{event}\n")).concat()
    };
    for (path, body) in [
        ("/containers/json", Value::Array(containers).to_string()),
        ("/volumes", json!({"Volumes": volumes}).to_string()),
        ("/networks", local.to_string()),
        ("/events?since=1&until=2", ["bank_a", "blog_a", "shop_a"].map(event).concat()),
    ] {
        let (request, response) = (call(&server, &team.deployer, "GET", path, &Value::Null), ok(&body));
        assert_only_own(path, &tokio::join!(request, engine.respond(&response)).0.body);
    }
}

#[tokio::test]
async fn events_are_only_about_own_objects() {
    let team = Team::new().await;
    let mut stream = team.server.connect().await;
    let request =
        format!("GET /events HTTP/1.1\r\nHost: d\r\nAuthorization: Bearer {}\r\n\r\n", team.deployer);
    stream.write_all(request.as_bytes()).await.unwrap();
    read_until(&mut stream, "\r\n\r\n").await;
    deploy_stacks(&team).await;
    team.create(ROOT, "services", &service("shop", "last")).await;
    assert_only_own("/events", read_until(&mut stream, "shop_last").await.as_bytes());

    // Like a shell or followed logs, the stream must not outlive the rights that opened it.
    assert_ok(&team.change_tenant("shop", json!({"StacksAdd": ["wiki"], "StacksRemove": ["shop"]})).await);
    let closed = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "the connection stayed open");
}
