//! Servers outside the cluster.

use super::fixture::{Fixture, Stub, get, post, settle};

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
