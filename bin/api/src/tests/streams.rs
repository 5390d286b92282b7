//! Tests for `GET /events`.

use std::time::Duration;

use serde_json::Value;
use shoal_model::{NodeId, NodeState, NodeStatus, Role};
use shoal_state::store::Write;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::fake::Fake;
use super::harness::{Server, filters};

pub(super) async fn watch(server: &Server, query: &str) -> BufReader<UnixStream> {
    let mut stream = server.connect().await;
    let request = format!("GET /events{query} HTTP/1.1\r\nHost: d\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        reader.read_line(&mut line).await.unwrap();
    }
    reader
}

/// Returns the next event, skipping the chunked encoding's framing lines.
pub(super) async fn event(reader: &mut BufReader<UnixStream>) -> Value {
    let next = async {
        loop {
            let mut line = String::new();
            assert_ne!(reader.read_line(&mut line).await.unwrap(), 0, "the event stream ended unexpectedly");
            if line.starts_with('{') {
                return serde_json::from_str(&line).unwrap();
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(10), next).await.expect("no event within 10 s")
}

async fn create(server: &Server, name: &str) {
    let spec = format!(r#"{{"Name":"{name}","TaskTemplate":{{"ContainerSpec":{{"Image":"nginx"}}}}}}"#);
    assert_eq!(server.call("POST", "/services/create", &spec).await.status, 201);
}

#[tokio::test]
async fn service_and_node_events_have_docker_attributes() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let mut all = watch(&server, "").await;
    let mut nodes = watch(&server, &format!("?filters={}", filters(r#"{"type":["node"]}"#))).await;
    create(&server, "web").await;
    let first = event(&mut all).await;
    assert_eq!(
        (&first["Type"], &first["Action"], &first["scope"]),
        (&"service".into(), &"create".into(), &"swarm".into())
    );
    assert_eq!(first["Actor"]["Attributes"]["name"], "web");
    let service = server.call("GET", "/services/web", "").await.json();
    let mut spec = service["Spec"].clone();
    spec["Mode"]["Replicated"]["Replicas"] = 3.into();
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.call("POST", &path, &spec.to_string()).await.status, 200);
    let update = event(&mut all).await;
    let attributes = &update["Actor"]["Attributes"];
    assert_eq!((&attributes["replicas.old"], &attributes["replicas.new"]), (&"1".into(), &"3".into()));

    let two = NodeId::from_u128(2);
    fake.add_node(two, "host2", Role::Worker, NodeState::Ready);
    assert_eq!(event(&mut nodes).await["Action"], "create");
    let down = NodeStatus { state: NodeState::Down, ..NodeStatus::default() };
    fake.apply(vec![Write::NodeStatus(two, down.clone())]);
    let changed = event(&mut nodes).await;
    assert_eq!(changed["Actor"]["Attributes"]["state.new"], "down");
    assert_eq!(changed["Actor"]["ID"], two.to_string());
    // Writing the same status again emits no event.
    fake.apply(vec![Write::NodeStatus(two, down)]);
    fake.apply(vec![Write::NodeRemove(two)]);
    let removed = event(&mut nodes).await;
    assert_eq!(
        (&removed["Action"], &removed["Actor"]["Attributes"]["name"]),
        (&"remove".into(), &"host2".into())
    );
}

#[tokio::test]
async fn network_create_and_remove_emit_events() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut networks = watch(&server, &format!("?filters={}", filters(r#"{"type":["network"]}"#))).await;
    let other = format!("?filters={}", filters(r#"{"network":["other"]}"#));
    let mut others = watch(&server, &other).await;
    let mut ids = Vec::new();
    for name in ["back", "other"] {
        let body = format!(r#"{{"Name":"{name}","Driver":"overlay"}}"#);
        let made = server.call("POST", "/networks/create", &body).await.json();
        ids.push(made["Id"].clone());
        let received = event(&mut networks).await;
        assert_eq!((&received["Type"], &received["Action"]), (&"network".into(), &"create".into()));
        assert_eq!((&received["scope"], &received["Actor"]["ID"]), (&"swarm".into(), &made["Id"]));
        assert_eq!(received["Actor"]["Attributes"]["name"], name);
    }
    assert_eq!(event(&mut others).await["Actor"]["ID"], ids[1]);
    // Creating a service emits no network event.
    create(&server, "web").await;
    assert_eq!(server.call("DELETE", "/networks/back", "").await.status, 204);
    let received = event(&mut networks).await;
    assert_eq!((&received["Action"], &received["Actor"]["ID"]), (&"remove".into(), &ids[0]));
    assert_eq!(received["Actor"]["Attributes"]["name"], "back");
}

#[tokio::test]
async fn since_parameter_replays_past_events_first() {
    let server = Server::start(&Fake::manager(), None).await;
    // The first request makes the journal start recording.
    drop(watch(&server, "").await);
    create(&server, "web").await;
    create(&server, "db").await;
    let named = |name: &str| format!("&filters={}", filters(&format!(r#"{{"service":["{name}"]}}"#)));
    let mut all = watch(&server, "?since=0").await;
    assert_eq!(event(&mut all).await["Actor"]["Attributes"]["name"], "web");
    assert_eq!(event(&mut all).await["Actor"]["Attributes"]["name"], "db");
    create(&server, "web2").await;
    assert_eq!(event(&mut all).await["Actor"]["Attributes"]["name"], "web2");
    // Filters match by name prefix.
    let mut some = watch(&server, &format!("?since=0{}", named("web"))).await;
    assert_eq!(event(&mut some).await["Actor"]["Attributes"]["name"], "web");
    assert_eq!(event(&mut some).await["Actor"]["Attributes"]["name"], "web2");
    let past = server.call("GET", &format!("/events?since=0&until=1{}", named("x")), "").await;
    assert_eq!((past.status, past.body.len()), (200, 0));
}

#[tokio::test]
async fn node_that_becomes_a_manager_again_emits_only_the_events_of_its_new_cluster() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut first = watch(&server, "").await;
    create(&server, "old").await;
    assert_eq!(event(&mut first).await["Actor"]["Attributes"]["name"], "old");
    assert_eq!(server.call("POST", "/swarm/leave?force=1", "").await.status, 200);
    assert_eq!(server.call("POST", "/swarm/init", "{}").await.status, 200);
    let query = format!("?since=0&filters={}", filters(r#"{"type":["service"]}"#));
    let mut second = watch(&server, &query).await;
    create(&server, "new").await;
    assert_eq!(event(&mut second).await["Actor"]["Attributes"]["name"], "new");
}

#[tokio::test]
async fn far_future_until_parameter_keeps_event_stream_open() {
    let server = Server::start(&Fake::manager(), None).await;
    let mut events = watch(&server, "?until=18446744073709551").await;
    create(&server, "web").await;
    assert_eq!(event(&mut events).await["Type"], "service");
    for unreadable in ["10000000000000000000", "18446744073709551.999", "soon"] {
        let response = server.call("GET", &format!("/events?until={unreadable}"), "").await;
        assert_eq!(response.status, 400, "{unreadable}");
    }
}

#[tokio::test]
async fn short_lived_node_emits_create_and_remove() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let mut all = watch(&server, "").await;
    let two = NodeId::from_u128(2);
    fake.add_node(two, "host2", Role::Worker, NodeState::Ready);
    fake.apply(vec![Write::NodeRemove(two)]);
    assert_eq!(event(&mut all).await["Action"], "create");
    let removed = event(&mut all).await;
    assert_eq!((&removed["Action"], &removed["Actor"]["ID"]), (&"remove".into(), &two.to_string().into()));
}

#[tokio::test]
async fn engine_and_cluster_events_are_merged_by_line() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("engine.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let fake = Fake::manager();
    let server = Server::start(&fake, Some(&socket)).await;
    let (mut stream, mut engine) = tokio::join!(watch(&server, ""), async {
        let (mut engine, _) = listener.accept().await.unwrap();
        engine.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
        engine
    });
    // The creation of the service would wait for a second connection to be accepted.
    drop(listener);

    engine.write_all(b"11\r\n{\"Type\":\"volume\"}\r\n").await.unwrap();
    create(&server, "web").await;
    // The engine's line is incomplete, so the cluster event must not be spliced into it.
    assert_eq!(event(&mut stream).await["Type"], "service");
    engine.write_all(b"1\r\n\n\r\n").await.unwrap();
    assert_eq!(event(&mut stream).await["Type"], "volume");
}
