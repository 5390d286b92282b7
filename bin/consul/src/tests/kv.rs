//! Keys, transactions and sessions.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use shoal_model::Secret;
use shoal_state::auth::Principal;
use shoal_state::discovery::{Body, Mutation, Query};
use shoal_state::kv::{
    Behavior, Entry, KvError, Op, Session, SessionId, SessionSpec, VALUE_BYTES_MAX, Value, Verb,
};

use super::Fixture;

const ID: &str = "00000000-0000-0000-0000-00000000002a";
const SESSION: SessionId = SessionId(42);

fn value(text: &str, flags: u64) -> Value {
    Value { bytes: Secret(text.into()), flags }
}

fn entries(text: &str, session: Option<SessionId>) -> Body {
    let value = value(text, u64::MAX);
    Body::Entries(vec![Arc::new(Entry {
        key: "a".into(),
        value,
        create_index: 3,
        modify_index: 15,
        lock_index: 1,
        session,
    })])
}

#[tokio::test]
async fn entry_has_consuls_fields() {
    let reply = Fixture::new(entries("v", None)).get("kv/a").await;
    let expected = r#"[{"LockIndex":1,"Key":"a","Flags":18446744073709551615,"Value":"dg==","CreateIndex":3,"ModifyIndex":15}]"#;
    assert_eq!(reply.outcome(), (200, expected));
    let entry = &Fixture::new(entries("", Some(SESSION))).get("kv/a").await.json()[0];
    assert_eq!((entry.get("Value"), &entry["Session"]), (Some(&json!(null)), &json!(ID)));
}

#[tokio::test]
async fn raw_value_is_plain_text() {
    let consul = Fixture::new(entries("<html>", None));
    let reply = consul.get("kv/a?raw").await;
    assert_eq!(reply.outcome(), (200, "<html>"));
    assert_eq!(reply.headers["content-type"], "text/plain; charset=utf-8");
    assert_eq!(reply.headers["x-content-type-options"], "nosniff");
    assert!(consul.get("kv/a?raw&recurse").await.json().is_array());
}

#[tokio::test]
async fn missing_key_is_a_404_with_index_headers() {
    let consul = Fixture::new(Body::Entries(Vec::new()));
    let reply = consul.get("kv/a%2Fb+c/?recurse=1").await;
    assert_eq!((reply.outcome(), consul.query()), ((404, ""), Query::Tree("a/b+c/".into())));
    for (name, expected) in [("index", "15"), ("knownleader", "true"), ("lastcontact", "7")] {
        assert_eq!(reply.headers[format!("x-consul-{name}")], expected);
    }
    let consul = Fixture::new(Body::Names(Vec::new()));
    assert_eq!(consul.get("kv/?keys").await.outcome(), (200, "[]"));
    assert_eq!(consul.get("kv/a?keys=True&separator=%2F").await.status, 404);
    assert_eq!(consul.query(), Query::Keys { prefix: "a".into(), separator: "/".into() });
}

#[tokio::test]
async fn parameters_select_the_verb() {
    let consul = Fixture::new(Body::None);
    for (method, params, verb) in [
        ("PUT", "flags=18446744073709551615".into(), Verb::Set(value("v", u64::MAX))),
        ("PUT", "cas=0".into(), Verb::Cas(value("v", 0), 0)),
        ("PUT", format!("acquire={ID}"), Verb::Lock(value("v", 0), SESSION)),
        ("PUT", format!("release={ID}"), Verb::Unlock(value("v", 0), SESSION)),
        ("DELETE", String::new(), Verb::Delete),
        ("DELETE", "cas=4".into(), Verb::DeleteCas(4)),
        ("DELETE", "recurse".into(), Verb::DeleteTree),
    ] {
        assert_eq!(consul.send(method, &format!("kv/a/b?{params}"), &[], "v").await.outcome(), (200, "true"));
        assert_eq!(consul.mutation(), Mutation::Key(Op { key: "a/b".into(), verb }));
    }
}

#[tokio::test]
async fn failed_condition_is_false_and_unknown_session_is_an_error() {
    let failed = Fixture::failing(KvError::Condition { op: 0, message: "stale".into() });
    assert_eq!(failed.put("kv/a?cas=1", "").await.outcome(), (200, "false"));
    let unknown = Fixture::failing(KvError::InvalidSession { op: 0, session: SESSION });
    let expected = format!("invalid session \"{ID}\"");
    assert_eq!(unknown.put(&format!("kv/a?acquire={ID}"), "").await.outcome(), (500, expected.as_str()));
}

#[tokio::test]
async fn invalid_writes_change_nothing() {
    let consul = Fixture::new(Body::None);
    let too_many = json!(vec![json!({"KV": {"Verb": "get", "Key": "a"}}); 65]).to_string();
    for (path, body, status, part) in [
        ("kv/", "", 400, "Missing key name"),
        ("kv/a?cas=x", "", 500, "cas"),
        ("kv/a?cas=1&acquire=x", "", 400, "Conflicting flags"),
        ("kv/a?acquire=x", "", 500, "failed session lookup"),
        ("kv/a", &"x".repeat(VALUE_BYTES_MAX + 1), 413, "too large"),
        ("txn", &too_many, 413, "too many operations"),
        ("txn", r#"[{"KV":{"Verb":"set","Key":"a","Value":"!"}}]"#, 400, "0.KV.Value"),
        ("txn", r#"[{"KV":{"Verb":"set","Key":"a"}},{"KV":{"Verb":"x"}}]"#, 409, r#""OpIndex":1"#),
        ("txn", r#"[{"KV":{"Verb":"set"}}]"#, 409, "Must provide key"),
        ("txn", r#"[{"Node":{"Verb":"get"}}]"#, 400, "not supported"),
        ("session/create", r#"{"TTL":"x"}"#, 500, "Session TTL 'x' invalid"),
        ("session/create", r#"{"Behavior":"x"}"#, 500, "Invalid Behavior"),
        ("session/create", r#"{"LockDelay":"x"}"#, 400, "LockDelay"),
    ] {
        consul.assert_rejected(path, body, status, part).await;
    }
    assert_eq!(consul.put("kv/a", &"x".repeat(VALUE_BYTES_MAX)).await.status, 200);
}

#[tokio::test]
async fn transaction_returns_results_or_errors() {
    let body = json!([
        {"KV": {"Verb": "cas", "Key": "a", "Value": "dg==", "Flags": u64::MAX, "Index": 2, "Session": ""}, "Node": null},
        {"kv": {"verb": "get", "key": "b", "value": null}},
    ])
    .to_string();
    let consul = Fixture::new(entries("", None));
    let output = consul.put("txn", &body).await.json();
    assert_eq!((&output["Results"][0]["KV"]["Key"], output.get("Errors")), (&json!("a"), Some(&json!(null))));
    let ops = vec![
        Op { key: "a".into(), verb: Verb::Cas(value("v", u64::MAX), 2) },
        Op { key: "b".into(), verb: Verb::Get },
    ];
    assert_eq!(consul.mutation(), Mutation::Transaction(ops));

    let failed = Fixture::failing(KvError::Condition { op: 1, message: "absent".into() });
    let expected = r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"absent"}]}"#;
    assert_eq!(failed.put("txn", &body).await.outcome(), (409, expected));
    let read = consul.put("txn", r#"[{"KV":{"Verb":"get","Key":"a"}}]"#).await;
    assert_eq!(
        (&read.json()["KnownLeader"], read.headers["x-consul-lastcontact"].as_bytes()),
        (&json!(true), &b"0"[..])
    );
}

#[tokio::test]
async fn sessions_have_consuls_defaults_and_fields() {
    let default = SessionSpec {
        checks: vec!["serfHealth".into()],
        lock_delay: Duration::from_secs(15),
        ..SessionSpec::default()
    };
    let patroni = SessionSpec {
        name: "pg".into(),
        ttl: Some(Duration::from_secs(15)),
        ttl_text: "15.0s".into(),
        lock_delay: Duration::from_millis(1),
        behavior: Behavior::Delete,
        ..SessionSpec::default()
    };
    let session = Session {
        id: SESSION,
        spec: patroni.clone(),
        owner: Principal::Administrator,
        member: None,
        create_index: 9,
    };
    let consul = Fixture::new(Body::Sessions(vec![Arc::new(session)]));
    for (body, spec) in [
        ("", default.clone()),
        (r#"{"LockDelay":15,"NodeChecks":[],"ServiceChecks":[{"ID":"serfHealth"}]}"#, default),
        (r#"{"name":"pg","checks":[],"lockdelay":"0.001s","behavior":"delete","ttl":"15.0s"}"#, patroni),
    ] {
        assert_eq!(consul.put("session/create", body).await.json(), json!({"ID": ID}));
        assert_eq!(consul.mutation(), Mutation::SessionCreate(spec));
    }
    let expected = json!([{
        "ID": ID, "Name": "pg", "Node": "", "LockDelay": 1_000_000, "Behavior": "delete", "TTL": "15.0s",
        "NodeChecks": [], "ServiceChecks": null, "CreateIndex": 9, "ModifyIndex": 9,
    }]);
    assert_eq!(consul.get("session/list").await.json(), expected);
    assert_eq!(consul.put(&format!("session/renew/{ID}"), "").await.json(), expected);
}

#[tokio::test]
async fn unknown_session_fails_only_to_renew() {
    let consul = Fixture::new(Body::Sessions(Vec::new()));
    assert_eq!(consul.put(&format!("session/renew/{ID}"), "").await.status, 404);
    assert_eq!(consul.get(&format!("session/info/{ID}")).await.outcome(), (200, "[]"));
    assert_eq!(consul.put(&format!("session/destroy/{ID}"), "").await.outcome(), (200, "true"));
}
