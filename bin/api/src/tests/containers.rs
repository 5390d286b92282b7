//! Tests for standalone containers in cluster networks.

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::Attachment;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};
use super::networks::http_response;
use super::proxying::MockEngine;

struct Fixture {
    fake: Arc<Fake>,
    engine: MockEngine,
    server: Server,
}

impl Fixture {
    /// Starts a manager with the attachable network `back` and the non-attachable network `shut`.
    async fn new() -> Self {
        let (fake, mut engine) = (Fake::manager(), MockEngine::start());
        let server = Server::start(&fake, Some(&engine.socket())).await;
        for (name, attachable) in [("back", true), ("shut", false)] {
            let body = json!({"Name": name, "Driver": "overlay", "Attachable": attachable}).to_string();
            // The engine has no network with this name.
            let none = http_response("404 Not Found", "{}");
            let (reply, _) =
                tokio::join!(server.call("POST", "/networks/create", &body), engine.respond(&none));
            assert_eq!(reply.status, 201);
        }
        Self { fake, engine, server }
    }

    fn attachments(&self) -> Vec<Arc<Attachment>> {
        self.fake.now().attachments().cloned().collect()
    }

    /// Returns the settings that the engine gets for the first container in `back`.
    fn first_endpoint(&self) -> Value {
        let id = self.fake.now().network_named("back").unwrap().id;
        json!({"Aliases": ["www"], "IPAMConfig": {"IPv4Address": "10.128.0.2"},
            "DriverOpts": {"shoal.endpoint": format!("{id} 1500 10.128.0.1")}})
    }

    async fn call(&self, path: &str, body: &Value) -> Reply {
        self.server.call("POST", path, &body.to_string()).await
    }

    /// Creates a container in `back`. Returns the request body that the engine received.
    async fn make(&mut self) -> Value {
        let body = json!({"Image": "x", "HostConfig": {"NetworkMode": "back"},
            "NetworkingConfig": {"EndpointsConfig": {"back": {"Aliases": ["www"]}}}});
        let body = body.to_string();
        let (reply, received) =
            tokio::join!(self.server.call("POST", "/v1.41/containers/create?name=box", &body), async {
                let received = self.engine.respond_with_body(&made()).await;
                self.engine.respond(&described("box", "{}")).await;
                received
            });
        assert_eq!((reply.status, &reply.json()["Id"]), (201, &json!("c0ffee")));
        assert!(received.0.starts_with("POST /v1.41/containers/create?name=box HTTP"), "{}", received.0);
        received.1
    }
}

fn made() -> String {
    http_response("201 Created", r#"{"Id":"c0ffee","Warnings":[]}"#)
}

fn described(name: &str, labels: &str) -> String {
    http_response("200 OK", &format!(r#"{{"Id":"c0ffee","Name":"/{name}","Config":{{"Labels":{labels}}}}}"#))
}

#[tokio::test]
async fn container_is_created_with_allocated_address() {
    let mut fixture = Fixture::new().await;
    let received = fixture.make().await;
    let id = fixture.attachments()[0].id.to_string();
    assert_eq!(received["HostConfig"], json!({"NetworkMode": "back"}));
    let endpoint = fixture.first_endpoint();
    assert_eq!(received["NetworkingConfig"]["EndpointsConfig"], json!({"back": endpoint}));
    assert_eq!((&received["Image"], &received["Labels"]), (&json!("x"), &json!({"shoal.attachment": id})));
    let attachments = fixture.attachments();
    let attachment = &attachments[0];
    assert_eq!((attachment.container.as_str(), attachment.name.as_str()), ("c0ffee", "box"));
    assert_eq!((attachment.node, &attachment.networks[0].aliases), (OWN, &vec!["www".to_owned()]));
    let shown = json!({"Name": "box", "EndpointID": "e1", "MacAddress": "02:42:0a:80:00:02",
        "IPv4Address": "10.128.0.2/20", "IPv6Address": ""});
    let labels = json!({"shoal.network.id": attachment.networks[0].network.id.to_string()});
    let instance = json!({"Name": "back", "Labels": labels, "Containers": {"c0ffee": shown}});
    let instance = http_response("200 OK", &instance.to_string());
    let (network, _) =
        tokio::join!(fixture.server.call("GET", "/networks/back", ""), fixture.engine.respond(&instance));
    let network = network.json();
    assert_eq!(network["Containers"], json!({"c0ffee": shown}));
}

#[tokio::test]
async fn network_is_removable_as_soon_as_the_engine_has_removed_its_container() {
    let mut fixture = Fixture::new().await;
    fixture.make().await;

    for response in [described("box", "{}"), http_response("500 Internal Server Error", "{}")] {
        let (kept, _) = tokio::join!(
            fixture.server.call("DELETE", "/networks/back", ""),
            fixture.engine.respond(&response)
        );
        assert_eq!(kept.status, 403);
        assert_eq!(kept.message(), "network 'back' is in use by container 'box' on node host1");
    }

    let gone = http_response("404 Not Found", "{}");
    let (removed, _) =
        tokio::join!(fixture.server.call("DELETE", "/networks/back", ""), fixture.engine.respond(&gone));
    assert_eq!((removed.status, fixture.attachments().len()), (204, 0));
}

#[tokio::test]
async fn failed_create_releases_attachment() {
    let mut fixture = Fixture::new().await;
    let body = json!({"Image": "x", "HostConfig": {"NetworkMode": "back"}});
    let missing = http_response("404 Not Found", r#"{"message":"No such image: x"}"#);
    let text = body.to_string();
    let (reply, _) = tokio::join!(
        fixture.server.call("POST", "/containers/create", &text),
        fixture.engine.respond_with_body(&missing)
    );
    assert_eq!((reply.status, reply.message().as_str()), (404, "No such image: x"));
    assert_eq!(fixture.attachments(), []);

    // A container that cannot be reported to the managers is removed.
    let (reply, received) = tokio::join!(fixture.server.call("POST", "/containers/create", &text), async {
        fixture.engine.respond_with_body(&made()).await;
        fixture.engine.respond(&http_response("404 Not Found", "{}")).await;
        fixture.engine.respond(&http_response("204 No Content", "")).await
    });
    assert_eq!(reply.status, 409, "{reply:?}");
    assert!(received.starts_with("DELETE /containers/c0ffee?force=1&v=1 "), "{received}");
    assert_eq!(fixture.attachments(), []);
}

#[tokio::test]
async fn create_with_unknown_outcome_keeps_attachment() {
    let mut fixture = Fixture::new().await;
    let body = json!({"Image": "x", "HostConfig": {"NetworkMode": "back"}}).to_string();
    let (reply, _) = tokio::join!(
        fixture.server.call("POST", "/containers/create", &body),
        fixture.engine.respond_with_body("")
    );
    assert_eq!((reply.status, fixture.attachments().len()), (503, 1), "{reply:?}");
}

#[tokio::test]
async fn unattachable_network_and_address_outside_subnet_are_rejected() {
    let mut fixture = Fixture::new().await;
    let rejected = fixture.call("/containers/create", &json!({"HostConfig": {"NetworkMode": "shut"}})).await;
    assert_eq!(rejected.status, 403);
    assert!(
        rejected.message().contains("'shut'") && rejected.message().contains("--attachable"),
        "{rejected:?}"
    );
    let fixed = json!({"HostConfig": {"NetworkMode": "back"},
        "NetworkingConfig": {"EndpointsConfig": {"back": {"IPAMConfig": {"IPv4Address": "10.7.0.9"}}}}});
    let (fixed, none) = (fixed.to_string(), http_response("404 Not Found", "{}"));
    let (rejected, _) = tokio::join!(
        fixture.server.call("POST", "/containers/create", &fixed),
        fixture.engine.respond(&none)
    );
    assert!(rejected.status == 400 && rejected.message().contains("IPAMConfig.IPv4Address"), "{rejected:?}");
    assert_eq!(fixture.attachments(), []);
}

#[tokio::test]
async fn create_in_non_cluster_network_is_proxied() {
    let mut fixture = Fixture::new().await;
    let made = made();
    for mode in ["", "bridge", "host", "none", "container:box", "plain"] {
        let body = json!({"HostConfig": {"NetworkMode": mode}});
        let text = body.to_string();
        let (reply, received) = tokio::join!(
            fixture.server.call("POST", "/containers/create", &text),
            fixture.engine.respond_with_body(&made)
        );
        assert_eq!((reply.status, received.1), (201, body), "{mode}");
    }
    let (reply, received) = tokio::join!(
        fixture.server.call("POST", "/containers/create", "nonsense"),
        fixture.engine.respond(&made)
    );
    assert!(reply.status == 201 && received.starts_with("POST /containers/create "), "{received}");
    assert_eq!(fixture.attachments(), []);
}

#[tokio::test]
async fn container_gets_the_api_socket_and_shows_the_requested_one() {
    let mut fixture = Fixture::new().await;
    let host = |writable: &str, read_only: &str| {
        json!({"Binds": ["/srv:/srv", format!("{writable}:/a")],
            "Mounts": [{"Type": "bind", "Source": read_only, "Target": "/b", "ReadOnly": true}]})
    };
    let (requested, made) = (host("/run/docker.sock", "/run/docker.sock"), made());
    let body = json!({"HostConfig": requested}).to_string();
    let (reply, (_, received)) = tokio::join!(
        fixture.server.call("POST", "/containers/create", &body),
        fixture.engine.respond_with_body(&made)
    );
    assert_eq!(received["HostConfig"], host("/s/api.sock", "/s/api.sock.ro"));
    assert!(reply.json()["Warnings"].to_string().contains("read-only"), "{reply:?}");

    let stored = json!({"HostConfig": received["HostConfig"], "Config": {"Labels": received["Labels"]},
        "Mounts": [{"Source": "/s/api.sock", "RW": true}]});
    let stored = http_response("200 OK", &stored.to_string());
    let (shown, _) =
        tokio::join!(fixture.server.call("GET", "/containers/box/json", ""), fixture.engine.respond(&stored));
    let mounts = json!([{"Source": "/run/docker.sock", "RW": true}]);
    assert_eq!(shown.json(), json!({"HostConfig": requested, "Config": {"Labels": {}}, "Mounts": mounts}));

    let body =
        json!({"Labels": {"shoal.socket": "engine"}, "HostConfig": {"Binds": ["/run/docker.sock:/a"]}});
    let text = body.to_string();
    let (_, (_, received)) = tokio::join!(
        fixture.server.call("POST", "/containers/create", &text),
        fixture.engine.respond_with_body(&made)
    );
    assert_eq!(received, body);
}

#[tokio::test]
async fn field_names_ignore_case_and_ambiguous_ones_are_rejected() {
    let fixture = Fixture::new().await;
    let exact = fixture.call("/containers/create", &json!({"HostConfig": {"NetworkMode": "shut"}})).await;
    let lower = fixture.call("/containers/create", &json!({"hostconfig": {"networkmode": "shut"}})).await;
    assert_eq!((lower.status, lower.json()), (exact.status, exact.json()));
    for (path, body) in [
        ("/containers/create", json!({"HostConfig": {"NetworkMode": "none", "networkmode": "shut"}})),
        ("/networks/back/connect", json!({"Container": "a", "container": "b"})),
        ("/networks/back/disconnect", json!({"Container": "a", "container": "b"})),
    ] {
        assert_eq!(fixture.call(path, &body).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn only_engine_networks_work_without_leader() {
    let mut fixture = Fixture::new().await;
    fixture.fake.faults(|faults| faults.no_leader = true);
    let plain = json!({"HostConfig": {"NetworkMode": "plain"}}).to_string();
    let (reply, received) = tokio::join!(fixture.server.call("POST", "/containers/create", &plain), async {
        let received =
            fixture.engine.respond(&http_response("200 OK", r#"{"Name":"plain","Labels":{}}"#)).await;
        fixture.engine.respond_with_body(&made()).await;
        received
    });
    assert!(reply.status == 201 && received.starts_with("GET /networks/plain "), "{received}");
    for known in [
        http_response("404 Not Found", "{}"),
        http_response("200 OK", r#"{"Name":"back","Labels":{"shoal.network.id":"x"}}"#),
    ] {
        let back = json!({"HostConfig": {"NetworkMode": "back"}}).to_string();
        let (reply, _) = tokio::join!(
            fixture.server.call("POST", "/containers/create", &back),
            fixture.engine.respond(&known)
        );
        assert!(reply.status == 503 && reply.message().contains("no leader"), "{reply:?}");
    }
}

#[tokio::test]
async fn container_can_connect_and_disconnect() {
    let mut fixture = Fixture::new().await;
    let id = fixture.fake.now().network_named("back").unwrap().id.to_string();
    let body = json!({"Container": "box", "EndpointConfig": {"Aliases": ["www"]}}).to_string();
    let path = format!("/v1.41/networks/{id}/connect");
    let (reply, received) = tokio::join!(fixture.server.call("POST", &path, &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
        fixture.engine.respond_with_body(&http_response("200 OK", "")).await
    });
    assert_eq!(reply.status, 200, "{reply:?}");
    assert!(received.0.starts_with("POST /v1.41/networks/back/connect "), "{}", received.0);
    let settings = fixture.first_endpoint();
    assert_eq!(received.1, json!({"Container": "box", "EndpointConfig": settings}));
    assert_eq!(fixture.attachments()[0].name, "box");

    // Already connected: the engine rejects the request and the attachment is kept.
    let (reply, _) = tokio::join!(fixture.server.call("POST", "/networks/back/connect", &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
        fixture
            .engine
            .respond_with_body(&http_response("403 Forbidden", r#"{"message":"already exists"}"#))
            .await
    });
    assert_eq!((reply.status, fixture.attachments().len()), (403, 1));

    let body = json!({"Container": "box", "Force": false}).to_string();
    let path = format!("/networks/{id}/disconnect");
    let (reply, received) = tokio::join!(fixture.server.call("POST", &path, &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
        fixture.engine.respond_with_body(&http_response("200 OK", "")).await
    });
    assert_eq!(reply.status, 200, "{reply:?}");
    assert!(received.0.starts_with("POST /networks/back/disconnect "), "{}", received.0);
    assert_eq!(fixture.attachments(), []);
}

#[tokio::test]
async fn rejected_connect_leaves_no_attachment() {
    let mut fixture = Fixture::new().await;
    let body = json!({"Container": "box"}).to_string();
    let task = described("web.1.x", r#"{"com.docker.swarm.task.id":"x"}"#);
    let (reply, _) = tokio::join!(
        fixture.server.call("POST", "/networks/back/connect", &body),
        fixture.engine.respond(&task)
    );
    assert!(reply.status == 403 && reply.message().contains("--network-add"), "{reply:?}");
    assert_eq!(fixture.attachments(), []);
    let (reply, _) = tokio::join!(fixture.server.call("POST", "/networks/back/connect", &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
        fixture
            .engine
            .respond_with_body(&http_response("500 Internal Server Error", r#"{"message":"no"}"#))
            .await
    });
    assert_eq!((reply.status, fixture.attachments()), (500, vec![]));
    let (reply, _) = tokio::join!(fixture.server.call("POST", "/networks/shut/connect", &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
    });
    assert!(reply.status == 403 && reply.message().contains("--attachable"), "{reply:?}");
}

/// Returns the JSON spec of a service in network `back` with the alias `www`.
fn service(name: &str) -> Value {
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "x"},
        "Networks": [{"Target": "back", "Aliases": ["www"]}]}})
}

#[tokio::test]
async fn container_with_the_alias_of_a_service_gets_a_warning() {
    let mut fixture = Fixture::new().await;
    let created = fixture.call("/services/create", &service("web")).await;
    assert_eq!(created.status, 201, "{created:?}");
    // The containers of a manager may have names with a dot.
    let body = json!({"Image": "x", "Hostname": "mail.example.test", "HostConfig": {"NetworkMode": "back"},
        "NetworkingConfig": {"EndpointsConfig": {"back": {"Aliases": ["www", "cache.redis"]}}}});
    let body = body.to_string();
    let (reply, ()) = tokio::join!(fixture.server.call("POST", "/containers/create", &body), async {
        fixture.engine.respond_with_body(&made()).await;
        fixture.engine.respond(&described("box", "{}")).await;
    });
    let warnings = reply.json()["Warnings"].as_array().unwrap().clone();
    assert!(
        warnings.len() == 1 && warnings[0].to_string().contains("www resolves to service web"),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn container_rename_updates_attachment() {
    let mut fixture = Fixture::new().await;
    let body = json!({"Container": "box"}).to_string();
    tokio::join!(fixture.server.call("POST", "/networks/back/connect", &body), async {
        fixture.engine.respond(&described("box", "{}")).await;
        fixture.engine.respond_with_body(&http_response("200 OK", "")).await;
    });
    for (status, expected) in [("204 No Content", "crate"), ("409 Conflict", "box")] {
        let (reply, received) =
            tokio::join!(fixture.server.call("POST", "/v1.41/containers/box/rename?name=crate", ""), async {
                fixture.engine.respond(&described("box", "{}")).await;
                fixture.engine.respond(&http_response(status, "")).await
            });
        assert!(status.starts_with(&reply.status.to_string()), "{reply:?}");
        assert!(received.starts_with("POST /v1.41/containers/box/rename?name=crate "), "{received}");
        assert_eq!(fixture.attachments()[0].name, expected);
    }
}

#[tokio::test]
async fn service_with_the_alias_of_a_container_gets_a_warning() {
    let mut fixture = Fixture::new().await;
    fixture.make().await;
    let created = fixture.call("/services/create", &service("web")).await;
    assert!(created.json()["Warnings"].to_string().contains("also has the name"), "{created:?}");
}

#[tokio::test]
async fn start_reconnects_only_a_container_whose_network_was_pruned() {
    let mut fixture = Fixture::new().await;
    fixture.make().await;
    let stopped = json!({"Id": "c0ffee", "Name": "/box",
        "NetworkSettings": {"Networks": {"back": {"NetworkID": "old", "Aliases": ["www"]}}}});
    let endpoint = fixture.first_endpoint();
    let ok = |body: &Value| http_response("200 OK", &body.to_string());
    for (action, networks, is_lost) in [
        ("start", json!([]), true),
        ("restart", json!([{"Name": "back", "Id": "new"}]), true),
        ("start", json!([{"Name": "back", "Id": "old"}]), false),
    ] {
        let path = format!("/containers/box/{action}");
        let (reply, last) = tokio::join!(fixture.server.call("POST", &path, ""), async {
            fixture.engine.respond(&ok(&stopped)).await;
            fixture.engine.respond(&ok(&networks)).await;
            if is_lost {
                let (head, body) = fixture.engine.respond_with_body(&ok(&json!({}))).await;
                assert!(head.starts_with("POST /networks/back/connect "), "{head}");
                assert_eq!(body, json!({"Container": "c0ffee", "EndpointConfig": endpoint}));
            }
            fixture.engine.respond(&http_response("204 No Content", "")).await
        });
        assert!(reply.status == 204 && last.starts_with(&format!("POST {path} ")), "{last}");
    }
}

#[tokio::test]
async fn disconnect_without_a_connection_fails_as_in_swarm() {
    let mut fixture = Fixture::new().await;
    let labels =
        json!({"shoal.network.id": fixture.fake.now().network_named("back").unwrap().id.to_string()});
    let (path, body) = ("/networks/back/disconnect", json!({"Container": "box"}).to_string());
    for (is_manager, networks) in [(true, json!([])), (false, json!([{"Name": "back", "Labels": labels}]))] {
        fixture.fake.local(|local| local.is_manager = is_manager);
        let (reply, _) = tokio::join!(fixture.server.call("POST", path, &body), async {
            fixture.engine.respond(&described("box", "{}")).await;
            fixture.engine.respond(&http_response("200 OK", &networks.to_string())).await
        });
        assert_eq!(reply.message(), "container c0ffee is not connected to network back");
    }
    let none = http_response("404 Not Found", "{}");
    let (reply, _) = tokio::join!(fixture.server.call("POST", path, &body), fixture.engine.respond(&none));
    assert_eq!((reply.status, reply.message().as_str()), (404, "No such container: box"));
}
