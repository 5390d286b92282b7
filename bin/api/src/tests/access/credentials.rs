//! Tests of the TLS API, the lifetime of credentials, and the audit log.

use std::net::Ipv4Addr;
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, RootCertStore};
use serde_json::{Value, json};
use shoal_net::mesh::DASHBOARD_CLIENT_HEADER;
use shoal_net::pki::identity::Identity;
use shoal_state::store::Write;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ROOT, Team, add_user, assert_denied, call, service};
use crate::ServeOptions;
use crate::tests::fake::{Fake, OWN};
use crate::tests::harness::Server;
use crate::tests::proxying::{MockEngine, read_until};
use crate::tests::tls;

async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..400 {
        if let Some(value) = attempt().await {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out waiting until {what}");
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

#[tokio::test]
async fn tls_api_accepts_only_the_certificates_of_current_users() {
    let fake = Fake::manager();
    let options = ServeOptions { remote_ip: Some(Ipv4Addr::LOCALHOST.into()), ..ServeOptions::default() };
    let server = Server::with(&fake, None, options).await;
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = occupied.local_addr().unwrap().port();
    let enable = async |body: Value| server.call("POST", "/shoal/v1/remote", &body.to_string()).await;
    assert_eq!(enable(json!({"Port": port})).await.status, 409);
    drop(occupied);
    let ca = text(&enable(json!({"Port": port})).await.json()["CACertificate"]);
    let add = async || {
        let created = add_user(&server, json!({"Name": "ci", "Role": "viewer"})).await;
        (text(&created["Certificate"]), text(&created["Key"]))
    };
    let first = add().await;
    assert_eq!(
        eventually("the API listens", async || tls::call(port, &ca, Some(&first)).await.ok()).await,
        200
    );
    assert_eq!(tls::call(port, &ca, None).await.unwrap(), 401);
    assert_eq!(tls::call(port, &ca, Some(&tls::issue(&tls::new_ca()))).await.unwrap(), 401);

    // Neither the same name nor the same CA makes an old certificate valid again.
    assert_eq!(server.call("DELETE", "/shoal/v1/users/ci", "").await.status, 200);
    let second = add().await;
    assert_eq!(tls::call(port, &ca, Some(&first)).await.unwrap(), 401);

    let new_ca = text(&enable(json!({"RotateCA": true})).await.json()["CACertificate"]);
    assert_eq!(
        eventually("the CA changes", async || tls::call(port, &new_ca, Some(&second)).await.ok()).await,
        200
    );
    assert!(tls::call(port, &ca, Some(&second)).await.is_err());
    assert_eq!(server.call("DELETE", "/shoal/v1/remote", "").await.status, 200);
    eventually("the API stops", async || tls::call(port, &new_ca, Some(&second)).await.err()).await;
}

#[tokio::test]
async fn user_certificate_is_not_a_node_certificate() {
    let team = Team::new().await;
    // A user can have the name of a node's ID, which is the common name in that node's certificate.
    let created = add_user(&team.server, json!({"Name": OWN.to_string(), "Role": "administrator"})).await;
    let certificate = CertificateDer::from_pem_slice(text(&created["Certificate"]).as_bytes()).unwrap();
    assert!(Identity::of(&certificate).is_err());
    let mut roots = RootCertStore::empty();
    roots.add(team.fake.now().cluster().unwrap().root_ca.cert_der.clone().into()).unwrap();
    let provider = shoal_net::pki::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
    let verified = verifier.verify_client_cert(&certificate, &[], UnixTime::now());
    assert_eq!(verified.err(), Some(CertificateError::UnknownIssuer.into()));
}

#[tokio::test]
async fn expired_credentials_get_401() {
    let team = Team::new().await;
    let token = text(
        &add_user(&team.server, json!({"Name": "ci", "Role": "viewer", "ExpiresIn": "1s"})).await["Token"],
    );
    let rejected = async || Some(team.get(&token, "/nodes").await).filter(|reply| reply.status != 200);
    let reply = eventually("the user expires", rejected).await;
    assert!(reply.status == 401 && reply.message().contains("expired at"), "{reply:?}");
    assert_eq!(team.get(ROOT, "/shoal/v1/users/ci").await.json()["Expired"], true);
}

#[tokio::test]
async fn only_doctor_names_expiring_users() {
    let team = Team::new().await;
    add_user(&team.server, json!({"Name": "nightly", "Role": "viewer", "ExpiresIn": "1h"})).await;

    let diagnosis = team.get(ROOT, "/shoal/v1/doctor").await.json().to_string();
    assert!(diagnosis.contains("shoal user renew nightly"), "{diagnosis}");

    let overview = team.get(ROOT, "/shoal/v1/overview").await.json().to_string();
    assert!(overview.contains("user-expiring") && !overview.contains("nightly"), "{overview}");
}

#[tokio::test]
async fn renewed_credentials_overlap_and_clients_are_warned() {
    let team = Team::new().await;
    let renew = async |body| team.call(ROOT, "POST", "/shoal/v1/users/dan/renew", &body).await;
    let warning = async |token| {
        let info = team.get(token, "/info").await;
        assert_eq!(info.status, 200);
        info.json()["Warnings"].to_string()
    };
    assert!(!warning(&team.deployer).await.contains("expire"));
    let invalid = renew(json!({"Overlap": "soon"})).await;
    assert!(invalid.status == 400 && invalid.message().contains("Overlap"), "{invalid:?}");

    let second = text(&renew(json!({"ExpiresIn": "1h"})).await.json()["Token"]);
    assert!(warning(&team.deployer).await.contains("switch to the new ones"));
    let created = team.call(&second, "POST", "/services/create", &service("shop", "web")).await;
    assert!(created.json()["Warnings"].to_string().contains("shoal user renew dan"), "{created:?}");
    assert!(team.get(ROOT, "/shoal/v1/overview").await.json()["Problems"].to_string().contains("expire"));
    assert_eq!(team.get(ROOT, "/shoal/v1/users").await.json().as_array().unwrap().len(), 3);

    let third = text(&renew(json!({"Overlap": "0"})).await.json()["Token"]);
    for (token, status) in [(&team.deployer, 401), (&second, 401), (&third, 200)] {
        assert_eq!(team.get(token, "/nodes").await.status, status);
    }
}

#[tokio::test]
async fn updated_user_keeps_its_credentials_and_gets_the_new_rights() {
    let team = Team::new().await;
    let update = async |body| team.call(ROOT, "POST", "/shoal/v1/users/dan/update", &body).await;
    let deploy =
        async |stack| team.call(&team.deployer, "POST", "/services/create", &service(stack, "web")).await;
    for invalid in [json!({"GrantsRemove": ["node:*:read"]}), json!({"Role": "viewer", "Tenant": "shop"})] {
        assert_eq!(update(invalid.clone()).await.status, 400, "{invalid}");
    }
    let grant = "key:blog/*:write";
    assert_eq!(update(json!({"Tenant": "blog"})).await.status, 404);
    team.call(ROOT, "POST", "/shoal/v1/tenants", &json!({"Name": "blog", "StacksAdd": ["blog"]})).await;
    update(json!({"Tenant": "blog", "GrantsAdd": [grant]})).await;
    assert_eq!((deploy("shop").await.status, deploy("blog").await.status), (403, 201));

    update(json!({"Role": "administrator"})).await;
    let viewer = update(json!({"Role": "viewer"})).await.json();
    assert_eq!(viewer["Grants"], json!(["service:*:read", "node:*:read", grant]));
    assert_eq!((&viewer["Tenant"], deploy("blog").await.status), (&Value::Null, 403));
    assert_eq!(update(json!({"Role": "deployer"})).await.status, 400, "the tenant is not remembered");
}

#[tokio::test]
async fn revocation_closes_streams_and_hijacked_connections() {
    assert_closes_connections("DELETE", "/shoal/v1/users/ada", "", 401).await;
}

#[tokio::test]
async fn demotion_closes_streams_and_hijacked_connections() {
    assert_closes_connections("POST", "/shoal/v1/users/ada/update", r#"{"Role": "viewer"}"#, 403).await;
}

/// Sends a request that takes away an administrator's rights, whose next request gets `status`.
async fn assert_closes_connections(method: &str, path: &str, body: &str, status: u16) {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let mut open = Vec::new();
    for (request, response) in [
        ("GET /containers/c/stats HTTP/1.1", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked"),
        (
            "POST /exec/e/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp",
            "HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp",
        ),
    ] {
        let mut client = server.connect().await;
        let request = format!("{request}\r\nHost: d\r\nAuthorization: Bearer {}\r\n\r\n", team.administrator);
        client.write_all(request.as_bytes()).await.unwrap();
        let mut upstream = engine.next().await;
        read_until(&mut upstream, "\r\n\r\n").await;
        upstream.write_all(format!("{response}\r\n\r\n").as_bytes()).await.unwrap();
        read_until(&mut client, "\r\n\r\n").await;
        open.push((client, upstream));
    }
    // A client that has closed its input must not keep receiving output.
    open[1].0.shutdown().await.unwrap();
    assert_eq!(team.server.call(method, path, body).await.status, 200);
    for (client, _upstream) in &mut open {
        let closed = tokio::time::timeout(Duration::from_secs(20), client.read(&mut [0; 64])).await;
        assert_eq!(closed.expect("the connection stayed open").unwrap_or_default(), 0);
    }
    assert_eq!(team.get(&team.administrator, "/shoal/v1/users").await.status, status);
}

#[tokio::test]
async fn manager_without_a_majority_rejects_users_but_not_local_clients() {
    let team = Team::new().await;
    team.fake.faults(|faults| faults.stale = true);
    let reply = team.get(&team.administrator, "/nodes").await;
    assert!(reply.status == 503 && reply.message().contains("majority"), "{reply:?}");
    let browser = format!("Authorization: Bearer {}\r\nSec-Fetch-Mode: navigate\r\n", team.viewer);
    let page = team.server.request_with("GET", "/ui/", &browser, "").await;
    assert_eq!((page.status, page.body), (503, reply.message().into_bytes()));
    assert_eq!(team.get(ROOT, "/nodes").await.status, 200);
}

#[tokio::test]
async fn manager_that_was_just_cut_off_starts_no_commands() {
    let team = Team::new().await;
    assert_eq!(team.get(&team.administrator, "/nodes").await.status, 200);
    team.fake.faults(|faults| faults.stale = true);
    for (token, method, path) in [
        (&team.deployer, "POST", "/containers/web/exec"),
        (&team.deployer, "POST", "/exec/1/start"),
        (&team.administrator, "POST", "/containers/create"),
        (&team.administrator, "GET", "/containers/web/archive"),
        (&team.administrator, "GET", "/swarm/unlockkey"),
        (&team.administrator, "GET", "/images/app/get"),
        (&team.administrator, "GET", "/swarm"),
        (&team.administrator, "POST", "/shoal/v1/backup-key"),
        (&team.administrator, "PUT", "/shoal/v1/volumes/data/archive"),
    ] {
        let reply = team.call(token, method, path, &Value::Null).await;
        assert!(reply.status == 503 && reply.message().contains("majority"), "{path}: {reply:?}");
    }
}

#[tokio::test]
async fn invalid_settings_are_rejected_with_the_field_name() {
    let team = Team::new().await;
    for (path, field, body) in [
        ("users", "Name", json!({"Name": "a b", "Role": "viewer"})),
        ("users", "Role", json!({"Name": "a", "Role": "owner"})),
        ("users", "Stacks", json!({"Name": "a", "Role": "deployer"})),
        ("users", "Stacks", json!({"Name": "a", "Role": "deployer", "Stacks": ["*"]})),
        ("users", "TenantGrants", json!({"Name": "a", "Role": "viewer", "Networks": ["proxy"]})),
        ("users", "Grants", json!({"Name": "a", "Role": "viewer", "Grants": ["key"]})),
        ("users", "ExpiresIn", json!({"Name": "a", "Role": "viewer", "ExpiresIn": "never"})),
        ("remote", "Port", json!({"Port": 0})),
        ("remote", "ClusterPort", json!({"ClusterPort": 2376})),
        ("remote", "Names", json!({"Names": ["not a host"]})),
    ] {
        let reply = team.call(ROOT, "POST", &format!("/shoal/v1/{path}"), &body).await;
        assert!(reply.status == 400 && reply.message().starts_with(field), "{body}: {}", reply.message());
    }
    assert_eq!(team.get(ROOT, "/shoal/v1/users").await.json().as_array().unwrap().len(), 3);
    assert_eq!(team.get(ROOT, "/shoal/v1/tokens").await.json(), json!([]));
}

#[tokio::test]
async fn audit_log_lists_changes_and_denials_by_user() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    team.get(&team.deployer, "/swarm/unlockkey").await;
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let removal = call(&server, &team.administrator, "DELETE", "/volumes/data?force=1", &Value::Null);
    tokio::join!(removal, engine.respond("HTTP/1.1 204 No Content\r\n\r\n"));
    let summary = async |token, query: &str| {
        let records = team.get(token, &format!("/shoal/v1/audit{query}")).await.json();
        let line = |it: &Value| ["User", "Kind", "Description"].map(|field| text(&it[field])).join(" | ");
        records.as_array().unwrap().iter().map(line).collect::<Vec<_>>()
    };
    let all =
        eventually("all are recorded", async || Some(summary(ROOT, "").await).filter(|it| it.len() == 7))
            .await;
    let own = [
        "dan | change | created service shop_web",
        "dan | denial | GET /swarm/unlockkey: missing permission administer",
    ];
    assert_eq!(summary(ROOT, "?user=dan").await, own);
    assert_eq!(summary(&team.deployer, "").await, own);
    assert_eq!(summary(ROOT, "?user=ada").await, ["ada | change | DELETE /volumes/data"]);
    assert!(
        all.iter()
            .any(|it| it.ends_with("dan as deployer of shop, and created tenant shop: shop, network:proxy")),
        "{all:?}"
    );
    assert_denied(&team.get(&team.deployer, "/shoal/v1/audit?user=ada").await, &[]);
}

#[tokio::test]
async fn change_is_audited_after_a_disconnect_or_a_server_error() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    for (volume, response) in [
        ("quick", "HTTP/1.1 204 No Content\r\n\r\n"),
        ("slow", ""),
        ("failed", "HTTP/1.1 500 Failed\r\nContent-Length: 0\r\n\r\n"),
    ] {
        let (mut client, token) = (server.connect().await, &team.administrator);
        let line = format!("DELETE /volumes/{volume}");
        let head = format!("{line} HTTP/1.1\r\nHost: shoal\r\nAuthorization: Bearer {token}\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        let mut forwarded = engine.next().await;
        read_until(&mut forwarded, "\r\n\r\n").await;
        drop(client);
        // On a slow machine, the server may have given up already.
        let _ = forwarded.write_all(response.as_bytes()).await;
        eventually("the change is recorded", async || {
            let records = team.get(ROOT, "/shoal/v1/audit?user=ada&kind=change").await.json();
            records.to_string().contains(&line).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn access_to_a_standalone_container_is_audited() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    for (token, method, action, kind, expected) in [
        (ROOT, "POST", "exec", "exec", "ran a command in container db"),
        (&team.administrator, "GET", "attach/ws", "exec", "attached to container db"),
        (&team.administrator, "GET", "export", "access", "exported container db"),
        (&team.administrator, "GET", "archive?path=/etc", "access", "copied files from container db"),
    ] {
        let path = format!("/containers/db/{action}");
        let request = call(&server, token, method, &path, &Value::Null);
        tokio::join!(request, engine.respond("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"));
        eventually(expected, async || {
            let records = team.get(ROOT, &format!("/shoal/v1/audit?kind={kind}")).await.json();
            records.to_string().contains(expected).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn failed_request_is_audited_only_if_it_may_have_changed_something() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    for (method, status) in [("OPTIONS", 200), ("POST", 501), ("POST", 409), ("POST", 500)] {
        let response = format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n");
        let request = call(&server, &team.administrator, method, "/plugins/a/enable", &Value::Null);
        tokio::join!(request, engine.respond(&response));
    }
    let records = eventually("the failure is recorded", async || {
        let records = team.get(ROOT, "/shoal/v1/audit?user=ada").await.json();
        records.to_string().contains("500 Internal Server Error, result unknown").then_some(records)
    })
    .await;
    assert_eq!(records.as_array().unwrap().len(), 1, "{records}");
}

#[tokio::test]
async fn consul_request_without_a_write_grant_is_not_audited_as_a_change() {
    let team = Team::new().await;
    let extensions = axum::Router::new().route("/shoal/v1/consul/v1/txn", axum::routing::put(async || ()));
    let server = Server::with(&team.fake, None, ServeOptions { extensions, ..Default::default() }).await;
    for token in [&team.viewer, &team.administrator] {
        assert_eq!(call(&server, token, "PUT", "/shoal/v1/consul/v1/txn", &Value::Null).await.status, 200);
    }
    eventually("the administrator's request is recorded", async || {
        let records = team.get(ROOT, "/shoal/v1/audit?user=ada").await.json();
        records.to_string().contains("/txn").then_some(())
    })
    .await;
    assert_eq!(team.get(ROOT, "/shoal/v1/audit?user=vera").await.json(), json!([]));
}

#[tokio::test]
async fn change_that_succeeds_only_after_a_concurrent_one_is_audited() {
    let team = Team::new().await;
    let old = team.create(ROOT, "services", &service("shop", "web")).await;
    team.fake.faults(|faults| faults.concurrent_write = Some(Write::ServiceRemove(old.parse().unwrap())));
    team.create(&team.administrator, "services", &service("shop", "web")).await;
    let records = team.get(ROOT, "/shoal/v1/audit?user=ada&kind=change").await.json();
    assert_eq!(records[0]["Object"], "service shop_web", "{records}");
}

#[tokio::test]
async fn idle_connections_without_credentials_do_not_lock_out_users_and_are_closed() {
    let ip = Some(Ipv4Addr::LOCALHOST.into());
    let options = ServeOptions { remote_ip: ip, connections_max: 4, ..ServeOptions::default() };
    let server = Server::with(&Fake::manager(), None, options).await;
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let enabled = server.call("POST", "/shoal/v1/remote", &json!({"Port": port}).to_string()).await.json();
    let (ca, user) =
        (text(&enabled["CACertificate"]), add_user(&server, json!({"Name": "ci", "Role": "viewer"})).await);
    let user = (text(&user["Certificate"]), text(&user["Key"]));
    let mut idle = Vec::new();
    for _ in 0..8 {
        idle.push(eventually("the API listens", async || tls::connect(port, &ca, None).await.ok()).await);
    }
    assert_eq!(tls::call(port, &ca, Some(&user)).await.unwrap(), 200);
    // The first one still works, so it did not have to make room. A rejection ends it.
    let mut response = String::new();
    idle[0].write_all(b"GET /nodes HTTP/1.1\r\nHost: d\r\n\r\n").await.unwrap();
    idle[0].read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    let closed = tokio::time::timeout(Duration::from_secs(120), idle[1].read(&mut [0; 1])).await;
    assert_eq!(closed.expect("the connection stayed open").unwrap_or_default(), 0);
}

#[tokio::test]
async fn path_with_too_many_segments_is_rejected() {
    let team = Team::new().await;
    let reply = team.get(ROOT, &"/".repeat(32_000)).await;
    assert!(reply.status == 400 && reply.message().contains("path segments"), "{}", reply.status);
}

#[tokio::test]
async fn audit_log_shows_that_denials_were_omitted() {
    let team = Team::new().await;
    for _ in 0..210 {
        team.get(&team.viewer, "/swarm/unlockkey").await;
    }
    let records = async || team.get(ROOT, "/shoal/v1/audit?user=vera&limit=1000").await.json();
    let has_notice = |records: &Value| records.to_string().contains("too many denials");
    let records =
        eventually("the notice is recorded", async || Some(records().await).filter(has_notice)).await;
    assert!(records.as_array().unwrap().len() < 210);
}

#[tokio::test]
async fn audit_log_lists_a_denied_volume_import() {
    let team = Team::new().await;
    team.call(&team.deployer, "PUT", "/shoal/v1/stacks/blog/volumes/blog_data", &Value::Null).await;

    let records = async || team.get(ROOT, "/shoal/v1/audit?user=dan").await.json();
    let has_denial = |records: &Value| records.to_string().contains("blog_data does not belong");
    eventually("the denial is recorded", async || Some(records().await).filter(has_denial)).await;
}

/// Keeps a connection without credentials open for each of 40 clients, as an ingress node does.
/// Returns how many are admitted. One address may have 32.
async fn admitted_forwarded_clients(forged_key: Option<&str>) -> usize {
    let fake = Fake::manager();
    let options = ServeOptions { remote_ip: Some(Ipv4Addr::LOCALHOST.into()), ..ServeOptions::default() };
    let server = Server::with(&fake, None, options).await;
    assert_eq!(server.call("POST", "/shoal/v1/ingress", r#"{"Enabled": true}"#).await.status, 200);
    let key = String::from_utf8(fake.now().ingress().enabled().unwrap().dashboard_key.0.clone()).unwrap();
    let key = forged_key.unwrap_or(&key);

    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let enabled = server.call("POST", "/shoal/v1/remote", &json!({"Port": port}).to_string()).await.json();
    let ca = text(&enabled["CACertificate"]);
    eventually("the API listens", async || tls::call(port, &ca, None).await.ok()).await;

    let mut open = Vec::new();
    for client in 0..40 {
        let Ok(mut stream) = tls::connect(port, &ca, None).await else { break };
        let header = format!("{DASHBOARD_CLIENT_HEADER}: {key} 203.0.113.{client}");
        stream.write_all(format!("GET / HTTP/1.1\r\nHost: d\r\n{header}\r\n\r\n").as_bytes()).await.unwrap();

        // The response shows that the manager has read the header.
        stream.read_u8().await.unwrap();
        open.push(stream);
    }
    open.len()
}

#[tokio::test]
async fn connections_count_for_the_forwarded_client_only_with_the_ingress_key() {
    assert_eq!(admitted_forwarded_clients(None).await, 40);
    assert!(admitted_forwarded_clients(Some("forged")).await < 40);
}
