//! Reads of the catalog, health checks and the agent.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_state::catalog::{
    CatalogNode, Check, CheckKind, CheckSpec, CheckStatus, Health, Indexes, Instance, Origin,
    ServiceDefinition, ServiceEntry,
};
use shoal_state::discovery::{Body, Query};

use super::Fixture;

const INDEXES: Indexes = Indexes { create: 4, modify: 5 };

fn entry(id: &str, tags: &[&str], health: Health) -> ServiceEntry {
    let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
    let node = CatalogNode {
        name: "e".into(),
        address: "1.1.1.1".into(),
        indexes: INDEXES,
        ..CatalogNode::default()
    };
    let kind = CheckKind::Ttl(Duration::from_secs(1));
    let check = Check {
        node: "e".into(),
        spec: CheckSpec { id: format!("service:{id}"), service_id: id.into(), kind, ..CheckSpec::default() },
        status: CheckStatus { health, output: String::new() },
        service_name: "c".into(),
        indexes: INDEXES,
        ..Check::default()
    };
    let instance = Instance {
        node: "e".into(),
        service: ServiceDefinition { id: id.into(), name: "c".into(), tags, ..ServiceDefinition::default() },
        origin: Origin::Agent,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: Vec::new(),
        indexes: INDEXES,
    };
    ServiceEntry { node: Arc::new(node), instance: Arc::new(instance), checks: vec![Arc::new(check)] }
}

fn node_with(entries: &[ServiceEntry]) -> Body {
    Body::Node {
        node: entries.first().map(|entry| Arc::clone(&entry.node)),
        instances: entries.iter().map(|entry| Arc::clone(&entry.instance)).collect(),
        checks: entries.iter().flat_map(|entry| entry.checks.clone()).collect(),
    }
}

/// Returns the text at `pointer` in each element, separated by spaces.
fn column(list: &Value, pointer: &str) -> String {
    let texts = list.as_array().unwrap().iter().map(|item| item.pointer(pointer).unwrap().as_str().unwrap());
    texts.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn instances_have_consuls_fields() {
    let entries = [entry("c", &[], Health::Critical)];
    let consul = Fixture::new(Body::Service(entries.to_vec()));
    let node = json!({
        "ID": "", "Node": "e", "Address": "1.1.1.1", "Datacenter": "dc1", "TaggedAddresses": null, "Meta": null,
        "CreateIndex": 4, "ModifyIndex": 5,
    });
    let service = json!({
        "ID": "c", "Service": "c", "Tags": [], "Address": "", "Meta": null, "Port": 0,
        "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": false,
        "Proxy": {"MeshGateway": {}, "Expose": {}}, "Connect": {}, "CreateIndex": 4, "ModifyIndex": 5,
    });
    let checks = json!([{
        "Node": "e", "CheckID": "service:c", "Name": "", "Status": "critical", "Notes": "", "Output": "",
        "ServiceID": "c", "ServiceName": "c", "ServiceTags": [], "Type": "ttl", "Definition": {},
        "CreateIndex": 4, "ModifyIndex": 5,
    }]);
    let flat = json!([{
        "ID": "", "Node": "e", "Address": "1.1.1.1", "Datacenter": "dc1", "TaggedAddresses": null,
        "NodeMeta": null, "ServiceKind": "", "ServiceID": "c", "ServiceName": "c", "ServiceTags": [],
        "ServiceAddress": "", "ServiceWeights": {"Passing": 1, "Warning": 1}, "ServiceMeta": {},
        "ServicePort": 0, "ServiceEnableTagOverride": false, "ServiceProxy": {"MeshGateway": {}, "Expose": {}},
        "ServiceConnect": {}, "CreateIndex": 4, "ModifyIndex": 5,
    }]);
    let reply = consul.get("health/service/c").await;
    assert_eq!(reply.json(), json!([{"Node": node, "Service": service, "Checks": checks}]));
    assert_eq!(reply.headers["x-consul-effective-consistency"], "leader");
    assert_eq!(consul.get("catalog/service/c").await.json(), flat);
    assert_eq!(consul.get("health/checks/c").await.json(), checks);

    let consul = Fixture::new(node_with(&entries));
    assert_eq!(consul.get("catalog/node/e").await.json(), json!({"Node": node, "Services": {"c": service}}));
    assert_eq!(
        consul.get("catalog/node-services/e").await.json(),
        json!({"Node": node, "Services": [service]})
    );
    assert_eq!(consul.get("health/node/e").await.json(), checks);
    let local = json!({"c": {
        "ID": "c", "Service": "c", "Tags": [], "Meta": {}, "Port": 0, "Address": "",
        "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": false,
    }});
    assert_eq!(consul.get("agent/services").await.json(), local);
}

#[tokio::test]
async fn filter_turns_missing_services_into_an_empty_list() {
    let Body::Node { node, checks, .. } = node_with(&[entry("c", &[], Health::Passing)]) else {
        unreachable!()
    };
    let consul = Fixture::new(Body::Node { node, instances: Vec::new(), checks });
    assert_eq!(consul.get("catalog/node-services/e").await.json()["Services"], json!(null));
    assert_eq!(consul.get("catalog/node-services/e?filter=Port==80").await.json()["Services"], json!([]));
}

#[tokio::test]
async fn unknown_node_is_null() {
    let consul = Fixture::new(node_with(&[]));
    assert_eq!(consul.get("catalog/node/x").await.outcome(), (200, "null"));
    assert_eq!(consul.get("catalog/node-services/x").await.text, r#"{"Node":null,"Services":null}"#);
    assert_eq!(consul.get("health/node/x").await.text, "[]");
}

#[tokio::test]
async fn watchers_of_one_result_get_their_own_selection() {
    let mut entries = vec![entry("1", &["a", "b"], Health::Passing), entry("2", &["a"], Health::Warning)];
    Arc::make_mut(&mut entries[1].node).meta.insert("rack".into(), "r:1".into());
    let consul = Fixture::new(Body::Service(entries));
    for (params, expected) in [
        ("", "1 2"),
        ("passing", "1"),
        ("passing=false", "1 2"),
        ("tag=A&tag=b", "1"),
        ("node-meta=rack:r:1", "2"),
        ("filter=b+not+in+Service.Tags", "2"),
    ] {
        let list = consul.get(&format!("health/service/c?index=1&{params}")).await.json();
        assert_eq!(column(&list, "/Service/ID"), expected, "{params}");
    }
    assert_eq!(column(&consul.get("catalog/service/c?index=1&").await.json(), "/ServiceID"), "1 2");
    assert_eq!(column(&consul.get("catalog/service/c?filter=ServiceID==2").await.json(), "/ServiceID"), "2");
    assert_eq!(consul.get("health/service/c?passing=x").await.status, 400);
}

#[tokio::test]
async fn only_passing_queries_without_a_datacenter_fail_over() {
    let consul = Fixture::new(Body::Service(Vec::new()));
    consul.get("health/service/c?passing").await;
    assert_eq!(consul.query(), Query::ServiceWithFailover("c".into()));
    for params in ["passing&dc=dc1", ""] {
        consul.get(&format!("health/service/c?{params}")).await;
        assert_eq!(consul.query(), Query::Service("c".into()));
    }
}

#[tokio::test]
async fn checks_are_selected_by_state() {
    let entries = [entry("1", &[], Health::Passing), entry("2", &[], Health::Critical)];
    let consul = Fixture::new(Body::Checks(
        entries.map(|entry| (entry.node, vec![Arc::clone(&entry.checks[0])])).into(),
    ));
    for (state, expected) in [("any", "1 2"), ("critical", "2"), ("unknown", "")] {
        assert_eq!(
            column(&consul.get(&format!("health/state/{state}")).await.json(), "/ServiceID"),
            expected
        );
    }
}

#[tokio::test]
async fn agent_reports_the_health_of_its_own_instances() {
    let mut entries = [
        entry("1", &[], Health::Passing),
        entry("a/2", &[], Health::Warning),
        entry("3", &[], Health::Critical),
    ];
    Arc::make_mut(&mut entries[2].instance).origin = Origin::Catalog;
    let consul = Fixture::new(node_with(&entries));
    assert_eq!(consul.get("agent/checks").await.json().as_object().unwrap().len(), 2);
    for (path, expected) in [
        ("id/1", (200, "passing")),
        ("id/a/2", (429, "warning")),
        ("name/c", (429, "warning")),
        ("id/3", (404, "ServiceId 3 not found")),
    ] {
        assert_eq!(consul.get(&format!("agent/health/service/{path}?format=text")).await.outcome(), expected);
    }
    assert_eq!(consul.get("agent/service/3").await.status, 404);
    let hash = consul.get("agent/service/a/2").await.json()["ContentHash"].as_str().unwrap().to_owned();
    consul.manager.requests.lock().clear();
    assert_eq!(
        consul.get(&format!("agent/service/a/2?hash={hash}")).await.headers["x-consul-contenthash"],
        hash
    );
    assert_eq!(consul.manager.requests.lock().len(), 2, "an unchanged hash should cause a blocking read");
}

#[tokio::test]
async fn agent_and_status_describe_the_cluster() {
    let consul = Fixture::new(node_with(&[]));
    consul.manager.agent.send_modify(|agent| agent.node_name = "n1".into());
    let config = &consul.get("agent/self").await.json()["Config"];
    assert_eq!((&config["NodeName"], &config["Datacenter"]), (&json!("n1"), &json!("dc1")));
    assert_eq!(consul.get("agent/self").await.json()["Stats"]["consul"]["leader_addr"], super::LEADER);
    let consul = Fixture::new(Body::Status { leader: None, managers: vec!["10.0.0.1:2377".into()] });
    assert_eq!(consul.get("status/leader").await.text, r#""""#);
    assert_eq!(consul.get("status/peers").await.text, r#"["10.0.0.1:2377"]"#);
}
