//! The API's own listeners, and its mount in the Docker API.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_actors::discovery::ApiNetwork;
use shoal_api::{ApiListener, ServeOptions};
use shoal_model::NetworkId;
use shoal_state::auth::Credential;
use shoal_state::discovery::{Body, Query, Source};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::rustls;

use super::Fixture;
use super::fake::Fake;
use super::harness::Server;
use crate::server::GATEWAY_PORT;
use crate::{HostListener, serve};

const REQUEST: &[u8] = b"GET /v1/kv/a HTTP/1.1\r\nHost: consul\r\nConnection: close\r\n\r\n";

/// Returns a loopback address that no other test or test process uses.
fn own_ip(test: u8) -> IpAddr {
    let [.., high, low] = std::process::id().to_be_bytes();
    [127, 100 + test, high, low].into()
}

fn start(host: HostListener) -> (Fixture, watch::Sender<bool>) {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    consul.manager.agent.send_modify(|agent| agent.is_enabled = true);
    let (stop, stopped) = watch::channel(false);
    tokio::spawn(serve(Arc::clone(&consul.api), vec![host], stopped));
    (consul, stop)
}

async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..3000 {
        if let Some(result) = attempt().await {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the condition did not become true");
}

async fn connect(addr: SocketAddr) -> TcpStream {
    eventually(async || TcpStream::connect(addr).await.ok()).await
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
    stream.write_all(REQUEST).await.unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn listeners_follow_the_setting_and_the_networks() {
    let (host, gateway) = (SocketAddr::new(own_ip(0), 18_500), SocketAddr::new(own_ip(1), GATEWAY_PORT));
    let occupied = std::net::TcpListener::bind(host).unwrap();
    let (consul, _stop) = start(HostListener { addr: host, tls: None });
    let network = ApiNetwork { id: NetworkId::from_u128(7), gateway: gateway.ip(), host_name: None };
    consul.manager.agent.send_modify(|agent| agent.networks.push(network.clone()));
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(TcpStream::connect(gateway).await.is_err(), "a gateway should wait for its namespace");
    consul.manager.agent.send_modify(|agent| agent.overlay = Some(shoal_net::Namespace::current().unwrap()));

    let stream = connect(gateway).await;
    let client = stream.local_addr().unwrap().ip();
    assert!(exchange(stream).await.contains("X-Consul-Index: 15"));
    assert_eq!(consul.request().source, Source::Overlay(network.id, client));

    drop(occupied);
    assert!(exchange(connect(host).await).await.starts_with("HTTP/1.1 404"));
    assert_eq!(consul.request().source, Source::Host);

    consul.manager.agent.send_modify(|agent| agent.networks.clear());
    eventually(async || TcpStream::connect(gateway).await.err()).await;
    consul.manager.agent.send_modify(|agent| agent.is_enabled = false);
    eventually(async || TcpStream::connect(host).await.err()).await;
}

#[tokio::test]
async fn network_grants_do_not_apply_to_a_rebound_public_name() {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    let (id, gateway) = (NetworkId::from_u128(7), IpAddr::from([10, 0, 0, 1]));
    let network = ApiNetwork { id, gateway, host_name: Some("consul.app".into()) };
    consul.manager.agent.send_modify(|agent| agent.networks.push(network));
    for (host, query, status) in [
        ("evil.example:8500", "", 403),
        ("evil.example.:8500", "", 403),
        ("evil.example:8500", "?token=t", 404),
        ("Consul.app:8500", "", 404),
        ("consul", "", 404),
        ("10.0.0.1:8500", "", 404),
        ("[fd00::1]:8500", "", 404),
    ] {
        let request = hyper::Request::get(format!("/v1/kv/a{query}")).header("host", host);
        let request = request.body(axum::body::Body::empty()).unwrap();
        let reply = crate::routes::handle(&consul.api, Source::Overlay(id, gateway), request).await;
        assert_eq!(reply.status().as_u16(), status, "{host}{query}");
    }
}

#[tokio::test]
async fn blocking_queries_with_bodies_do_not_block_large_writes() {
    let consul = Arc::new(Fixture::new(Body::None));
    consul.manager.is_blocked.send_replace(true);
    for method in ["GET"; 100].into_iter().chain(["PUT"]) {
        let consul = Arc::clone(&consul);
        tokio::spawn(async move { consul.send(method, "kv/a?index=1", &[], &"x".repeat(20_000)).await });
    }
    eventually(async || (consul.manager.is_blocked.receiver_count() == 101).then_some(())).await;
}

#[tokio::test]
async fn disconnect_cancels_a_blocking_query() {
    let addr = SocketAddr::new(own_ip(2), 18_500);
    let (consul, _stop) = start(HostListener { addr, tls: None });
    let is_blocked = &consul.manager.is_blocked;
    is_blocked.send_replace(true);
    let mut stream = connect(addr).await;
    stream.write_all(REQUEST).await.unwrap();
    eventually(async || (is_blocked.receiver_count() == 1).then_some(())).await;
    drop(stream);
    eventually(async || (is_blocked.receiver_count() == 0).then_some(())).await;
}

#[tokio::test]
async fn tls_listener_needs_no_client_certificate_and_rejects_plain_http() {
    let identity = rcgen::generate_simple_self_signed(["consul".to_owned()]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = (dir.path().join("cert"), dir.path().join("key"));
    std::fs::write(&cert, identity.cert.pem()).unwrap();
    std::fs::write(&key, identity.signing_key.serialize_pem()).unwrap();
    let addr = SocketAddr::new(own_ip(3), 18_500);
    let (consul, _stop) =
        start(HostListener { addr, tls: Some(shoal_api::server_only_acceptor(&cert, &key).unwrap()) });
    exchange(connect(addr).await).await;
    assert!(consul.manager.requests.lock().is_empty());

    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(shoal_net::pki::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = connector.connect("consul".try_into().unwrap(), connect(addr).await).await.unwrap();
    assert!(exchange(stream).await.starts_with("HTTP/1.1 404"));
}

#[tokio::test]
async fn mount_serves_only_managers_with_full_access() {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    let options = || ServeOptions { extensions: consul.api.router(), ..ServeOptions::default() };
    let path = "/v1.41/shoal/v1/consul/v1/kv/a%20b//c/?recurse";
    for restrict in [ApiListener::read_only, ApiListener::dashboard_only] {
        let server = Server::listening(&Fake::manager(), None, options(), restrict).await;
        assert_eq!(server.call("GET", path, "").await.status, 403);
    }
    assert_eq!(
        Server::with(&Fake::inactive(), None, options()).await.call("GET", path, "").await.status,
        503
    );
    assert!(consul.manager.requests.lock().is_empty());

    let server = Server::with(&Fake::manager(), None, options()).await;
    assert_eq!(server.call("GET", path, "").await.header("x-consul-index").as_deref(), Some("15"));
    assert_eq!(consul.manager.requests.lock()[0].credential, Credential::Administrator);
    assert_eq!(consul.query(), Query::Tree("a b//c/".into()));
}
