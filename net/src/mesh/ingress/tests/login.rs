//! Credentials that authenticate a connection.

use super::fixture::{Fixture, PROXY, Stub, get, settle};

const URL: &str = "http://a.test/";

async fn assert_login_is_private(fixture: &Fixture) {
    let from = |caller: &str| get(URL).sent_by(PROXY).header("x-forwarded-for", caller);
    let (user, stranger) = ("192.0.2.1", "192.0.2.2");

    for credentials in ["NTLM abc", "negotiate abc"] {
        let mut session = fixture.session(&from(user)).await;
        let login = from(user).header("authorization", credentials);
        for call in [login, from(stranger), from(stranger), from(user)] {
            session.send(call).await;
            settle().await;
        }
        for _ in 0..2 {
            fixture.send(from(user)).await;
        }

        let connections = fixture.received_exactly::<6>().map(|it| (it.task, it.connection));
        assert_eq!(connections.map(|it| it == connections[0]), [true, false, false, true, false, false]);
    }
}

#[tokio::test]
async fn authenticated_connection_to_a_task_serves_only_its_client() {
    let mut fixture = Fixture::with_app();
    fixture.start_task("app", Stub::ok());

    assert_login_is_private(&fixture).await;
}

#[tokio::test]
async fn authenticated_connection_to_an_external_server_serves_only_its_client() {
    let mut fixture = Fixture::new();
    let [a, b] = ["a", "b"].map(|name| fixture.start_server(name, Stub::ok()));
    fixture.deploy("iis", &format!("shoal.route=a.test:80/http\nshoal.route.servers=http://{a},http://{b}"));

    assert_login_is_private(&fixture).await;
}
