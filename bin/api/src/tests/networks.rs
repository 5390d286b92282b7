//! Tests for cluster networks and their interaction with engine networks.

use serde_json::{Value, json};
use shoal_model::{NetworkKind, TaskState};
use shoal_state::store::Write;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server, filters};
use super::proxying::MockEngine;

const MTU: &str = "com.docker.network.driver.mtu";

async fn create(server: &Server, body: &Value) -> Reply {
    server.call("POST", "/networks/create", &body.to_string()).await
}

async fn id_of(server: &Server, body: &Value) -> String {
    let reply = create(server, body).await;
    assert_eq!(reply.status, 201, "{reply:?}");
    assert_eq!(reply.json()["Warning"], "");
    reply.json()["Id"].as_str().unwrap().to_owned()
}

/// Like `id_of`, but also serves the engine lookup that checks for a name conflict.
async fn id_with_engine(server: &Server, engine: &mut MockEngine, body: &Value) -> String {
    let none = http_response("404 Not Found", "{}");
    tokio::join!(id_of(server, body), engine.respond(&none)).0
}

pub(super) fn http_response(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[tokio::test]
async fn network_can_be_created_inspected_and_removed() {
    let server = Server::start(&Fake::manager(), None).await;
    // The request as the Docker CLI sends it.
    let plain = json!({"CheckDuplicate": true, "Driver": "overlay", "EnableIPv6": false, "Internal": false,
        "IPAM": {"Driver": "default", "Options": {}, "Config": []}, "Attachable": false, "Ingress": false,
        "ConfigOnly": false, "ConfigFrom": null, "Options": {"encrypted": ""}, "Labels": {"a": "b"}, "Name": "back"});
    let id = id_of(&server, &plain).await;
    let taken = create(&server, &plain).await;
    assert_eq!((taken.status, taken.message().as_str()), (409, "network with name back already exists"));
    for wanted in ["back", id.as_str(), &id[..20]] {
        let network = server.call("GET", &format!("/networks/{wanted}"), "").await.json();
        assert_eq!((&network["Name"], &network["Id"]), (&json!("back"), &json!(id)), "{wanted}");
    }
    let network = server.call("GET", "/v1.41/networks/back?verbose=true&scope=swarm", "").await.json();
    let config = json!([{"Subnet": "10.128.0.0/20", "Gateway": "10.128.0.1"}]);
    assert_eq!(network["IPAM"], json!({"Driver": "default", "Options": null, "Config": config}));
    for (field, value) in [
        ("Scope", json!("swarm")),
        ("Driver", json!("overlay")),
        ("EnableIPv6", json!(false)),
        ("Internal", json!(false)),
        ("Attachable", json!(false)),
        ("Ingress", json!(false)),
        ("ConfigOnly", json!(false)),
        ("ConfigFrom", json!({"Network": ""})),
        ("Containers", json!({})),
        ("Services", json!({})),
        ("Options", json!({"encrypted": ""})),
        ("Labels", json!({"a": "b"})),
    ] {
        assert_eq!(network[field], value, "{field}");
    }
    for action in ["connect", "disconnect"] {
        // Container operations require an engine, and this node has none.
        let rejected = server.call("POST", &format!("/networks/back/{action}"), r#"{"Container":"x"}"#).await;
        assert_eq!(rejected.status, 503, "{rejected:?}");
    }
    assert_eq!(server.call("DELETE", "/networks/back", "").await.status, 204);
    // Unknown networks are forwarded to the engine, and this node has none.
    assert_eq!(server.call("GET", "/networks/back", "").await.status, 503);
}

#[tokio::test]
async fn explicit_ipam_config_is_kept_and_ipv6_subnet_added() {
    let server = Server::start(&Fake::manager(), None).await;
    let both = json!({"Name": "six", "Scope": "swarm", "EnableIPv6": true, "Internal": true,
        "IPAM": {"Config": [{"Subnet": "10.9.8.0/24", "Gateway": "10.9.8.254", "IPRange": "10.9.8.64/26"}]}});
    id_of(&server, &both).await;
    let network = server.call("GET", "/networks/six", "").await.json();
    let config = network["IPAM"]["Config"].as_array().unwrap();
    assert_eq!(
        config[0],
        json!({"Subnet": "10.9.8.0/24", "Gateway": "10.9.8.254", "IPRange": "10.9.8.64/26"})
    );
    assert!(config[1]["Subnet"].as_str().unwrap().starts_with("fd"), "{config:?}");
    assert_eq!((&network["EnableIPv6"], &network["Internal"]), (&json!(true), &json!(true)));
}

#[tokio::test]
async fn invalid_network_specs_are_rejected_by_field() {
    let server = Server::start(&Fake::manager(), None).await;
    for (fields, named) in [
        (json!({"Name": ""}), "Name: "),
        (json!({"Name": "a b"}), "Name: "),
        (json!({"Name": "host"}), "Name: "),
        (json!({"Ingress": true, "Attachable": true}), "Ingress: "),
        (json!({"Options": {MTU: "67"}}), "Options.com.docker.network.driver.mtu: "),
        (json!({"Options": {MTU: "1230"}, "EnableIPv6": true}), "Options.com.docker.network.driver.mtu: "),
        (
            json!({"Scope": "swarm", "Driver": "macvlan", "ConfigFrom": {"Network": "x"}, "Options": {"a": "b"}}),
            "ConfigFrom: ",
        ),
        (json!({"ConfigFrom": {"Network": "x"}}), "ConfigFrom: "),
        (json!({"Scope": "local"}), "Scope: "),
        (json!({"Scope": "swarm", "Driver": "weave"}), "Driver: "),
        (json!({"EnableIPv4": false}), "EnableIPv4: "),
        (json!({"Internal": "yes"}), "Internal: "),
        (json!({"IPAM": {"Driver": "dhcp"}}), "IPAM.Driver: "),
        (json!({"IPAM": {"Options": {"a": "b"}}}), "IPAM.Options: "),
        (json!({"IPAM": {"Config": [{"Subnet": "10.0.0.0/31"}]}}), "IPAM.Config[0].Subnet: "),
        (json!({"IPAM": {"Config": [{"Subnet": "x"}]}}), "IPAM.Config[0].Subnet: "),
        (json!({"IPAM": {"Config": [{"Gateway": "10.0.0.1"}]}}), "IPAM.Config[0].Subnet: "),
        (
            json!({"IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "Gateway": "x"}]}}),
            "IPAM.Config[0].Gateway: ",
        ),
        (
            json!({"IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "IPRange": "10.0.1.0/25"}]}}),
            "IPAM.Config[0].IPRange: IP range 10.0.1.0/25 is outside subnet",
        ),
        (json!({"IPAM": {"Config": [{"IPRange": "10.0.1.0/25"}]}}), "IPAM.Config[0].Subnet: "),
        (
            json!({"IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "IPRange": "x"}]}}),
            "IPAM.Config[0].IPRange: ",
        ),
        (
            json!({"IPAM": {"Config": [{"AuxiliaryAddresses": {"a": "10.0.0.9"}}]}}),
            "IPAM.Config[0].AuxiliaryAddresses: ",
        ),
        (json!({"IPAM": {"Config": [{"Subnet": "fd00::/64"}]}}), "IPAM.Config[0].Subnet: "),
        (
            json!({"IPAM": {"Config": [{"Subnet": "10.5.0.0/24"}, {"Subnet": "10.6.0.0/24"}]}}),
            "IPAM.Config[1].Subnet: ",
        ),
    ] {
        let mut body = json!({"Name": "n", "Driver": "overlay"});
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let reply = create(&server, &body).await;
        assert_eq!(reply.status, 400, "{body}");
        assert!(reply.message().starts_with(named), "{body}: {}", reply.message());
    }
    let node = json!({"Name": "n", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.1.1.0/24"}]}});
    let reply = create(&server, &node).await;
    assert_eq!(reply.status, 201, "a subnet may contain the address of a node: {reply:?}");
}

#[tokio::test]
async fn list_merges_engine_and_cluster_networks_without_bridges() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    let body = json!({"Name": "back", "driver": "overlay", "Labels": {"a": "1"}});
    let id = id_with_engine(&server, &mut engine, &body).await;
    let theirs = json!([{"Name": "bridge", "Id": "f00", "Driver": "bridge", "Scope": "local", "Labels": {}},
        {"Name": "plain", "Labels": null},
        {"Name": "back", "Id": "f01", "Driver": "bridge", "Labels": {"shoal.network.id": id}}]);
    let canned = http_response("200 OK", &theirs.to_string());
    let (list, received) = tokio::join!(server.call("GET", "/v1.41/networks", ""), engine.respond(&canned));
    assert!(received.starts_with("GET /v1.41/networks HTTP"), "{received}");
    let list = list.json();
    let names: Vec<_> = list.as_array().unwrap().iter().map(|n| n["Name"].as_str().unwrap()).collect();
    assert_eq!(names, ["bridge", "plain", "ingress", "back"]);
    assert_eq!((&list[3]["Id"], &list[3]["Scope"]), (&json!(id), &json!("swarm")));
    for (json, count) in [
        (r#"{"driver":["overlay"]}"#, 2),
        (r#"{"driver":["bridge"]}"#, 0),
        (r#"{"scope":["swarm"]}"#, 2),
        (r#"{"scope":{"local":true}}"#, 0),
        (r#"{"type":["custom"]}"#, 1),
        (r#"{"type":["builtin"]}"#, 1),
        (r#"{"name":["ac"]}"#, 1),
        (r#"{"name":["^back$"]}"#, 1),
        (r#"{"name":["^ack"]}"#, 0),
        (r#"{"label":["a=1"]}"#, 1),
        (r#"{"label":["a=2"]}"#, 0),
        (r#"{"dangling":["true"]}"#, 1),
        (r#"{"dangling":["false"]}"#, 1),
    ] {
        let path = format!("/networks?filters={}", filters(json));
        let canned = http_response("200 OK", "null");
        let (list, received) = tokio::join!(server.call("GET", &path, ""), engine.respond(&canned));
        assert!(received.starts_with(&format!("GET {path} ")), "{received}");
        assert_eq!(list.json().as_array().unwrap().len(), count, "{json}");
    }
    let canned = http_response("400 Bad Request", r#"{"message":"no"}"#);
    let (rejected, _) = tokio::join!(server.call("GET", "/networks", ""), engine.respond(&canned));
    assert_eq!((rejected.status, rejected.message().as_str()), (400, "no"));
    let unknown =
        server.call("GET", &format!("/networks?filters={}", filters(r#"{"colour":["red"]}"#)), "").await;
    assert!(unknown.status == 400 && unknown.message().contains("colour"), "{unknown:?}");
    // Cluster networks are still listed when the engine is down.
    drop(engine);
    let alone = server.call("GET", "/networks", "").await.json();
    assert_eq!((alone.as_array().unwrap().len(), &alone[1]["Id"]), (2, &json!(id)));
}

#[tokio::test]
async fn non_cluster_network_requests_are_proxied() {
    let mut engine = MockEngine::start();
    let fake = Fake::manager();
    let server = Server::start(&fake, Some(&engine.socket())).await;
    let id = id_with_engine(&server, &mut engine, &json!({"Name": "back", "Driver": "overlay"})).await;
    let canned = http_response("200 OK", r#"{"Name":"plain"}"#);
    for (method, path, looks) in [
        ("GET", "/networks/plain?verbose=true", false),
        ("DELETE", "/networks/plain", true),
        ("POST", "/networks/plain/connect", true),
        ("POST", "/networks/plain/disconnect", true),
        ("GET", "/networks/back?scope=local", false),
    ] {
        let (reply, received) = tokio::join!(server.call(method, path, ""), async {
            if looks {
                // The handler first checks whether this is the bridge of a cluster network.
                assert!(engine.respond(&canned).await.starts_with("GET /networks/plain "));
            }
            engine.respond(&canned).await
        });
        assert!(received.starts_with(&format!("{method} {path} ")), "{received}");
        assert_eq!(reply.status, 200, "{path}");
    }
    // An engine network's name takes precedence over a cluster network's ID prefix.
    let start = &id[..3];
    let canned = http_response("200 OK", &json!({"Name": start}).to_string());
    let path = format!("/networks/{start}");
    let (reply, _) = tokio::join!(server.call("DELETE", &path, ""), async {
        engine.respond(&canned).await;
        engine.respond(&canned).await;
        engine.respond(&canned).await
    });
    assert_eq!((reply.status, fake.now().networks().len()), (200, 1));
    let canned = http_response("404 Not Found", "{}");
    let (reply, _) = tokio::join!(server.call("DELETE", &path, ""), engine.respond(&canned));
    assert_eq!((reply.status, fake.now().networks().len()), (204, 0));
}

#[tokio::test]
async fn worker_lists_engine_networks_and_ingress_but_cannot_create_overlay() {
    let mut engine = MockEngine::start();
    let fake = Fake::manager();
    fake.local(|local| local.is_manager = false);
    let server = Server::start(&fake, Some(&engine.socket())).await;
    let reply = create(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    assert!(reply.status == 503 && reply.message().contains("Worker nodes"), "{reply:?}");
    let canned = http_response("200 OK", r#"[{"Name":"bridge"}]"#);
    let (list, _) = tokio::join!(server.call("GET", "/networks", ""), engine.respond(&canned));
    let ingress = server.call("GET", "/networks/ingress", "").await.json();
    assert_eq!((&ingress["Ingress"], list.json()), (&json!(true), json!([{"Name": "bridge"}, ingress])));
}

#[tokio::test]
async fn worker_shows_the_cluster_identity_of_its_networks() {
    let (fake, mut engine) = (Fake::manager(), MockEngine::start());
    let server = Server::start(&fake, Some(&engine.socket())).await;
    let body = json!({"Name": "back", "Driver": "overlay", "Attachable": true, "Labels": {"a": "b"}});
    let id = id_with_engine(&server, &mut engine, &body).await;
    let expected = server.call("GET", "/networks/back", "").await.json();
    let ingress = server.call("GET", "/networks/ingress", "").await.json();
    fake.local(|local| local.is_manager = false);
    let name = format!("back.{id}");
    let instance = json!({"Name": name, "Id": "f01", "Driver": "shoal", "Labels": {"shoal.network.id": id}});
    let networks = json!([instance]);
    let mut get = async |path: &str, responses: &[&Value]| {
        let (reply, received) = tokio::join!(server.call("GET", path, ""), async {
            let mut received = String::new();
            for response in responses {
                received = engine.respond(&http_response("200 OK", &format!("{response}\n"))).await;
            }
            received
        });
        (String::from_utf8(reply.body).unwrap(), received)
    };
    let parsed = |(text, _): (String, String)| serde_json::from_str::<Value>(&text).unwrap();
    for wanted in ["back", id.as_str(), &id[..12]] {
        assert_eq!(parsed(get(&format!("/networks/{wanted}"), &[&networks, &instance]).await), expected);
    }
    let overlays = format!("/networks?filters={}", filters(r#"{"driver":["overlay"]}"#));
    assert_eq!(parsed(get(&overlays, &[&json!([]), &networks]).await), json!([ingress, expected]));

    let container = json!({"NetworkSettings": {"Networks": {name.as_str(): {"NetworkID": "f01"}}}});
    let shown = json!({"NetworkSettings": {"Networks": {"back": {"NetworkID": id}}}});
    assert_eq!(parsed(get("/containers/box/json", &[&container, &networks]).await), shown);
    let by_id = filters(&json!({"network": [id]}).to_string());
    let listed = get(&format!("/containers/json?filters={by_id}"), &[&networks, &json!([container])]).await;
    assert!(listed.1.contains(&name), "{}", listed.1);
    assert_eq!(parsed(listed), json!([shown]));

    let actor = json!({"ID": "f01", "Attributes": {"name": name, "type": "shoal"}});
    let event = json!({"Type": "network", "Actor": actor});
    let (events, _) = get(&format!("/events?filters={by_id}"), &[&event, &networks]).await;
    let actor = json!({"ID": id, "Attributes": {"name": "back", "type": "overlay"}});
    assert!(events.contains(&actor.to_string()), "{events}");
}

#[tokio::test]
async fn cluster_network_bridges_are_protected_by_name_and_id() {
    let mut engine = MockEngine::start();
    let fake = Fake::manager();
    fake.local(|local| local.is_manager = false);
    let server = Server::start(&fake, Some(&engine.socket())).await;
    let bridge =
        json!({"Name": "back", "Id": "f01d", "Driver": "bridge", "Labels": {"shoal.network.id": "9"}});
    let canned = http_response("200 OK", &bridge.to_string());
    for (method, path) in [
        ("DELETE", "/networks/back"),
        ("DELETE", "/networks/f01d"),
        ("POST", "/networks/back/connect"),
        ("POST", "/networks/f01d/disconnect"),
    ] {
        let (reply, _) = tokio::join!(server.call(method, path, ""), engine.respond(&canned));
        let message = reply.message();
        assert_eq!(reply.status, 403, "{path}: {reply:?}");
        assert!(
            message.contains("bridge for cluster network back (9)")
                && message.contains("remove the cluster network on a manager"),
            "{message}"
        );
    }
    // A worker detects the name conflict through the local bridge.
    let plain = json!({"Name": "back", "Driver": "bridge"});
    let (reply, _) = tokio::join!(create(&server, &plain), engine.respond(&canned));
    assert_eq!(reply.status, 409);
    assert!(reply.message().contains("same name as cluster network back (9)"), "{}", reply.message());
}

#[tokio::test]
async fn engine_and_cluster_network_names_cannot_conflict() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    let overlay = |name: &str| json!({"Name": name, "Driver": "overlay"});
    let canned = http_response("404 Not Found", "{}");
    let body = overlay("back");
    let (reply, received) = tokio::join!(create(&server, &body), engine.respond(&canned));
    assert!(reply.status == 201 && received.starts_with("GET /networks/back "), "{reply:?} {received}");
    let id = reply.json()["Id"].as_str().unwrap().to_owned();
    let local = create(&server, &json!({"name": "back"})).await;
    assert_eq!(local.status, 409);
    assert!(local.message().contains(&format!("cluster network back ({id})")), "{}", local.message());
    let canned = http_response("200 OK", r#"{"Name":"plain","Id":"f00","Driver":"macvlan","Labels":null}"#);
    let body = overlay("plain");
    let (reply, _) = tokio::join!(create(&server, &body), engine.respond(&canned));
    assert_eq!(reply.status, 409);
    assert!(
        reply.message().contains("local network plain (f00, driver macvlan) on this node"),
        "{}",
        reply.message()
    );
    // Neither an inexact match nor an unavailable engine counts as a conflict.
    let body = overlay("pla");
    let (reply, _) = tokio::join!(create(&server, &body), engine.respond(&canned));
    assert_eq!(reply.status, 201);
    drop(engine);
    assert_eq!(create(&server, &overlay("alone")).await.status, 201);
}

#[tokio::test]
async fn prune_removes_unused_networks_but_keeps_bridges() {
    let mut engine = MockEngine::start();
    let fake = Fake::manager();
    let server = Server::start(&fake, Some(&engine.socket())).await;
    for (name, labels) in [("busy", json!({})), ("idle", json!({})), ("kept", json!({"keep": "1"}))] {
        let body = json!({"Name": name, "Driver": "overlay", "Labels": labels});
        id_with_engine(&server, &mut engine, &body).await;
    }
    let web = service("web", &json!([{"Target": "busy"}]));
    assert_eq!(server.call("POST", "/services/create", &web).await.status, 201);
    let found = json!([{"Name": "plain", "Id": "f00", "Created": "2020-01-01T00:00:00.5Z", "Labels": null},
        {"Name": "new", "Id": "f01", "Created": "2999-01-01T00:00:00Z", "Labels": {}},
        {"Name": "taken", "Id": "f02", "Created": "2020-01-01T00:00:00Z", "Labels": {"a": "b"}},
        {"Name": "back", "Id": "f03", "Created": "2020-01-01T00:00:00Z", "Labels": {"shoal.network.id": "7"}}]);
    let found = http_response("200 OK", &found.to_string());
    let path = format!("/v1.41/networks/prune?filters={}", filters(r#"{"label!":["keep"],"until":["0s"]}"#));
    let (reply, received) = tokio::join!(server.call("POST", &path, ""), async {
        [
            engine.respond(&found).await,
            engine.respond(&http_response("204 No Content", "")).await,
            engine.respond(&http_response("403 Forbidden", r#"{"message":"has active endpoints"}"#)).await,
        ]
    });
    assert_eq!((reply.status, reply.json()), (200, json!({"NetworksDeleted": ["plain", "idle"]})));
    assert!(received[0].starts_with("GET /networks?filters="), "{received:?}");
    assert!(
        received[1].starts_with("DELETE /networks/f00 ") && received[2].starts_with("DELETE /networks/f02 "),
        "{received:?}"
    );
    let names: Vec<String> = fake.now().networks().map(|network| network.spec.name.clone()).collect();
    assert!(names.len() == 2 && !names.contains(&"idle".to_owned()), "{names:?}");
    let wrong = server
        .call("POST", &format!("/networks/prune?filters={}", filters(r#"{"until":["soon"]}"#)), "")
        .await;
    assert!(wrong.status == 400 && wrong.message().contains("until=soon"), "{wrong:?}");
    // Cluster networks are pruned even without an engine.
    drop(engine);
    let all = server.call("POST", "/networks/prune", "").await;
    assert_eq!(all.json(), json!({"NetworksDeleted": ["kept"]}));
}

/// Returns the JSON spec of a service attached to `networks`.
fn service(name: &str, networks: &Value) -> String {
    let task = json!({"ContainerSpec": {"Image": "nginx"}, "Networks": networks});
    json!({"Name": name, "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": task,
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}})
    .to_string()
}

#[tokio::test]
async fn services_and_tasks_report_network_addresses() {
    let server = Server::start(&Fake::manager(), None).await;
    let id = id_of(&server, &json!({"Name": "back", "Driver": "overlay", "Labels": {"a": "b"}})).await;
    let web = service("web", &json!([{"Target": "back", "Aliases": ["www"]}]));
    assert_eq!(server.call("POST", "/services/create", &web).await.status, 201);
    let shown = server.call("GET", "/services/web", "").await.json();
    assert_eq!(shown["Spec"]["TaskTemplate"]["Networks"], json!([{"Target": id, "Aliases": ["www"]}]));
    assert_eq!(shown["Endpoint"]["VirtualIPs"], json!([{"NetworkID": id, "Addr": "10.128.0.2/20"}]));
    let tasks = server.call("GET", "/tasks", "").await.json();
    let attachment = &tasks[0]["NetworksAttachments"][0];
    assert_eq!(attachment["Addresses"], json!(["10.128.0.3/20"]));
    let network = &attachment["Network"];
    assert_eq!((&network["ID"], &network["DriverState"]["Name"]), (&json!(id), &json!("overlay")));
    assert_eq!((&network["Spec"]["Name"], &network["Spec"]["Scope"]), (&json!("back"), &json!("swarm")));
    assert_eq!(network["IPAMOptions"]["Configs"][0]["Subnet"], "10.128.0.0/20");

    let verbose = server.call("GET", "/networks/back?verbose=1", "").await.json();
    let container = &verbose["Containers"]["c0ffee"];
    assert_eq!((&container["IPv4Address"], &container["IPv6Address"]), (&json!("10.128.0.4/20"), &json!("")));
    let web = &verbose["Services"]["web"];
    assert_eq!((&web["VIP"], &web["Ports"]), (&json!("10.128.0.2"), &json!(["Target: 80, Publish: 8080"])));
    assert_eq!(web["Tasks"].as_array().unwrap().len(), 2);
    assert_eq!(web["Tasks"][0]["EndpointIP"], "10.128.0.3");
    assert_eq!(web["Tasks"][0]["Info"], json!({"Host IP": "10.1.1.1"}));
    assert_eq!(web["Tasks"][0]["Name"], format!("web.1.{}", tasks[0]["ID"].as_str().unwrap()));
    assert!(server.call("GET", "/networks/back", "").await.json().get("Services").is_none());
    let unused = format!("/networks?filters={}", filters(r#"{"dangling":["true"]}"#));
    assert_eq!(server.call("GET", &unused, "").await.json(), json!([]));

    let busy = server.call("DELETE", "/networks/back", "").await;
    assert_eq!((busy.status, busy.message().as_str()), (403, "network 'back' is in use by service 'web'"));
    assert_eq!(server.call("DELETE", "/services/web", "").await.status, 200);
    assert_eq!(server.call("DELETE", "/networks/back", "").await.status, 204);
}

#[tokio::test]
async fn service_network_targets_are_resolved_and_validated() {
    let server = Server::start(&Fake::manager(), None).await;
    let id = id_of(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    let missing =
        server.call("POST", "/services/create", &service("web", &json!([{"Target": "nowhere"}]))).await;
    assert_eq!((missing.status, missing.message().as_str()), (404, "network nowhere not found"));
    let twice = service("web", &json!([{"Target": "back"}, {"Target": id}]));
    let twice = server.call("POST", "/services/create", &twice).await;
    assert!(twice.status == 400 && twice.message().contains("Networks.1.Target"), "{twice:?}");
    let alias = service("web", &json!([{"Target": "back", "Aliases": ["a b"]}]));
    let alias = server.call("POST", "/services/create", &alias).await;
    assert!(alias.json()["Warnings"].to_string().contains("Networks.0.Aliases"), "{alias:?}");
    assert_eq!(server.call("DELETE", "/services/web", "").await.status, 200);
    let by_prefix = service("web", &json!([{"Target": id[..9]}]));
    assert_eq!(server.call("POST", "/services/create", &by_prefix).await.status, 201);
    // Update using the deprecated `Spec.Networks` field and DNS round-robin mode.
    let mut web = server.call("GET", "/services/web", "").await.json();
    let path = format!("/services/web/update?version={}", web["Version"]["Index"]);
    web["Spec"]["TaskTemplate"].as_object_mut().unwrap().remove("Networks");
    web["Spec"]["Networks"] = json!([{"Target": "back"}]);
    web["Spec"]["EndpointSpec"] = json!({"Mode": "dnsrr"});
    assert_eq!(server.call("POST", &path, &web["Spec"].to_string()).await.status, 200);
    let shown = server.call("GET", "/services/web", "").await.json();
    assert_eq!(shown["Spec"]["Networks"], json!([{"Target": id}]));
    assert_eq!(shown["Spec"]["EndpointSpec"]["Mode"], "dnsrr");
    assert!(shown["Endpoint"].get("VirtualIPs").is_none(), "{shown}");
}

#[tokio::test]
async fn service_in_a_local_network_is_rejected_with_the_reason() {
    let mut engine = MockEngine::start();
    let server = Server::start(&Fake::manager(), Some(&engine.socket())).await;
    let local = http_response("200 OK", r#"{"Name":"own","Scope":"local"}"#);
    let web = service("web", &json!([{"Target": "own"}]));
    let (reply, _) = tokio::join!(server.call("POST", "/services/create", &web), engine.respond(&local));
    assert!(reply.status == 403 && reply.message().contains("scoped to the swarm"), "{reply:?}");
}

#[tokio::test]
async fn names_endpoint_lists_service_addresses_and_tasks() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let id = id_of(&server, &json!({"Name": "back", "Driver": "overlay"})).await;
    let web = service("web", &json!([{"Target": "back", "Aliases": ["www"]}]));
    assert_eq!(server.call("POST", "/services/create", &web).await.status, 201);
    let alone = r#"{"Name":"alone","TaskTemplate":{"ContainerSpec":{"Image":"nginx"}}}"#;
    assert_eq!(server.call("POST", "/services/create", alone).await.status, 201);
    let names = server.call("GET", "/shoal/v1/names", "").await.json();
    assert_eq!(names.as_array().unwrap().len(), 1);
    let state = fake.now();
    let (own, web) = (&names[0], state.service_named("web").unwrap());
    assert_eq!((&own["ID"], &own["Name"]), (&json!(web.id.to_string()), &json!("web")));
    let network = json!([{"ID": id, "Name": "back", "VirtualAddresses": ["10.128.0.2"], "Aliases": ["www"]}]);
    assert_eq!(own["Networks"], network);
    assert_eq!(
        (&own["Ports"][0]["PublishedPort"], &own["Ports"][0]["TargetPort"]),
        (&json!(8080), &json!(80))
    );
    let first = state.tasks_of_service(web.id).next().unwrap();
    let task = json!({"ID": first.id.to_string(), "Name": format!("web.1.{}", first.id), "NodeID": OWN.to_string(),
        "Node": "host1", "Addresses": ["10.128.0.3"], "Ports": [], "State": "running", "Health": "healthy",
        "TakesTraffic": true});
    assert_eq!((own["Tasks"].as_array().unwrap().len(), &own["Tasks"][0]), (2, &task));

    fake.disable_reconciling();
    fake.apply(vec![Write::TaskDesired(first.id, TaskState::Shutdown)]);
    let names = server.call("GET", "/shoal/v1/names?service=web", "").await.json();
    let takes = |at: usize| names[0]["Tasks"][at]["TakesTraffic"].clone();
    assert_eq!((takes(0), takes(1)), (json!(false), json!(true)));
    assert_eq!(names[0]["Tasks"][0]["Health"], "stopping");
    assert_eq!(server.call("GET", "/shoal/v1/names?service=alone", "").await.json(), json!([]));
    assert_eq!(server.call("GET", "/shoal/v1/names?service=none", "").await.status, 404);
}

#[tokio::test]
async fn names_endpoint_lists_host_mode_ports() {
    let server = Server::start(&Fake::manager(), None).await;
    let spec = json!({"Name": "dns", "TaskTemplate": {"ContainerSpec": {"Image": "x"}}, "EndpointSpec": {"Ports": [
        {"TargetPort": 53, "PublishedPort": 5353, "Protocol": "udp", "PublishMode": "host"}]}});
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    let names = server.call("GET", "/shoal/v1/names", "").await.json();
    let task = &names[0]["Tasks"][0];
    assert_eq!((&task["Node"], &task["TakesTraffic"]), (&json!("host1"), &json!(true)), "{names}");
    let port = json!([{"Protocol": "udp", "TargetPort": 53, "PublishedPort": 5353, "PublishMode": "host"}]);
    assert_eq!(task["Ports"], port);
}

#[tokio::test]
async fn ports_endpoint_filters_by_service() {
    let server = Server::start(&Fake::manager(), None).await;
    for (name, published) in [("web", 8080), ("api", 8081)] {
        let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": published}]}});
        assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    }
    for (query, count) in [("", 2), ("?service=", 2), ("?service=web", 1), ("?service=we", 0)] {
        let found = server.call("GET", &format!("/shoal/v1/ports{query}"), "").await.json();
        assert_eq!(found["Ports"].as_array().unwrap().len(), count, "{query}: {found}");
    }
    let found = server.call("GET", "/shoal/v1/ports?service=api", "").await.json();
    assert_eq!(found["Ports"][0]["PublishedPort"], 8081);
}

#[tokio::test]
async fn mtu_is_stored_and_limited_to_that_of_the_tunnel() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    for (text, mtu, warns) in [("1230", Some(1230), false), ("0", None, false), ("9000", None, true)] {
        let reply =
            create(&server, &json!({"Name": text, "Driver": "overlay", "Options": {MTU: text}})).await;
        assert_eq!((reply.status, reply.json()["Warning"] != ""), (201, warns), "{reply:?}");
        assert_eq!(fake.now().network_named(text).unwrap().spec.kind, NetworkKind::Overlay { mtu });
    }
}

#[tokio::test]
async fn macvlan_network_takes_driver_options_but_no_ingress_ports() {
    let server = Server::start(&Fake::manager(), None).await;
    let body =
        json!({"Name": "lan", "Driver": "macvlan", "Scope": "swarm", "ConfigFrom": {"Network": "range"}});
    let id = id_of(&server, &body).await;
    let network = server.call("GET", "/networks/lan", "").await.json();
    assert_eq!((&network["Driver"], &network["ConfigFrom"]), (&body["Driver"], &body["ConfigFrom"]));
    assert_eq!(network["IPAM"]["Config"], json!([]));

    let networks = json!([{"Target": id, "DriverOpts": {"a": "b"}}]);
    let mut spec: Value = serde_json::from_str(&service("web", &networks)).unwrap();
    let rejected = server.call("POST", "/services/create", &spec.to_string()).await;
    assert!(rejected.status == 400 && rejected.message().contains("add an overlay network"), "{rejected:?}");
    spec["EndpointSpec"] = json!({});
    assert_eq!(server.call("POST", "/services/create", &spec.to_string()).await.status, 201);
    let web = server.call("GET", "/services/web", "").await.json();
    assert_eq!(web["Spec"]["TaskTemplate"]["Networks"], networks);
    assert_eq!(server.call("DELETE", "/networks/lan", "").await.status, 403);
}

#[tokio::test]
async fn custom_ingress_network_replaces_the_predefined_one() {
    let server = Server::start(&Fake::manager(), None).await;
    let names = async || {
        let list = server.call("GET", "/networks", "").await.json();
        let ingress = list.as_array().unwrap().iter().filter(|it| it["Ingress"] == true);
        ingress.map(|it| it["Name"].clone()).collect::<Vec<_>>()
    };
    let reply = create(&server, &json!({"Name": "edge", "Driver": "overlay", "Ingress": true})).await;
    assert!(reply.json()["Warning"].as_str().unwrap().contains("no effect"), "{reply:?}");
    assert_eq!(create(&server, &json!({"Name": "ingress", "Ingress": true})).await.status, 409);
    assert_eq!(server.call("POST", "/networks/prune", "").await.status, 200);
    assert_eq!(names().await, ["edge"]);
    let info = server.call("GET", "/info", "").await.json();
    assert!(info["Warnings"].to_string().contains("ingress network edge have no effect"), "{info}");
    let attached = service("web", &json!([{"Target": "edge"}]));
    assert_eq!(server.call("POST", "/services/create", &attached).await.status, 400);
    assert_eq!(server.call("DELETE", "/networks/edge", "").await.status, 204);
    assert!(names().await.is_empty(), "the predefined network must not reappear");
}

#[tokio::test]
async fn data_path_port_is_reported_with_a_warning() {
    let server = Server::start(&Fake::inactive(), None).await;
    assert_eq!(server.call("POST", "/swarm/init", r#"{"DataPathPort":7777}"#).await.status, 200);
    let info = server.call("GET", "/info", "").await.json();
    assert_eq!(info["Swarm"]["Cluster"]["DataPathPort"], 7777);
    assert!(info["Warnings"].to_string().contains("data path port 7777 has no effect"), "{info}");
}

#[tokio::test]
async fn removed_ingress_network_is_gone_until_it_is_created_again() {
    let server = Server::start(&Fake::manager(), None).await;
    let status = async |method| server.call(method, "/networks/ingress", "").await.status;
    // The first round removes the predefined network, and the second one its replacement.
    for _ in 0..2 {
        assert_eq!((status("GET").await, status("DELETE").await), (200, 204));
        assert_eq!((status("GET").await, status("DELETE").await), (404, 404));
        assert_eq!(server.call("GET", "/networks", "").await.json(), json!([]));
        assert_eq!(create(&server, &json!({"Name": "ingress", "Ingress": true})).await.status, 201);
    }
}
