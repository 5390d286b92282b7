//! Tests that one client cannot exhaust the shared quotas.

use super::*;
use crate::discovery::{Sources, evaluate};
use crate::kv::{Behavior, KvWrite, SessionId, SessionSpec};

fn other() -> Caller {
    Caller { principal: Principal::Token("other".into()), ..operator(1) }
}

/// Applies requests without checking the invariants after each, until one exceeds a quota. Returns
/// the number of accepted requests and the error.
fn fill(cluster: &mut Cluster, mutation: impl Fn(usize) -> Mutation) -> (usize, String) {
    for number in 0..10_000 {
        match plan(&cluster.state, &operator(1), &mutation(number)) {
            Ok(writes) => {
                let command = Command { writes, ..Command::default() };
                cluster.state.apply(cluster.state.applied() + 1, 1, command).unwrap();
            }
            Err(RequestError::Quota(message)) => return (number, message),
            Err(error) => panic!("{error}"),
        }
    }
    panic!("no quota was reached");
}

/// Returns the most checks that a registration can have.
fn checks(service_id: &str, notes_bytes: usize) -> Vec<CheckSpec> {
    let check = |number| CheckSpec {
        id: format!("{service_id}/{number}"),
        service_id: service_id.into(),
        notes: "x".repeat(notes_bytes),
        ..CheckSpec::default()
    };
    (0..validate::CHECKS_MAX).map(check).collect()
}

#[test]
fn client_can_fill_only_its_part_of_the_catalog() {
    let mut cluster = Cluster::with_consul_api();
    let large = |number: usize| {
        let registration = registration(Some(definition("a", "", "")), checks("a", OUTPUT_BYTES_MAX));
        external(&format!("ext{number}"), "10.9.9.9", registration)
    };
    let (count, error) = fill(&mut cluster, large);
    assert!(error.contains("a client can register at most 32 MiB"), "{error}");
    cluster.allow(&other(), &large(count));
    assert_eq!(plan(&cluster.state, &other(), &large(0)), Ok(Vec::new()));
    let (mut restored, empty) = (Catalog::default(), Catalog::default());
    cluster
        .state
        .catalog()
        .records_not_in(&empty)
        .into_iter()
        .for_each(|record| restored.restore(record, &empty));
    assert!(restored == *cluster.state.catalog());
    cluster.allow(&operator(1), &deregister("ext0", "", ""));
    cluster.allow(&operator(1), &large(count + 1));
}

#[test]
fn client_can_fill_only_its_part_of_a_node() {
    let mut cluster = Cluster::with_consul_api();
    let probed = |number: usize| agent("a", &number.to_string(), "", vec![ttl(); 32]);
    assert_eq!(fill(&mut cluster, probed).0, 32);
    cluster.allow(&other(), &probed(32));

    let passive = |number: usize| {
        let id = number.to_string();
        external("ext", "10.9.9.9", registration(Some(definition("b", &id, "")), checks(&id, 0)))
    };
    let (count, error) = fill(&mut cluster, passive);
    assert!(error.contains("of this client on this node"), "{error}");
    cluster.allow(&other(), &passive(count));
}

#[test]
fn result_that_repeats_large_node_checks_is_rejected() {
    let mut cluster = Cluster::with_consul_api();
    cluster
        .allow(&operator(1), &external("ext", "10.9.9.9", registration(None, checks("", OUTPUT_BYTES_MAX))));
    let instance = |number: usize| external_service("ext", "10.9.9.9", "a", &number.to_string());
    let writes = (0..512).flat_map(|number| plan(&cluster.state, &operator(1), &instance(number)).unwrap());
    cluster.write_all(writes.collect());
    let sources = Sources { state: &cluster.state, imports: &Default::default(), leader: None };
    let result = evaluate(sources, &operator(1), &Query::Service("a".into()));
    assert!(matches!(result, Err(RequestError::TooLarge(_))));
}

#[test]
fn node_with_large_metadata_does_not_make_the_list_of_checks_too_large() {
    let mut cluster = Cluster::with_consul_api();
    let pair = |number| (format!("{number:x<128}"), "x".repeat(512));
    let meta = (0..validate::META_MAX).map(pair).collect();
    let node = Box::new(CatalogNode { name: "ext".into(), meta, ..CatalogNode::default() });
    let check = |number: usize| {
        let spec = CheckSpec { id: number.to_string(), ..CheckSpec::default() };
        CatalogWrite::PutCheck(Box::new(Check { node: "ext".into(), spec, ..Check::default() }))
    };
    let writes = [CatalogWrite::PutNode(node)].into_iter().chain((0..2_000).map(check));
    cluster.write_all(writes.map(Write::Catalog).collect());
    let sources = Sources { state: &cluster.state, imports: &Default::default(), leader: None };
    let bytes = evaluate(sources, &operator(1), &Query::Checks).unwrap().body.bytes();
    assert!((2_000 * 256..2 << 20).contains(&bytes), "{bytes}");
}

/// Only the ties of changed objects are visited, so they must be found under any spelling.
#[test]
fn change_ends_exactly_the_sessions_that_are_tied_to_it() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(1), &agent("a", "", "", vec![ttl()]));
    cluster.allow(&operator(1), &update("service:a", Health::Passing));
    cluster.allow(&operator(1), &external_service("Ext", "10.9.9.9", "b", ""));
    for (id, node, checks) in [(1, "H1", &["service:a"][..]), (2, "eXT", &[]), (3, "h1", &[])] {
        let spec = Box::new(SessionSpec {
            name: String::new(),
            node: node.into(),
            checks: strings(checks),
            ttl: None,
            ttl_text: String::new(),
            lock_delay: Default::default(),
            behavior: Behavior::Release,
        });
        let owner = Principal::Administrator;
        cluster.write_all(vec![Write::Kv(KvWrite::SessionCreate { id: SessionId(id), spec, owner })]);
    }
    for (mutation, remaining) in
        [(update("service:a", Health::Critical), &[2, 3][..]), (deregister("ext", "", ""), &[3])]
    {
        cluster.allow(&operator(1), &mutation);
        assert_eq!(cluster.state.kv().sessions().map(|it| it.id.0).collect::<Vec<_>>(), remaining);
    }
}
