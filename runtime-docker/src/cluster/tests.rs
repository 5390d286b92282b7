use shoal_model::{CreateRequest, NodeId, PortConfig, PortMode, Restore, Secret};

use super::*;

fn adapted(container: &ClusterContainer, body: Value, missing: &[String]) -> EngineRequest {
    let socket_for = |source: &str, is_read_only| {
        (source == "/run/docker.sock")
            .then(|| if is_read_only { "/ro.sock" } else { "/cluster.sock" }.to_owned())
    };
    let request = &CreateRequest { body: Secret(body.to_string().into_bytes()), ..CreateRequest::default() };
    let new = NewContainer {
        container,
        request,
        image: "sha256:1",
        volumes: &[],
        attachment: None,
        socket_for: &socket_for,
    };
    let host = Host { node: NodeId::from_u128(1), missing_networks: missing };
    request::adapt(parse_request(request).unwrap(), &new, &host).unwrap()
}

#[test]
fn adapting_a_request_changes_only_image_labels_and_socket_mounts() {
    let host = |full: &str, read_only: &str, source_key: &str| {
        json!({"Future": [1], "Binds": [format!("{full}:/a"), format!("{read_only}:/b:z,ro"), "data:/c"],
            "Mounts": [{"Type": "bind", "Source": read_only, "ReadOnly": true}, {"Type": "bind", source_key: full}]})
    };
    let body = json!({"image": "web", "Labels": {labels::CLUSTER_GENERATION: "9", "a": "b"},
        "HostConfig": host("/run/docker.sock", "/run/docker.sock", "source")});
    let container = ClusterContainer::default();
    let body = adapted(&container, body, &[]).body;
    assert_eq!((&body["Image"], &body["Labels"]["a"]), (&json!("sha256:1"), &json!("b")));
    assert_eq!(body["HostConfig"], host("/cluster.sock", "/ro.sock", "Source"));
    assert_eq!(
        labels::owner(&serde_json::from_value(body["Labels"].clone()).unwrap()),
        Some((container.id, 0))
    );
}

#[test]
fn allocated_ports_fill_only_unspecified_wildcard_bindings() {
    let port = |target_port, published_port| PortConfig {
        target_port,
        published_port,
        mode: PortMode::Ingress,
        ..PortConfig::default()
    };
    let container = ClusterContainer { ports: vec![port(80, 30000), port(81, 30001)], ..Default::default() };
    let binding = |address: &str, port: &str| json!({"HostIp": address, "HostPort": port});
    let requested =
        json!({"80/tcp": [binding("127.0.0.1", ""), binding("", "8080"), binding("", "0")], "81": null});
    let body = adapted(&container, json!({"HostConfig": {"PortBindings": requested}}), &[]).body;
    let expected = json!({"80/tcp": [binding("127.0.0.1", ""), binding("", "8080"), binding("", "30000")],
        "81": [binding("", "30001")]});
    assert_eq!(body["HostConfig"]["PortBindings"], expected);
}

#[test]
fn only_the_primary_network_is_joined_at_creation() {
    let body = json!({"HostConfig": {"NetworkMode": "b"}, "NetworkingConfig": {"EndpointsConfig": {"a": {}, "b": {}}}});
    let request = adapted(&ClusterContainer::default(), body.clone(), &[]);
    assert_eq!(request.body["NetworkingConfig"]["EndpointsConfig"], json!({"b": {}}));
    assert_eq!(Value::from(request.connect), json!({"a": {}}));
    let restored = ClusterContainer { restore: Some(Restore::default()), ..Default::default() };
    let request = adapted(&restored, body, &["a".into(), "b".into()]);
    assert_eq!(request.body["HostConfig"]["NetworkMode"], "none");
    assert!(request.connect.is_empty());
}

#[test]
fn failed_engine_response_is_classified_as_rejected_or_unknown() {
    let parse = |bytes: &[u8]| http::classify(crate::raw::Response::parse(bytes.to_vec()));
    assert_eq!(parse(b"HTTP/1.0 409 Conflict\r\n\r\n{\"message\":\"taken\"}\n"), Err(rejected(409, "taken")));
    assert_eq!(parse(b"HTTP/1.0 400 Bad Request\r\n\r\ntoo old\n"), Err(rejected(400, "too old")));
    for truncated in [&b"HTTP/1.0 201"[..], b"HTTP/1.0 201 Created\r\n\r\n{\"Id\":"] {
        let created = parse(truncated).and_then(|body| parse_created(&body));
        assert!(matches!(created, Err(CreateFailure::Unknown(_))), "{created:?}");
    }
    assert_eq!(escape("linux/arm64 &"), "linux%2Farm64%20%26");
}

#[test]
fn cluster_container_with_inherited_task_labels_is_not_listed_as_a_task() {
    let id = shoal_model::TaskId::from_u128(7).to_string();
    let mut labels = adapted(&ClusterContainer::default(), json!({}), &[]).body["Labels"].take();
    labels[labels::TASK_ID] = json!(id);
    for (name, is_task) in [("/snapshot".to_owned(), false), (format!("/web.1.{id}"), true)] {
        let listed = serde_json::from_value(json!({"Names": [name], "Labels": labels})).unwrap();
        assert_eq!(crate::state::from_summary(&listed).is_some(), is_task, "{name}");
    }
}
