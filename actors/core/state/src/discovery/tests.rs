use std::sync::Arc;

use shoal_model::labels::FAILOVER;
use shoal_model::{NodeId, Secret};

use super::*;
use crate::auth::{Caller, Denied, Principal};
use crate::catalog::{CatalogTopic, CatalogWrite, Instance, Origin, ServiceDefinition, ServiceEntry};
use crate::kv::{KvWrite, Op, SessionId, SessionSpec, VALUE_BYTES_MAX, Value, Verb};
use crate::peering::{Import, Imports};
use crate::store::{Command, State, Write};

fn caller(grants: &str) -> Caller {
    Caller {
        principal: Principal::Token("app".into()),
        grants: Arc::new(grants.parse().unwrap()),
        node: Some(NodeId::from_u128(1)),
        network: None,
        container: None,
        addresses: Vec::new(),
        is_restricted_user: false,
    }
}

fn op(key: &str, verb: Verb) -> Op {
    Op { key: key.into(), verb }
}

fn apply(state: &mut State, write: Write) {
    state.apply(1, 1, Command { writes: vec![write], ..Command::default() }).unwrap();
}

fn store<'a>(keys: impl IntoIterator<Item = &'a str>, bytes: usize) -> State {
    let mut state = State::default();
    for key in keys {
        let ops = vec![op(key, Verb::Set(Value { bytes: Secret(vec![0; bytes]), flags: 0 }))];
        apply(&mut state, Write::Kv(KvWrite::Transaction { ops, owner: Principal::Administrator }));
    }
    state
}

fn query(state: &State, grants: &str, query: &Query) -> Result<Arc<Body>, RequestError> {
    let sources = Sources { state, imports: &Imports::new(), leader: None };
    evaluate(sources, &caller(grants), query).map(|result| result.body)
}

fn keys(body: &Body) -> Vec<&str> {
    match body {
        Body::Entries(entries) => entries.iter().map(|entry| entry.key.as_str()).collect(),
        Body::Names(names) => names.iter().map(String::as_str).collect(),
        other => panic!("unexpected body {other:?}"),
    }
}

#[test]
fn reads_return_only_granted_keys() {
    let state = store(["app/a", "other/b"], 1);
    let read = |it| query(&state, "key:app/*:read", &it);
    assert_eq!(keys(&read(Query::Tree(String::new())).unwrap()), ["app/a"]);
    assert_eq!(keys(&read(Query::Keys { prefix: String::new(), separator: "/".into() }).unwrap()), ["app/"]);
    let denied = Denied::Forbidden("missing grant key:other/b:read".into());
    assert_eq!(read(Query::Key("other/b".into())), Err(denied.into()));
}

#[test]
fn transaction_needs_a_grant_for_every_operation() {
    let caller = caller("key:app/*:write,key:shared:read");
    let is_allowed = |second| authorize_ops(&caller, &[op("app/a", Verb::Delete), second]).is_ok();
    assert!(is_allowed(op("shared", Verb::Get)) && is_allowed(op("app/", Verb::DeleteTree)));
    for denied in [
        op("shared", Verb::Delete),
        op("shared", Verb::GetTree),
        op("app", Verb::DeleteTree),
        op("other", Verb::CheckNotExists),
    ] {
        assert!(!is_allowed(denied.clone()), "{denied:?}");
    }
}

#[test]
fn session_needs_write_access_to_a_key() {
    let planned =
        plan_session(&State::default(), &caller("key:*:read"), SessionId(1), SessionSpec::default());
    assert!(matches!(planned, Err(RequestError::Denied(_))), "{planned:?}");
}

#[test]
fn oversized_result_is_rejected() {
    let names: Vec<_> = (0..31).map(|number| format!("k{number:02}")).collect();
    let state = store(names.iter().map(String::as_str), VALUE_BYTES_MAX);
    assert!(matches!(query(&state, "key:*:read", &Query::Tree("k".into())), Err(RequestError::TooLarge(_))));
    assert!(query(&state, "key:*:read", &Query::Tree("k1".into())).is_ok());
    assert!(transaction_bytes(&state, &vec![op("k1", Verb::GetTree); 2]).is_ok());
    assert!(transaction_bytes(&state, &vec![op("k1", Verb::GetTree); 4]).is_err());
}

#[test]
fn other_datacenter_needs_the_local_grant_too() {
    let local = caller("key:app/*:read");
    let read = |query| Operation::Read { query, consistency: Consistency::Stale, blocking: None };
    assert!(authorize_remote(&local, &read(Query::Key("app/a".into()))).is_ok());
    for denied in [
        read(Query::Key("other".into())),
        read(Query::Keys { prefix: String::new(), separator: String::new() }),
        read(Query::Sessions { node: None }),
        Operation::Write(Mutation::Key(op("app/a", Verb::Delete))),
    ] {
        assert!(authorize_remote(&local, &denied).is_err(), "{denied:?}");
    }
    let peer = Caller { node: None, ..local.clone() };
    assert!(authorize_remote(&peer, &read(Query::Key("app/a".into()))).is_err());
    let exported = query(&store(["app/a", "other"], 1), "key:*:read", &Query::Tree(String::new())).unwrap();
    assert_eq!(keys(&filter_remote(&local, exported)), ["app/a"]);
}

#[test]
fn service_without_instances_fails_over_to_the_first_live_peer() {
    // The catalog ignores the case of names.
    let mut service = crate::testkit::service(1, "Web");
    service.spec.labels.insert(FAILOVER.key.into(), "dc2,dc3".into());
    let mut state = State::default();
    apply(&mut state, Write::ServiceCreate(Box::new(service)));
    let instance = Instance {
        node: "remote".into(),
        service: ServiceDefinition { name: "web".into(), ..ServiceDefinition::default() },
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: Vec::new(),
        indexes: Default::default(),
    };
    let entries =
        vec![ServiceEntry { node: Arc::default(), instance: Arc::new(instance), checks: Vec::new() }];
    let services = imbl::OrdMap::unit("web".to_owned(), Arc::new(entries));
    let import = |is_alive| Import { is_alive, services: services.clone() };
    let imports = Imports::from([("dc2".into(), import(false)), ("dc3".into(), import(true))]);
    let sources = Sources { state: &state, imports: &imports, leader: None };
    let failover = |caller: &Caller| {
        evaluate(sources, caller, &Query::ServiceWithFailover("web".into())).unwrap().failover
    };
    assert_eq!(failover(&caller("service:web:read")).as_deref(), Some("dc3"));
    assert_eq!(failover(&caller("service:db:read")), None);
    assert_eq!(failover(&Caller { node: None, ..caller("service:web:read") }), None);

    let affected = |peer, old, new| affected_failovers(&state, peer, &import(old), &import(new));
    assert_eq!([affected("dc2", false, true), affected("dc3", true, false)], [["web"], ["web"]]);
    assert!(affected("dc2", true, true).is_empty() && affected("dc4", false, true).is_empty());
}

#[test]
fn index_of_a_service_without_instances_follows_its_failover() {
    let mut service = crate::testkit::service(1, "web");
    let mut state = State::default();
    apply(&mut state, Write::ServiceCreate(Box::new(service.clone())));
    service.spec.labels.insert(FAILOVER.key.into(), "dc2".into());
    let topic = CatalogTopic::service("web");
    for write in [
        Write::ServiceSpec(service.id, service.spec),
        Write::Catalog(CatalogWrite::RaiseIndexes(vec!["web".into()])),
    ] {
        let before = state.clone();
        apply(&mut state, write);
        assert_eq!(state.catalog().index(&topic), before.discovery_index() + 1);
        assert_eq!(crate::catalog::changes(before.catalog(), state.catalog()), std::slice::from_ref(&topic));
    }
}

#[test]
fn index_reveals_nothing_about_keys_and_services_without_a_grant() {
    let mut state = store(["app/a", "other/b", "other/c"], 1);
    let ops = vec![op("other/c", Verb::Delete)];
    apply(&mut state, Write::Kv(KvWrite::Transaction { ops, owner: Principal::Administrator }));
    let index = |query| {
        let sources = Sources { state: &state, imports: &Imports::new(), leader: None };
        evaluate(sources, &caller("key:app/*:read"), &query).unwrap().index
    };
    for (prefix, expected) in [("", 2), ("other/b", 1), ("other/c", 1), ("absent", 1)] {
        assert_eq!(index(Query::Tree(prefix.into())), expected, "{prefix}");
        assert_eq!(index(Query::Keys { prefix: prefix.into(), separator: "/".into() }), expected, "{prefix}");
    }
    assert_eq!(index(Query::Service("db".into())), 1);
}

#[test]
fn transaction_cannot_exceed_the_result_limit_with_its_own_writes() {
    let set = op("a", Verb::Set(Value { bytes: Secret(vec![0; VALUE_BYTES_MAX]), flags: 0 }));
    for (read, is_accepted) in
        [(op("a", Verb::Get), false), (op("", Verb::GetTree), false), (op("b", Verb::Get), true)]
    {
        let ops = [vec![set.clone()], vec![read; 63]].concat();
        assert_eq!(transaction_bytes(&State::default(), &ops).is_ok(), is_accepted);
    }
}

#[test]
fn only_the_status_and_the_datacenters_are_public() {
    let state = store(["a"], 1);
    for public in [Query::Status, Query::Datacenters] {
        let body = evaluate_public(&state, None, &public).unwrap().body;
        assert_eq!(body, query(&state, "key:a:read", &public).unwrap());
    }
    for private in [Query::Key("a".into()), Query::Nodes, Query::Node(None), Query::Checks] {
        assert_eq!(evaluate_public(&state, None, &private), None);
    }
}
