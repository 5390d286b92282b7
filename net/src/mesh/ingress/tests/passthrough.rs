//! TLS connections that the ingress does not decrypt.

use std::sync::Arc;

use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use shoal_model::version::ShoalVersion;
use shoal_wire::withhold::Withhold as _;
use tokio_rustls::TlsConnector;

use super::fixture::{CLIENT, Fixture, Stub, Wire, bounded, get, settle};
use crate::pki::unverified;

const ROUTER: &str = "traefik.tcp.routers.mail.rule=HostSNI(`mail.test`)
    traefik.tcp.routers.mail.tls.passthrough=true
    traefik.tcp.services.mail.loadbalancer.server.port=PORT";

/// Starts the service `mail`, and returns its task's certificate.
fn start(fixture: &mut Fixture, labels: &str) -> Vec<u8> {
    let issued = fixture.issue("mail.test");
    fixture.deploy("mail", labels);
    fixture.start_task("mail", Stub::ok().with_tls(&issued));
    issued.chain[0].clone()
}

/// Returns the certificate that a client gets, unless its connection is closed.
async fn presented(fixture: &Fixture, client: &str, name: &'static str) -> Option<Vec<u8>> {
    let connector = TlsConnector::from(Arc::new(unverified::client_config().unwrap()));
    let stream = fixture.open(client, true).await;
    let stream = bounded(connector.connect(ServerName::try_from(name).unwrap(), stream)).await.ok()?;
    Some(stream.get_ref().1.peer_certificates().unwrap()[0].to_vec())
}

#[tokio::test]
async fn task_terminates_tls_only_for_names_without_an_https_route() {
    let mut fixture = Fixture::with_app();
    let own = Some(start(&mut fixture, ROUTER));

    let catch_all = ROUTER.replace("mail.test", "*");
    for labels in [ROUTER, &catch_all, "shoal.route=mail.test:PORT/tls", "shoal.route=*.test:PORT/tls"] {
        fixture.deploy("mail", labels);
        assert_eq!(presented(&fixture, CLIENT, "Mail.test").await, own, "{labels}");
        assert_ne!(presented(&fixture, CLIENT, "a.test").await, own, "{labels}");
        fixture.forward(get("https://mail.test/")).await;
        assert_eq!(fixture.reject(get("http://mail.test/")).await.status, 404);
    }
}

#[tokio::test]
async fn request_on_the_connection_of_another_name_is_misdirected() {
    let mut fixture = Fixture::with_app();
    start(&mut fixture, ROUTER);

    let mut session = fixture.session(&get("https://a.test/").http2(true)).await;
    assert_eq!(session.send(get("https://mail.test/")).await.status, 421);
}

#[tokio::test]
async fn hello_in_many_records_and_packets_arrives_unchanged() {
    let mut fixture = Fixture::new();
    fixture.deploy("mail", ROUTER);
    let task = fixture.start_manual_task("mail");

    let mut config = unverified::client_config().unwrap();
    config.alpn_protocols = vec![vec![b'a'; 200]; 30];
    config.max_fragment_size = Some(100);
    let mut tls = ClientConnection::new(Arc::new(config), "mail.test".try_into().unwrap()).unwrap();
    let mut sent = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut sent).unwrap();
    }

    let mut client = Wire::new(fixture.open(CLIENT, true).await);
    for packet in [&sent[..1], &sent[1..7], &sent[7..1_400], &sent[1_400..]] {
        client.write(packet).await;
        settle().await;
    }
    assert_eq!(task.accept().await.read_exact(sent.len()).await, sent);
}

#[tokio::test]
async fn allowlist_applies_and_other_middlewares_close_the_route() {
    let mut fixture = Fixture::new();
    let guarded = format!("{ROUTER}\ntraefik.tcp.routers.mail.middlewares=m\n");
    let allowlist = format!("middlewares.m.ipallowlist.sourcerange={CLIENT}");
    let own = start(&mut fixture, &format!("{guarded}traefik.tcp.{allowlist}"));

    assert_eq!(presented(&fixture, CLIENT, "mail.test").await, Some(own));
    assert_eq!(presented(&fixture, "192.0.2.8", "mail.test").await, None);

    let native = "shoal.route=mail.test:PORT/tls\nshoal.route.middlewares=m";
    for labels in [
        format!("{guarded}traefik.tcp.middlewares.m.inflightconn.amount=1"),
        format!("{guarded}traefik.http.{allowlist}"),
        format!("{native}\nmiddlewares.m.forwardauth.address=http://auth.test"),
        ROUTER.replace("`)", "`) && ALPN(`h2`)"),
    ] {
        fixture.deploy("mail", &labels);
        assert_eq!(presented(&fixture, CLIENT, "mail.test").await, None, "{labels}");
    }
}

#[tokio::test]
async fn older_node_does_not_give_the_name_to_a_wildcard_route() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("app", "shoal.route=*.test:PORT");

    for labels in [ROUTER, "shoal.route=mail.test:PORT/tls"] {
        fixture.deploy("mail", labels);
        let mut config = fixture.config();
        let changes = config.changes_since(None).for_reader(ShoalVersion::BASE);
        config.apply(changes);
        fixture.mesh.set_ingress(&config);

        assert_eq!(fixture.reject(get("https://mail.test/")).await.status, 503, "{labels}");
        fixture.forward(get("https://a.test/")).await;
    }
}

#[tokio::test]
async fn hello_of_tls_1_0_is_passed_through_but_never_terminated() {
    const ALERT_RECORD: u8 = 21;
    let mut fixture = Fixture::new();
    fixture.deploy("mail", ROUTER);
    let task = fixture.start_manual_task("mail");

    let hello = |name: &[u8; 9]| {
        let head = [22u8, 3, 1, 0, 65, 1, 0, 0, 61, 3, 1];
        let offers = [0, 0, 2, 0, 0x2f, 1, 0];
        let extension = [0, 18, 0, 0, 0, 14, 0, 12, 0, 0, 9];
        [&head[..], &[7; 32], &offers, &extension, name].concat()
    };

    let sent = hello(b"Mail.test");
    let mut client = Wire::new(fixture.open(CLIENT, true).await);
    client.write(&sent).await;
    let mut server = task.accept().await;
    assert_eq!(server.read_exact(sent.len()).await, sent);
    server.write("ok").await;
    assert_eq!(client.read_exact(2).await, b"ok");

    let mut client = Wire::new(fixture.open(CLIENT, true).await);
    client.write(hello(b"else.test")).await;
    assert_eq!(client.read_exact(1).await, [ALERT_RECORD]);
}
