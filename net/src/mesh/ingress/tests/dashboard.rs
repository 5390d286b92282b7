//! The dashboard's public host name.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use shoal_agent::mesh::Dashboard;
use shoal_model::{ClusterId, Secret};
use shoal_state::ingress::{Action, DASHBOARD_ROUTE, Upstream};

use super::fixture::{CLIENT, Fixture, Stub, Wire, advance, get, handshake, settle};
use crate::mesh::DASHBOARD_CLIENT_HEADER;
use crate::pki::web;

/// Serves the dashboard of these managers on `shoal.test`. The local CA stands in for theirs.
fn serve_dashboard(fixture: &mut Fixture, managers: Vec<SocketAddr>) {
    fixture.configure(|settings| settings.dashboard_host = Some("shoal.test".into()));
    let mut config = fixture.config();

    let root = fixture.settings().local_ca.cert_der.clone();
    let listeners = Arc::make_mut(config.listeners.as_mut().unwrap());
    listeners.dashboard = Some(Dashboard { managers, root, key: Secret(b"key".to_vec()) });

    let route = Arc::make_mut(config.routes.get_mut(&(None, DASHBOARD_ROUTE.to_owned())).unwrap());
    route.action = Ok(Action { middlewares: Vec::new(), upstream: Upstream::Dashboard });

    fixture.mesh.set_ingress(&config);
}

fn start_manager(fixture: &mut Fixture) -> SocketAddr {
    let stub = Stub::ok().with_tls(&fixture.issue("localhost"));
    fixture.start_server("manager", stub)
}

fn with_dashboard() -> Fixture {
    let mut fixture = Fixture::new();
    let manager = start_manager(&mut fixture);
    serve_dashboard(&mut fixture, vec![manager]);
    fixture
}

#[tokio::test]
async fn manager_gets_the_real_address_of_the_client() {
    let fixture = with_dashboard();

    let request = get("https://shoal.test/ui/login").header(DASHBOARD_CLIENT_HEADER, "key 203.0.113.9");
    assert_eq!(fixture.forward(request).await.header(DASHBOARD_CLIENT_HEADER), format!("key {CLIENT}"));
}

#[tokio::test]
async fn only_the_dashboard_is_served_and_only_over_https() {
    let fixture = with_dashboard();

    assert_eq!(fixture.reject(get("http://shoal.test/ui/")).await.status, 301);
    for path in ["/services", "/shoal/v1/users", "/uix"] {
        assert_eq!(fixture.reject(get(&format!("https://shoal.test{path}"))).await.status, 404, "{path}");
    }
    assert_ne!(fixture.reject(get("https://shoal.test/ui/../services")).await.status, 200);
}

#[tokio::test]
async fn first_manager_with_a_valid_certificate_gets_the_request() {
    let mut fixture = Fixture::new();
    let other_ca = web::create_ca("Other CA", ClusterId::from_u128(2)).unwrap();
    let forged = web::issue_locally(&other_ca, "localhost").unwrap();
    let impostor = fixture.start_server("impostor", Stub::ok().with_tls(&forged));
    let down = SocketAddr::from(([127, 0, 0, 2], fixture.port()));

    serve_dashboard(&mut fixture, vec![down, impostor]);
    assert_eq!(fixture.reject(get("https://shoal.test/")).await.status, 503);

    let manager = start_manager(&mut fixture);
    serve_dashboard(&mut fixture, vec![down, impostor, manager]);
    assert_eq!(fixture.forward(get("https://shoal.test/")).await.service, "manager");
}

#[tokio::test]
async fn client_above_its_rate_gets_429_and_others_are_served() {
    let mut fixture = Fixture::new();
    // Without a manager, an admitted request gets 503.
    serve_dashboard(&mut fixture, Vec::new());
    let page = || get("https://shoal.test/ui/");
    let mut session = fixture.session(&page()).await;

    for _ in 0..50 {
        assert_eq!(session.send(page()).await.status, 503);
    }
    assert_eq!(session.send(page()).await.status, 429);
    assert_eq!(fixture.send(page().sent_by("203.0.113.9")).await.status, 503);

    advance(1).await;
    assert_eq!(session.send(page()).await.status, 503);
}

#[tokio::test]
async fn client_with_too_many_waiting_requests_gets_429() {
    let mut fixture = Fixture::new();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    serve_dashboard(&mut fixture, vec![silent.local_addr().unwrap()]);

    let mut waiting = Vec::new();
    for _ in 0..32 {
        let mut client = Wire::new(handshake(fixture.open(CLIENT, true).await, "shoal.test", &[]).await);
        client.write("GET /ui/ HTTP/1.1\r\nHost: shoal.test\r\n\r\n").await;
        waiting.push(client);
    }
    settle().await;
    assert_eq!(fixture.send(get("https://shoal.test/ui/")).await.status, 429);

    advance(6).await;
    for client in &mut waiting {
        assert_eq!(client.read_status().await, 503);
    }
}

#[tokio::test]
async fn dashboard_responses_have_hsts() {
    let reply = with_dashboard().send(get("https://shoal.test/ui/login")).await;
    assert_eq!(reply.header("strict-transport-security"), "max-age=31536000");
}

#[tokio::test]
async fn unfinished_logins_of_many_clients_yield_to_another_client() {
    crate::limits::open_files::raise_limit();
    let mut fixture = with_dashboard();
    fixture.permits = crate::mesh::permits::Permits::new(1_024);

    let mut waiting = Vec::new();
    for number in 0..192 {
        let stream = fixture.open(&format!("203.0.113.{}", number / 32), true).await;
        let mut client = Wire::new(handshake(stream, "shoal.test", &[]).await);
        client.write("POST /ui/login HTTP/1.1\r\nHost: shoal.test\r\nContent-Length: 9\r\n\r\n").await;
        waiting.push(client);
    }
    settle().await;

    fixture.forward(get("https://shoal.test/ui/")).await;
    assert_eq!(waiting[0].read_status().await, 429);
}

#[tokio::test]
async fn error_page_of_a_service_is_not_served_in_the_dashboards_origin() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("errors.status=400-599\nerrors.service=app");

    let mut config = fixture.config();
    let key = config.routes.keys().next().unwrap().clone();
    let route = Arc::make_mut(config.routes.get_mut(&key).unwrap());
    route.action.as_mut().unwrap().upstream = Upstream::Dashboard;
    fixture.mesh.set_ingress(&config);

    assert!(fixture.reject(get("http://a.test/missing")).await.status >= 400);
}
