//! Rules that apply to all routes.

use std::time::Duration;

use proptest::prelude::*;
use shoal_model::Secret;
use shoal_state::auth::{Credential, Denied};
use shoal_state::discovery::{Blocking, Body, Consistency, Operation, RequestError};
use shoal_state::kv::KvError;

use super::Fixture;
use crate::registration::ServiceInput;

#[tokio::test]
async fn token_comes_from_the_query_or_from_headers() {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    let headers = [("x-consul-token", "header"), ("authorization", "Bearer bearer")];
    for (path, headers, token) in [
        ("kv/a?token=query", &headers[..], "query"),
        ("kv/a?token=", &headers[..], "header"),
        ("kv/a", &headers[1..], "bearer"),
    ] {
        consul.send("GET", path, headers, "").await;
        assert_eq!(consul.request().credential, Credential::Token(Secret(token.into())));
    }
    consul.send("GET", "kv/a", &[("authorization", "Basic YTpi")], "").await;
    assert_eq!(consul.request().credential, Credential::Anonymous);
    consul.assert_rejected(&format!("kv/a?token={}", "x".repeat(300)), "", 403, "ACL not found").await;
}

#[tokio::test]
async fn blocking_and_consistency_parameters_reach_the_manager() {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    let blocking = |seconds| Some(Blocking { index: 3, wait: Duration::from_secs(seconds) });
    for (params, expected) in [
        ("index=0&wait=1s&consistent", (Consistency::Linearizable, None)),
        ("index=3&wait=15000ms&stale=", (Consistency::Stale, blocking(15))),
        ("index=3&wait=10.0s&ns=default", (Consistency::Linearizable, blocking(10))),
        ("index=3&max_stale=1s", (Consistency::Stale, blocking(300))),
        ("index=3&wait=1h", (Consistency::Linearizable, blocking(600))),
        // The fake's state is 7 ms old, so the read is repeated.
        ("index=3&max_stale=1ms", (Consistency::Linearizable, None)),
    ] {
        consul.get(&format!("kv/a?{params}")).await;
        let Operation::Read { consistency, blocking, .. } = consul.request().operation else {
            panic!("{params}")
        };
        assert_eq!((consistency, blocking), expected, "{params}");
    }
    for (params, expected) in [
        ("index=x", "Invalid index"),
        ("wait=x", "Invalid wait time"),
        ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
    ] {
        assert_eq!(consul.get(&format!("kv/a?{params}")).await.outcome(), (400, expected));
    }
}

#[tokio::test]
async fn datacenter_applies_to_all_but_agent_routes() {
    let consul = Fixture::new(Body::None);
    for (path, body, expected) in [
        ("kv/a?dc=east", "", Some("east")),
        ("kv/a?dc=", "", None),
        ("agent/maintenance?enable=1&dc=east", "", None),
        ("catalog/deregister?dc=east", r#"{"node":"n","datacenter":"west"}"#, Some("west")),
    ] {
        consul.put(path, body).await;
        assert_eq!(consul.request().datacenter.as_deref(), expected, "{path}");
    }
}

#[tokio::test]
async fn manager_errors_have_consuls_status_codes() {
    for (error, status) in [
        (RequestError::Invalid("invalid key".into()), 400),
        (RequestError::Invalid("Invalid Session TTL '1'".into()), 500),
        (Denied::NoCredential.into(), 403),
        (RequestError::TooLarge("large".into()), 413),
        (RequestError::Quota("rate".into()), 429),
        (KvError::Quota("bytes".into()).into(), 429),
        (RequestError::NoDatacenter("x".into()), 500),
        (RequestError::Unavailable("none".into()), 500),
    ] {
        let reply = Fixture::failing(error.clone()).put("kv/a", "").await;
        assert_eq!(reply.outcome(), (status, error.to_string().as_str()));
    }
}

#[tokio::test]
async fn agent_lists_are_empty_without_a_credential() {
    let (anonymous, unknown) =
        (Fixture::failing(Denied::NoCredential), Fixture::failing(Denied::InvalidToken));
    for (path, empty) in [("agent/services", "{}"), ("agent/checks", "{}"), ("agent/members", "[]")] {
        assert_eq!(anonymous.get(path).await.outcome(), (200, empty), "{path}");
        assert_eq!(unknown.get(path).await.status, 403, "{path}");
    }
    assert_eq!(anonymous.get("agent/self").await.status, 403);
}

#[tokio::test]
async fn unsupported_features_are_rejected_by_name() {
    let consul = Fixture::new(Body::None);
    for (path, status, part) in [
        ("acl/token", 401, "ACL support disabled"),
        ("health/connect/web", 501, "Connect"),
        ("event/fire/x", 501, "events"),
        ("query", 501, "prepared queries"),
        ("kv/a?ns=team", 400, "namespaces"),
        ("kv/a?peer=east", 400, "peer"),
        ("txnx", 404, ""),
    ] {
        consul.assert_rejected(path, "", status, part).await;
    }
}

#[tokio::test]
async fn other_methods_and_cross_site_requests_are_rejected() {
    let consul = Fixture::new(Body::None);
    let reply = consul.send("POST", "kv/a", &[], "").await;
    assert_eq!(reply.outcome(), (405, "method POST not allowed"));
    assert_eq!(reply.headers["allow"], "OPTIONS,GET,PUT,DELETE");
    assert_eq!(consul.get("agent/check/pass/a").await.status, 405);
    assert_eq!(consul.send("GET", "kv/a", &[("sec-fetch-site", "cross-site")], "").await.status, 403);
    assert!(consul.manager.requests.lock().is_empty());
}

#[tokio::test]
async fn paths_that_are_not_canonical_are_redirected() {
    let consul = Fixture::new(Body::None);
    for (path, location) in [
        ("kv//a%20b/./c/?raw", "/v1/kv/a%20b/c/?raw"),
        ("kv?keys", "/v1/kv/?keys"),
        ("../..//evil.example", "/evil.example"),
    ] {
        let reply = consul.get(path).await;
        assert_eq!((reply.status, reply.headers["location"].to_str().unwrap()), (301, location));
    }
}

proptest! {
    #[test]
    fn arbitrary_input_never_panics(text: String) {
        let _ = crate::params::Params::parse(&text).map(|params| (params.blocking(), params.consistency()));
        let _ = crate::input::decode::<ServiceInput>(text.as_bytes());
    }
}
