//! TLS with clients and with tasks.

use std::sync::Arc;

use hyper::Version;
use rustls::pki_types::ServerName;
use shoal_model::Timestamp;
use shoal_state::ingress::{Certificate, Issued, Source};
use tokio_rustls::TlsConnector;

use super::fixture::{APP, CLIENT, Fixture, REQUEST, Stub, Wire, bounded, get, handshake};
use crate::mesh::ingress::tls::client_trusting;
use crate::pki::web;

/// Stores a certificate, and returns it in DER format.
fn store(fixture: &mut Fixture, key: &str, issued: Issued) -> Vec<u8> {
    let der = issued.chain[0].clone();
    fixture.store_certificate(key, Certificate { issued: Some(Arc::new(issued)), ..Certificate::default() });
    der
}

fn issue_and_store(fixture: &mut Fixture, host: &str) -> Vec<u8> {
    let issued = fixture.issue(host);
    store(fixture, host, issued)
}

/// Returns the certificate that a client gets for a name, in DER format.
async fn presented(fixture: &Fixture, name: &str) -> Vec<u8> {
    let stream = handshake(fixture.open(CLIENT, true).await, name, &[]).await;
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

async fn is_verified(fixture: &Fixture, name: &'static str) -> bool {
    let connector = TlsConnector::from(client_trusting(&fixture.settings().local_ca.cert_der).unwrap());
    let stream = fixture.open(CLIENT, true).await;
    bounded(connector.connect(ServerName::try_from(name).unwrap(), stream)).await.is_ok()
}

#[tokio::test]
async fn server_name_selects_the_certificate() {
    let mut fixture = Fixture::new();
    let exact = issue_and_store(&mut fixture, "a.test");
    let wildcard = issue_and_store(&mut fixture, "*.a.test");

    assert_eq!(presented(&fixture, "a.test").await, exact);
    assert_eq!(presented(&fixture, "A.Test.").await, exact);
    assert_eq!(presented(&fixture, "www.a.test").await, wildcard);
    assert!(is_verified(&fixture, "www.a.test").await);
}

#[tokio::test]
async fn other_names_get_a_certificate_that_reveals_no_site() {
    let mut fixture = Fixture::new();
    let stored = [issue_and_store(&mut fixture, "a.test"), issue_and_store(&mut fixture, "*.a.test")];

    // A client sends no name for an address.
    for name in ["b.test", "deep.www.a.test", "198.51.100.1"] {
        assert!(!stored.contains(&presented(&fixture, name).await), "{name}");
        assert!(!is_verified(&fixture, name).await, "{name}");
    }
}

#[tokio::test]
async fn valid_certificate_from_the_most_trusted_source_is_preferred() {
    let mut fixture = Fixture::new();
    let from_secret = Source::Secrets(Vec::new());
    let expired = Issued { source: from_secret.clone(), not_after: Timestamp(1), ..fixture.issue("a.test") };
    let supplied = Issued { source: from_secret, ..fixture.issue("a.test") };
    let public = Issued { source: Source::Acme(String::new()), ..fixture.issue("a.test") };
    let local = Issued { not_after: Timestamp(u64::MAX), ..fixture.issue("a.test") };

    // Each one is better than those before it, whose keys come later.
    for (key, issued) in [("4", expired), ("3", local), ("2", public), ("1", supplied)] {
        let der = store(&mut fixture, key, issued);
        assert_eq!(presented(&fixture, "a.test").await, der, "{key}");
    }
}

#[tokio::test]
async fn renewal_applies_to_new_connections_and_keeps_open_ones() {
    let mut fixture = Fixture::with_app();
    issue_and_store(&mut fixture, "a.test");
    let mut session = fixture.session(&get("https://a.test/").http2(true)).await;

    let renewed = issue_and_store(&mut fixture, "a.test");
    assert_eq!(presented(&fixture, "a.test").await, renewed);
    assert_eq!(session.send(get("https://a.test/")).await.status, 200);
}

#[tokio::test]
async fn http2_is_negotiated_if_the_client_offers_it() {
    let fixture = Fixture::new();

    for (offered, expected) in [(&["http/1.1", "h2"][..], "h2"), (&["http/1.1"], "http/1.1"), (&[], "")] {
        let stream = handshake(fixture.open(CLIENT, true).await, "a.test", offered).await;
        assert_eq!(stream.get_ref().1.alpn_protocol().unwrap_or_default(), expected.as_bytes());
    }
}

#[tokio::test]
async fn plain_request_on_the_https_port_is_not_served() {
    let fixture = Fixture::with_app();
    let mut client = Wire::new(fixture.open(CLIENT, true).await);

    client.write(REQUEST).await;
    assert!(!client.read_to_end().await.contains("hello"));
    assert!(fixture.received().is_empty());
}

#[tokio::test]
async fn task_gets_the_protocol_of_its_scheme() {
    let mut fixture = Fixture::new();
    let for_other_name = fixture.issue("device.test");
    let mut unreadable = web::certified_key(&for_other_name).unwrap();
    unreadable.cert = vec![b"not X.509 version 3".to_vec().into()];

    for (scheme, stub, version) in [
        ("https", Stub::ok().with_key(unreadable), Version::HTTP_11),
        ("http", Stub::ok(), Version::HTTP_11),
        ("h2c", Stub::ok(), Version::HTTP_2),
        ("https", Stub::ok().with_tls(&for_other_name), Version::HTTP_11),
    ] {
        fixture.deploy("app", &format!("{APP}\nservices.app.loadbalancer.server.scheme={scheme}"));
        fixture.set_tasks("app", &[]);
        fixture.start_task("app", stub);

        for is_http2 in [false, true] {
            let received = fixture.forward(get("http://a.test/").http2(is_http2)).await;
            assert_eq!(received.head.version, version, "{scheme}");
        }
    }
}

#[tokio::test]
async fn client_can_resume_its_session_after_the_first_response() {
    let fixture = Fixture::with_app();
    let connector = TlsConnector::from(Arc::new(crate::pki::unverified::client_config().unwrap()));

    for expected in [rustls::HandshakeKind::Full, rustls::HandshakeKind::Resumed] {
        let stream = fixture.open(CLIENT, true).await;
        let stream = bounded(connector.connect("a.test".try_into().unwrap(), stream)).await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(expected));

        let mut client = Wire::new(stream);
        client.write(REQUEST).await;
        assert_eq!(client.read_status().await, 200);
    }
}
