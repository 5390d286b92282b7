//! Servers outside the cluster.

use tokio::net::TcpListener;

use super::fixture::{Fixture, REQUEST, RESPONSE, Stub, Wire, advance, bounded, get, post, settle};

const ROUTE: &str = "shoal.route=a.test:80/http\nshoal.route.servers";
const URL: &str = "http://a.test/";

#[tokio::test]
async fn reachable_servers_take_turns_and_keep_their_connections() {
    let mut fixture = Fixture::new();
    let [a, b] = ["a", "b"].map(|name| fixture.start_server(name, Stub::ok()));
    fixture.deploy("nas", &format!("{ROUTE}=http://{a},http://{b},http://127.0.91.250:PORT"));

    let mut received = Vec::new();
    for _ in 0..3 {
        received.push(fixture.forward(post(URL, "data")).await);
        settle().await;
    }

    assert_eq!(Vec::from_iter(received.iter().map(|it| it.service.as_str())), ["a", "b", "a"]);
    assert_eq!(received[0].connection, received[2].connection);
    assert_eq!(received[0].header("host"), "a.test");
    assert_eq!(fixture.reject(get(URL).header("cdn-loop", "shoal, shoal, shoal")).await.status, 508);
}

#[tokio::test]
async fn untrusted_certificate_is_accepted_only_on_request() {
    let mut fixture = Fixture::new();
    let stub = Stub::ok().with_tls(&fixture.issue("nas.test"));
    let labels = format!("{ROUTE}=https://{}", fixture.start_server("nas", stub));

    fixture.deploy("nas", &format!("{labels}\nshoal.route.verify=false"));
    fixture.forward(get(URL)).await;

    fixture.deploy("nas", &labels);
    assert_eq!(fixture.reject(get(URL)).await.status, 502);

    let counts = fixture.responses()[0].all.total();
    assert_eq!((counts.successes, counts.errors), (1, 1));
}

/// Returns an ingress with two servers, of which the test controls the first.
async fn with_manual_server(scheme: &str) -> (Fixture, TcpListener) {
    let mut fixture = Fixture::new();
    let listener = TcpListener::bind(("127.0.91.250", fixture.port())).await.unwrap();
    let other = fixture.start_server("other", Stub::ok());
    fixture.deploy("nas", &format!("{ROUTE}={scheme}://127.0.91.250:PORT,http://{other}"));
    (fixture, listener)
}

#[tokio::test]
async fn silent_server_is_overtaken_once_and_then_delays_no_request() {
    let (fixture, listener) = with_manual_server("https").await;

    let mut client = fixture.connect(REQUEST).await;
    let _silent = bounded(listener.accept()).await.unwrap();
    advance(1).await;
    assert_eq!(client.read_status().await, 200);

    // The clock stands still during a request, so one that waits would never end.
    for _ in 0..4 {
        advance(15).await;
        fixture.forward(post(URL, "data")).await;
    }
}

#[tokio::test]
async fn failed_server_returns_after_a_probe() {
    let (fixture, listener) = with_manual_server("http").await;

    let mut client = fixture.connect(REQUEST).await;
    drop(bounded(listener.accept()).await);
    assert_eq!(client.read_status().await, 200);

    advance(3).await;
    fixture.forward(get(URL)).await;
    let mut server = Wire::new(bounded(listener.accept()).await.unwrap().0);
    settle().await;

    let mut client = fixture.connect(REQUEST).await;
    server.read_head().await;
    server.write(RESPONSE).await;
    assert_eq!(client.read_status().await, 200);
}
