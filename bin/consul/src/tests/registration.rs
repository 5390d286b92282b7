//! Writes to the catalog and the agent.

use std::time::Duration;

use serde_json::json;
use shoal_state::catalog::{CheckKind, CheckStatus, Health, Weights};
use shoal_state::discovery::{Body, Mutation, RequestError};

use super::Fixture;

#[tokio::test]
async fn agent_registration_gets_consuls_defaults() {
    let consul = Fixture::new(Body::None);
    let body = json!({
        "name": "pg", "id": "pg/1", "address": "10.0.0.1", "port": 80, "enable_tag_override": true,
        "meta": {"kind": "a_b", "snake_case": ""},
        "check": {"http": "http://10.0.0.1/", "interval": "5s", "DeregisterCriticalServiceAfter": "150.0s"},
        "checks": [{"ttl": 1_000_000_000, "status": "passing", "CheckID": "own"}, {"tcp": "a:1", "interval": "1s"}],
    });
    assert_eq!(
        consul.put("agent/service/register?replace-existing-checks=true", &body.to_string()).await.outcome(),
        (200, "")
    );
    let Mutation::AgentRegister(registration) = consul.mutation() else { panic!("expected a registration") };
    let (service, checks) = (registration.service.unwrap(), registration.checks);
    assert!(service.enable_tag_override && registration.replace_checks);
    assert_eq!(service.meta.keys().collect::<Vec<_>>(), ["kind", "snake_case"]);
    assert_eq!(service.tagged_addresses.keys().collect::<Vec<_>>(), ["lan_ipv4", "wan_ipv4"]);
    let summary: Vec<_> = checks.iter().map(|(spec, status)| (spec.id.as_str(), status.health)).collect();
    assert_eq!(
        summary,
        [
            ("service:pg/1:1", Health::Critical),
            ("own", Health::Passing),
            ("service:pg/1:3", Health::Critical)
        ]
    );
    let (first, seconds) = (&checks[0].0, Duration::from_secs);
    assert_eq!((first.name.as_str(), first.deregister_after), ("Service 'pg' check", Some(seconds(150))));
    assert_eq!(checks[1].0.kind, CheckKind::Ttl(seconds(1)));
    assert_eq!(
        checks[2].0.kind,
        CheckKind::Tcp { address: "a:1".into(), interval: seconds(1), timeout: seconds(10) }
    );
}

#[tokio::test]
async fn empty_fields_of_newer_clients_are_accepted() {
    let consul = Fixture::new(Body::None);
    let agent = json!({
        "Name": "web", "Kind": "", "Check": {"TTL": "5s", "GRPCUseTLS": false, "FailuresBeforeCritical": 1},
        "Checks": null, "Proxy": {"MeshGateway": {}, "Expose": {}}, "Namespace": "default", "Locality": null,
    });
    assert_eq!(consul.put("agent/service/register", &agent.to_string()).await.outcome(), (200, ""));
    let Mutation::AgentRegister(registration) = consul.mutation() else { panic!("expected a registration") };
    assert_eq!(registration.checks[0].0.id, "service:web");

    let catalog = json!({
        "ID": "", "Node": "n", "Address": "10.0.0.1", "TaggedAddresses": null, "NodeMeta": null, "Datacenter": "",
        "Service": {
            "ID": "", "Service": "web", "Tags": null, "Meta": null, "Port": 0, "ServiceAddress": "10.0.0.2",
            "Weights": {"Passing": 0, "Warning": 0}, "EnableTagOverride": false,
        },
        "Check": {
            "Node": "n", "CheckID": "", "Name": "alive", "Status": "", "Notes": "", "Output": "", "ServiceID": "web",
            "ServiceName": "", "Type": "", "ExposedPort": 0,
            "Definition": {"Interval": "0s", "HTTP": "", "Header": null, "UDP": "", "GRPC": "", "OSService": ""},
        },
        "Checks": null, "SkipNodeUpdate": false, "WriteRequest": {"Token": "t"},
    });
    assert_eq!(consul.put("catalog/register", &catalog.to_string()).await.outcome(), (200, "true"));
    let Mutation::CatalogRegister { registration, .. } = consul.mutation() else {
        panic!("expected a registration")
    };
    let service = registration.service.unwrap();
    assert_eq!((&*service.id, &*service.address, service.weights), ("web", "10.0.0.2", Weights::default()));
    assert_eq!(
        (&*registration.checks[0].0.id, &registration.checks[0].0.kind),
        ("alive", &CheckKind::Passive)
    );
}

#[tokio::test]
async fn script_checks_are_rejected_on_every_route() {
    let consul = Fixture::new(Body::None);
    for field in ["Args", "ScriptArgs", "script", "docker_container_id"] {
        let check = json!({"Name": "x", "Interval": "1s", field: ["id"]});
        for (path, body) in [
            ("agent/check/register", check.clone()),
            ("agent/service/register", json!({"Name": "x", "Checks": [check]})),
            (
                "catalog/register",
                json!({"Node": "n", "Address": "a", "Check": {"Name": "x", "Definition": check}}),
            ),
        ] {
            consul.assert_rejected(path, &body.to_string(), 400, &format!("{field}: script")).await;
        }
    }
}

#[tokio::test]
async fn invalid_registrations_name_the_field() {
    let consul = Fixture::new(Body::None);
    for (body, part) in [
        ("", "Request decode failed"),
        ("{}", "Missing service name"),
        (r#"{"Name":"z","Foo":1}"#, "unknown field Foo"),
        (r#"{"Name":"z","Port":70000}"#, "Port"),
        (r#"{"Name":"z","Address":"[::]"}"#, "Invalid service address"),
        (r#"{"Name":"z","Weights":{"Passing":0}}"#, "Invalid Weights"),
        (r#"{"Name":"z","Connect":{"Native":true}}"#, "Connect is not supported"),
        (r#"{"Name":"z","connect":{"sidecar_service":{}}}"#, "Connect is not supported"),
        (r#"{"Name":"z","Checks":[{}]}"#, "TTL must be > 0"),
        (r#"{"Name":"z","Check":{"HTTP":"http://a"}}"#, "Interval must be > 0"),
        (r#"{"Name":"z","Check":{"TTL":"1s","Interval":"1s"}}"#, "cannot both"),
        (r#"{"Name":"z","Check":{"TTL":"1s","Status":"x"}}"#, "Status"),
        (r#"{"Name":"z","Check":{"TTL":"1s","FailuresBeforeCritical":2}}"#, "FailuresBeforeCritical"),
    ] {
        consul.assert_rejected("agent/service/register", body, 400, part).await;
    }
    consul.assert_rejected("catalog/register", "{}", 500, "Must provide node").await;
    consul.assert_rejected("catalog/register", r#"{"Node":"n"}"#, 500, "Must provide address").await;
    consul.assert_rejected("agent/maintenance", "", 400, "Missing value for enable").await;
}

#[tokio::test]
async fn agent_routes_become_mutations() {
    let consul = Fixture::new(Body::None);
    let update = |health| Mutation::CheckUpdate {
        check_id: "a:b/1".into(),
        status: CheckStatus { health, output: "x y".into() },
    };
    for (path, body, expected) in [
        ("service/deregister/pg/1", "", Mutation::AgentDeregisterService("pg/1".into())),
        ("check/deregister/c", "", Mutation::AgentDeregisterCheck("c".into())),
        ("check/warn/a:b/1?note=x+y", "", update(Health::Warning)),
        ("check/update/a%3Ab%2F1", r#"{"Status":"passing","Output":"x y"}"#, update(Health::Passing)),
        ("maintenance?enable=False", "", Mutation::Maintenance { service_id: None, reason: None }),
        (
            "service/maintenance/s?enable=true&reason=r",
            "",
            Mutation::Maintenance { service_id: Some("s".into()), reason: Some("r".into()) },
        ),
    ] {
        assert_eq!(consul.put(&format!("agent/{path}"), body).await.outcome(), (200, ""), "{path}");
        assert_eq!(consul.mutation(), expected);
    }
}

#[tokio::test]
async fn status_for_an_unknown_object_depends_on_the_route() {
    let consul = Fixture::failing(RequestError::NotFound("unknown".into()));
    for (path, expected) in [
        ("service/deregister/x", (200, "")),
        ("check/deregister/x", (200, "")),
        ("check/pass/x", (500, "CheckID \"x\" does not have associated TTL")),
        ("service/maintenance/x?enable=1", (404, "unknown")),
    ] {
        assert_eq!(consul.put(&format!("agent/{path}"), "").await.outcome(), expected, "{path}");
    }
}
