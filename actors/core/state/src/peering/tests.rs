use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::grants::Grants;
use shoal_model::labels::DATACENTER;
use shoal_model::{
    Cluster, ClusterId, ManagerStatus, Network, NetworkId, NetworkSpec, NodeId, Pool, Secret, TaskId,
    Timestamp,
};

use super::entries::entry_bytes;
use super::imports::IMPORT_BYTES_MAX;
use super::*;
use crate::auth::Denied;
use crate::catalog::*;
use crate::discovery::{Body, Consistency, Mutation, Operation, Query, RequestError, Response};
use crate::kv::{Entry, KvError, Op, SessionId, Value, Verb};
use crate::store::{ApplyError, Command, State, Write};
use crate::testkit::{root_change, state_with_root};

const EXPIRY: Timestamp = Timestamp(1_000);

fn apply_at(state: &mut State, writes: Vec<Write>, at: Timestamp) -> Result<(), ApplyError> {
    state.apply(state.applied() + 1, 1, Command { at, writes, ..Command::default() }).map(drop)
}

fn apply(state: &mut State, write: Write) {
    apply_at(state, vec![write], Timestamp(0)).unwrap();
}

fn write(state: &mut State, write: PeerWrite) -> Result<(), ApplyError> {
    apply_at(state, vec![Write::Peer(Box::new(write))], Timestamp(0))
}

fn grants(text: &str) -> Arc<Grants> {
    Arc::new(text.parse().unwrap())
}

fn profile(cluster: u128, version: u64, root: u8) -> Arc<Profile> {
    let manager =
        ProfileManager { id: NodeId::from_u128(1), addr: ([192, 0, 2, 1], 2377).into(), keys: None };
    let cluster_id = ClusterId::from_u128(cluster);
    Arc::new(Profile { cluster_id, version, roots: vec![vec![root]], managers: vec![manager] })
}

fn invite(name: &str, digest: u8, exports: Option<&str>) -> PeerWrite {
    let exports = exports.map(grants);
    PeerWrite::Invite(Invitation { name: name.into(), digest: [digest; 32], exports, expires_at: EXPIRY })
}

fn redeem(name: &str, digest: u8, profile: Arc<Profile>) -> PeerWrite {
    PeerWrite::Redeem { name: name.into(), digest: [digest; 32], profile }
}

#[test]
fn token_works_once_for_its_datacenter_until_it_expires() {
    let mut state = state_with_root(1);
    let invalid = Err(PeeringError::InvalidToken.into());
    write(&mut state, invite("west", 1, Some("service:web:read"))).unwrap();
    assert_eq!(write(&mut state, redeem("west", 2, profile(7, 1, 1))), invalid);
    let error = write(&mut state, redeem("north", 1, profile(7, 1, 1))).unwrap_err();
    assert!(matches!(error, ApplyError::Peering(PeeringError::WrongDatacenter { .. })), "{error}");
    let late = vec![Write::Peer(Box::new(redeem("west", 1, profile(7, 1, 1))))];
    assert_eq!(apply_at(&mut state, late, EXPIRY), invalid);
    assert!(state.peers().is_empty());

    write(&mut state, redeem("west", 1, profile(7, 1, 1))).unwrap();
    assert_eq!(state.peers().get("west").unwrap().exports, grants("service:web:read"));
    assert_eq!(write(&mut state, redeem("west", 1, profile(7, 2, 9))), invalid);
    write(&mut state, invite("north", 3, None)).unwrap();
    assert_eq!(State::from_records(state.records()).unwrap().peers(), state.peers());
}

#[test]
fn removal_revokes_the_peer_and_its_unused_token() {
    let mut state = state_with_root(1);
    for change in [invite("west", 1, None), redeem("west", 1, profile(7, 1, 1)), invite("west", 2, None)] {
        write(&mut state, change).unwrap();
    }
    write(&mut state, PeerWrite::Remove("west".into())).unwrap();
    write(&mut state, PeerWrite::Profile { previous: profile(7, 1, 1), profile: profile(7, 9, 9) }).unwrap();
    assert!(write(&mut state, redeem("west", 2, profile(7, 1, 1))).is_err());
    assert_eq!(state.peers(), &Peers::default());
}

#[test]
fn new_token_restores_a_peering_but_cannot_take_over_another_peer() {
    let mut state = state_with_root(1);
    for change in [invite("west", 1, Some("key:a:write")), redeem("west", 1, profile(7, 50, 1))] {
        write(&mut state, change).unwrap();
    }
    write(&mut state, invite("north", 2, None)).unwrap();
    assert_eq!(
        write(&mut state, redeem("north", 2, profile(7, 99, 9))),
        Err(PeeringError::ClusterTaken.into())
    );
    write(&mut state, invite("west", 3, None)).unwrap();
    let taken = Err(PeeringError::NameTaken("west".into()).into());
    assert_eq!(write(&mut state, redeem("west", 3, profile(8, 1, 9))), taken);

    write(&mut state, redeem("west", 3, profile(7, 2, 2))).unwrap();
    let peer = state.peers().get("west").unwrap();
    assert_eq!((&peer.profile, &peer.exports), (&profile(7, 2, 2), &grants("key:a:write")));
}

#[test]
fn only_a_newer_profile_of_the_same_cluster_is_stored() {
    let mut state = state_with_root(1);
    write(&mut state, PeerWrite::Add { name: "west".into(), profile: profile(7, 5, 1), exports: None })
        .unwrap();
    for (sent, stored) in [
        (profile(7, 4, 2), profile(7, 5, 1)),
        (profile(8, 9, 2), profile(7, 5, 1)),
        (profile(7, 6, 2), profile(7, 6, 2)),
    ] {
        write(&mut state, PeerWrite::Profile { previous: profile(7, 5, 1), profile: sent }).unwrap();
        assert_eq!(state.peers().get("west").unwrap().profile, stored);
    }
}

#[test]
fn profile_that_was_sent_before_a_new_token_is_ignored() {
    let mut state = state_with_root(1);
    for change in [
        invite("west", 1, None),
        redeem("west", 1, profile(7, 1, 1)),
        invite("west", 2, None),
        redeem("west", 2, profile(7, 1, 2)),
        PeerWrite::Profile { previous: profile(7, 1, 1), profile: profile(7, u64::MAX, 9) },
    ] {
        write(&mut state, change).unwrap();
    }
    assert_eq!(state.peers().get("west").unwrap().profile, profile(7, 1, 2));
}

#[test]
fn peer_cannot_have_the_name_of_this_cluster() {
    let add = PeerWrite::Add { name: "west".into(), profile: profile(7, 1, 1), exports: None };
    let clash = Err(PeeringError::SameName("west".into()));
    for change in [invite("west", 1, None), add] {
        let mut state = state_with_root(1);
        assert_eq!(state.peers().check(&change, "west", Timestamp(0)), clash);
        assert_eq!(state.peers().check(&change, "east", Timestamp(0)), Ok(()));
        write(&mut state, change).unwrap();
        assert_eq!(state.peers().check_own_name("west"), clash);
    }
}

#[test]
fn second_of_a_concurrent_rename_and_peering_is_rejected() {
    let mut cluster = Cluster::clone(state_with_root(1).cluster().unwrap());
    cluster.spec.labels.insert(DATACENTER.key.into(), "west".into());
    let rename = Write::Cluster(Box::new(cluster));
    let add = PeerWrite::Add { name: "west".into(), profile: profile(7, 1, 1), exports: None };
    for peering in [invite("west", 1, None), add].map(|it| Write::Peer(Box::new(it))) {
        for (first, second) in [(&rename, &peering), (&peering, &rename)] {
            let mut state = state_with_root(1);
            apply(&mut state, first.clone());
            let result = apply_at(&mut state, vec![second.clone()], Timestamp(0));
            assert_eq!(result, Err(PeeringError::SameName("west".into()).into()));
            assert_eq!(state.peers().check_own_name(datacenter(&state)), Ok(()));
        }
    }
}

#[test]
fn peers_are_limited() {
    let mut state = state_with_root(1);
    let mut add = |number: usize| {
        let profile = profile(10 + number as u128, 1, 1);
        write(&mut state, PeerWrite::Add { name: format!("peer{number}"), profile, exports: None })
    };
    assert!((0..PEERS_MAX).all(|number| add(number).is_ok()));
    assert_eq!(add(PEERS_MAX), Err(PeeringError::TooMany.into()));
    assert_eq!(state.peers().names().count(), PEERS_MAX);
}

#[test]
fn profile_lists_keys_only_while_a_former_manager_may_have_the_root_key() {
    let (mut state, node) = (state_with_root(2), NodeId::from_u128(1));
    apply(&mut state, Write::NodeManager(node, Some(ManagerStatus { addr: "192.0.2.1:2377".into() })));
    apply(&mut state, Write::NodeKey { node, proven: [1; 32], issued: [1; 32] });
    let accepts = |state: &State| {
        let profile = Profile::of(state).unwrap();
        assert!(profile.check().is_ok() && !profile.lists(NodeId::from_u128(2), &[1; 32]));
        (profile.roots.len(), profile.lists(node, &[1; 32]), profile.lists(node, &[9; 32]))
    };
    assert_eq!(accepts(&state), (1, true, true));
    apply(&mut state, Write::RootKeyExposed);
    assert_eq!(accepts(&state), (1, true, false));
    apply(&mut state, root_change(1, Some(2)));
    assert_eq!(accepts(&state), (2, true, false));
}

#[test]
fn profile_with_unusable_roots_or_managers_is_invalid() {
    let changes: [fn(&mut Profile); 5] = [
        |profile| profile.roots.clear(),
        |profile| profile.roots = vec![vec![1]; 3],
        |profile| profile.managers.clear(),
        |profile| profile.managers = vec![profile.managers[0].clone(); MANAGERS_MAX + 1],
        |profile| profile.managers[0].addr = ([224, 0, 0, 1], 2377).into(),
    ];
    for change in changes {
        let mut profile = Profile::clone(&profile(7, 1, 1));
        change(&mut profile);
        assert!(profile.check().is_err(), "{profile:?}");
    }
}

#[test]
fn only_services_and_keys_can_be_exported() {
    assert_eq!(check_exports(&grants("service:web:read,key:a/*:write")), Ok(()));
    for grant in ["service:web:write", "node:*:read"] {
        assert!(check_exports(&grants(grant)).unwrap_err().contains(grant));
    }
}

fn instance(service: &str, id: &str, address: &str) -> Instance {
    let (name, id, address) = (service.into(), id.into(), address.into());
    Instance {
        node: "external".into(),
        service: ServiceDefinition { name, id, address, port: 80, ..ServiceDefinition::default() },
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: Vec::new(),
        indexes: Indexes::default(),
    }
}

fn node() -> CatalogNode {
    CatalogNode { name: "external".into(), address: "192.0.2.9".into(), ..CatalogNode::default() }
}

fn entry(instance: Instance, checks: Vec<Check>) -> ServiceEntry {
    let checks = checks.into_iter().map(Arc::new).collect();
    ServiceEntry { node: Arc::new(node()), instance: Arc::new(instance), checks }
}

fn response(body: Body) -> Response {
    let (last_contact, datacenter) = (Duration::ZERO, "forged".into());
    Response { index: 0, has_leader: true, last_contact, datacenter, body: Arc::new(body) }
}

fn read(query: Query) -> Operation {
    Operation::Read { query, consistency: Consistency::Stale, blocking: None }
}

proptest! {
    #[test]
    fn importer_has_exactly_the_exported_services(
        steps in prop::collection::vec((0..3u8, 0..4u8, any::<bool>(), 0..3usize), 1..30),
    ) {
        let (mut state, mut exporter, mut importer) = (state_with_root(1), Exporter::default(), Importer::default());
        apply(&mut state, Write::Catalog(CatalogWrite::PutNode(Box::new(node()))));
        for (service, id, is_added, exports) in steps {
            let (service, id) = (format!("s{service}"), id.to_string());
            apply(&mut state, Write::Catalog(match is_added {
                true => CatalogWrite::PutInstance(Box::new(instance(&service, &id, ""))),
                false => CatalogWrite::RemoveInstance { node: node().name, id },
            }));
            let (exports, exported) = [("", 0..0), ("service:s1:read", 1..2), ("service:s*:read", 0..3)][exports].clone();
            while let Some(update) = exporter.next(&state, &grants(exports)) {
                prop_assert_eq!(importer.apply(&update), 0);
            }
            let expected = exported.map(|number| format!("s{number}"));
            let expected = expected.map(|name| (name.clone(), Arc::new(state.catalog().entries(&name))));
            let expected: Vec<_> = expected.filter(|(_, entries)| !entries.is_empty()).collect();
            prop_assert_eq!(importer.services().unwrap().clone().into_iter().collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn exported_entries_have_no_probe_secrets_or_overlay_addresses() {
    let mut state = state_with_root(1);
    let pool = Pool { subnet: "10.9.0.0/24".parse().unwrap(), gateway: [10, 9, 0, 1].into(), range: None };
    let spec = NetworkSpec { name: "net".into(), pools: vec![pool], ..NetworkSpec::default() };
    let network = Network { id: NetworkId::from_u128(1), spec, ..Network::default() };
    let overlay = OverlayAddress { network: network.id, address: [10, 9, 0, 2].into(), port: 80 };
    apply(&mut state, Write::NetworkCreate(Box::new(network)));

    let request = Box::new(HttpCheck { body: Secret(b"password".into()), ..HttpCheck::default() });
    let kind = CheckKind::Http { request, interval: Duration::ZERO, timeout: Duration::ZERO };
    let probe = Check { spec: CheckSpec { kind, ..CheckSpec::default() }, ..Check::default() };
    let published = Instance { overlay_addresses: vec![overlay], ..instance("web", "1", "") };
    let internal = Instance { registered_by: Some(TaskId::from_u128(1)), ..instance("web", "2", "10.9.0.3") };
    let found = Body::Service(vec![entry(published, vec![probe]), entry(internal, Vec::new())]);
    assert_eq!(
        *export_response(&state, response(found)).body,
        Body::Service(vec![entry(instance("web", "1", ""), vec![Check::default()])])
    );
}

#[test]
fn importer_drops_invalid_and_excess_instances() {
    let update = |name: &str, instances: Vec<Instance>| ExportUpdate {
        services: vec![(name.into(), instances.into_iter().map(|it| entry(it, Vec::new())).collect())],
        is_complete: true,
    };
    let mut importer = Importer::default();
    importer.apply(&ExportUpdate::default());
    assert_eq!(importer.services(), None);
    let forged = Instance { failover: vec!["north".into()], ..instance("web", "1", "") };
    let sent = vec![
        forged,
        instance("db", "2", ""),
        instance("web", "3", "a\nserver b"),
        instance("web", "\x1b", ""),
    ];
    assert_eq!(importer.apply(&update("WEB", sent)), 3);
    assert_eq!(*importer.services().unwrap()["web"], [entry(instance("web", "1", ""), Vec::new())]);

    let flood = |name: &str| update(name, vec![instance(name, "1", ""); 5_000]);
    assert!((0..4).map(|number| importer.apply(&flood(&format!("s{number}")))).sum::<usize>() > 0);
    let kept = importer.services().unwrap().values().flat_map(|entries| entries.iter());
    assert!(kept.map(entry_bytes).sum::<usize>() <= IMPORT_BYTES_MAX);
    importer.apply(&update("s0", Vec::new()));
    assert_eq!(importer.apply(&flood("s9")), 0, "a removed service should free its share of the limit");
}

#[test]
fn failover_skips_silent_peers_and_those_without_a_passing_instance() {
    let import = |is_alive, checks| {
        let entries = Arc::new(vec![entry(instance("web", "1", ""), checks)]);
        Import { is_alive, services: imbl::OrdMap::unit("web".to_owned(), entries) }
    };
    let imports = Imports::from([
        ("silent".to_owned(), import(false, Vec::new())),
        ("critical".to_owned(), import(true, vec![Check::default()])),
        ("west".to_owned(), import(true, Vec::new())),
    ]);
    let order = ["unknown", "silent", "critical", "west"].map(String::from);
    assert_eq!(failover(&imports, &order, "Web").map(|(name, _)| name), Some("west"));
    assert_eq!(failover(&imports, &order[..3], "web"), None);
}

fn value() -> Value {
    Value { bytes: Secret::default(), flags: 0 }
}

fn op(verb: Verb) -> Op {
    Op { key: "a".into(), verb }
}

#[test]
fn sessions_nodes_and_registrations_do_not_cross_datacenters() {
    let lock = op(Verb::Lock(value(), SessionId(1)));
    for operation in [
        read(Query::Nodes),
        read(Query::Datacenters),
        read(Query::Sessions { node: None }),
        Operation::Write(Mutation::Key(lock.clone())),
        Operation::Write(Mutation::Transaction(vec![op(Verb::Get), lock])),
        Operation::Write(Mutation::SessionDestroy(SessionId(1))),
        Operation::Write(Mutation::AgentRegister(Registration::default())),
    ] {
        assert!(matches!(check_operation(&operation), Err(RequestError::Denied(_))), "{operation:?}");
    }
    assert_eq!(check_operation(&Operation::Write(Mutation::Key(op(Verb::Cas(value(), 0))))), Ok(()));
}

#[test]
fn response_must_match_its_request() {
    let entries = |key: &str| {
        let (key, value) = (key.into(), value());
        let entry = Entry { key, value, create_index: 1, modify_index: 1, lock_index: 0, session: None };
        Body::Entries(vec![Arc::new(entry)])
    };
    let accept = |operation: &Operation, body| accept_response("west", operation, Ok(response(body)));
    let (tree, transaction) = (read(Query::Tree("a/".into())), Mutation::Transaction(vec![op(Verb::Get)]));
    let accepted = accept(&tree, entries("a/b")).unwrap();
    assert_eq!((accepted.index, &*accepted.datacenter), (1, "west"));
    for (operation, body) in [
        (&tree, entries("b")),
        (&tree, Body::Names(Vec::new())),
        (&read(Query::Key("a".into())), entries("ab")),
        (&Operation::Write(transaction), entries("ab")),
    ] {
        assert!(matches!(accept(operation, body), Err(RequestError::Unavailable(_))), "{operation:?}");
    }
    let other = Body::Service(vec![entry(instance("db", "1", ""), Vec::new())]);
    assert_eq!(*accept(&read(Query::Service("web".into())), other).unwrap().body, Body::Service(Vec::new()));
}

#[test]
fn remote_errors_are_bounded_and_attributed_to_the_peer() {
    let cas = Operation::Write(Mutation::Key(op(Verb::Cas(value(), 1))));
    let accept = |error| accept_response("west", &cas, Err(error)).unwrap_err();
    let condition = RequestError::from(KvError::Condition { op: 0, message: "stale".into() });
    assert_eq!(accept(condition.clone().into()), condition);
    assert!(matches!(
        accept(RemoteError::Conditions(vec![(1, String::new())])),
        RequestError::Unavailable(_)
    ));
    let denied = accept(RequestError::from(Denied::InvalidToken).into());
    assert!(matches!(denied, RequestError::Denied(Denied::Forbidden(_))), "{denied}");
    let message = accept(RemoteError::Invalid("\x1b[2J".repeat(10_000))).to_string();
    assert!(message.starts_with("datacenter west: ") && message.len() < 1_000 && !message.contains('\x1b'));
}

#[test]
fn response_that_is_small_only_on_the_wire_is_rejected() {
    let mut instance = instance("web", "1", "");
    instance.service.tags = vec![String::new(); 1 << 20];
    let body = Body::Service(vec![entry(instance, Vec::new())]);
    let result = accept_response("west", &read(Query::Service("web".into())), Ok(response(body)));
    assert!(matches!(result, Err(RequestError::TooLarge(_))));
}
