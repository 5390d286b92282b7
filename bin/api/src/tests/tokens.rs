//! Tests of `/shoal/v1/tokens`.

use serde_json::json;
use shoal_actors::api::NodeApi as _;
use shoal_net::pki::sha256;

use super::fake::Fake;
use super::harness::Server;

const PATH: &str = "/shoal/v1/tokens";

#[tokio::test]
async fn secret_is_returned_once_and_stored_as_a_digest() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let body = json!({"Name": "app", "Grants": ["key:app/*:write"], "ExpiresIn": "30d"}).to_string();
    let secret = server.call("POST", PATH, &body).await.json()["Secret"].as_str().unwrap().to_owned();
    assert_eq!(fake.state().unwrap().tokens().named("app").unwrap().digest, sha256(secret.as_bytes()));
    assert_eq!(server.call("POST", PATH, &body).await.status, 409);

    let listed = server.call("GET", PATH, "").await.json();
    assert_eq!((&listed[0]["Grants"], &listed[0]["Expired"]), (&json!(["key:app/*:write"]), &json!(false)));
    let history = server.call("GET", "/shoal/v1/history", "").await.json().to_string();
    assert!(history.contains("created token app"), "{history}");
    assert!(!history.contains(&secret) && !listed.to_string().contains(&secret));

    for status in [200, 404] {
        assert_eq!(server.call("DELETE", "/shoal/v1/tokens/app", "").await.status, status);
    }
}

#[tokio::test]
async fn invalid_token_is_rejected_with_the_field_name() {
    let server = Server::start(&Fake::manager(), None).await;
    for (field, body) in [
        ("Name", json!({"Name": "a/b", "Grants": ["key:a:read"]})),
        ("Grants", json!({"Name": "app"})),
        ("Grants", json!({"Name": "app", "Grants": ["key:a"]})),
        ("ExpiresIn", json!({"Name": "app", "Grants": ["key:a:read"], "ExpiresIn": "0s"})),
        ("ExpiresIn", json!({"Name": "app", "Grants": ["key:a:read"], "ExpiresIn": "3651d"})),
    ] {
        let reply = server.call("POST", PATH, &body.to_string()).await;
        assert!(reply.status == 400 && reply.message().contains(field), "{body}: {}", reply.message());
    }
    assert_eq!(server.call("GET", PATH, "").await.json(), json!([]));
}
